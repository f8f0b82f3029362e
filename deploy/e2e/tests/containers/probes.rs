//! Readiness, liveness and startup probes, and readiness gates.

use crate::cluster::{Cluster, IMAGE};
use anyhow::{Result, ensure};
use std::fs;

/// On a busy machine a probe can take longer than the default timeout of one second, which would count as a failure.
const PROBE: &str = "periodSeconds: 1, timeoutSeconds: 60";

pub(crate) fn readiness_follows_an_exec_probe(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("readiness")?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: readiness}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/busybox, sleep, "3600"]
    readinessProbe: {{exec: {{command: [/bin/busybox, cat, /shared/ready]}}, {PROBE}, failureThreshold: 1}}
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    let state = "kubectl get pod readiness -o jsonpath='{.status.phase} {.status.containerStatuses[0].ready} \
        {.status.conditions[?(@.type==\"Ready\")].status} {.status.conditions[?(@.type==\"Ready\")].message}'";
    let unready = "Running false False containers with unready status: [c]";
    cluster.until(state, unready)?;
    let events = "kubectl get events --field-selector involvedObject.name=readiness,reason=Unhealthy";
    cluster
        .until_holds(events, "Readiness probe failed: cat: can't open '/shared/ready': No such file or directory")?;
    fs::write(folder.join("ready"), "yes")?;
    cluster.until(state, "Running true True ")?;
    fs::remove_file(folder.join("ready"))?;
    cluster.until(state, unready)?;
    let restarts =
        cluster.shell("kubectl get pod readiness -o jsonpath='{.status.containerStatuses[0].restartCount}'")?;
    ensure!(restarts == "0", "a failed readiness probe restarted the container: {restarts}");
    cluster.shell("kubectl delete pod readiness --now").map(drop)
}

pub(crate) fn a_failed_http_liveness_probe_restarts_the_container(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("liveness")?;
    fs::write(folder.join("live"), "yes")?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: liveness}}
spec:
  terminationGracePeriodSeconds: 30
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/busybox, httpd, -f, -p, "8080", -h, /shared]
    ports: [{{name: http, containerPort: 8080}}]
    livenessProbe:
      httpGet: {{path: /live, port: http, httpHeaders: [{{name: X-Probe, value: live}}]}}
      periodSeconds: 1
      timeoutSeconds: 60
      failureThreshold: 2
      terminationGracePeriodSeconds: 1
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    cluster.until("kubectl get pod liveness -o jsonpath='{.status.containerStatuses[0].ready}'", "true")?;
    fs::remove_file(folder.join("live"))?;
    let events = "kubectl get events --field-selector involvedObject.name=liveness";
    cluster.until_holds(events, "Liveness probe failed: HTTP probe failed with statuscode: 404")?;
    cluster.until_holds(events, "Container c failed liveness probe, will be restarted")?;
    fs::write(folder.join("live"), "yes")?;
    let state = ".status.containerStatuses[0]";
    cluster.until_some(
        &format!("kubectl get pod liveness -o jsonpath='{{{state}.restartCount}} {{{state}.ready}}'"),
        |out| {
            let (restarts, ready) = out.split_once(' ')?;
            (restarts.parse::<u32>().ok()? >= 1 && ready == "true").then_some(())
        },
    )?;
    cluster.shell("kubectl delete pod liveness --now").map(drop)
}

pub(crate) fn a_startup_probe_delays_the_other_probes(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("startup")?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: startup}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/sh, -c, "until busybox test -f /shared/go; do busybox sleep 0.2; done; exec busybox httpd -f -p 8080 -h /www"]
    startupProbe: {{tcpSocket: {{port: 8080}}, {PROBE}, failureThreshold: 300}}
    livenessProbe: {{exec: {{command: [/bin/busybox, test, -f, /shared/go]}}, {PROBE}, failureThreshold: 1}}
    readinessProbe: {{tcpSocket: {{port: 8080}}, {PROBE}}}
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    let state = ".status.containerStatuses[0]";
    let state = format!(
        "kubectl get pod startup -o jsonpath='{{.status.phase}} {{{state}.started}} {{{state}.ready}} {{{state}.restartCount}}'"
    );
    cluster.until(&state, "Running false false 0")?;
    let events = "kubectl get events --field-selector involvedObject.name=startup,reason=Unhealthy";
    cluster.until_holds(events, "Startup probe failed: dial tcp ")?;
    cluster.until_holds(events, ":8080: connect: connection refused")?;
    fs::write(folder.join("go"), "")?;
    cluster.until(&state, "Running true true 0")?;
    cluster.shell("kubectl delete pod startup --now").map(drop)
}

