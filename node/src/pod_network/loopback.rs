//! Closes the node's loopback addresses to the pods of another CNI plugin, as the kubelet's chain `KUBE-FIREWALL` does.
//!
//! For host ports, `portmap` turns on `route_localnet`, which would open them (CVE-2020-8558). The built-in network has its own rules.

use super::{REPAIR_INTERVAL, TASK};
use crate::programs;
use crate::tasks::spawn;
use daemon::Supervisor;
use std::io;

/// Translated packets and replies pass, because host ports on 127.0.0.1 need them.
const RULE: &str = "INPUT ! -i lo -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP";

/// Adds the rule, and restores it until the supervisor stops.
pub(crate) fn start(supervisor: &Supervisor) {
    spawn(supervisor, TASK, keep);
}

pub(super) async fn remove() {
    // Fails if there is no such rule.
    let _ = iptables("--delete").await;
}

async fn keep() {
    loop {
        if iptables("--check").await.is_err()
            && let Err(error) = iptables("--insert").await
        {
            tracing::warn!(%error, "failed to close the loopback addresses of this node to pods");
            if error.kind() == io::ErrorKind::NotFound {
                return;
            }
        }
        tokio::time::sleep(REPAIR_INTERVAL).await;
    }
}

async fn iptables(command: &str) -> io::Result<String> {
    let arguments: Vec<&str> = ["--wait", command].into_iter().chain(RULE.split(' ')).collect();
    programs::run("iptables", &arguments).await
}
