//! Cgroups, statistics and resizing of pods, runtime classes and ephemeral containers.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Result, ensure};
use serde_json::{Value, json};

const SLEEP: &str = "command: [/bin/busybox, sleep, '3600']";

pub(crate) fn a_pod_is_limited_measured_and_resized(cluster: &Cluster) -> Result<()> {
    let fields = "
    resources: {requests: {cpu: 10m, memory: 8Mi}, limits: {cpu: 500m, memory: 64Mi}}
    resizePolicy: [{resourceName: cpu, restartPolicy: RestartContainer}]
  runtimeClassName: heavy";
    cluster.apply(&class("heavy", "handler: runc\noverhead: {podFixed: {memory: 16Mi}}"))?;
    cluster.apply(&pod("sized", "OnFailure", &format!("{SLEEP}{fields}")))?;
    let get = |path: &str| format!("kubectl get pod sized -o jsonpath='{path}'");
    let applied = get(
        "{range .status.containerStatuses[*]}{.resources.limits.cpu} {.resources.limits.memory} {.restartCount} {.ready}{end}",
    );
    cluster.until(&applied, "500m 64Mi 0 true")?;
    // The memory limits of the container and of the pod, in MiB.
    let limits = format!(
        "{} -path '*/burstable/pod{}/*' | grep -E '/memory.(max|limit_in_bytes)$' | xargs -r cat | grep -xE '[0-9]{{1,12}}' \
         | sort -n | while read bytes; do echo $((bytes >> 20)); done",
        cluster.find_cgroups()?,
        cluster.shell(&get("{.metadata.uid}"))?
    );
    cluster.until(&limits, "64\n80\n")?;
    statistics(cluster)?;

    let resize = |resources: Value| {
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        cluster.shell(&format!("kubectl patch pod sized --subresource resize -p '{patch}'"))
    };
    for mebibytes in [128, 48] {
        resize(json!({"limits": {"memory": format!("{mebibytes}Mi")}}))?;
        cluster.until(&applied, &format!("500m {mebibytes}Mi 0 true"))?;
        cluster.until(&limits, &format!("{mebibytes}\n{}\n", mebibytes + 16))?;
    }
    let obstacles = get("{.status.conditions[*].reason}");
    resize(json!({"requests": {"memory": "4Ki"}, "limits": {"memory": "4Ki"}}))?;
    cluster.until(&obstacles, "Error")?;
    let messages = cluster.shell(&get("{.status.conditions[*].message}"))?;
    ensure!(messages.contains("memory limit (4096) below current usage"), "{messages}");
    ensure!(cluster.shell(&applied)? == "500m 48Mi 0 true", "a limit below the usage was applied");
    resize(json!({"limits": {"cpu": "400m", "memory": "48Mi"}}))?;
    cluster.until(&applied, "400m 48Mi 1 true")?;
    cluster.until(&obstacles, "")?;
    cluster.shell("kubectl delete pod sized")?;
    cluster.until(&limits, "")
}

