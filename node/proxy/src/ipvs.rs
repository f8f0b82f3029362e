//! The mode `ipvs`: a virtual server for each frontend, with a real server for each backend.
//! Frontends with [`crate::route::Route::bypasses_ipvs`] have none; nftables serves them.
//!
//! IPVS only selects backends and translates packets. The table of the mode `nftables` still checks sources, rejects and
//! masquerades. A virtual server has one list of backends, so with `externalTrafficPolicy: Local` it serves the clients outside
//! the cluster, and the table serves the others.
//!
//! ```text
//! prerouting (sets IPVS_MARK) -> routing rule -> input -> IPVS -> output -> postrouting
//! ```
//!
//! IPVS sees only packets from and for this machine. kube-proxy therefore gives the addresses of all Services to each node. That
//! would cut off the nodes whose addresses load balancers use, so a routing rule delivers only the packets for frontends.

mod listing;
mod servers;
#[cfg(test)]
mod tests;

use crate::command::{Error, run, run_strictly};
use crate::nftables::Nftables;
use crate::route::{Family, IPVS_MARK, IPVS_MASK};
use crate::table::RouteChange;
use ipnet::IpNet;
use listing::Listing;
use servers::Servers;
use std::path::Path;

/// Exists once the module `ip_vs` is loaded.
const SETTINGS_DIR: &str = "/proc/sys/net/ipv4/vs";
/// Settings that must be on, for both families. Masquerading and NetworkPolicies need connection tracking. The others move UDP
/// flows and clients with an affinity away from a removed backend.
const SETTINGS: [&str; 3] = ["conntrack", "expire_nodest_conn", "expire_quiescent_template"];
/// Number of the routing table for marked packets, and priority of its rule.
const ROUTING_TABLE: u32 = 5353;

/// The virtual servers and rules of one family.
pub(crate) struct Ipvs {
    family: Family,
    rules: Nftables,
    /// `None` until those of an earlier run have been read.
    servers: Option<Servers>,
}

impl Ipvs {
    pub(crate) fn new(family: Family, pod_cidr: Option<IpNet>) -> Self {
        Self { family, rules: Nftables::for_ipvs(family, pod_cidr), servers: None }
    }

    /// Applies the changes; the first call needs all routes. After an error this value is out of date and must be replaced.
    pub(crate) async fn apply(&mut self, changes: &[RouteChange]) -> Result<(), Error> {
        let script = match &mut self.servers {
            Some(servers) => servers.apply(changes),
            None => {
                let mut servers = list(self.family).await?.servers;
                prepare(self.family).await?;
                let script = servers.take_over(changes);
                self.servers = Some(servers);
                script
            }
        };
        // In this order a virtual server never exists without the rules that check its clients.
        restore(&script.removals).await?;
        self.rules.apply(changes).await?;
        // The kernel rejects some backends, such as the broadcast address of a local network. All other commands have run, and
        // other Services must not wait.
        if let Err(error) = restore(&script.updates).await {
            tracing::warn!(%error, "failed to change some virtual servers");
        }
        Ok(())
    }

    pub(crate) async fn is_intact(&self) -> bool {
        let Some(servers) = &self.servers else { return false };
        SETTINGS.into_iter().all(is_enabled)
            && self.rules.is_intact().await
            && is_routed(self.family).await
            && list(self.family).await.is_ok_and(|listing| servers.are_in(&listing))
    }

    /// Deletes the real servers of removed backends that have no connections left. An error has the effect of one in `apply`.
    pub(crate) async fn remove_drained(&mut self) -> Result<(), Error> {
        let Some(servers) = self.servers.as_mut().filter(|servers| servers.are_draining()) else { return Ok(()) };
        let script = servers.remove_drained(&list(self.family).await?);
        restore(&(script.removals + &script.updates)).await
    }
}

/// Checks that this machine supports the mode `ipvs`. This loads the module `ip_vs`.
///
/// # Errors
/// `ipvsadm` or `nft` is not installed, or the kernel lacks a feature.
pub async fn check_ipvs() -> Result<(), Error> {
    run("ipvsadm --list --timeout", "").await?;
    Nftables::for_ipvs(Family::V4, None).check().await
}

/// Removes the virtual servers of the proxy and their routing, but not the table of nftables.
pub(crate) async fn remove(family: Family) -> Result<(), Error> {
    // `ipvsadm` would load the module.
    if !Path::new(SETTINGS_DIR).exists() {
        return Ok(());
    }
    remove_routing(family).await;
    restore(&list(family).await?.servers.take_over(&[]).removals).await
}

async fn list(family: Family) -> Result<Listing, Error> {
    Ok(Listing::parse(&run("ipvsadm --list --numeric", "").await?, family))
}

async fn restore(commands: &str) -> Result<(), Error> {
    if commands.is_empty() {
        return Ok(());
    }
    run_strictly("ipvsadm --restore", commands).await
}

async fn prepare(family: Family) -> Result<(), Error> {
    for name in SETTINGS.into_iter().filter(|name| !is_enabled(name)) {
        let path = format!("{SETTINGS_DIR}/{name}");
        std::fs::write(&path, "1").map_err(|error| Error::Write { path, error })?;
    }
    if !is_routed(family).await {
        remove_routing(family).await;
        for command in routing(family, "add") {
            run(&command, "").await?;
        }
    }
    Ok(())
}

fn is_enabled(setting: &str) -> bool {
    std::fs::read_to_string(format!("{SETTINGS_DIR}/{setting}")).is_ok_and(|value| value.trim() == "1")
}

/// True if a marked packet for an address of another machine is delivered to this one.
async fn is_routed(family: Family) -> bool {
    let example = if family == Family::V4 { "203.0.113.1" } else { "3fff::1" };
    run(&format!("ip route get {example} mark {IPVS_MARK}"), "").await.is_ok_and(|route| route.starts_with("local "))
}

async fn remove_routing(family: Family) {
    for command in routing(family, "delete") {
        // Fails if there is no such route or rule.
        let _ = run(&command, "").await;
    }
}

fn routing(family: Family, verb: &str) -> [String; 2] {
    let ip = if family == Family::V4 { "ip -4" } else { "ip -6" };
    [
        format!("{ip} route {verb} local default dev lo table {ROUTING_TABLE}"),
        format!("{ip} rule {verb} priority {ROUTING_TABLE} fwmark {IPVS_MARK}/{IPVS_MASK} table {ROUTING_TABLE}"),
    ]
}