/// The HTTP/2 frames that a minimal server of `grpc.health.v1.Health` sends: its settings, and the response to any request.
/// `state` is 1 for SERVING, 2 for NOT_SERVING.
fn health_server(state: u8) -> (Vec<u8>, Vec<u8>) {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let length = u8::try_from(payload.len()).unwrap_or(u8::MAX);
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let (data, headers, settings) = (0, 1, 4);
    let (end_stream, end_headers) = (1, 4);
    // HPACK: `:status: 200` and the name `content-type` by their index in the static table, `grpc-status` as a literal.
    let head = [&[0x88, 0x0f, 0x10, 16][..], b"application/grpc"].concat();
    let trailer = [&[0, 11][..], b"grpc-status", &[1], b"0"].concat();
    let response = [
        frame(settings, 1, 0, &[]),
        frame(headers, end_headers, 1, &head),
        frame(data, 0, 1, &[0, 0, 0, 0, 2, 8, state]),
        frame(headers, end_stream | end_headers, 1, &trailer),
    ];
    (frame(settings, 0, 0, &[]), response.concat())
}

pub(crate) fn probes_work_over_grpc_and_https(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("calls")?;
    let set_state = |state: u8| -> Result<()> {
        let (settings, response) = health_server(state);
        fs::write(folder.join("settings"), settings)?;
        fs::write(folder.join("response.new"), response)?;
        Ok(fs::rename(folder.join("response.new"), folder.join("response"))?)
    };
    set_state(2)?;
    // The script does not read the request. It responds after half a second, when the request has arrived.
    let serve =
        "#!/bin/sh\nbusybox cat /shared/settings; busybox sleep 0.5; busybox cat /shared/response; busybox sleep 1\n";
    fs::write(folder.join("serve"), serve)?;
    fs::set_permissions(folder.join("serve"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: calls}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: grpc
    image: {IMAGE}
    command: [/bin/busybox, nc, -ll, -p, "9000", -e, /shared/serve]
    readinessProbe: {{grpc: {{port: 9000, service: web}}, {PROBE}, failureThreshold: 1}}
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: calls-https}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: https
    image: {IMAGE}
    command: [/bin/busybox, sleep, "3600"]
    startupProbe: {{httpGet: {{scheme: HTTPS, host: 127.0.0.1, port: 6443, path: /livez}}, {PROBE}}}
    readinessProbe: {{httpGet: {{scheme: HTTPS, host: 127.0.0.1, port: 6443, path: /api/v1/nodes}}, {PROBE}}}
"#,
        folder.display()
    ))?;
    // A pod gets only 25 warnings in a row. In one pod, those of the first container could displace those of the second.
    let events = |pod| format!("kubectl get events --field-selector involvedObject.name={pod},reason=Unhealthy");
    cluster
        .until_holds(&events("calls"), "Readiness probe failed: service unhealthy (responded with \"NOT_SERVING\")")?;
    // The probe sends no client certificate, so the API server allows it to read `/livez` but not `/api/v1/nodes`.
    cluster.until_holds(&events("calls-https"), "Readiness probe failed: HTTP probe failed with statuscode: 40")?;
    let state = "kubectl get pod calls calls-https -o jsonpath='{range .items[*].status.containerStatuses[*]}{.name} {.started} {.ready};{end}'";
    cluster.until(state, "grpc true false;https true false;")?;
    set_state(1)?;
    cluster.until(state, "grpc true true;https true false;")?;
    cluster.shell("kubectl delete pod calls calls-https --now").map(drop)
}

pub(crate) fn a_pod_is_ready_only_while_its_readiness_gate_is_true(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: gated}}
spec:
  terminationGracePeriodSeconds: 1
  readinessGates: [{{conditionType: example.com/open}}]
  containers: [{{name: c, image: {IMAGE}, command: [/bin/busybox, sleep, "600"]}}]
"#
    ))?;
    let status = |kind: &str| {
        format!("kubectl get pod gated -o jsonpath='{{.status.conditions[?(@.type==\"{kind}\")].status}}'")
    };
    cluster.until(&status("ContainersReady"), "True")?;
    cluster.until(&status("Ready"), "False")?;
    for open in ["True", "False", "True"] {
        let patch = format!(r#"{{"status":{{"conditions":[{{"type":"example.com/open","status":"{open}"}}]}}}}"#);
        cluster.shell(&format!("kubectl patch pod gated --subresource=status -p '{patch}'"))?;
        cluster.until(&status("Ready"), open)?;
        cluster.until(&status("example.com/open"), open)?;
    }
    cluster.shell("kubectl delete pod gated --now").map(drop)
}
