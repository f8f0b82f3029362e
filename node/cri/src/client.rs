//! Client of a container runtime: CRI v1 over gRPC on a unix socket.
//!
//! It connects when needed and reconnects after a restart of the runtime. It does not use the event stream of CRI,
//! which many runtimes lack. Like the generic PLEG of kubelet, it finds changes by listing all pods once per second.

mod budget;
mod convert;
mod exec;
mod frames;
mod images;
mod lengths;
mod locks;
mod pins;
mod sources;
mod watch;
mod written_files;

pub use written_files::RemoveTree;

use crate::image::{Importer, PAUSE_IMAGE};
use crate::runtime::{Error, ErrorKind, Result, Runtime};
use crate::supervise::ensure_pause_image;
use crate::types::*;
use async_trait::async_trait;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use proto::image_service_client::ImageServiceClient;
use proto::runtime_service_client::RuntimeServiceClient;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::broadcast;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Response, Status};

/// Generated messages and clients.
#[allow(clippy::all, unreachable_pub, reason = "generated from proto/runtime.proto")]
pub(crate) mod proto {
    tonic::include_proto!("runtime.v1");
}

/// Time limit of most calls (kubelet: `runtimeRequestTimeout`).
const CALL_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Time limit for creating a sandbox, which includes its network. Like kubelet, twice the normal limit.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(4 * 60);
/// Time limit for changing the resources of a container. containerd lists no containers meanwhile, also not those of other pods.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time limit of any call, because a pod may request any grace period.
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Message of Go's context when a time limit is over.
const EXPIRED: &str = "context deadline exceeded";
/// Time before a rejected stop of a container is repeated.
const STOP_RETRY: Duration = Duration::from_secs(2);
/// Time limit for pulling an image. After it, the pull counts as failed and is retried later.
const PULL_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Maximum size of a response; a larger one fails the call (kubelet: `maxMsgSize`).
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of changes that a receiver may be behind. Then it gets a `Lagged` error and must list all pods again.
const CHANGES_MAX: usize = 1024;

/// A container runtime behind a unix socket. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    changes: broadcast::Sender<Change>,
    listed_at: Arc<Mutex<Instant>>,
    /// Set for the containerd that the agent runs itself.
    importer: Option<Importer>,
    /// Locked while the image of sandboxes is imported again.
    pause_import: Arc<tokio::sync::Mutex<()>>,
    /// By image ID. `ctr` replaces a name by deleting it first, so a second call could remove a pin that is in use.
    pin_locks: Arc<locks::Locks>,
    /// Set together with `importer`.
    remove_tree: Option<RemoveTree>,
    /// By container ID, so that the retries of a slow removal take no further threads.
    removal_locks: Arc<locks::Locks>,
    restricts_sources: bool,
    budget: Arc<budget::Budget>,
    /// `None` if the budget is not enforced.
    config_bytes_max: Option<u64>,
}

impl Client {
    /// Creates a client for the runtime at this socket. It connects with the first call. Must be called in a tokio
    /// runtime.
    pub fn connect(socket: &Path) -> Self {
        let socket: Arc<Path> = PathBuf::from(socket).into();
        let connector = tower::service_fn(move |_: Uri| {
            let socket = Arc::clone(&socket);
            async move { UnixStream::connect(&socket).await.map(TokioIo::new) }
        });
        // The address only fills the `:authority` header.
        let channel = Endpoint::from_static("http://localhost")
            // No limit: late responses to cancelled calls count as resets, so clients of logs could close this shared connection.
            .http2_max_local_error_reset_streams(None)
            .connect_with_connector_lazy(connector);
        Self {
            runtime: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            images: ImageServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            channel,
            changes: broadcast::Sender::new(CHANGES_MAX),
            listed_at: Arc::new(Mutex::new(Instant::now())),
            importer: None,
            pause_import: Arc::default(),
            pin_locks: Arc::default(),
            remove_tree: None,
            removal_locks: Arc::default(),
            restricts_sources: false,
            budget: Arc::default(),
            config_bytes_max: None,
        }
    }

    /// Marks the runtime as the agent's own containerd, which uses cgroupfs and may be too old for image volumes.
    /// `remove_tree` removes the files that containers have written.
    pub fn supervised(self, importer: Importer, remove_tree: RemoveTree) -> Self {
        Self { importer: Some(importer), remove_tree: Some(remove_tree), ..self }
    }

