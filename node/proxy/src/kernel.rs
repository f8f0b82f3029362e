//! Keeps the rules and routes in the kernel equal to the table, in any mode.

use crate::command::Error;
use crate::iptables::{self, Iptables};
use crate::ipvs::{self, Ipvs};
use crate::nftables::{self, Nftables};
use crate::route::Family;
use crate::table::{RouteChange, Table};
use crate::{Mode, Options, conntrack, host};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) struct Kernel {
    /// Never `Auto`.
    pub(crate) mode: Mode,
    pod_cidrs: Vec<IpNet>,
    /// The rules of the families that have Services; `None` if the state of the kernel is unknown.
    rules: Option<BTreeMap<Family, Rules>>,
    routed: BTreeSet<IpNet>,
    flows: conntrack::Backlog,
}

enum Rules {
    Nftables(Nftables),
    Iptables(Iptables),
    Ipvs(Ipvs),
}

/// Removes the rules of the service proxy from this machine.
pub async fn remove_rules() {
    for family in Family::ALL {
        remove_except(None, family).await;
    }
}

impl Kernel {
    /// Selects the mode and removes the rules of the other ones.
    pub(crate) async fn open(options: &Options) -> Self {
        let mode = match options.mode {
            Mode::Auto if nftables::is_available().await => Mode::Nftables,
            Mode::Auto if iptables::is_available().await => Mode::Iptables,
            Mode::Auto => Mode::Userspace,
            mode => mode,
        };
        for family in Family::ALL {
            remove_except(Some(mode), family).await;
        }
        Self {
            mode,
            pod_cidrs: options.pod_cidrs.clone(),
            rules: None,
            routed: BTreeSet::new(),
            flows: conntrack::Backlog::default(),
        }
    }

    /// Makes the next `apply` replace all rules by ones for these options.
    pub(crate) fn reset(&mut self, options: &Options) {
        (self.pod_cidrs, self.rules) = (options.pod_cidrs.clone(), None);
    }

    /// Applies the latest changes of the table. The first call, and the one after an error, replace all rules.
    pub(crate) async fn apply(&mut self, changes: Vec<RouteChange>, table: &Table) -> Result<(), Error> {
        if self.mode == Mode::Userspace {
            return Ok(());
        }
        let mut changes = without_sockets(changes);
        // Needed even if all rules are replaced below: `table.all()` lacks the removed frontends.
        self.flows.add(&changes);
        let replaces_all = self.rules.is_none();
        if replaces_all {
            changes = without_sockets(table.all());
            self.flows.add(&changes);
        }
        let mut rules = self.rules.take().unwrap_or_default();
        for family in Family::ALL {
            let own = changes.iter().filter(|change| Family::of(change.frontend.address.ip()) == family);
            let own: Vec<RouteChange> = own.cloned().collect();
            if !own.is_empty() {
                let create = || match self.mode {
                    Mode::Iptables => Rules::Iptables(Iptables::new(family, family.select(&self.pod_cidrs))),
                    Mode::Ipvs => Rules::Ipvs(Ipvs::new(family, family.select(&self.pod_cidrs))),
                    _ => Rules::Nftables(Nftables::new(family, family.select(&self.pod_cidrs))),
                };
                match rules.entry(family).or_insert_with(create) {
                    Rules::Nftables(rules) => rules.apply(&own).await?,
                    Rules::Iptables(rules) => rules.apply(&own).await?,
                    Rules::Ipvs(rules) => rules.apply(&own).await?,
                }
            } else if replaces_all {
                remove_except(None, family).await;
            }
            if let Err(error) = self.flows.clean(family).await {
                tracing::warn!(%error, "failed to delete stale UDP flows; retrying");
            }
        }
        self.rules = Some(rules);
        Ok(())
    }

    /// Sets the networks of Services.
    pub(crate) async fn route(&mut self, networks: BTreeSet<IpNet>) -> Result<(), Error> {
        let is_local = self.mode == Mode::Userspace;
        for network in &self.routed - &networks {
            host::remove_route(network, is_local).await;
            self.routed.remove(&network);
        }
        for network in &networks - &self.routed {
            host::add_route(network, is_local).await?;
            self.routed.insert(network);
        }
        Ok(())
    }

    /// Makes the next `route` add all routes again.
    pub(crate) fn forget_routes(&mut self) {
        self.routed.clear();
    }

    /// True if another program has removed or replaced the rules, as the reload of a firewall does. The next `apply` restores them.
    pub(crate) async fn has_lost_rules(&mut self) -> bool {
        let mut is_intact = true;
        for rules in self.rules.as_ref().map(BTreeMap::values).unwrap_or_default() {
            is_intact &= match rules {
                Rules::Nftables(rules) => rules.is_intact().await,
                Rules::Iptables(rules) => rules.is_intact().await,
                Rules::Ipvs(rules) => rules.is_intact().await,
            };
        }
        self.rules.take_if(|_| !is_intact).is_some()
    }

    /// Forgets removed backends whose connections have ended. Only IPVS keeps them.
    pub(crate) async fn remove_drained(&mut self) -> Result<(), Error> {
        let Some(mut all) = self.rules.take() else { return Ok(()) };
        for rules in all.values_mut() {
            if let Rules::Ipvs(rules) = rules {
                rules.remove_drained().await?;
            }
        }
        self.rules = Some(all);
        Ok(())
    }
}

/// Keeps the changes of the routes that the kernel serves, and drops those of routes that need a socket.
fn without_sockets(changes: Vec<RouteChange>) -> Vec<RouteChange> {
    changes.into_iter().filter_map(|change| change.only(|route| !route.needs_socket(change.frontend))).collect()
}

async fn remove_except(kept: Option<Mode>, family: Family) {
    let ipvs = if kept == Some(Mode::Ipvs) { Ok(()) } else { ipvs::remove(family).await };
    let keeps_table = matches!(kept, Some(Mode::Nftables | Mode::Ipvs));
    let nftables = if keeps_table { Ok(()) } else { nftables::remove(family).await };
    let iptables = if kept == Some(Mode::Iptables) { Ok(()) } else { iptables::remove(family).await };
    // Expected on a machine that does not support the mode or the family, and has no such rules for that reason.
    if let Err(error) = ipvs.and(nftables).and(iptables) {
        tracing::debug!(%error, "failed to remove rules of the service proxy");
    }
}
