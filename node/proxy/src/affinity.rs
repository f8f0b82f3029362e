//! Limits session affinity per namespace and per node.
//!
//! Each backend of a route has a set of clients. In iptables, it is a list of the module `recent`; the time to load these is quadratic
//! in their number, and the changes of all Services wait for it. In nftables, it is a part of a shared set, and needs two rules.

use crate::Mode;
use crate::route::Route;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// Twice the sets that one Service can have.
pub(crate) const SETS_PER_NAMESPACE_MAX: usize = 8000;
/// Limit for all namespaces in the mode `iptables`. These lists take 10 s to load, and 800 MB if they are full.
const LISTS_PER_NODE_MAX: usize = 16_000;
/// Number of sets in which the sockets record the clients of all Services. nftables has as many for each IP family.
pub(crate) const SHARED_SETS: u8 = 16;

/// The index of the shared set for a namespace. A namespace that fills its set does not affect those with another one.
///
/// The hash has a random key, so that a tenant cannot compute a name with the set of another namespace. The key need not outlast the
/// process, because a start empties the sets.
pub(crate) fn shared_set(namespace: &str) -> u8 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(namespace) as u8 % SHARED_SETS
}

/// The maximum number of sets of a route: one for each backend that nftables or iptables selects.
pub(crate) fn sets(route: &Route, mode: Mode) -> usize {
    match mode {
        _ if route.affinity_seconds.is_none() => 0,
        Mode::Nftables | Mode::Iptables => route.all_backends().count(),
        Mode::Ipvs if route.bypasses_ipvs => route.all_backends().count(),
        Mode::Ipvs if route.external.is_some() => route.backends.len(),
        _ => 0,
    }
}

/// The namespaces that get no affinity because of [`LISTS_PER_NODE_MAX`], given the number of lists that each needs.
/// The smallest are served first, so one that needs at most an equal share is never among them.
pub(crate) fn beyond_node_limit<'a>(needs: impl Iterator<Item = (&'a str, usize)>) -> BTreeSet<String> {
    let mut needs: Vec<_> = needs.map(|(namespace, lists)| (lists, namespace)).collect();
    needs.sort_unstable();
    let (mut total, mut excluded) = (0, BTreeSet::new());
    for (lists, namespace) in needs {
        total += lists;
        if total > LISTS_PER_NODE_MAX {
            excluded.insert(namespace.to_owned());
        }
    }
    excluded
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hash::{BuildHasherDefault, DefaultHasher};

    #[test]
    fn the_shared_set_of_a_namespace_cannot_be_computed_without_the_key() {
        let guess = |name: &str| BuildHasherDefault::<DefaultHasher>::default().hash_one(name) as u8 % SHARED_SETS;
        assert!((0..100).map(|number| format!("team-{number}")).any(|name| shared_set(&name) != guess(&name)));
    }
}
