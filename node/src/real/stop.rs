//! Stops all containers in the agent's own containerd while the agent is not running.

use super::{configure_containerd, run_containerd};
use crate::agent::StartError;
use crate::cgroups;
use crate::pods::observed::may_run;
use crate::pods::worker::interrupted;
use daemon::Supervisor;
use futures::future::{join_all, try_join_all};
use node_cri::supervise::Tools;
use node_cri::{Client, ContainerStatus, Error, Runtime};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// Grace period of the containers.
const GRACE: Duration = Duration::from_secs(10);
/// Longest time that containerd may take to stop after that.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Stops all containers and removes their networks. The stopped containers and their logs stay, and the next agent starts
/// the pods again. Returns the number of pods that were running.
///
/// # Errors
/// containerd does not start, or a pod cannot be stopped. The other pods are stopped in any case.
pub async fn stop_containers(directory: &Path, tools: Tools, has_installed_cni: bool) -> Result<usize, StartError> {
    let containerd = configure_containerd(directory, tools, has_installed_cni, Vec::new())?;
    let runtime = Client::connect(&containerd.socket());
    let supervisor = Supervisor::new();
    run_containerd(&containerd, &supervisor);
    let root = directory.parent().unwrap_or(directory);
    let stopped = async {
        containerd.ready(&runtime).await?;
        stop_all(root, &runtime, runtime.ready_sandboxes().await?).await
    };
    let stopped = stopped.await;
    supervisor.shut_down();
    let late = supervisor.wait(STOP_MAX).await;
    if !late.is_empty() {
        tracing::warn!(?late, "containerd did not stop in time");
    }
    let stopped = stopped?;
    if let Err(error) = cgroups::remove_all(root) {
        tracing::warn!(%error, "failed to remove the cgroups of the node");
    }
    Ok(stopped)
}

/// `root` is the agent's folder, and `ready` has the IDs of the ready sandboxes.
async fn stop_all(root: &Path, runtime: &dyn Runtime, ready: Vec<String>) -> Result<usize, Error> {
    let containers = runtime.list_containers(None).await?;
    // Otherwise a program that exits with 0 on SIGTERM would complete its Job.
    interrupted::record_without_agent(root, containers.iter().filter(|one| may_run(one)));
    let sandboxes = with_processes(ready, containers);
    let stops = sandboxes.iter().map(|(sandbox, containers)| stop(runtime, sandbox, containers));
    join_all(stops).await.into_iter().collect::<Result<Vec<()>, Error>>()?;
    Ok(sandboxes.len())
}

/// The ids of the sandboxes that have processes, each with those of its containers that may be running.
fn with_processes(ready: Vec<String>, containers: Vec<ContainerStatus>) -> BTreeMap<String, Vec<String>> {
    let mut sandboxes: BTreeMap<_, _> = ready.into_iter().map(|id| (id, Vec::new())).collect();
    // Containers keep running if the process of their sandbox ends, or if containerd loses track of it.
    for container in containers {
        if may_run(&container) {
            sandboxes.entry(container.sandbox_id).or_default().push(container.id);
        }
    }
    sandboxes
}

async fn stop(runtime: &dyn Runtime, sandbox: &str, containers: &[String]) -> Result<(), Error> {
    try_join_all(containers.iter().map(|id| runtime.stop_container(id, GRACE))).await?;
    runtime.stop_pod_sandbox(sandbox).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_cri::fake::{FakeRuntime, Options};
    use node_cri::{ContainerConfig, SandboxConfig};

    #[tokio::test]
    async fn a_sandbox_that_is_not_ready_is_stopped_if_one_of_its_containers_runs() {
        let (runtime, pod) = (FakeRuntime::new(Options::default()), SandboxConfig::default());
        let id = runtime.run_pod_sandbox(&pod).await.unwrap();
        let container = runtime.create_container(&id, &ContainerConfig::default(), &pod).await.unwrap();
        runtime.start_container(&container).await.unwrap();
        let containers = runtime.list_containers(None).await.unwrap();
        assert_eq!(with_processes(vec![id.clone()], Vec::new()), [(id.clone(), Vec::new())].into());
        let unknown = ContainerStatus { state: node_cri::ContainerState::Unknown, ..containers[0].clone() };
        assert_eq!(with_processes(Vec::new(), vec![unknown]).len(), 1);
        assert_eq!(with_processes(Vec::new(), containers), [(id, vec![container.clone()])].into());
        runtime.crash(&container, 1);
        assert!(with_processes(Vec::new(), runtime.list_containers(None).await.unwrap()).is_empty());
    }

    #[tokio::test]
    async fn the_stopped_containers_are_recorded_as_interrupted() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new(Options::default()));
        let pod = SandboxConfig { uid: "u".to_owned(), ..SandboxConfig::default() };
        let sandbox = runtime.run_pod_sandbox(&pod).await.unwrap();
        let mut ids = BTreeMap::new();
        for name in ["a", "b", "completed"] {
            let labels = [(node_cri::LABEL_POD_UID.to_owned(), pod.uid.clone())].into();
            let config = ContainerConfig { name: name.to_owned(), labels, ..ContainerConfig::default() };
            let id = runtime.create_container(&sandbox, &config, &pod).await.unwrap();
            runtime.start_container(&id).await.unwrap();
            ids.insert(name.to_owned(), id);
        }
        runtime.crash(&ids.remove("completed").unwrap(), 0);
        stop_all(root.path(), &runtime, vec![sandbox]).await.unwrap();
        assert_eq!(crate::records::read(&root.path().join("pods/u/interrupted.json")), Some(ids));
    }
}
