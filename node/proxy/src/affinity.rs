//! Limits the nftables sets for session affinity per namespace. Pure.
//!
//! The time to load sets is quadratic in their number, and the changes of all Services wait for it.

use crate::Mode;
use crate::route::Route;
use api_client::Key;
use std::collections::{BTreeMap, HashMap};

/// Twice the sets that one Service can have.
const SETS_PER_NAMESPACE_MAX: usize = 8000;

/// The sets of all namespaces. A Service gets all of its sets or none, and never takes those of another one.
#[derive(Default)]
pub(crate) struct Budget(HashMap<String, Namespace>);

#[derive(Default)]
struct Namespace {
    /// The sum of `granted`.
    total: usize,
    granted: HashMap<Key, usize>,
    waiting: BTreeMap<Key, usize>,
}

impl Budget {
    /// Changes the number of sets that a Service needs. Returns true if it gets them, and the waiting Services that now get theirs.
    pub(crate) fn request(&mut self, service: &Key, sets: usize) -> (bool, Vec<Key>) {
        let Namespace { total, granted, waiting } = self.0.entry(service.namespace.clone()).or_default();
        let before = *total;
        *total -= granted.remove(service).unwrap_or(0);
        waiting.remove(service);
        let is_granted = *total + sets <= SETS_PER_NAMESPACE_MAX;
        if !is_granted {
            waiting.insert(service.clone(), sets);
        } else if sets > 0 {
            *total += sets;
            granted.insert(service.clone(), sets);
        }
        let mut admitted = Vec::new();
        if *total < before {
            waiting.retain(|other, sets| {
                let fits = *total + *sets <= SETS_PER_NAMESPACE_MAX;
                if fits {
                    *total += *sets;
                    granted.insert(other.clone(), *sets);
                    admitted.push(other.clone());
                }
                !fits
            });
        }
        if granted.is_empty() && waiting.is_empty() {
            self.0.remove(&service.namespace);
        }
        (is_granted, admitted)
    }
}

/// The maximum number of sets of a route: one for each backend that nftables selects.
pub(crate) fn sets(route: &Route, mode: Mode) -> usize {
    match mode {
        _ if route.affinity_seconds.is_none() => 0,
        Mode::Nftables => route.all_backends().count(),
        Mode::Ipvs if route.external.is_some() => route.backends.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_sets_go_to_waiting_services() {
        let mut budget = Budget::default();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| Key::new("n", name));
        let granted = [&a, &b, &c, &d, &a].map(|service| budget.request(service, SETS_PER_NAMESPACE_MAX / 2).0);
        assert_eq!(granted, [true, true, false, false, true]);
        assert_eq!(budget.request(&a, 0), (true, vec![c.clone()]));
        assert_eq!(budget.request(&c, SETS_PER_NAMESPACE_MAX / 2), (true, Vec::new()));
        for service in [d, c, b] {
            budget.request(&service, 0);
        }
        assert!(budget.0.is_empty());
    }
}
