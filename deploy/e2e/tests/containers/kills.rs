//! Kills the server repeatedly while containers start and stop.

use crate::cluster::{Cluster, IMAGE};
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
use std::fs;

const KILLS: usize = 10;
const PODS: &str = "kubectl get pods --no-headers";

pub(crate) fn pods_are_consistent_after_ten_crashes_of_the_server(cluster: &mut Cluster) -> Result<()> {
    cluster.shell("kubectl delete deployments,pods --all --now --timeout=90s")?;
    let starts = cluster.shared("starts")?;
    let template = format!(
        r#"
    terminationGracePeriodSeconds: 1
    volumes: [{{name: starts, hostPath: {{path: {}}}}}]
    containers:
    - name: c
      image: {IMAGE}
      command: [/bin/sh, -c, "echo start >> /starts/$(busybox hostname); exec /bin/busybox sleep 3600"]
      volumeMounts: [{{name: starts, mountPath: /starts}}]
"#,
        starts.display()
    );
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: steady}}\nspec:\n{template}---\napiVersion: apps/v1\nkind: Deployment\n\
         metadata: {{name: drill}}\nspec:\n  replicas: 2\n  selector: {{matchLabels: {{app: drill}}}}\n  template:\n    \
         metadata: {{labels: {{app: drill}}}}\n    spec:\n{}",
        template.replace("\n    ", "\n      ")
    ))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/steady")?;
    let mut running_ids = BTreeMap::new();
    for turn in 0..KILLS {
        check_running_containers(cluster, &mut running_ids)?;
        // The server is killed as soon as the change is visible, or when it is complete.
        let (change, sign, running) = match turn % 4 {
            0 => ("kubectl scale deployment/drill --replicas=4", "ContainerCreating", 5),
            1 => ("kubectl scale deployment/drill --replicas=1", "Terminating", 2),
            2 => ("kubectl rollout restart deployment/drill", "ContainerCreating", 2),
            _ => ("kubectl delete pods -l app=drill --wait=false", "Terminating", 2),
        };
        cluster.shell(change)?;
        cluster.until_some(PODS, |out| {
            (out.contains(sign) || out.matches(" Running ").count() == running).then_some(())
        })?;
        cluster.kill_server()?;
        cluster.run_server(&[])?;
        cluster.until_ready()?;
    }
    cluster.shell("kubectl scale deployment/drill --replicas=3")?;
    cluster.shell("kubectl rollout status deployment/drill --timeout=90s")?;
    check_consistency(cluster)?;
    check_running_containers(cluster, &mut running_ids)?;
    let text = fs::read_to_string(starts.join("steady"))?;
    ensure!(text == "start\n", "the container of an unchanged pod was started again: {text:?}");
    cluster.shell("kubectl delete deployment drill && kubectl delete pod steady --now").map(drop)
}

/// Checks that no container was replaced or counted as restarted after it was reported as running. Before that, it can start twice:
/// containerd kills a process that it has just started if its client has gone.
fn check_running_containers(cluster: &Cluster, known: &mut BTreeMap<String, String>) -> Result<()> {
    let pods = cluster.shell(
        "kubectl get pods -o jsonpath='{range .items[*]}{.metadata.name} {.status.containerStatuses[0].containerID}/\
         {.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].state.running.startedAt};{end}'",
    )?;
    for pod in pods.split(';') {
        if let [name, container, _started_at] = pod.split_whitespace().collect::<Vec<_>>()[..] {
            let first = known.entry(name.to_owned()).or_insert_with(|| container.to_owned());
            ensure!(first == container, "the container {first} of {name} was replaced by {container}");
        }
    }
    ensure!(known.get("steady").is_some_and(|container| container.ends_with("/0")), "{pods}");
    Ok(())
}

/// Checks that API, containerd and disk have the same pods, each with one container.
fn check_consistency(cluster: &Cluster) -> Result<()> {
    cluster
        .until_some(PODS, |out| (out.lines().count() == 4 && out.matches(" Running ").count() == 4).then_some(()))?;
    // Each pod has one task for its container and one for its sandbox.
    let tasks = format!("ctr -a {} -n k8s.io tasks ls -q | wc -l", cluster.socket().display());
    cluster.until(&tasks, "8\n")?;
    let named = cluster.shell(&format!(
        "for id in $(kubectl get pods -o jsonpath='{{.items[*].status.containerStatuses[*].containerID}}'); do \
         ctr -a {} -n k8s.io tasks ls -q | grep -cx \"${{id#containerd://}}\"; done | sort -u",
        cluster.socket().display()
    ))?;
    ensure!(named == "1\n", "containerd does not run the containers in the pods' status: {named}");
    for folder in ["data/node/pods", "data/node/logs"] {
        let folder = cluster.path(folder);
        cluster.until_some("true", |_| (fs::read_dir(&folder).ok()?.count() == 4).then_some(()))?;
    }
    Ok(())
}
