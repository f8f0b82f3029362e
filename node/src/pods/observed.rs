//! The state of one pod's sandboxes and containers in the runtime.

use super::stored;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self, Container, Pod, PodSpec};
use node_cri::{ContainerState, ContainerStatus, Error, ErrorKind, Runtime, SandboxStatus};
use std::collections::BTreeSet;

/// 128 and the number of SIGKILL.
pub(super) const KILLED_EXIT_CODE: i32 = 137;
/// Annotation with the [`Observed::round`] in which a container was created. Ephemeral containers belong to no round.
pub(super) const ROUND_ANNOTATION: &str = "raftsman.io/round";

/// Sandboxes and containers of one pod, newest first.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// By attempt, newest first.
    pub sandboxes: Vec<SandboxStatus>,
    /// By attempt, newest first.
    pub containers: Vec<ContainerStatus>,
    /// Number of times that a rule with `RestartAllContainers` has applied, including a restart that is still due. `None` if the
    /// pod has no such rule, or is ending. See `plan::restart_rules`.
    pub round: Option<u32>,
}

impl Observed {
    /// Lists the pod's sandboxes and containers.
    ///
    /// # Errors
    /// A call of the runtime failed.
    pub async fn read(runtime: &dyn Runtime, uid: &str) -> Result<Self, Error> {
        let mut sandboxes = runtime.list_pod_sandboxes(Some(uid)).await?;
        let mut containers = runtime.list_containers(Some(uid)).await?;
        sandboxes.sort_by_key(|sandbox| std::cmp::Reverse((sandbox.attempt, sandbox.created_at)));
        containers.sort_by_key(|container| std::cmp::Reverse((container.attempt, container.created_at)));
        Ok(Self { sandboxes, containers, round: None })
    }

    /// Treats the containers whose start was interrupted by the end of an earlier agent as only created. They ran at most for a
    /// moment, so they neither count as a restart nor end their pod. `began_at` is the start of this pod's worker.
    /// An end that the status already shows as final stays.
    pub(super) fn reset_interrupted_starts(&mut self, pod: &Pod, began_at: Timestamp) {
        let (mut names, final_ends) = (BTreeSet::new(), stored::final_ends(pod));
        let newest = self.containers.iter_mut().filter(|one| names.insert(one.name.clone()));
        for one in newest.filter(|one| one.created_at < began_at && is_interrupted(one)) {
            let stored_id = final_ends.get(one.name.as_str()).and_then(|end| end.container_id.as_deref());
            if stored_id.is_none_or(|id| !id.ends_with(one.id.as_str())) {
                one.state = ContainerState::Created;
            }
        }
    }

    /// The newest sandbox, if containers can be created in it.
    pub fn sandbox(&self) -> Option<&SandboxStatus> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }

    /// The newest container of this name in the current sandbox and round.
    pub fn current(&self, name: &str) -> Option<&ContainerStatus> {
        let sandbox = self.sandbox()?;
        let newest = self.containers.iter().find(|one| one.name == name && one.sandbox_id == sandbox.id);
        newest.filter(|one| !self.is_of_earlier_round(one))
    }

    /// True if the container was created before the last restart of all containers.
    pub(super) fn is_of_earlier_round(&self, container: &ContainerStatus) -> bool {
        self.round.is_some_and(|current| round(container).is_some_and(|own| own < current))
    }

    /// True from the end of a round until the first container of the next one exists.
    pub(super) fn is_between_rounds(&self) -> bool {
        self.round > Some(0) && self.containers.iter().all(|one| round(one) != self.round)
    }

    /// All containers of this name in any sandbox, newest first.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ContainerStatus> {
        self.containers.iter().filter(move |container| container.name == name)
    }

    /// The newest container of this name in any sandbox.
    pub fn newest<'a>(&'a self, name: &'a str) -> Option<&'a ContainerStatus> {
        self.all(name).next()
    }

    /// The containers for which [`may_run`] is true.
    pub fn running(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.containers.iter().filter(|container| may_run(container))
    }

    /// True if no container is running and no sandbox is ready.
    pub fn is_stopped(&self) -> bool {
        self.running().next().is_none() && self.sandboxes.iter().all(|sandbox| !sandbox.ready)
    }
}

