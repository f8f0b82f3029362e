//! Limits a resource per namespace, such as the sockets of the service proxy. Pure.

use crate::Key;
use std::collections::{BTreeMap, HashMap};

/// `MAX` units for each namespace. An object never takes those of another one.
#[derive(Default)]
pub struct Budget<const MAX: usize>(HashMap<String, Namespace>);

#[derive(Default)]
struct Namespace {
    /// The sum of `granted`.
    total: usize,
    granted: HashMap<Key, usize>,
    /// The units that objects need in addition to those in `granted`.
    waiting: BTreeMap<Key, usize>,
}

impl<const MAX: usize> Budget<MAX> {
    /// Changes the number of units that an object needs. Returns true if it gets them, and the waiting objects that now get theirs.
    pub fn request(&mut self, object: &Key, units: usize) -> (bool, Vec<Key>) {
        let (granted, admitted) = self.request_or_part(object, units, units);
        (granted == units, admitted)
    }

    /// Like [`Self::request`], but the object can use `part` of its units while it waits for the rest. Returns the number that it
    /// gets: `units`, `part` or 0. An admitted object must repeat its request.
    pub fn request_or_part(&mut self, object: &Key, units: usize, part: usize) -> (usize, Vec<Key>) {
        let Namespace { total, granted, waiting } = self.0.entry(object.namespace.clone()).or_default();
        let before = *total;
        *total -= granted.remove(object).unwrap_or(0);
        waiting.remove(object);
        let held = [units, part].into_iter().find(|wanted| *total + wanted <= MAX).unwrap_or(0);
        if held < units {
            waiting.insert(object.clone(), if held < part { part } else { units - held });
        }
        if held > 0 {
            *total += held;
            granted.insert(object.clone(), held);
        }
        let mut admitted = Vec::new();
        if *total < before {
            waiting.retain(|other, units| {
                let fits = *total + *units <= MAX;
                if fits {
                    *total += *units;
                    *granted.entry(other.clone()).or_default() += *units;
                    admitted.push(other.clone());
                }
                !fits
            });
        }
        if granted.is_empty() && waiting.is_empty() {
            self.0.remove(&object.namespace);
        }
        (held, admitted)
    }

    /// The namespaces with the number of units that their objects have.
    pub fn totals(&self) -> impl Iterator<Item = (&str, usize)> {
        self.0.iter().map(|(name, namespace)| (name.as_str(), namespace.total))
    }

    /// The objects of a namespace that have units.
    pub fn holders(&self, namespace: &str) -> impl Iterator<Item = &Key> {
        self.0.get(namespace).into_iter().flat_map(|found| found.granted.keys())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_with_a_part_of_its_units_waits_for_the_rest() {
        let mut budget = Budget::<10>::default();
        let [a, b] = ["a", "b"].map(|name| Key::new("n", name));
        budget.request(&a, 10);
        assert_eq!(budget.request_or_part(&b, 8, 2).0, 0);
        for (other, granted) in [(8, 2), (2, 8)] {
            assert_eq!(budget.request(&a, other), (true, vec![b.clone()]));
            assert_eq!(budget.request_or_part(&b, 8, 2), (granted, Vec::new()));
        }
    }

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
