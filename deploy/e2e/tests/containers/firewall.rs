//! Machines that cannot enforce NetworkPolicies.

use crate::cluster::{Cluster, pod};
use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};
use std::fs;
use std::process::Command;

/// Commands that damage the machine, each with a part of the error that it causes.
const DAMAGES: [(&str, &str); 3] = [
    ("mkdir -p /run/raftsman; mount -t tmpfs -o ro none /run/raftsman", "failed to open a lock file"),
    ("mount --bind /bin/false $(command -v nft)", "-f -` failed"),
    ("modprobe br_netfilter || true; mount -t tmpfs -o ro none /proc/sys/net/bridge", "br_netfilter"),
];

const TAINTS: &str = "kubectl get node real -o jsonpath='{range .spec.taints[*]}{.key}:{.effect}{end}'";
const NO_NEW_PODS: &str = "node.kubernetes.io/network-unavailable:NoSchedule";
const DENY_ALL: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}}
";

#[test]
fn a_node_without_a_firewall_starts_only_if_network_policies_are_disabled() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    for (damage, cause) in DAMAGES {
        let (server, log) = start("no-firewall", damage, &[])?;
        let is_reported = log.lines().any(|line| line.contains("--disable network-policy") && line.contains(cause));
        ensure!(is_reported && server.shell("kubectl get nodes -o name")?.is_empty(), "{damage}\n{log}");
    }
    let (server, _) = start("no-policies", DAMAGES[1].0, &["--disable=network-policy"])?;
    server.until("kubectl get nodes -o name", "node/real\n").with_context(|| server.diagnostics())?;
    // Other nodes still need the resolved policies.
    server.apply(DENY_ALL)?;
    server.until_holds("kubectl -n kube-node-lease get configmaps -o name", "configmap/network-policy-")
}

#[test]
fn check_reports_a_missing_firewall_unless_network_policies_are_disabled() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    for (damage, cause) in DAMAGES {
        for (flag, is_error) in [("--disable=dns", true), ("--disable=network-policy", false)] {
            let output = Command::new("unshare")
                .args(["--mount", "--net", "sh", "-ec"])
                .arg(format!("{damage}; exec \"$@\""))
                .arg("sh")
                .arg(binary::raftsman()?)
                .args(["check", "--agent", flag, "--data-dir"])
                .arg(folder.path())
                .output()?;
            let report = String::from_utf8(output.stdout)?;
            let is_reported = report.lines().any(|line| line.starts_with("error") && line.contains(cause));
            ensure!(!report.is_empty() && is_reported == is_error, "{damage} {flag}\n{report}");
        }
    }
    Ok(())
}

#[test]
fn the_first_update_of_the_firewall_is_retried() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let mut server = Cluster::machine("late-firewall")?;
    fs::write(server.path("broken"), "")?;
    run_with_breakable_firewall(&mut server)?;
    server.until(TAINTS, NO_NEW_PODS)?;
    fs::remove_file(server.path("broken"))?;
    server.until(TAINTS, "")
}

#[test]
fn new_pods_wait_while_updates_of_the_firewall_fail() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let mut server = Cluster::start()?;
    server.end_server()?;
    run_with_breakable_firewall(&mut server)?;
    let bound = |name: &str| pod(name, "Never", "command: [/bin/busybox, sleep, '3600']\n  nodeName: real");
    let phases = "kubectl get pods old new -o jsonpath='{.items[*].status.phase}'";
    server.apply(&bound("old"))?;
    server.until("kubectl get pod old -o jsonpath='{.status.phase}'", "Running")?;
    fs::write(server.path("broken"), "")?;
    server.apply(DENY_ALL)?;
    server.until(TAINTS, NO_NEW_PODS)?;
    server.apply(&bound("new"))?;
    server.until_holds("kubectl get events", "NetworkNotReady")?;
    server.until(phases, "Running Pending")?;
    fs::remove_file(server.path("broken"))?;
    server.until(phases, "Running Running")
}

