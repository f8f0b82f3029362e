//! Lifecycle hooks, grace periods, and the order in which containers end.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Result, ensure};
use std::fs;
use std::time::{Duration, Instant};

/// Deletes a pod. The time limit is half of the grace period or hook (600 s) that a faulty agent would wait for, and far more
/// than a deletion takes on a busy machine.
const DELETE: &str = "kubectl delete --timeout=300s pod";

pub(crate) fn hooks_run_after_the_start_and_before_the_stop(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("hooks")?;
    fs::create_dir_all(folder.join("www/cgi-bin"))?;
    let script = folder.join("www/cgi-bin/leave");
    fs::write(&script, "#!/bin/sh\necho http > /shared/http\nprintf 'Content-Type: text/plain\\r\\n\\r\\nok\\n'\n")?;
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: hooks}}
spec:
  terminationGracePeriodSeconds: 120
  containers:
  - name: command
    image: {IMAGE}
    command: [/bin/sh, -c, "trap 'echo term > /shared/term; exit 0' TERM; while :; do busybox sleep 0.1; done"]
    lifecycle:
      postStart: {{exec: {{command: [/bin/sh, -c, "echo started > /shared/started"]}}}}
      preStop: {{exec: {{command: [/bin/sh, -c, "busybox test -f /shared/term || echo stopping > /shared/stopping"]}}}}
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  - name: server
    image: {IMAGE}
    command: [/bin/sh, -c, "trap exit TERM; busybox httpd -f -p 8080 -h /shared/www & wait"]
    readinessProbe: {{tcpSocket: {{port: http}}, periodSeconds: 1}}
    ports: [{{name: http, containerPort: 8080}}]
    lifecycle:
      preStop: {{httpGet: {{path: /cgi-bin/leave, port: http}}}}
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    let failing = r#"command: [/bin/busybox, sleep, "3600"]
    lifecycle: {postStart: {exec: {command: [/bin/sh, -c, "echo no; exit 5"]}}}"#;
    cluster.apply(&pod("hook-fails", "Always", failing))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/hooks")?;
    ensure!(fs::read_to_string(folder.join("started"))? == "started\n", "postStart");
    ensure!(!folder.join("stopping").exists(), "the preStop hook ran before the stop");
    cluster.shell(&format!("{DELETE} hooks"))?;
    for (file, wanted) in [("stopping", "stopping\n"), ("term", "term\n"), ("http", "http\n")] {
        let got = fs::read_to_string(folder.join(file)).unwrap_or_default();
        ensure!(got == wanted, "{file} contains {got:?}");
    }
    let events = "kubectl get events --field-selector involvedObject.name=hooks,reason=Killing";
    cluster.until_holds(events, "Stopping container command")?;
    let events = "kubectl get events --field-selector involvedObject.name=hook-fails";
    cluster.until_holds(events, "FailedPostStartHook")?;
    let reason = "kubectl get pod hook-fails -o jsonpath='{.status.containerStatuses[0].restartCount}'";
    cluster.until_some(reason, |count| (count.parse::<u32>().ok()? >= 1).then_some(()))?;
    cluster.shell("kubectl delete pod hook-fails --now").map(drop)
}

pub(crate) fn a_pod_is_killed_at_the_end_of_its_grace_period(cluster: &Cluster) -> Result<()> {
    let stubborn = |name: &str, seconds: u32| {
        format!(
            r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: {seconds}
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/sh, -c, "trap '' TERM; while :; do busybox sleep 1; done"]
---
"#
        )
    };
    cluster.apply(&(stubborn("short-grace", 3) + &stubborn("long-grace", 600)))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/short-grace pod/long-grace")?;
    let began = Instant::now();
    cluster.shell(&format!("{DELETE} short-grace"))?;
    ensure!(began.elapsed() >= Duration::from_secs(3), "took {:?}", began.elapsed());
    // A second deletion shortens the grace period.
    cluster.shell("kubectl delete pod long-grace --wait=false")?;
    cluster.until_holds(
        "kubectl get events --field-selector involvedObject.name=long-grace,reason=Killing",
        "Stopping container c",
    )?;
    cluster.shell(&format!("{DELETE} long-grace --grace-period=2")).map(drop)
}

pub(crate) fn a_deletion_does_not_wait_for_a_post_start_hook(cluster: &Cluster) -> Result<()> {
    let container = r#"command: [/bin/busybox, sleep, "3600"]
    lifecycle: {postStart: {exec: {command: [/bin/busybox, sleep, "3600"]}}}"#;
    cluster.apply(&pod("long-start", "Always", container))?;
    let events = "kubectl get events --field-selector involvedObject.name=long-start,reason=Started";
    cluster.until_holds(events, "Container started")?;
    cluster.shell(&format!("{DELETE} long-start")).map(drop)
}

pub(crate) fn sidecars_end_after_the_main_containers(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("order")?;
    let script = |name: &str, seconds: u32| {
        format!(
            "trap 'busybox sleep {seconds}; echo {name} >> /shared/order; exit 0' TERM; while :; do busybox sleep 0.1; done"
        )
    };
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: sidecars}}
spec:
  terminationGracePeriodSeconds: 60
  initContainers:
  - name: first
    image: {IMAGE}
    restartPolicy: Always
    command: [/bin/sh, -c, "{}"]
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  - name: second
    image: {IMAGE}
    restartPolicy: Always
    command: [/bin/sh, -c, "{}"]
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  containers:
  - name: main
    image: {IMAGE}
    command: [/bin/sh, -c, "{}"]
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        script("first", 0),
        script("second", 1),
        script("main", 2),
        folder.display()
    ))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/sidecars")?;
    cluster.shell(&format!("{DELETE} sidecars"))?;
    let order = fs::read_to_string(folder.join("order"))?;
    ensure!(order == "main\nsecond\nfirst\n", "the containers ended in the order {order:?}");
    Ok(())
}
