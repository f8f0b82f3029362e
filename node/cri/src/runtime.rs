//! Interface between the node agent and a container runtime.

use crate::types::*;
use async_trait::async_trait;
use std::path::Path;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::Instant;

pub type Result<T> = std::result::Result<T, Error>;

/// Kind of an error, by what the caller can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The sandbox, container or image does not exist.
    NotFound,
    /// The runtime is not reachable. Retry later.
    Unavailable,
    /// The call reached its time limit.
    DeadlineExceeded,
    /// The response exceeds the size limit of a message.
    TooLarge,
    /// The namespace has reached its limit for containers. Remove some, and retry.
    NamespaceFull,
    /// Other error of the runtime; see the message.
    Other,
}

/// Error of a runtime call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    /// Message of the runtime.
    pub message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Message of the runtime without the prefix of gRPC.
    pub fn description(&self) -> &str {
        let after = self.message.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
        after.map_or(self.message.as_str(), |(_, message)| message)
    }

    pub fn is_not_found(&self) -> bool {
        self.kind == ErrorKind::NotFound
    }
}

/// A container runtime, with the calls of `RuntimeService` and `ImageService` of CRI v1. As CRI requires, stopping or
/// removing something that does not exist succeeds. Every call has a time limit.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    async fn version(&self) -> Result<Version>;
    /// Reports if container runtime and pod network are ready.
    async fn status(&self) -> Result<RuntimeStatus>;
    /// Creates the sandbox and the network of a pod. Returns the id of the sandbox.
    async fn run_pod_sandbox(&self, config: &SandboxConfig) -> Result<String>;
    /// Stops a sandbox with its containers and removes its network.
    async fn stop_pod_sandbox(&self, id: &str) -> Result<()>;
    /// Removes a stopped sandbox and its containers.
    async fn remove_pod_sandbox(&self, id: &str) -> Result<()>;
    /// Returns state and addresses of a sandbox.
    async fn pod_sandbox_status(&self, id: &str) -> Result<SandboxStatus>;
    /// Lists the sandboxes of a pod, or all.
    async fn list_pod_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<SandboxStatus>>;
    /// Lists the ids of all ready sandboxes. Unlike the list of all, it does not grow with the number of ended pods.
    async fn ready_sandboxes(&self) -> Result<Vec<String>> {
        let all = self.list_pod_sandboxes(None).await?;
        Ok(all.into_iter().filter(|sandbox| sandbox.ready).map(|sandbox| sandbox.id).collect())
    }
    /// Creates a container and returns its id.
    async fn create_container(&self, sandbox: &str, config: &ContainerConfig, pod: &SandboxConfig) -> Result<String>;
    async fn start_container(&self, id: &str) -> Result<()>;
    /// Sends the stop signal to a container and kills it after the grace period.
    async fn stop_container(&self, id: &str, grace: Duration) -> Result<()>;
    /// Removes a container that is not running.
    async fn remove_container(&self, id: &str) -> Result<()>;
    async fn container_status(&self, id: &str) -> Result<ContainerStatus>;
    /// Lists the containers of a pod, or all.
    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<ContainerStatus>>;
    /// Lists the containers of a pod that have this name: the current one and earlier attempts.
    async fn list_attempts(&self, pod_uid: &str, name: &str) -> Result<Vec<ContainerStatus>> {
        let all = self.list_containers(Some(pod_uid)).await?;
        Ok(all.into_iter().filter(|container| container.name == name).collect())
    }
    /// Prepares a stream of a container or sandbox, and returns the URL at which it can be opened once.
    async fn stream_url(&self, id: &str, stream: &Stream) -> Result<String>;
    /// Runs a command in a container and waits for its end.
    async fn exec_sync(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput>;
    /// Returns the usage of the writable layer of a container.
    async fn writable_layer(&self, id: &str) -> Result<LayerUsage>;
    /// The folder with `/etc/hostname` and `/etc/resolv.conf` of a sandbox, which its containers can write. `None` if the layout of
    /// the runtime's files is unknown.
    fn sandbox_folder(&self, _id: &str) -> Option<std::path::PathBuf> {
        None
    }
    /// As [`Self::sandbox_folder`], with each `VOLUME` of a container's image that the pod does not mount itself. They are not part of
    /// the writable layer.
    fn volumes_folder(&self, _id: &str) -> Option<std::path::PathBuf> {
        None
    }
    /// Returns the log of a container, in the CRI log format. Only for runtimes that write no log files.
    async fn log(&self, id: &str) -> Result<String>;
    /// Makes the runtime open a new log file after the log of a running container was renamed.
    async fn reopen_container_log(&self, id: &str) -> Result<()>;
    /// Pulls an image and returns its reference.
    async fn pull_image(&self, image: &str, credentials: Option<&Credentials>) -> Result<String>;
    /// Lists the images on this node.
    async fn list_images(&self) -> Result<Vec<Image>>;
    /// Returns the image if it is on this node. An image whose metadata is too large is removed instead.
    async fn image_status(&self, image: &str) -> Result<Option<Image>>;
    /// Returns the runtime's cgroup driver; `None` if the runtime is too old to report it.
    async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>>;
    /// Changes the limits of a running container.
    async fn update_container_resources(&self, id: &str, resources: &Resources) -> Result<()>;
    /// Removes an image with all of its names.
    async fn remove_image(&self, id: &str) -> Result<()>;
    /// Returns the folder of the images, if the runtime has one.
    async fn image_store(&self) -> Result<Option<ImageStore>>;
    /// Mounts an image read-only on a folder. Returns false if the runtime expects [`Mount::image`] instead.
    async fn mount_image(&self, id: &str, target: &Path) -> Result<bool>;
    /// Reverts [`Self::mount_image`].
    async fn unmount_image(&self, target: &Path) -> Result<()>;
    /// Uids of pods that changed. A receiver that lags must list everything again.
    fn changes(&self) -> broadcast::Receiver<Change>;
    /// Time of the last complete list of sandboxes and containers; later changes are not known yet.
    fn listed_at(&self) -> Instant;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_does_not_contain_the_grpc_prefix() {
        let error = |text: &str| Error::new(ErrorKind::Other, text);
        assert_eq!(error("rpc error: code = Unknown desc = no: file").description(), "no: file");
        assert_eq!(error("no file").description(), "no file");
    }
}
