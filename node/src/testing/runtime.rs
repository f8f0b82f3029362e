//! A fake runtime whose calls can be made to hang, to fail or to panic.

use async_trait::async_trait;
use node_cri::fake::{FakeRuntime, Options};
use node_cri::*;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::Instant;

/// Ways in which a call can go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Hangs,
    /// Each call takes this time, and then succeeds.
    Takes(Duration),
    /// Only the next call.
    Fails,
    KeepsFailing,
    /// Each call fails as while the runtime restarts.
    Unavailable,
    /// Each call fails as at the namespace's limit for containers.
    NamespaceFull,
    /// Each call fails as if its response were too long.
    TooLarge,
    /// Each call fails at once as if it had reached its time limit.
    TimesOut,
    /// Only the next call.
    Panics,
}

#[derive(Clone)]
pub(crate) struct FaultyRuntime {
    pub(crate) inner: FakeRuntime,
    faults: Arc<Mutex<HashMap<&'static str, Fault>>>,
    called: Arc<Mutex<HashSet<&'static str>>>,
    /// If true, containers exit with 0 when they are stopped.
    pub(crate) exits_cleanly: bool,
    /// Replaces the version of the inner runtime.
    pub(crate) version: Option<Version>,
    pub(crate) handlers: Arc<Mutex<Vec<Handler>>>,
    pub(crate) has_strict_groups: Option<bool>,
    /// A further address of each sandbox.
    pub(crate) extra_ip: Option<String>,
    /// A tag, and the other image that it names after the first pull.
    pub(crate) moved_tag: Option<(&'static str, &'static str)>,
    /// The log file of each listed container.
    pub(crate) log_path: String,
    /// The size of each writable layer.
    pub(crate) layer_bytes: u64,
    /// Has a folder for each sandbox.
    pub(crate) sandboxes_folder: Option<PathBuf>,
    /// The user namespace of each request for a sandbox or container.
    pub(crate) id_ranges: Arc<Mutex<Vec<Option<IdRange>>>>,
    /// The user name of each pull with credentials.
    pub(crate) pull_users: Arc<Mutex<Vec<String>>>,
    created: Arc<Mutex<Vec<ContainerConfig>>>,
    updated: Arc<Mutex<HashMap<String, Resources>>>,
}

impl FaultyRuntime {
    pub(crate) fn new() -> Self {
        Self {
            inner: FakeRuntime::new(Options::default()),
            faults: Arc::default(),
            called: Arc::default(),
            exits_cleanly: false,
            version: None,
            handlers: Arc::default(),
            has_strict_groups: None,
            extra_ip: None,
            moved_tag: None,
            log_path: String::new(),
            layer_bytes: 0,
            sandboxes_folder: None,
            id_ranges: Arc::default(),
            pull_users: Arc::default(),
            created: Arc::default(),
            updated: Arc::default(),
        }
    }

    /// Injects a fault into the call of this name, or into all calls for `*`.
    pub(crate) fn inject(&self, call: &'static str, fault: Fault) {
        self.faults.lock().insert(call, fault);
    }

    pub(crate) fn forget_calls(&self) {
        self.called.lock().clear();
    }

    pub(crate) fn was_called(&self, call: &str) -> bool {
        self.called.lock().contains(call)
    }

    /// The configurations of all containers so far.
    pub(crate) fn created(&self) -> Vec<ContainerConfig> {
        self.created.lock().clone()
    }

    /// The last update of a container's resources.
    pub(crate) fn updated(&self, id: &str) -> Option<Resources> {
        self.updated.lock().get(id).cloned()
    }

    fn with_extra_ip(&self, mut sandbox: SandboxStatus) -> SandboxStatus {
        sandbox.ips.extend(self.extra_ip.clone());
        sandbox
    }

    async fn before(&self, call: &'static str) -> Result<()> {
        self.called.lock().insert(call);
        let fault = {
            let mut faults = self.faults.lock();
            let found = [call, "*"].into_iter().find_map(|call| faults.get(call).map(|fault| (call, *fault)));
            if let Some((call, Fault::Fails | Fault::Panics)) = found {
                faults.remove(call);
            }
            found
        };
        match fault {
            None => Ok(()),
            Some((_, Fault::Hangs)) => std::future::pending().await,
            Some((_, Fault::Takes(time))) => {
                tokio::time::sleep(time).await;
                Ok(())
            }
            Some((_, Fault::Fails | Fault::KeepsFailing)) => Err(Error::new(ErrorKind::Other, "on purpose")),
            Some((_, Fault::Unavailable)) => Err(Error::new(ErrorKind::Unavailable, "on purpose")),
            Some((_, Fault::NamespaceFull)) => Err(Error::new(ErrorKind::NamespaceFull, "on purpose")),
            Some((_, Fault::TooLarge)) => Err(Error::new(ErrorKind::TooLarge, "on purpose")),
            Some((_, Fault::TimesOut)) => Err(Error::new(ErrorKind::DeadlineExceeded, "on purpose")),
            Some((_, Fault::Panics)) => panic!("{call}: on purpose"),
        }
    }
}

#[async_trait]
impl Runtime for FaultyRuntime {
    async fn version(&self) -> Result<Version> {
        self.before("version").await?;
        let own = self.inner.version().await?;
        Ok(self.version.clone().unwrap_or(own))
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        self.before("status").await?;
        let status = self.inner.status().await?;
        let handlers = self.handlers.lock().clone();
        Ok(RuntimeStatus { handlers, has_strict_groups: self.has_strict_groups, ..status })
    }