/// True if a container is running or may be running: after a crash the runtime reports some as unknown.
pub(crate) fn may_run(container: &ContainerStatus) -> bool {
    matches!(container.state, ContainerState::Running | ContainerState::Unknown)
}

/// The sandboxes of all pods of the node.
pub(crate) struct AllSandboxes {
    pub(crate) list: Vec<SandboxStatus>,
    /// False if the list of all is too long for the runtime. `list` then has only those that are ready or have running containers.
    pub(crate) is_complete: bool,
}

impl AllSandboxes {
    pub(crate) async fn read(runtime: &dyn Runtime) -> Result<Self, Error> {
        match runtime.list_pod_sandboxes(None).await {
            Err(error) if error.kind == ErrorKind::TooLarge => {}
            listed => return listed.map(|list| Self { list, is_complete: true }),
        }
        let mut ids = BTreeSet::from_iter(runtime.ready_sandboxes().await?);
        let observed = Observed { containers: runtime.list_containers(None).await?, ..Observed::default() };
        ids.extend(observed.running().map(|container| container.sandbox_id.clone()));
        let mut list = Vec::new();
        for id in ids {
            match runtime.pod_sandbox_status(&id).await {
                Err(error) if error.is_not_found() => {}
                status => list.push(status?),
            }
        }
        Ok(Self { list, is_complete: false })
    }
}

/// The round in which a container was created.
pub(super) fn round(container: &ContainerStatus) -> Option<u32> {
    container.annotations.get(ROUND_ANNOTATION)?.parse().ok()
}

/// containerd gives up the creation of a process when its client disconnects. After its own restart, it kills processes that
/// have not begun to run their program.
fn is_interrupted(one: &ContainerStatus) -> bool {
    let is_cancelled =
        one.message.starts_with("failed to create containerd task") && one.message.contains("context canceled");
    let is_killed = (one.exit_code, one.reason.as_str()) == (KILLED_EXIT_CODE, "Error");
    one.state == ContainerState::Exited && one.started_at.is_none() && (is_cancelled || is_killed)
}

/// True if this run of an init container was successful. As in the kubelet, it has failed if the kernel killed one of its processes for
/// lack of memory, even with the exit code 0.
pub(super) fn is_init_complete(one: &ContainerStatus) -> bool {
    one.state == ContainerState::Exited && one.exit_code == 0 && one.reason != "OOMKilled"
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

/// The names of all containers in the spec, including ephemeral ones.
pub fn container_names(pod: &Pod) -> BTreeSet<&str> {
    let debuggers = super::ephemeral::all(pod).map(|one| one.name.as_str());
    containers(pod).map(|one| one.name.as_str()).chain(debuggers).collect()
}

/// The containers in the status of a pod that were created in the runtime, each with its ID there.
///
/// Other clients can write the status, so duplicate names and names that are not in the spec are skipped.
/// IDs are not checked: one can name a container of another pod.
pub fn reported(pod: &Pod) -> impl Iterator<Item = (&str, &v1::ContainerStatus)> {
    let mut names = container_names(pod);
    stored::statuses(pod)
        .filter(move |status| names.remove(status.name.as_str()))
        .filter_map(|status| Some((status.container_id.as_ref()?.split_once("://")?.1, status)))
}

pub fn has_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
}

/// The pod's UID; empty for an object that does not come from an API server.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_cri::SandboxConfig;
    use node_cri::fake::{FakeRuntime, Options};

    #[tokio::test]
    async fn the_sandbox_of_the_last_attempt_is_the_newest_regardless_of_the_clock() {
        let runtime = FakeRuntime::new(Options::default());
        for attempt in [1, 0] {
            let config = SandboxConfig { uid: "u".to_owned(), attempt, ..SandboxConfig::default() };
            runtime.run_pod_sandbox(&config).await.unwrap();
        }
        let observed = Observed::read(&runtime, "u").await.unwrap();
        assert_eq!(observed.sandbox().unwrap().attempt, 1);
    }
}
