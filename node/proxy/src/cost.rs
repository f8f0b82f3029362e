//! Limits the memory of routes and their rules in the kernel per namespace. Pure.
//!
//! `nft` needs 2.4 KB of memory per element, and the time of `iptables-restore` grows with the product of chains and rules.
//! If either program runs out of memory or time, every retry fails too, because a retry loads all rules.

use crate::route::{Backend, Route};
use crate::{Mode, iptables, nftables};

/// Limit for the cost of one namespace.
pub(crate) const NAMESPACE_MAX: usize = 400_000;
/// Memory that costs 1. A namespace can have 80 MB, enough for 125,000 frontends.
const BYTES_PER_COST: usize = 200;
/// Approximate memory of a frontend in the table of routes, without its lists.
const FRONTEND_BYTES: usize = 640;

/// The cost of the routes of one Service: that of their memory or of their rules, whichever is higher.
pub(crate) fn of<'a>(routes: impl Iterator<Item = &'a Route> + Clone, mode: Mode) -> usize {
    let memory = routes.clone().map(memory_bytes).sum::<usize>().div_ceil(BYTES_PER_COST);
    let rules = match mode {
        // With `externalTrafficPolicy: Local`, the mode `ipvs` has its backends in nftables, too.
        Mode::Nftables | Mode::Ipvs => nftables::cost(routes),
        Mode::Iptables => routes.map(iptables::cost).sum(),
        Mode::Auto | Mode::Userspace => 0,
    };
    memory.max(rules)
}

fn memory_bytes(route: &Route) -> usize {
    let source_bytes = route.sources.as_deref().map_or(0, size_of_val);
    FRONTEND_BYTES
        + route.all_backends().count() * size_of::<Backend>()
        + size_of_val(&route.flow_only[..])
        + source_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_that_only_keep_their_flows_have_a_cost() {
        let route = Route { flow_only: vec!["10.42.0.2:53".parse().unwrap(); 1000], ..Route::default() };
        assert!(memory_bytes(&route) >= 32_000);
    }
}
