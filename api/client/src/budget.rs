//! Limits a resource per namespace, such as the sockets of the service proxy. Pure.

use crate::Key;
use std::collections::{BTreeMap, HashMap};

/// `MAX` units for each namespace. An object gets all of its units or none, and never takes those of another one.
#[derive(Default)]
pub struct Budget<const MAX: usize>(HashMap<String, Namespace>);

#[derive(Default)]
struct Namespace {
    /// The sum of `granted`.
    total: usize,
    granted: HashMap<Key, usize>,
    waiting: BTreeMap<Key, usize>,
}

impl<const MAX: usize> Budget<MAX> {
    /// Changes the number of units that an object needs. Returns true if it gets them, and the waiting objects that now get theirs.
    pub fn request(&mut self, object: &Key, units: usize) -> (bool, Vec<Key>) {
        let Namespace { total, granted, waiting } = self.0.entry(object.namespace.clone()).or_default();
        let before = *total;
        *total -= granted.remove(object).unwrap_or(0);
        waiting.remove(object);
        let is_granted = *total + units <= MAX;
        if !is_granted {
            waiting.insert(object.clone(), units);
        } else if units > 0 {
            *total += units;
            granted.insert(object.clone(), units);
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
            self.0.remove(&object.namespace);
        }
        (is_granted, admitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_units_go_to_waiting_objects() {
        let mut budget = Budget::<10>::default();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| Key::new("n", name));
        let granted = [&a, &b, &c, &d, &a].map(|object| budget.request(object, 5).0);
        assert_eq!(granted, [true, true, false, false, true]);
        assert_eq!(budget.request(&a, 0), (true, vec![c.clone()]));
        assert_eq!(budget.request(&c, 5), (true, Vec::new()));
        for object in [d, c, b] {
            budget.request(&object, 0);
        }
        assert!(budget.0.is_empty());
    }
}
