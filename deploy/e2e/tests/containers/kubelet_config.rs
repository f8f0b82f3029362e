//! Static pods, eviction and image garbage collection, which the node's KubeletConfiguration enables.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Context, Result, ensure};
use std::fs;

// proves: KL-11, KL-17, KL-18, KL-21, KL-24
#[test]
fn the_node_follows_its_configuration_file() -> Result<()> {
    if e2e::containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let memory_kib: u64 =
        fs::read_to_string("/proc/meminfo")?.split_whitespace().nth(1).context("no MemTotal")?.parse()?;
    // Pods get 192 MiB, so a small pod causes memory pressure on any machine.
    let reserved_kib = memory_kib - (192 << 10);
    let cluster = Cluster::start_with(
        "configured",
        &format!(
            "
systemReserved: {{memory: {reserved_kib}Ki}}
evictionHard: {{memory.available: 96Mi}}
staticPodPath: static
seccompDefault: true
allowedUnsafeSysctls: [kernel.msg*]
imageMinimumGCAge: 1s
imageMaximumGCAge: 2s
maxPods: 20"
        ),
    )?;
    check(&cluster).with_context(|| cluster.diagnostics())
}

fn check(cluster: &Cluster) -> Result<()> {
    cluster
        .until("kubectl get node real -o jsonpath='{.status.allocatable.memory} {.status.capacity.pods}'", "96Mi 20")?;
    static_pods(cluster)?;
    eviction(cluster)?;
    fs::remove_file(cluster.path("static/pod.yaml"))?;
    cluster.until("kubectl get pod --ignore-not-found static-real", "")?;
    image_collection(cluster)
}

fn static_pods(cluster: &Cluster) -> Result<()> {
    fs::create_dir(cluster.path("static"))?;
    for value in [1000, 2000] {
        let fields = format!(
            "command: [/bin/busybox, sh, -c, 'cat /proc/sys/kernel/msgmax; grep Seccomp: /proc/1/status; exec sleep 3600']
  securityContext: {{sysctls: [{{name: kernel.msgmax, value: '{value}'}}]}}"
        );
        fs::write(cluster.path("static/pod.yaml"), pod("static", "Always", &fields))?;
        cluster.until("kubectl logs static-real", &format!("{value}\nSeccomp:\t2\n"))?;
    }
    let id = "kubectl get pod static-real -o jsonpath='{.status.containerStatuses[0].containerID}'";
    let before = cluster.until_some(id, |id| (!id.is_empty()).then(|| id.to_owned()))?;
    cluster.shell("kubectl delete pod static-real --timeout=90s")?;
    cluster.until(id, &before)
}

fn eviction(cluster: &Cluster) -> Result<()> {
    cluster.apply(&pod("modest", "Always", "command: [/bin/busybox, sleep, '3600']"))?;
    let phases = "kubectl get pod modest static-real -o jsonpath='{.items[*].status.phase}'";
    cluster.until(phases, "Running Running")?;
    let fill = "command: [/bin/busybox, sh, -c, 'dd if=/dev/zero of=/v/file bs=1M count=110; exec sleep 3600']
    volumeMounts: [{name: v, mountPath: /v}]
  volumes: [{name: v, emptyDir: {medium: Memory}}]";
    cluster.apply(&pod("greedy", "Always", fill))?;
    let status = "{.status.phase} {.status.reason} {.status.conditions[?(@.type==\"DisruptionTarget\")].reason} {.status.message}";
    let evicted = "Failed Evicted TerminationByKubelet The node was low on resource: memory. Threshold quantity: 96Mi";
    cluster.until_holds(&format!("kubectl get pod greedy -o jsonpath='{status}'"), evicted)?;
    cluster.until_holds("kubectl get node real -o jsonpath='{.status.conditions[*].reason}'", "InsufficientMemory")?;
    cluster.apply(&pod("late", "Always", "\n  nodeName: real"))?;
    cluster.until_holds("kubectl get pod late -o jsonpath='{.status.message}'", "had condition: [MemoryPressure]")?;
    ensure!(cluster.shell(phases)? == "Running Running", "other pods were evicted");
    Ok(())
}

/// The image gets a digest, like one from a registry. It goes when its last pod has gone.
fn image_collection(cluster: &Cluster) -> Result<()> {
    let images = format!("ctr -a {} -n k8s.io images", cluster.socket().display());
    cluster.shell(&format!("{images} tag {IMAGE} raftsman.local/hello@sha256:{}", "0".repeat(64)))?;
    cluster.shell("kubectl delete pod modest greedy late --timeout=90s")?;
    cluster.until(&format!("{images} ls -q | grep -E 'local/(hello|pause)'"), "raftsman.local/pause:1\n")
}
