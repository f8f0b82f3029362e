//! The restore of a backup while containers keep running.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Result, ensure};
use e2e::binary;
use serde_json::json;

const FIELDS: &str = "command: [/bin/busybox, sleep, '3600']
    resources: {requests: {memory: 8Mi}, limits: {memory: 32Mi}}";
const STATE: &str = "kubectl get pod restored -o jsonpath='{.status.phase} \
    {.status.containerStatuses[0].resources.limits.memory} {.status.conditions[*].reason}'";
/// Prints the container's memory limit in either version of cgroups.
const LIMIT: &str = "cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes";
/// Counts the main processes of the container and its debugger.
const PROCESSES: &str = "ps | grep -c [s]leep";

pub(crate) fn running_pods_return_to_the_state_of_a_backup(cluster: &mut Cluster) -> Result<()> {
    let in_pod = |script: &str| format!("kubectl exec restored -c c -- /bin/busybox sh -c '{script}'");
    let (program, data, backup) = (binary::raftsman()?, cluster.path("data"), cluster.path("backup"));
    let raftsman = |verb: &str| format!("{program:?} {verb} {backup:?} --data-dir {data:?}");
    cluster.apply(&pod("restored", "Never", FIELDS))?;
    cluster.until(STATE, "Running 32Mi ")?;
    cluster.shell(&raftsman("backup save"))?;

    let patch = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"memory": "128Mi"}}}]}});
    cluster.shell(&format!("kubectl patch pod restored --subresource resize -p '{patch}'"))?;
    cluster.until(STATE, "Running 128Mi ")?;
    cluster.shell(&in_pod("dd if=/dev/zero of=/dev/shm/large bs=1M count=48"))?;
    cluster.shell(&format!("kubectl debug restored --image {IMAGE} --target c -- /bin/busybox sleep 3600"))?;
    cluster.until(&in_pod(PROCESSES), "2\n")?;

    cluster.end_server()?;
    cluster.shell(&format!("find {data:?} -mindepth 1 -maxdepth 1 ! -name node ! -name images -exec rm -r {{}} +"))?;
    cluster.shell(&raftsman("restore"))?;
    cluster.run_server(&[])?;
    cluster.until_ready()?;

    // The old limit is below the usage, so it must wait.
    cluster.until(STATE, "Running 128Mi Error")?;
    cluster.until(&in_pod(PROCESSES), "1\n")?;
    cluster.shell(&in_pod("rm /dev/shm/large"))?;
    cluster.until(STATE, "Running 32Mi ")?;
    let limit: u64 = cluster.shell(&in_pod(LIMIT))?.trim().parse()?;
    ensure!(limit == 32 << 20, "the container's limit is {limit}");
    cluster.shell("kubectl delete pod restored").map(drop)
}
