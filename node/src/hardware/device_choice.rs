//! Chooses the devices of one resource for a container, as the kubelet's device manager does. Pure.

use super::assignment::Pool;
use super::device_api::Candidates;
use super::topology::Mask;
use std::collections::{BTreeMap, BTreeSet};

/// A partial choice of devices. The plugin's preferred devices complete it.
#[derive(Debug)]
pub(super) struct Choice {
    count: usize,
    chosen: BTreeSet<String>,
    candidates: BTreeSet<String>,
}

impl Choice {
    /// Begins with the devices of the pod's init containers.
    pub(super) fn new(resource: &str, count: usize, pool: &Pool<String>) -> Result<Self, String> {
        let chosen: BTreeSet<String> = pool.reusable.iter().take(count).cloned().collect();
        let (needed, free) = (count - chosen.len(), pool.free.len());
        if free < needed {
            let numbers = format!("Requested: {needed}, Available: {free}");
            return Err(format!("requested number of devices unavailable for {resource}. {numbers}"));
        }
        Ok(Self { count, chosen, candidates: pool.free.clone() })
    }

    /// Prefers the devices that have NUMA nodes in `locations`. The plugin chooses among them if there are more than needed.
    pub(super) fn prefer_aligned(mut self, locations: &BTreeMap<String, Mask>) -> Self {
        let is_aligned = |id: &String| locations.get(id).is_some_and(|nodes| *nodes != 0);
        if self.candidates.iter().filter(|id| is_aligned(id)).count() > self.count - self.chosen.len() {
            self.candidates.retain(is_aligned);
        } else {
            self.chosen.extend(self.candidates.iter().filter(|id| is_aligned(id)).cloned());
        }
        self
    }

    /// The request for the plugin's preference; `None` if the choice is complete.
    pub(super) fn candidates(&self) -> Option<Candidates> {
        (self.chosen.len() < self.count).then(|| Candidates {
            available: self.candidates.union(&self.chosen).cloned().collect(),
            must_include: self.chosen.iter().cloned().collect(),
            size: i32::try_from(self.count).unwrap_or(i32::MAX),
        })
    }

    /// Preferred devices that are not candidates are ignored, and missing ones are added.
    pub(super) fn complete(self, preferred: &[String]) -> BTreeSet<String> {
        let Self { count, mut chosen, candidates } = self;
        for id in preferred.iter().filter(|id| candidates.contains(*id)).chain(&candidates) {
            if chosen.len() == count {
                break;
            }
            chosen.insert(id.clone());
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a device.
    fn ids<C: FromIterator<String>>(letters: &str) -> C {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn devices_are_reused_first_then_preferred_then_taken_in_order() {
        for (count, free, reusable, preferred, wanted) in [
            (2, "abc", "", "", "ab"),
            (2, "abc", "", "cb", "bc"),
            (2, "abc", "", "xcc", "ac"),
            (1, "abc", "", "cba", "c"),
            (2, "ab", "z", "b", "bz"),
            (1, "ab", "yz", "a", "y"),
        ] {
            let pool = Pool { free: ids(free), reusable: ids(reusable) };
            let chosen = Choice::new("a/b", count, &pool).unwrap().complete(&ids::<Vec<_>>(preferred));
            assert_eq!(String::from_iter(chosen), wanted, "{count} {free} {reusable} {preferred}");
        }
    }

    #[test]
    fn only_the_devices_of_plain_init_containers_are_reused() {
        let mut pool = Pool::<String>::new(ids("abcd"));
        pool.take(&ids("ab"), true);
        pool.take(&ids("a"), false);
        let request = Choice::new("a/b", 2, &pool).unwrap().candidates();
        assert_eq!(request, Some(Candidates { available: ids("bcd"), must_include: ids("b"), size: 2 }));
        assert_eq!(Choice::new("a/b", 1, &pool).unwrap().candidates(), None);
        let error = Choice::new("a/b", 4, &pool).unwrap_err();
        assert_eq!(error, "requested number of devices unavailable for a/b. Requested: 3, Available: 2");
    }
}
