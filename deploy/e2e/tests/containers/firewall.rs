//! Machines that cannot enforce NetworkPolicies.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use e2e::containers_are_skipped;

/// Commands that damage the machine, each with a part of the error that it causes.
const DAMAGES: [(&str, &str); 3] = [
    ("mkdir -p /run/raftsman; mount -t tmpfs -o ro none /run/raftsman", "failed to open a lock file"),
    ("mount --bind /bin/false $(command -v nft)", "`nft -f -` failed"),
    ("modprobe br_netfilter || true; mount -t tmpfs -o ro none /proc/sys/net/bridge", "br_netfilter"),
];

#[test]
fn a_node_without_a_firewall_starts_only_if_network_policies_are_disabled() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    for (damage, cause) in DAMAGES {
        let (server, log) = start("no-firewall", damage, &[])?;
        let is_reported = log.lines().any(|line| line.contains("runs without its node") && line.contains(cause));
        ensure!(is_reported && server.shell("kubectl get nodes -o name")?.is_empty(), "{damage}\n{log}");
    }
    let (server, _) = start("no-policies", DAMAGES[1].0, &["--disable=network-policy"])?;
    server.until("kubectl get nodes -o name", "node/real\n").with_context(|| server.diagnostics())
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
