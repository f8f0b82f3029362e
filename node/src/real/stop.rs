//! Stops all containers in the agent's own containerd while the agent is not running.

use super::{configure_containerd, run_containerd};
use crate::agent::StartError;
use crate::cgroups;
use daemon::Supervisor;
use futures::future::{join_all, try_join_all};
use node_cri::supervise::{Containerd, Tools};
use node_cri::{Client, ContainerState, ContainerStatus, Error, Runtime};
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
    let stopped = stop_all(&containerd, &runtime).await;
    supervisor.shut_down();
    let late = supervisor.wait(STOP_MAX).await;
    if !late.is_empty() {
        tracing::warn!(?late, "containerd did not stop in time");
    }
    let stopped = stopped?;
    if let Some(Err(error)) = directory.parent().map(cgroups::remove_all) {
        tracing::warn!(%error, "failed to remove the cgroups of the node");
    }
    Ok(stopped)
}

async fn stop_all(containerd: &Containerd, runtime: &Client) -> Result<usize, Error> {
    containerd.ready(runtime).await?;
    let sandboxes = with_processes(runtime.ready_sandboxes().await?, runtime.list_containers(None).await?);
    let stops = sandboxes.iter().map(|(sandbox, containers)| stop(runtime, sandbox, containers));
    join_all(stops).await.into_iter().collect::<Result<Vec<()>, Error>>()?;
    Ok(sandboxes.len())
}

/// The ids of the sandboxes that have processes, each with those of its running containers.
fn with_processes(ready: Vec<String>, containers: Vec<ContainerStatus>) -> BTreeMap<String, Vec<String>> {
    let mut sandboxes: BTreeMap<_, _> = ready.into_iter().map(|id| (id, Vec::new())).collect();
    // Containers keep running if the process of their sandbox ends, or if containerd loses track of it.
    for container in containers {
        if container.state == ContainerState::Running {
            sandboxes.entry(container.sandbox_id).or_default().push(container.id);
        }
    }
    sandboxes
}

async fn stop(runtime: &Client, sandbox: &str, containers: &[String]) -> Result<(), Error> {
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
        assert_eq!(with_processes(Vec::new(), containers), [(id, vec![container.clone()])].into());
        runtime.crash(&container, 1);
        assert!(with_processes(Vec::new(), runtime.list_containers(None).await.unwrap()).is_empty());
    }
}
