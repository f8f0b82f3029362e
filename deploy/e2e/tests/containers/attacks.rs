//! Attacks of a container on its node. They must not affect the server or other pods.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

fn script(name: &str, script: &str, further: &str) -> String {
    pod(name, "Never", &format!("command: [/bin/sh, -c, {script:?}]\n{further}"))
}

pub(crate) fn a_huge_termination_message_is_cut(cluster: &Cluster) -> Result<()> {
    cluster.apply(&script("wordy", "busybox truncate -s 20G /dev/termination-log; exit 3", ""))?;
    let ended = ".status.containerStatuses[0].state.terminated";
    cluster
        .until(&format!("kubectl get pod wordy -o jsonpath='{{.status.phase}} {{{ended}.exitCode}}'"), "Failed 3")?;
    let length = cluster.shell(&format!("kubectl get pod wordy -o jsonpath='{{{ended}.message}}' | wc -c"))?;
    ensure!(length.trim() == "4096", "{length}");
    cluster.shell("kubectl delete pod wordy --now").map(drop)
}

/// The container can rename the folder of a `subPath`, and the kernel's list of mounts contains the new name.
pub(crate) fn a_folder_name_that_is_not_utf_8_does_not_block_other_pods(cluster: &Cluster) -> Result<()> {
    let volumes = "    volumeMounts: [{name: v, mountPath: /v}, {name: v, mountPath: /part, subPath: part}]\n  \
        volumes: [{name: v, emptyDir: {}}]";
    let rename = "busybox mv /v/part \"$(busybox printf '/v/\\377')\"; echo renamed; busybox sleep 600";
    cluster.apply(&script("nameless", rename, volumes))?;
    cluster.until("kubectl logs nameless", "renamed\n")?;
    let memory = "    volumeMounts: [{name: v, mountPath: /v}]\n  volumes: [{name: v, emptyDir: {medium: Memory}}]";
    cluster.apply(&script("neighbour", "echo runs", memory))?;
    cluster.until("kubectl logs neighbour", "runs\n")?;
    let uids = cluster.shell("kubectl get pod nameless neighbour -o jsonpath='{.items[*].metadata.uid}'")?;
    cluster.shell("kubectl delete pod nameless neighbour --now")?;
    let folders: Vec<_> = uids.split(' ').map(|uid| cluster.path("data/node/pods").join(uid)).collect();
    cluster.until_some("true", |_| folders.iter().all(|folder| !folder.exists()).then_some(()))
}

/// runc hangs when it opens a FIFO as `/etc/group` for an exec. The shim then hangs as soon as another container ends.
pub(crate) fn a_pod_whose_shim_hangs_is_stopped(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("blocked-shim")?;
    let further = format!(
        "  - {{name: other, image: {IMAGE}, volumeMounts: [{{name: v, mountPath: /v}}],
    command: [sh, -c, 'until [ -e /v/end ]; do busybox sleep 0.2; done; busybox rm /v/end']}}
  volumes: [{{name: v, hostPath: {{path: {}}}}}]",
        folder.display()
    );
    let fifo =
        "busybox mkdir -p /etc; busybox rm -f /etc/group; busybox mkfifo /etc/group; echo ready; busybox sleep 600";
    cluster.apply(&script("blocked-shim", fifo, &further))?;
    cluster.until("kubectl logs blocked-shim -c c", "ready\n")?;
    cluster.until("kubectl get pod blocked-shim -o jsonpath='{.status.phase}'", "Running")?;
    let status = cluster.shell("timeout 10 kubectl exec blocked-shim -c c -- busybox true || echo $?")?;
    ensure!(status == "124\n", "the exec does not hang with this runc, so the test proves nothing: {status:?}");
    fs::write(folder.join("end"), "")?;
    cluster.until(&format!("ls {}", folder.display()), "")?;
    cluster.shell("kubectl delete pod blocked-shim --wait=false")?;
    cluster.until("kubectl get pod blocked-shim --ignore-not-found", "")
}

