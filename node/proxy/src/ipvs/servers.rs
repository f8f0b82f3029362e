//! The virtual servers in the kernel, and the commands of `ipvsadm --restore` that change them. Pure.

use super::listing::Listing;
use crate::route::{Frontend, Protocol, Route};
use crate::table::RouteChange;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Round robin ignores this flag of schedulers, so it can mark the virtual servers of the proxy.
const SCHEDULER: &str = "-s rr -b flag-3";

#[derive(Debug, Default)]
pub(super) struct Servers(pub(super) BTreeMap<Frontend, VirtualServer>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VirtualServer {
    /// True if it has the [`SCHEDULER`], and no settings that the proxy does not use.
    pub(super) is_ours: bool,
    pub(super) affinity_seconds: Option<u32>,
    pub(super) real_servers: BTreeMap<SocketAddr, State>,
}

/// The state of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Active,
    /// Has the weight 0: it keeps its connections and gets no new ones. Deleting it would end them.
    Draining,
    /// Has a weight or forwarding method that another program has set.
    Foreign,
}

#[derive(Debug, Default)]
pub(super) struct Script {
    /// Commands that delete virtual servers.
    pub(super) removals: String,
    pub(super) updates: String,
}

impl Servers {
    pub(super) fn apply(&mut self, changes: &[RouteChange]) -> Script {
        let mut script = Script::default();
        for RouteChange { frontend, new, .. } in changes {
            let server = new.as_ref().filter(|route| !route.bypasses_ipvs).map(|route| self.wanted(*frontend, route));
            self.replace(*frontend, server.unwrap_or_default(), &mut script);
        }
        script
    }

    /// Changes the virtual servers found in the kernel into those for `all` routes. Forgets those of other programs, unless they
    /// have the address of a frontend.
    pub(super) fn take_over(&mut self, all: &[RouteChange]) -> Script {
        let wanted: BTreeSet<_> = all.iter().map(|change| change.frontend).collect();
        self.0.retain(|frontend, server| server.is_ours || wanted.contains(frontend));
        let stale = self.0.keys().filter(|frontend| !wanted.contains(frontend));
        let removals = stale.map(|&frontend| RouteChange { frontend, old: None, new: None });
        let changes: Vec<_> = removals.chain(all.iter().cloned()).collect();
        self.apply(&changes)
    }

    /// True if the kernel has these virtual servers, and no further ones of the proxy.
    pub(super) fn are_in(&self, listing: &Listing) -> bool {
        listing.servers.0.iter().filter(|(_, server)| server.is_ours).eq(&self.0)
    }

    pub(super) fn are_draining(&self) -> bool {
        self.0.values().any(VirtualServer::is_draining)
    }

    pub(super) fn remove_drained(&mut self, listing: &Listing) -> Script {
        let mut script = Script::default();
        let draining = self.0.iter().filter(|(_, server)| server.is_draining());
        let draining: Vec<_> = draining.map(|(frontend, server)| (*frontend, server.clone())).collect();
        for (frontend, mut server) in draining {
            let is_used = |address: SocketAddr| listing.used.contains(&(frontend, address));
            server.real_servers.retain(|address, state| *state == State::Active || is_used(*address));
            self.replace(frontend, server, &mut script);
        }
        script
    }

    fn wanted(&self, frontend: Frontend, route: &Route) -> VirtualServer {
        // A flow of UDP has no end to wait for.
        let old = self.0.get(&frontend).filter(|_| frontend.protocol != Protocol::Udp);
        let draining =
            old.into_iter().flat_map(|old| old.real_servers.keys()).map(|address| (*address, State::Draining));
        let mut real_servers: BTreeMap<_, _> = draining.collect();
        let backends = route.external.as_ref().unwrap_or(&route.backends);
        real_servers.extend(backends.iter().map(|backend| (backend.address, State::Active)));
        VirtualServer { is_ours: true, affinity_seconds: route.affinity_seconds, real_servers }
    }

    /// Deletes the virtual server if `new` has no real servers. It would reject packets that nftables has sent to an endpoint
    /// with the address of the frontend.
    fn replace(&mut self, frontend: Frontend, new: VirtualServer, script: &mut Script) {
        let name = format!("--{}-service {}", frontend.protocol, frontend.address);
        let old = self.0.remove(&frontend);
        if new.real_servers.is_empty() {
            script.removals.extend(old.map(|_| format!("-D {name}\n")));
            return;
        }
        if old.as_ref().is_none_or(|old| !old.is_ours || old.affinity_seconds != new.affinity_seconds) {
            let verb = if old.is_some() { "-E" } else { "-A" };
            let persistence = new.affinity_seconds.map(|seconds| format!(" -p {seconds}")).unwrap_or_default();
            script.updates += &format!("{verb} {name} {SCHEDULER}{persistence}\n");
        }
        let old = old.unwrap_or_default().real_servers;
        // The commands are no transaction. Active real servers come first, so that there is always one.
        for (state, weight) in [(State::Active, 1), (State::Draining, 0)] {
            for (address, _) in new.real_servers.iter().filter(|(_, other)| **other == state) {
                let verb = match old.get(address) {
                    Some(before) if *before == state => continue,
                    Some(_) => "-e",
                    None => "-a",
                };
                script.updates += &format!("{verb} {name} -r {address} -m -w {weight}\n");
            }
        }
        let removed = old.keys().filter(|address| !new.real_servers.contains_key(address));
        script.updates.extend(removed.map(|address| format!("-d {name} -r {address}\n")));
        self.0.insert(frontend, new);
    }
}

impl VirtualServer {
    fn is_draining(&self) -> bool {
        self.real_servers.values().any(|state| *state == State::Draining)
    }
}
