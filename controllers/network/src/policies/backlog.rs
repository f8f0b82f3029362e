//! Keeps the deletion of a policy behind the earlier changes of its namespace.
//!
//! Each policy has its own ConfigMaps, and the queue can reorder their writes. If a new policy replaces an old one, nodes could
//! have neither, and would not isolate the pods. Later changes do not delay a deletion, so a tenant cannot keep deleted policies.

use api_client::Key;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

/// The changes of policies that may not be in their ConfigMaps yet. They are numbered in the order of the watch.
#[derive(Default)]
pub(super) struct Backlog {
    next: u64,
    /// For each policy, a range that contains the numbers of its unwritten changes.
    unwritten: BTreeMap<Key, Range<u64>>,
    /// For each deleted policy that waits, the number of the first change that it does not wait for.
    deleted: HashMap<Key, u64>,
}

impl Backlog {
    /// The number of the next change.
    pub(super) fn position(&self) -> u64 {
        self.next
    }

    /// Records that a policy was created, or that its spec has changed.
    pub(super) fn change(&mut self, key: &Key) {
        self.deleted.remove(key);
        let number = self.next;
        self.next += 1;
        self.unwritten.entry(key.clone()).or_insert(number..number).end = self.next;
    }

    /// Records that a policy was deleted. Its unwritten changes are no longer needed.
    pub(super) fn delete(&mut self, key: &Key) {
        self.unwritten.remove(key);
        self.deleted.remove(key);
    }

    /// Records that the changes of a policy before `position` are written.
    pub(super) fn finish(&mut self, key: &Key, position: u64) {
        let Some(numbers) = self.unwritten.get_mut(key) else { return };
        numbers.start = numbers.start.max(position);
        if numbers.is_empty() {
            self.unwritten.remove(key);
        }
    }

    /// True if all changes in the namespace are written that came before the first call for this deleted policy.
    pub(super) fn may_delete(&mut self, key: &Key) -> bool {
        let position = *self.deleted.entry(key.clone()).or_insert(self.next);
        let from_namespace = self.unwritten.range(Key::new(key.namespace.clone(), "")..);
        let mut in_namespace = from_namespace.take_while(|(other, _)| other.namespace == key.namespace);
        let may_delete = in_namespace.all(|(_, numbers)| numbers.start >= position);
        if may_delete {
            self.deleted.remove(key);
        }
        may_delete
    }
}
