//! Limits session affinity per namespace. Pure.
//!
//! Each backend of a route has a set of clients. In iptables, it is a list of the module `recent`; the time to load these is quadratic
//! in their number, and the changes of all Services wait for it. In nftables, it is a part of a shared set, and needs two rules.

use crate::Mode;
use crate::route::Route;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Twice the sets that one Service can have.
pub(crate) const SETS_PER_NAMESPACE_MAX: usize = 8000;
/// Number of sets in which nftables records the clients of all Services of an IP family.
pub(crate) const SHARED_SETS: u8 = 16;

/// The index of the shared set for a namespace. A namespace that fills its set does not affect those with another one.
pub(crate) fn shared_set(namespace: &str) -> u8 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(namespace) as u8 % SHARED_SETS
}

/// The maximum number of sets of a route: one for each backend that nftables or iptables selects.
pub(crate) fn sets(route: &Route, mode: Mode) -> usize {
    match mode {
        _ if route.affinity_seconds.is_none() => 0,
        Mode::Nftables | Mode::Iptables => route.all_backends().count(),
        Mode::Ipvs if route.external.is_some() => route.backends.len(),
        _ => 0,
    }
}
