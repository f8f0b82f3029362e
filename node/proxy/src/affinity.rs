//! Limits the sets of clients for session affinity per namespace. In iptables, these are lists of the module `recent`. Pure.
//!
//! The time to load sets is quadratic in their number, and the changes of all Services wait for it.

use crate::Mode;
use crate::route::Route;

/// Twice the sets that one Service can have.
pub(crate) const SETS_PER_NAMESPACE_MAX: usize = 8000;

/// The maximum number of sets of a route: one for each backend that nftables or iptables selects.
pub(crate) fn sets(route: &Route, mode: Mode) -> usize {
    match mode {
        _ if route.affinity_seconds.is_none() => 0,
        Mode::Nftables | Mode::Iptables => route.all_backends().count(),
        Mode::Ipvs if route.external.is_some() => route.backends.len(),
        _ => 0,
    }
}