fn statistics(cluster: &Cluster) -> Result<()> {
    let get = |path: &str| format!("kubectl -s https://127.0.0.1:10250 get --raw {path}");
    let (node, pod) = cluster.until_some(&get("/stats/summary"), |text| {
        let summary: Value = serde_json::from_str(text).ok()?;
        let pod = summary["pods"].as_array()?.iter().find(|pod| pod["podRef"]["name"] == "sized")?;
        pod["containers"][0]["cpu"]["usageNanoCores"].is_u64().then(|| (summary["node"].clone(), pod.clone()))
    })?;
    for version in ["1.27", "newest"] {
        let top = format!("{} top", e2e::binary::kubectl(version)?.display());
        cluster.until_holds(&format!("{top} pod sized"), "Mi")?;
        cluster.until_holds(&format!("{top} node real"), "Mi")?;
    }
    let [used, free] =
        ["workingSetBytes", "availableBytes"].map(|key| pod["containers"][0]["memory"][key].as_u64().unwrap_or(0));
    ensure!(used > 0 && used + free == 64 << 20 && pod["network"]["name"] == "eth0", "{pod}");
    ensure!(node["memory"]["workingSetBytes"].as_u64() > Some(used) && node["fs"]["capacityBytes"].is_u64(), "{node}");
    let series = r#"container_cpu_usage_seconds_total{container="c",namespace="default",pod="sized"} "#;
    cluster.until_holds(&get("/metrics/resource"), series)?;
    cluster.until_holds(&get("/metrics/cadvisor | grep ^container_spec_memory_limit"), r#"pod="sized"} 67108864 "#)
}

pub(crate) fn a_runtime_class_selects_the_handler(cluster: &Cluster) -> Result<()> {
    cluster.apply(&class("odd", "handler: not-installed"))?;
    cluster.apply(&pod("odd", "Never", "\n  runtimeClassName: odd"))?;
    cluster.until_holds("kubectl get events --field-selector involvedObject.name=odd", "\"not-installed\"")?;
    cluster.shell("kubectl delete pod odd").map(drop)
}

pub(crate) fn an_ephemeral_container_sees_its_target_and_an_image_volume(cluster: &Cluster) -> Result<()> {
    let volumes = format!("volumes: [{{name: tools, image: {{reference: '{IMAGE}'}}}}, {{name: tmp, emptyDir: {{}}}}]");
    cluster.apply(&pod("debugged", "Always", &format!("{SLEEP}\n  {volumes}")))?;
    cluster.until("kubectl get pod debugged -o jsonpath='{.status.phase}'", "Running")?;
    let script =
        "/tools/bin/busybox xargs -0 </proc/1/cmdline; touch /tools/x 2>&1; stat -c %a /scratch; id -g; exit 3";
    let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "debugged"}, "spec": {"ephemeralContainers": [{
        "name": "debug", "image": IMAGE, "targetContainerName": "c", "command": ["/bin/busybox", "sh", "-c", script],
        "volumeMounts": [{"name": "tools", "mountPath": "/tools"}, {"name": "tmp", "mountPath": "/scratch"}],
        "securityContext": {"runAsGroup": 7},
    }]}});
    let path = "/api/v1/namespaces/default/pods/debugged/ephemeralcontainers";
    cluster.shell(&format!("echo '{body}' | kubectl replace --validate=false --raw {path} -f -"))?;
    let state = "{.status.phase} {.status.ephemeralContainerStatuses[0].state.terminated.exitCode}";
    cluster.until(&format!("kubectl get pod debugged -o jsonpath='{state}'"), "Running 3")?;
    let log = "/bin/busybox sleep 3600\ntouch: /tools/x: Read-only file system\n777\n7\n";
    cluster.until("kubectl logs debugged -c debug", log)?;
    cluster.shell("kubectl delete pod debugged --timeout=90s")?;
    let snapshots = cluster.shell(&format!("ctr -a {} -n k8s.io snapshots ls", cluster.socket().display()))?;
    ensure!(!snapshots.contains("~image/tools"), "{snapshots}");
    Ok(())
}

pub(crate) fn an_ephemeral_container_waits_for_its_volumes(cluster: &Cluster) -> Result<()> {
    let volumes = "volumes: [{name: late, configMap: {name: for-debugger}}]";
    cluster.apply(&pod("late-volume", "Always", &format!("{SLEEP}\n  {volumes}")))?;
    cluster.until("kubectl get pod late-volume -o jsonpath='{.status.phase}'", "Running")?;
    let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "late-volume"}, "spec": {"ephemeralContainers": [
        {"name": "reader", "image": IMAGE, "command": ["/bin/busybox", "cat", "/late/key"],
            "volumeMounts": [{"name": "late", "mountPath": "/late"}]},
        {"name": "without-mounts", "image": IMAGE, "command": ["/bin/busybox", "echo", "started"]},
    ]}});
    let path = "/api/v1/namespaces/default/pods/late-volume/ephemeralcontainers";
    cluster.shell(&format!("echo '{body}' | kubectl replace --validate=false --raw {path} -f -"))?;
    cluster.until("kubectl logs late-volume -c without-mounts", "started\n")?;
    cluster.shell("kubectl create configmap for-debugger --from-literal key=value")?;
    cluster.until_holds("kubectl logs late-volume -c reader", "value")?;
    cluster.shell("kubectl delete pod late-volume --timeout=90s").map(drop)
}

fn class(name: &str, fields: &str) -> String {
    format!("apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {{name: {name}}}\n{fields}")
}
