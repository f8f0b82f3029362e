//! The state of one pod's sandboxes and containers in the runtime.

use k8s_openapi::api::core::v1::{self, Container, Pod, PodSpec};
use node_cri::{ContainerState, ContainerStatus, Error, Runtime, SandboxStatus};

/// Sandboxes and containers of one pod, newest first.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Newest first.
    pub sandboxes: Vec<SandboxStatus>,
    /// By attempt, newest first.
    pub containers: Vec<ContainerStatus>,
}

impl Observed {
    /// Lists the pod's sandboxes and containers.
    ///
    /// # Errors
    /// A call of the runtime failed.
    pub async fn read(runtime: &dyn Runtime, uid: &str) -> Result<Self, Error> {
        let mut sandboxes = runtime.list_pod_sandboxes(Some(uid)).await?;
        let mut containers = runtime.list_containers(Some(uid)).await?;
        sandboxes.sort_by_key(|sandbox| std::cmp::Reverse((sandbox.created_at, sandbox.attempt)));
        containers.sort_by_key(|container| std::cmp::Reverse((container.attempt, container.created_at)));
        Ok(Self { sandboxes, containers })
    }

    /// The newest sandbox, if containers can be created in it.
    pub fn sandbox(&self) -> Option<&SandboxStatus> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }

    /// The newest container of this name in the current sandbox.
    pub fn current(&self, name: &str) -> Option<&ContainerStatus> {
        let sandbox = self.sandbox()?;
        self.containers.iter().find(|container| container.name == name && container.sandbox_id == sandbox.id)
    }

    /// All containers of this name in any sandbox, newest first.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ContainerStatus> {
        self.containers.iter().filter(move |container| container.name == name)
    }

    /// The newest container of this name in any sandbox.
    pub fn newest<'a>(&'a self, name: &'a str) -> Option<&'a ContainerStatus> {
        self.all(name).next()
    }

    /// Containers that are running or may be running: after a crash the runtime reports some as unknown.
    pub fn running(&self) -> impl Iterator<Item = &ContainerStatus> {
        let may_run = [ContainerState::Running, ContainerState::Unknown];
        self.containers.iter().filter(move |container| may_run.contains(&container.state))
    }

    /// True if no container is running and no sandbox is ready.
    pub fn is_stopped(&self) -> bool {
        self.running().next().is_none() && self.sandboxes.iter().all(|sandbox| !sandbox.ready)
    }
}

/// True for an init container that keeps running beside the app containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The app containers and the sidecars of a pod.
pub fn long_running(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(|container| is_sidecar(container)))
}

/// The app containers and the init containers of a pod.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

/// The containers in the status of a pod that exist in the runtime, each with its ID there.
pub fn reported(pod: &Pod) -> impl Iterator<Item = (&str, &v1::ContainerStatus)> {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    lists.flatten().flatten().filter_map(|status| Some((status.container_id.as_ref()?.split_once("://")?.1, status)))
}

/// The pod's UID; empty for an object that does not come from an API server.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
