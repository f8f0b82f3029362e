//! A node whose container runtime and CNI plugin belong to the machine.

use crate::cluster::Cluster;
use anyhow::{Context, Result};
use e2e::containers_are_skipped;

/// The pods of such a runtime can be running already, so the rule does not wait for it.
#[test]
fn the_loopback_addresses_are_closed_to_the_pods_of_another_runtime() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let mut server = Cluster::machine("other-runtime")?;
    let endpoint = format!("unix://{}", server.path("missing.sock").display());
    server.run_server(&["--container-runtime-endpoint", endpoint.as_str()])?;
    server.until_holds("iptables -w -S INPUT", "-d 127.0.0.0/8 ! -i lo").with_context(|| server.diagnostics())
}
