//! An address of the API that moves to another server when its server fails. The holder of a Lease adds it to its network device.
//!
//! The address has a lifetime of seconds, which the holder extends. So the kernel removes it before the Lease expires, even if
//! the process is killed or hangs.

use anyhow::{Context, Result};
use api_client::leader::Fence;
use daemon::{OnError, Supervisor, TaskKind};
use node::pod_network::host;
use node::programs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

pub(super) const LEASE: &str = "raftsman-virtual-address";
/// A failure ends the term, so that another server can try.
const HOLDER: TaskKind = TaskKind { name: "virtual address", on_error: OnError::ShutDown };
/// The time between the end of a term that is not renewed and the beginning of the next one.
const LIFETIME_SECONDS: &str = "5";
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the announcements with which neighbors update their ARP caches. They are repeated because they can be lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// Holds `address` until the end of the term, on the device that has the address `own`.
pub(super) fn hold(address: Ipv4Addr, own: IpAddr, term: &Supervisor, fence: Fence) {
    let token = term.token().clone();
    term.spawn(HOLDER, async move {
        let has_own = |interface: &host::Interface| interface.addresses.iter().any(|network| network.addr() == own);
        let found = host::interfaces().await?.into_iter().find(has_own);
        let device = found.with_context(|| format!("no network device has the address {own}"))?.name;
        let network = format!("{address}/32");
        let extend = async || {
            let lifetime = ["valid_lft", LIFETIME_SECONDS, "preferred_lft", LIFETIME_SECONDS];
            fence.check()?;
            programs::run("ip", &[&["address", "replace", &network, "dev", &device][..], &lifetime].concat()).await?;
            anyhow::Ok(())
        };
        extend().await?;
        tracing::info!(%address, device, "serving the virtual address");
        let extending = async {
            while token.run_until_cancelled(tokio::time::sleep(REFRESH_INTERVAL)).await.is_some() {
                extend().await?;
            }
            Ok(())
        };
        let outcome: Result<()> = tokio::select! {
            outcome = extending => outcome,
            () = announce(address.to_string(), &device) => Ok(()),
        };
        let removed = programs::run("ip", &["address", "delete", &network, "dev", &device]).await;
        outcome.and(removed.map(drop).map_err(Into::into))
    });
}

async fn announce(address: String, device: &str) {
    let arguments = ["arping", "-U", "-c", "1", "-w", "1", "-I", device, "-s", &address, &address];
    if let Err(error) = programs::run("busybox", &arguments).await {
        tracing::warn!(%error, "failed to announce the virtual address; clients find it when their ARP caches expire");
    }
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        // The first failure was logged.
        let _ = programs::run("busybox", &arguments).await;
    }
}