    /// Lets pods send IPv6 packets only from their own addresses, and enables [`Security::needs_frame_filter`].
    /// The runtime must be a containerd.
    pub fn restricting_sources(self) -> Self {
        Self { restricts_sources: true, ..self }
    }

    /// Limits the total size and the number of the containers of each namespace, and the size of each sandbox.
    /// [`Self::watch`] must run, because it finds the removed containers.
    pub fn with_budget(self, config_bytes_max: u64) -> Self {
        Self { config_bytes_max: Some(config_bytes_max), ..self }
    }

    fn runtime(&self) -> RuntimeServiceClient<Channel> {
        self.runtime.clone()
    }

    async fn sandboxes(&self, filter: proto::PodSandboxFilter) -> Result<Vec<proto::PodSandbox>> {
        let request = proto::ListPodSandboxRequest { filter: Some(filter) };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().list_pod_sandbox(call).await).await?;
        Ok(response.items)
    }

    async fn containers(&self, filter: proto::ContainerFilter) -> Result<Vec<proto::Container>> {
        let request = proto::ListContainersRequest { filter: Some(filter) };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().list_containers(call).await).await?;
        Ok(response.containers)
    }

    /// Makes one further call for each listed container.
    async fn full_statuses(&self, filter: proto::ContainerFilter) -> Result<Vec<ContainerStatus>> {
        let mut found = Vec::new();
        for listed in self.containers(filter).await? {
            match self.full_status(listed).await {
                Ok(status) => found.push(status),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Combines the listed container with the fields that only the status call returns.
    async fn full_status(&self, listed: proto::Container) -> Result<ContainerStatus> {
        let request = proto::ContainerStatusRequest { container_id: listed.id.clone(), verbose: false };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().container_status(call).await).await?;
        let status = response.status.unwrap_or_default();
        Ok(convert::container_status(listed.pod_sandbox_id, status))
    }
}

/// Makes a call with a time limit for the whole response. The gRPC library's own limit covers only the response's headers.
async fn call<M, T>(
    message: M,
    limit: Duration,
    send: impl AsyncFnOnce(Request<M>) -> std::result::Result<Response<T>, Status>,
) -> Result<T> {
    let mut request = Request::new(message);
    // The `grpc-timeout` header cannot hold every duration.
    let limit = limit.min(CALL_TIMEOUT_MAX);
    request.set_timeout(limit);
    match tokio::time::timeout(limit, send(request)).await {
        Ok(response) => response.map(Response::into_inner).map_err(error),
        Err(_) => Err(error(Status::deadline_exceeded(EXPIRED))),
    }
}

/// Converts an error. The message has the format of Go's gRPC library, because clients show it to users.
fn error(status: Status) -> Error {
    // tonic reports its own time limit as a cancellation.
    let status = match status.code() {
        Code::Cancelled if status.message() == "Timeout expired" => Status::deadline_exceeded(EXPIRED),
        _ => status,
    };
    let kind = match status.code() {
        Code::NotFound => ErrorKind::NotFound,
        Code::Unavailable => ErrorKind::Unavailable,
        // Only transport errors have a source; errors returned by the runtime have none.
        Code::Unknown if std::error::Error::source(&status).is_some() => ErrorKind::Unavailable,
        Code::DeadlineExceeded | Code::Cancelled => ErrorKind::DeadlineExceeded,
        // The limits of the runtime and of this client.
        Code::ResourceExhausted if status.message().contains("send message larger than max") => ErrorKind::TooLarge,
        Code::OutOfRange if status.message().contains("message length too large") => ErrorKind::TooLarge,
        _ => ErrorKind::Other,
    };
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    Error::new(kind, format!("rpc error: code = {code} desc = {}", status.message()))
}

/// Ignores "not found" errors when something is stopped or removed.
fn ignore_not_found<T>(response: Result<T>) -> Result<()> {
    match response {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

fn seconds(duration: Duration) -> i64 {
    // Round up, so that a short time limit does not become 0, which means none.
    i64::try_from(duration.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

#[async_trait]
impl Runtime for Client {
    async fn version(&self) -> Result<Version> {
        let request = proto::VersionRequest { version: "v1".to_owned() };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().version(call).await).await?;
        Ok(Version { name: response.runtime_name, version: response.runtime_version })
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        let request = proto::StatusRequest { verbose: false };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().status(call).await).await?;
        Ok(convert::runtime_status(response))
    }

    async fn run_pod_sandbox(&self, config: &SandboxConfig) -> Result<String> {
        let converted = convert::sandbox_config(config);
        self.check_sandbox_size(&converted)?;
        // `crictl rmi --prune` can remove this image, and no registry has it.
        if let Some(importer) = &self.importer
            && self.image_status(PAUSE_IMAGE).await?.is_none()
        {
            let import = async {
                let _lock = self.pause_import.lock().await;
                ensure_pause_image(importer, self).await
            };
            tokio::time::timeout(CALL_TIMEOUT, import)
                .await
                .map_err(|_| error(Status::deadline_exceeded(EXPIRED)))??;
        }
        self.pin(PAUSE_IMAGE).await?;
        let request =
            proto::RunPodSandboxRequest { config: Some(converted), runtime_handler: config.runtime_handler.clone() };
        let response = call(request, SANDBOX_TIMEOUT, async |call| self.runtime().run_pod_sandbox(call).await).await?;
        Ok(response.pod_sandbox_id)
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        let request = proto::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(call(request, CALL_TIMEOUT, async |call| self.runtime().stop_pod_sandbox(call).await).await)
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        self.remove_files_of_sandbox(id).await?;
        let request = proto::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(call(request, CALL_TIMEOUT, async |call| self.runtime().remove_pod_sandbox(call).await).await)
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<SandboxStatus> {
        let request = proto::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().pod_sandbox_status(call).await).await?;
        Ok(convert::sandbox_status(response.status.unwrap_or_default()))
    }

    async fn list_pod_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<SandboxStatus>> {
        let filter = proto::PodSandboxFilter { label_selector: convert::selector(pod_uid), ..Default::default() };
        let mut found = Vec::new();
        for sandbox in self.sandboxes(filter).await? {
            if sandbox.state != i32::from(proto::PodSandboxState::SandboxReady) {
                found.push(convert::listed_sandbox(sandbox));
                continue;
            }
            // Only the status call returns the addresses.
            match self.pod_sandbox_status(&sandbox.id).await {
                Ok(status) => found.push(status),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    async fn ready_sandboxes(&self) -> Result<Vec<String>> {
        Ok(self.sandboxes(convert::ready_sandboxes()).await?.into_iter().map(|sandbox| sandbox.id).collect())
    }

    async fn create_container(&self, sandbox: &str, config: &ContainerConfig, pod: &SandboxConfig) -> Result<String> {
        lengths::check_container(config)?;
        let mut converted = convert::container_config(config, pod);
        let _charge = self.charge(&mut converted).await?;
        if self.restricts_sources {
            self.restrict_sources(sandbox).await?;
            if config.security.needs_frame_filter {
                self.filter_frames(sandbox).await?;
            }
        }
        let pinned = self.pin(&config.image).await.inspect_err(|error| {
            tracing::warn!(image = config.image, %error, "failed to pin an image; checking the layers of its container");
        });
        let request = proto::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(converted),
            sandbox_config: Some(convert::sandbox_config(pod)),
        };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().create_container(call).await).await?;
        if pinned.is_err() {
            self.check_layers_or_remove(&response.container_id, &config.image).await?;
        }
        Ok(response.container_id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let request = proto::StartContainerRequest { container_id: id.to_owned() };
        call(request, CALL_TIMEOUT, async |call| self.runtime().start_container(call).await).await?;
        Ok(())
    }

    async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let deadline = Instant::now() + grace.min(CALL_TIMEOUT_MAX);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let request = proto::StopContainerRequest { container_id: id.to_owned(), timeout: seconds(left) };
            match call(request, CALL_TIMEOUT + left, async |call| self.runtime().stop_container(call).await).await {
                // With an invalid stop signal in the image, only the last attempt succeeds: it has no grace period and sends SIGKILL.
                Err(error) if error.kind == ErrorKind::Other && !left.is_zero() => {
                    tracing::debug!(container = id, %error, "failed to stop a container; retrying");
                    tokio::time::sleep_until(deadline.min(Instant::now() + STOP_RETRY)).await;
                }
                response => return ignore_not_found(response),
            }
        }
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.remove_files_of_container(id).await?;
        let request = proto::RemoveContainerRequest { container_id: id.to_owned() };
        ignore_not_found(call(request, CALL_TIMEOUT, async |call| self.runtime().remove_container(call).await).await)
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        let filter = proto::ContainerFilter { id: id.to_owned(), ..Default::default() };
        match self.containers(filter).await?.pop() {
            Some(listed) => self.full_status(listed).await,
            None => Err(Error::new(ErrorKind::NotFound, format!("container {id:?}: not found"))),
        }
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<ContainerStatus>> {
        let filter = proto::ContainerFilter { label_selector: convert::selector(pod_uid), ..Default::default() };
        self.full_statuses(filter).await
    }

    async fn list_attempts(&self, pod_uid: &str, name: &str) -> Result<Vec<ContainerStatus>> {
        let mut label_selector = convert::selector(Some(pod_uid));
        label_selector.insert(LABEL_CONTAINER_NAME.to_owned(), name.to_owned());
        self.full_statuses(proto::ContainerFilter { label_selector, ..Default::default() }).await
    }

    async fn stream_url(&self, id: &str, stream: &Stream) -> Result<String> {
        let id = id.to_owned();
        Ok(match stream.clone() {
            Stream::Exec(cmd, Stdio { stdin, stdout, stderr, tty }) => {
                lengths::check_command(&cmd)?;
                let request = proto::ExecRequest { container_id: id, cmd, stdin, stdout, stderr, tty };
                call(request, CALL_TIMEOUT, async |call| self.runtime().exec(call).await).await?.url
            }
            Stream::Attach(Stdio { stdin, stdout, stderr, tty }) => {
                let request = proto::AttachRequest { container_id: id, stdin, stdout, stderr, tty };
                call(request, CALL_TIMEOUT, async |call| self.runtime().attach(call).await).await?.url
            }
            Stream::PortForward(ports) => {
                let request =
                    proto::PortForwardRequest { pod_sandbox_id: id, port: ports.into_iter().map(i32::from).collect() };
                call(request, CALL_TIMEOUT, async |call| self.runtime().port_forward(call).await).await?.url
            }
        })
    }

    async fn exec_sync(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput> {
        lengths::check_command(command)?;
        let request =
            proto::ExecSyncRequest { container_id: id.to_owned(), cmd: command.to_vec(), timeout: seconds(timeout) };
        // The runtime stops the command after its timeout. Wait longer than that for the response.
        let limit = (CALL_TIMEOUT + timeout).min(CALL_TIMEOUT_MAX);
        let response = tokio::time::timeout(limit, exec::exec_sync(self.channel.clone(), &request)).await;
        response.unwrap_or_else(|_| Err(error(Status::deadline_exceeded(EXPIRED))))
    }

    async fn writable_layer(&self, id: &str) -> Result<LayerUsage> {
        let request = proto::ContainerStatsRequest { container_id: id.to_owned() };
        let stats = match call(request, CALL_TIMEOUT, async |call| self.runtime().container_stats(call).await).await {
            Ok(response) => response.stats,
            // containerd has the usage of an ended container only in the list.
            Err(_) => {
                let request = proto::ListContainerStatsRequest {
                    filter: Some(proto::ContainerStatsFilter { id: id.to_owned() }),
                };
                call(request, CALL_TIMEOUT, async |call| self.runtime().list_container_stats(call).await)
                    .await?
                    .stats
                    .pop()
            }
        };
        let used = stats.and_then(|stats| stats.writable_layer).unwrap_or_default();
        Ok(LayerUsage {
            bytes: used.used_bytes.unwrap_or_default().value,
            inodes: used.inodes_used.unwrap_or_default().value,
        })
    }

    fn sandbox_folder(&self, id: &str) -> Option<std::path::PathBuf> {
        Some(self.importer.as_ref()?.root().join("io.containerd.grpc.v1.cri/sandboxes").join(id))
    }

    fn volumes_folder(&self, id: &str) -> Option<std::path::PathBuf> {
        Some(written_files::volumes_folder(self.importer.as_ref()?, id))
    }

    async fn reopen_container_log(&self, id: &str) -> Result<()> {
        let request = proto::ReopenContainerLogRequest { container_id: id.to_owned() };
        call(request, CALL_TIMEOUT, async |call| self.runtime().reopen_container_log(call).await).await.map(drop)
    }

    async fn log(&self, id: &str) -> Result<String> {
        Err(Error::new(ErrorKind::Other, format!("the log of container {id:?} is stored in a file")))
    }

    async fn pull_image(&self, image: &str, credentials: Option<&Credentials>) -> Result<String> {
        let before = if self.importer.is_some() { self.image_status(image).await.ok().flatten() } else { None };
        let request = proto::PullImageRequest {
            image: Some(convert::image_spec(image)),
            auth: credentials.map(convert::credentials),
        };
        let response = call(request, PULL_TIMEOUT, async |call| self.images.clone().pull_image(call).await).await?;
        if let Ok(None) = self.status_or_remove(&response.image_ref).await {
            let message = "the image was removed after the pull; its user name or other metadata may be too large";
            return Err(Error::new(ErrorKind::Other, message));
        }
        // Pin now: a later pull can point the image's names to other content.
        if let Err(error) = self.pin(&response.image_ref).await {
            tracing::warn!(image, %error, "failed to pin a pulled image; retrying before its first container");
        }
        // With `imagePullPolicy: Always`, most pulls unpack nothing.
        if let Some(importer) = &self.importer
            && before.is_none_or(|old| old.id != response.image_ref)
        {
            importer.sync().await;
        }
        Ok(response.image_ref)
    }

    async fn image_status(&self, image: &str) -> Result<Option<Image>> {
        self.status_or_remove(image).await
    }

    async fn list_images(&self) -> Result<Vec<Image>> {
        self.read_images().await
    }

    async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>> {
        if self.importer.is_some() {
            return Ok(Some(CgroupDriver::Cgroupfs));
        }
        let send = async |call| match self.runtime().runtime_config(call).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
            response => response,
        };
        let response = call(proto::RuntimeConfigRequest {}, CALL_TIMEOUT, send).await?;
        Ok(response.linux.map(|linux| match linux.cgroup_driver() {
            proto::CgroupDriver::Systemd => CgroupDriver::Systemd,
            proto::CgroupDriver::Cgroupfs => CgroupDriver::Cgroupfs,
        }))
    }

    async fn update_container_resources(&self, id: &str, resources: &Resources) -> Result<()> {
        // Check with ContainerStats that the shim responds; a tenant can make it hang. Unlike the update, this blocks no other call.
        let request = proto::ContainerStatsRequest { container_id: id.to_owned() };
        let check = call(request, CALL_TIMEOUT, async |call| self.runtime().container_stats(call).await);
        // Ignore the result and use a separate timer: at a gRPC deadline, containerd returns an unrelated error.
        if tokio::time::timeout(UPDATE_TIMEOUT, check).await.is_err() {
            return Err(error(Status::deadline_exceeded(EXPIRED)));
        }
        let linux = Some(convert::resources(resources));
        let request = proto::UpdateContainerResourcesRequest { container_id: id.to_owned(), linux };
        call(request, UPDATE_TIMEOUT, async |call| self.runtime().update_container_resources(call).await)
            .await
            .map(drop)
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        let request = proto::RemoveImageRequest { image: Some(convert::image_spec(id)) };
        ignore_not_found(call(request, CALL_TIMEOUT, async |call| self.images.clone().remove_image(call).await).await)
    }

    async fn image_store(&self) -> Result<Option<ImageStore>> {
        let request = proto::ImageFsInfoRequest {};
        let response = call(request, CALL_TIMEOUT, async |call| self.images.clone().image_fs_info(call).await).await?;
        Ok(response.image_filesystems.into_iter().find_map(|usage| {
            let used_bytes = usage.used_bytes.unwrap_or_default().value;
            Some(ImageStore { path: usage.fs_id?.mountpoint.into(), used_bytes })
        }))
    }

    async fn mount_image(&self, id: &str, target: &Path) -> Result<bool> {
        let Some(importer) = &self.importer else { return Ok(false) };
        // Any pull can point the ID to a manifest that `ctr` rejects.
        self.pin(id).await?;
        importer.mount(self.find_pin(id).await?.as_deref().unwrap_or(id), target).await.map(|()| true)
    }

    async fn unmount_image(&self, target: &Path) -> Result<()> {
        let Some(importer) = &self.importer else { return Ok(()) };
        importer.unmount(target).await
    }

    fn changes(&self) -> broadcast::Receiver<Change> {
        self.changes.subscribe()
    }

    fn listed_at(&self) -> Instant {
        *self.listed_at.lock()
    }
}

#[cfg(test)]
mod tests;
