//! Keeps the processes of a pod from sending IPv6 packets with the address of another one, which would bypass NetworkPolicies.
//!
//! For IPv4 the kernel demands the capability `NET_RAW` or `NET_ADMIN` for this. For IPv6 the socket option `IP_FREEBIND` is
//! enough. The rule is in the pod's own network namespace, where the kernel knows its addresses, and ends with it.
//! Pods with `NET_RAW` also get the filter of [`frames`](super::frames).

use super::{CALL_TIMEOUT, Client, call, proto};
use crate::runtime::{Error, ErrorKind, Result, Runtime};
use crate::supervise::find_program;
use serde_json::Value;
use std::ffi::OsStr;
use std::io;
use tokio::process::Command;

/// Replaces the table in one transaction. The kernel sends from `::` while it checks a new address.
const RULES: &str = "table ip6 raftsman-sources
delete table ip6 raftsman-sources
table ip6 raftsman-sources {
    chain output {
        type filter hook output priority -300;
        oif != lo ip6 saddr != :: fib saddr type != local drop
    }
}";

impl Client {
    /// Adds the rule to a sandbox that has an IPv6 address. This is done for each container, because the agent can end at any
    /// time after it has created a sandbox.
    pub(super) async fn restrict_sources(&self, sandbox: &str) -> Result<()> {
        if !self.pod_sandbox_status(sandbox).await?.ips.iter().any(|ip| ip.contains(':')) {
            return Ok(());
        }
        let namespace = format!("--net={}", self.network_namespace(sandbox).await?);
        // A machine without nftables enforces no policies.
        let Some(nft) = find_program("nft") else { return Ok(()) };
        match run(command("nsenter").arg(namespace).arg(&nft).arg(RULES)).await {
            Err(error) if run(command(&nft).args(["list", "tables"])).await.is_ok() => Err(Error::new(
                ErrorKind::Other,
                format!("failed to restrict the source addresses of the pod: {error}"),
            )),
            _ => Ok(()),
        }
    }

    /// The details that containerd adds to the status of a sandbox.
    pub(super) async fn details(&self, sandbox: &str) -> Result<Value> {
        let request = proto::PodSandboxStatusRequest { pod_sandbox_id: sandbox.to_owned(), verbose: true };
        let response = call(request, CALL_TIMEOUT, async |call| self.runtime().pod_sandbox_status(call).await).await?;
        Ok(response.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    /// The path of the namespace.
    async fn network_namespace(&self, sandbox: &str) -> Result<String> {
        let info = self.details(sandbox).await?;
        let mut namespaces = info["runtimeSpec"]["linux"]["namespaces"].as_array().into_iter().flatten();
        let path = namespaces.find(|one| one["type"] == "network").and_then(|one| one["path"].as_str());
        let missing = || Error::new(ErrorKind::Other, format!("sandbox {sandbox:?} has no network namespace"));
        path.map(str::to_owned).ok_or_else(missing)
    }
}

pub(super) fn command(program: impl AsRef<OsStr>) -> Command {
    crate::child::command(program).into()
}

/// The error has the kind `Other` only if the program has run and failed.
pub(super) async fn run(command: &mut Command) -> io::Result<()> {
    let output = tokio::time::timeout(CALL_TIMEOUT, command.kill_on_drop(true).output()).await??;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}