pub(crate) fn a_pod_is_stopped_although_a_client_of_attach_does_not_read(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("blocked-attach")?;
    let further = format!(
        "    stdin: true\n    volumeMounts: [{{name: v, mountPath: /v}}]\n  volumes: [{{name: v, hostPath: {{path: {}}}}}]",
        folder.display()
    );
    // The output ends after 64 MB, so that it cannot fill the disk. The file shows whether it advances.
    let flood = "read line; for n in $(busybox seq 64); do echo $n >/v/count; busybox head -c 1000000 /dev/zero; done";
    cluster.apply(&script("blocked-attach", flood, &further))?;
    cluster.until("kubectl get pod blocked-attach -o jsonpath='{.status.phase}'", "Running")?;
    let script = format!(
        "cd {}; mkfifo input output; exec 3<>input 4<>output
        kubectl attach -i blocked-attach <&3 >&4 2>&1 & trap 'kill $! || true' EXIT
        echo >&3
        timeout 90 sh -c 'until [ -s count ]; do sleep 0.1; done
            until [ \"$(cat count)\" = \"$(sleep 2; cat count)\" ]; do :; done'
        test $(cat count) -lt 64 && kubectl delete pod blocked-attach --timeout 100s",
        folder.display()
    );
    cluster.shell(&script).map(drop)
}

/// While containerd hangs, the node is not ready, but its Lease is renewed and the API server works. Then the node recovers.
pub(crate) fn the_lease_and_the_server_work_while_the_runtime_hangs(cluster: &mut Cluster) -> Result<()> {
    let pid = fs::read_to_string(cluster.path("data/node/containerd/containerd.pid"))?;
    let signal = |name: &str| -> Result<()> {
        let status = Command::new("kill").args([name, pid.trim()]).status().context("failed to run kill")?;
        ensure!(status.success(), "{status}");
        Ok(())
    };
    let ready = "kubectl get node real -o jsonpath='{.status.conditions[?(@.type==\"Ready\")].status}: \
        {.status.conditions[?(@.type==\"Ready\")].message}'";
    let lease = "kubectl get lease real -n kube-node-lease -o jsonpath='{.spec.renewTime}'";
    signal("-STOP")?;
    let outcome = cluster.until_holds(ready, "False: container runtime is down").and_then(|()| {
        let before = cluster.shell(lease)?;
        cluster.until_some(lease, |now| (now != before).then_some(()))
    });
    signal("-CONT")?;
    outcome?;
    cluster.until_holds(ready, "True: ")
}

/// `/e/x` leads to `/e/a` until the volume is mounted there, and then to `/b`. So runc 1.1 makes the wrong mount read-only.
pub(crate) fn links_in_a_mount_path_do_not_make_a_volume_writable(cluster: &Cluster) -> Result<()> {
    let links = "busybox mkdir -p /e/a /e/p/q/r/s; busybox ln -s /e/p/q/r/s /e/a/l; busybox ln -s /e/a /e/p/b; \
        busybox ln -s a/l/../../../b /e/x";
    let further = format!(
        "    volumeMounts: [{{name: e, mountPath: /e}}, {{name: b, mountPath: /b}}, {{name: c, mountPath: /e/x}}]
  initContainers: [{{name: i, image: {IMAGE:?}, command: [/bin/sh, -c, {links:?}], volumeMounts: [{{name: e, mountPath: /e}}]}}]
  volumes: [{{name: e, emptyDir: {{}}}}, {{name: b, emptyDir: {{}}}}, {{name: c, configMap: {{name: kube-root-ca.crt}}}}]"
    );
    cluster.apply(&script("links", "busybox touch /e/a/new 2>/dev/null; busybox ls /e/a", &further))?;
    let files = cluster.until_some("kubectl logs links -c c", |out| (!out.is_empty()).then(|| out.to_owned()))?;
    ensure!(files == "ca.crt\n", "{files}");
    cluster.shell("kubectl delete pod links --now").map(drop)
}

/// containerd 1.6 allocates 48 GiB for this SPDY frame.
pub(crate) fn a_forged_spdy_frame_does_not_reach_the_runtime(cluster: &Cluster) -> Result<()> {
    const SETTINGS: [u8; 12] = [0x80, 3, 0, 4, 0, 0, 0, 4, 0xff, 0xff, 0xff, 0xff];
    const PING: [u8; 12] = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1];
    cluster.apply(&script("forwarded", "echo runs; busybox sleep 600", ""))?;
    cluster.until("kubectl logs forwarded", "runs\n")?;
    let socket = cluster.path("proxy.socket");
    let proxy =
        cluster.shell(&format!("timeout 120 kubectl proxy -u {} >/dev/null 2>&1 & echo $!", socket.display()))?;
    let mut stream = cluster.until_some("true", |_| UnixStream::connect(&socket).ok())?;
    stream.write_all(
        b"POST /api/v1/namespaces/default/pods/forwarded/portforward HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
        Upgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: portforward.k8s.io\r\n\r\n",
    )?;
    let (mut reader, mut head, mut reply) = (BufReader::new(stream.try_clone()?), String::new(), [0; 12]);
    while reader.read_line(&mut head)? > "\r\n".len() {}
    ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
    stream.write_all(&[SETTINGS, PING].concat())?;
    reader.read_exact(&mut reply).context("the runtime does not respond to a ping")?;
    ensure!(reply == PING, "{reply:?}");
    cluster.shell(&format!("kill {}; kubectl delete pod forwarded --now", proxy.trim())).map(drop)
}

/// containerd mounts `/etc/hostname` from outside of the container's writable layer.
pub(crate) fn files_that_the_runtime_mounts_count_for_the_storage_limit(cluster: &Cluster) -> Result<()> {
    let limit = "    resources: {limits: {ephemeral-storage: 1Mi}}";
    cluster.apply(&script("hostname", "busybox head -c 3000000 /dev/zero >/etc/hostname; busybox sleep 600", limit))?;
    cluster.until("kubectl get pod hostname -o jsonpath='{.status.reason}'", "Evicted")?;
    cluster.shell("kubectl delete pod hostname --now").map(drop)
}
