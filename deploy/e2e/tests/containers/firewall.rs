//! Machines that cannot enforce NetworkPolicies.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};
use std::process::Command;

/// Commands that damage the machine, each with a part of the error that it causes.
const DAMAGES: [(&str, &str); 3] = [
    ("mkdir -p /run/raftsman; mount -t tmpfs -o ro none /run/raftsman", "failed to open a lock file"),
    ("mount --bind /bin/false $(command -v nft)", "-f -` failed"),
    ("modprobe br_netfilter || true; mount -t tmpfs -o ro none /proc/sys/net/bridge", "br_netfilter"),
];

/// Makes `nft` fail except in dry runs, so that only the start of the firewall can detect it.
const LATE_DAMAGE: &str = r#"fake=$(mktemp); printf '#!/bin/sh\n[ "$1" = --check ]\n' >$fake; chmod +x $fake
mount --bind $fake $(command -v nft); rm $fake"#;

#[test]
fn a_node_without_a_firewall_starts_only_if_network_policies_are_disabled() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    for (damage, cause) in DAMAGES.into_iter().chain([(LATE_DAMAGE, "`nft -f -` failed")]) {
        let (server, log) = start("no-firewall", damage, &[])?;
        let is_reported = log.lines().any(|line| line.contains("--disable network-policy") && line.contains(cause));
        ensure!(is_reported && server.shell("kubectl get nodes -o name")?.is_empty(), "{damage}\n{log}");
    }
    let (server, _) = start("no-policies", DAMAGES[1].0, &["--disable=network-policy"])?;
    server.until("kubectl get nodes -o name", "node/real\n").with_context(|| server.diagnostics())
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
