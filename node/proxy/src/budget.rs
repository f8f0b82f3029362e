//! Limits a resource of the proxy per namespace, such as sets of nftables or sockets. Pure.

use api_client::Key;
use std::collections::{BTreeMap, HashMap};

/// `MAX` units for each namespace. A Service gets all of its units or none, and never takes those of another one.
#[derive(Default)]
pub(crate) struct Budget<const MAX: usize>(HashMap<String, Namespace>);

#[derive(Default)]
struct Namespace {
    /// The sum of `granted`.
    total: usize,
    granted: HashMap<Key, usize>,
    waiting: BTreeMap<Key, usize>,
}

impl<const MAX: usize> Budget<MAX> {
    /// Changes the number of units that a Service needs. Returns true if it gets them, and the waiting Services that now get theirs.
    pub(crate) fn request(&mut self, service: &Key, units: usize) -> (bool, Vec<Key>) {
        let Namespace { total, granted, waiting } = self.0.entry(service.namespace.clone()).or_default();
        let before = *total;
        *total -= granted.remove(service).unwrap_or(0);
        waiting.remove(service);
        let is_granted = *total + units <= MAX;
        if !is_granted {
            waiting.insert(service.clone(), units);
        } else if units > 0 {
            *total += units;
            granted.insert(service.clone(), units);
        }
        let mut admitted = Vec::new();
        if *total < before {
            waiting.retain(|other, units| {
                let fits = *total + *units <= MAX;
                if fits {
                    *total += *units;
                    granted.insert(other.clone(), *units);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_units_go_to_waiting_services() {
        let mut budget = Budget::<10>::default();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| Key::new("n", name));
        let granted = [&a, &b, &c, &d, &a].map(|service| budget.request(service, 5).0);
        assert_eq!(granted, [true, true, false, false, true]);
        assert_eq!(budget.request(&a, 0), (true, vec![c.clone()]));
        assert_eq!(budget.request(&c, 5), (true, Vec::new()));
        for service in [d, c, b] {
            budget.request(&service, 0);
        }
        assert!(budget.0.is_empty());
    }
}