    async fn run_pod_sandbox(&self, config: &SandboxConfig) -> Result<String> {
        self.before("run_pod_sandbox").await?;
        self.id_ranges.lock().push(config.host.own_users);
        self.inner.run_pod_sandbox(config).await
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        self.before("stop_pod_sandbox").await?;
        self.inner.stop_pod_sandbox(id).await
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        self.before("remove_pod_sandbox").await?;
        self.inner.remove_pod_sandbox(id).await
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<SandboxStatus> {
        self.before("pod_sandbox_status").await?;
        self.inner.pod_sandbox_status(id).await.map(|sandbox| self.with_extra_ip(sandbox))
    }

    async fn ready_sandboxes(&self) -> Result<Vec<String>> {
        self.before("ready_sandboxes").await?;
        self.inner.ready_sandboxes().await
    }

    async fn list_pod_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<SandboxStatus>> {
        match self.before("list_pod_sandboxes").await {
            // The list of one pod is short.
            Err(error) if error.kind == ErrorKind::TooLarge && pod_uid.is_some() => {}
            outcome => outcome?,
        }
        let mut sandboxes = self.inner.list_pod_sandboxes(pod_uid).await?;
        // As with the real client.
        sandboxes.iter_mut().filter(|sandbox| !sandbox.ready).for_each(|sandbox| sandbox.ips.clear());
        Ok(sandboxes.into_iter().map(|sandbox| self.with_extra_ip(sandbox)).collect())
    }

    async fn create_container(&self, sandbox: &str, config: &ContainerConfig, pod: &SandboxConfig) -> Result<String> {
        self.before("create_container").await?;
        self.id_ranges.lock().push(pod.host.own_users);
        self.created.lock().push(config.clone());
        self.inner.create_container(sandbox, config, pod).await
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        self.before("start_container").await?;
        self.inner.start_container(id).await
    }

    async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        self.before("stop_container").await?;
        if self.exits_cleanly {
            self.inner.crash(id, 0);
        }
        self.inner.stop_container(id, grace).await
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.before("remove_container").await?;
        self.inner.remove_container(id).await
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        self.before("container_status").await?;
        self.inner.container_status(id).await
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<ContainerStatus>> {
        self.before("list_containers").await?;
        let containers = self.inner.list_containers(pod_uid).await?;
        Ok(containers.into_iter().map(|one| ContainerStatus { log_path: self.log_path.clone(), ..one }).collect())
    }

    async fn list_attempts(&self, pod_uid: &str, name: &str) -> Result<Vec<ContainerStatus>> {
        self.before("list_attempts").await?;
        let containers = self.inner.list_attempts(pod_uid, name).await?;
        Ok(containers.into_iter().map(|one| ContainerStatus { log_path: self.log_path.clone(), ..one }).collect())
    }

    async fn stream_url(&self, id: &str, stream: &Stream) -> Result<String> {
        self.inner.stream_url(id, stream).await
    }

    async fn exec_sync(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput> {
        self.before("exec_sync").await?;
        self.inner.exec_sync(id, command, timeout).await
    }

    async fn writable_layer(&self, id: &str) -> Result<LayerUsage> {
        self.before("writable_layer").await?;
        Ok(LayerUsage { bytes: self.layer_bytes, ..self.inner.writable_layer(id).await? })
    }

    fn sandbox_folder(&self, id: &str) -> Option<PathBuf> {
        Some(self.sandboxes_folder.as_ref()?.join(id))
    }

    async fn log(&self, id: &str) -> Result<String> {
        self.before("log").await?;
        self.inner.log(id).await
    }

    async fn reopen_container_log(&self, id: &str) -> Result<()> {
        self.before("reopen_container_log").await?;
        self.inner.reopen_container_log(id).await
    }

    async fn pull_image(&self, image: &str, credentials: Option<&Credentials>) -> Result<String> {
        self.before("pull_image").await?;
        self.pull_users.lock().extend(credentials.map(|one| one.username.clone()));
        self.inner.pull_image(image, credentials).await
    }

    async fn list_images(&self) -> Result<Vec<Image>> {
        // Read first, so that a slow response is outdated.
        let images = self.inner.list_images().await;
        self.before("list_images").await.and(images)
    }

    async fn image_status(&self, image: &str) -> Result<Option<Image>> {
        self.before("image_status").await?;
        let moved = self.moved_tag.filter(|(tag, _)| *tag == image && self.was_called("pull_image"));
        self.inner.image_status(moved.map_or(image, |(_, other)| other)).await
    }

    async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>> {
        self.before("cgroup_driver").await?;
        self.inner.cgroup_driver().await
    }

    async fn update_container_resources(&self, id: &str, resources: &Resources) -> Result<()> {
        self.before("update_container_resources").await?;
        self.updated.lock().insert(id.to_owned(), resources.clone());
        self.inner.update_container_resources(id, resources).await
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        self.before("remove_image").await?;
        self.inner.remove_image(id).await
    }

    async fn image_store(&self) -> Result<Option<ImageStore>> {
        self.before("image_store").await?;
        self.inner.image_store().await
    }

    async fn mount_image(&self, id: &str, target: &Path) -> Result<bool> {
        self.before("mount_image").await?;
        self.inner.mount_image(id, target).await
    }

    async fn unmount_image(&self, target: &Path) -> Result<()> {
        self.before("unmount_image").await?;
        self.inner.unmount_image(target).await
    }

    fn changes(&self) -> broadcast::Receiver<Change> {
        self.inner.changes()
    }

    fn listed_at(&self) -> Instant {
        self.inner.listed_at()
    }
}
