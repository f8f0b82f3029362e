//! Limits the rules in the kernel per namespace. Pure.
//!
//! `nft` needs 2.4 KB of memory per element, and the time of `iptables-restore` grows with the product of chains and rules.
//! If either program runs out of memory or time, every retry fails too, because a retry loads all rules.

use crate::plan::Plan;
use crate::{Mode, iptables, nftables};

/// Limit for the cost of one namespace. A Service that does not fit is not served.
pub(crate) const NAMESPACE_MAX: usize = 400_000;

pub(crate) fn of(plan: &Plan, mode: Mode) -> usize {
    let routes = plan.routes.values();
    match mode {
        // With `externalTrafficPolicy: Local`, the mode `ipvs` has its backends in nftables, too.
        Mode::Nftables | Mode::Ipvs => nftables::cost(routes),
        Mode::Iptables => routes.map(iptables::cost).sum(),
        Mode::Auto | Mode::Userspace => 0,
    }
}