#[test]
fn a_pod_that_is_deleted_by_force_cannot_escape_its_policy() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let server = Cluster::start()?;
    server.apply(&pod("target", "Never", "command: [/bin/busybox, httpd, -f, -vv]"))?;
    server.until("kubectl get pod target -o jsonpath='{.status.phase}'", "Running")?;
    let target = server.shell("kubectl get pod target -o jsonpath='{.status.podIP}'")?;
    let selector = "{matchExpressions: [{key: free, operator: DoesNotExist}]}";
    server.apply(&DENY_ALL.replace("{}", &format!("{selector}, policyTypes: [Egress]")))?;
    server.until_holds("nft list ruleset", &format!("saddr {target} drop"))?;
    let start_client = |name: &str| {
        // SIGTERM ends only `tail`, which shows that the agent has seen the deletion.
        let script = format!(
            "/bin/busybox tail -F /before-sigterm-{name} & trap \"kill $!\" TERM; \
             while :; do /bin/busybox timeout 1 /bin/busybox wget -q {target}/{name} & /bin/busybox usleep 50000; done"
        );
        server.apply(&pod(name, "Never", &format!("command: [/bin/busybox, sh, -c, '{script}']")))?;
        server.until(&format!("kubectl get pod {name} -o jsonpath='{{.status.phase}}'"), "Running")
    };
    start_client("deleted")?;
    server.shell("kubectl delete pod deleted --force --grace-period=0")?;
    start_client("released")?;
    server.shell("kubectl label pod released free=yes")?;
    let log = server.until_some("kubectl logs target", |log| log.contains("/released").then(|| log.to_owned()))?;
    ensure!(!log.contains("/deleted"), "{log}");

    // The deletion of a namespace removes its policies right after its pods.
    start_client("last")?;
    let count_tails = "grep -lsxz '/before-sigterm-las[t]' /proc/[0-9]*/cmdline | wc -l; true";
    server.until(count_tails, "1\n")?;
    server.shell("kubectl delete pod last --force --grace-period=0")?;
    server.until(count_tails, "0\n")?;
    server.shell("kubectl delete networkpolicy deny")?;
    server.until_some("nft list tables", |tables| (!tables.contains("raftsman-policy")).then_some(()))?;
    start_client("new")?;
    let log = server.until_some("kubectl logs target", |log| log.contains("/new").then(|| log.to_owned()))?;
    ensure!(!log.contains("/last"), "{log}");
    Ok(())
}

/// Starts a server whose `nft` rejects updates of the firewall while the file `broken` exists, and waits for its node.
fn run_with_breakable_firewall(server: &mut Cluster) -> Result<()> {
    let (folder, real) = (server.shared("programs")?, server.shell("command -v nft")?);
    let script = format!(
        r#"#!/bin/sh
[ "$1" = -f ] && [ -e {} ] && [ -f /dev/stdin ] && grep -q raftsman-policy /dev/stdin && exit 1
exec {} "$@"
"#,
        server.path("broken").display(),
        real.trim()
    );
    fs::write(folder.join("nft"), script)?;
    server.shell(&format!("chmod +x {}/nft", folder.display()))?;
    let path = format!("PATH={}:{}", folder.display(), std::env::var("PATH")?);
    server.run_server_through(&["env", path.as_str()], &[])?;
    server.until_ready()
}

/// Starts a server in a mount namespace with this damage. Returns its log when it is ready.
fn start(name: &str, damage: &str, flags: &[&str]) -> Result<(Cluster, String)> {
    let mut server = Cluster::machine(name)?;
    let script = format!("{damage}; exec \"$@\"");
    server.run_server_through(&["unshare", "--mount", "sh", "-ec", script.as_str(), "sh"], flags)?;
    let read = format!("cat {}", server.path("server.log").display());
    let is_ready = |line: &str| line.contains("ready") && line.contains("admin.kubeconfig");
    let log = server
        .until_some(&read, |log| log.lines().any(is_ready).then(|| log.to_owned()))
        .with_context(|| server.diagnostics())?;
    Ok((server, log))
}
