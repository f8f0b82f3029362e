//! The last change that the window has dropped, per value of an indexed field or per namespace.
//!
//! In a large cluster the window of pods covers only seconds, but most nodes have no change for much longer. Their watches can
//! resume from the window although their revision has left it. From the store's history each would read the changes of all nodes.

use super::change::ObjectChange;
use std::collections::HashMap;

/// Number of values that are remembered. When there are more, all are forgotten.
const VALUES_MAX: usize = 16_384;
/// Longer values are cut, so they can share an entry. The node name of an older pod can have any length.
const VALUE_BYTES_MAX: usize = 253;

pub(super) struct Dropped {
    /// Revisions by value. All indexed fields share the entries, which can only make a revision too high.
    last: HashMap<Box<str>, i64>,
    /// `last` includes every dropped change after this revision.
    complete_from: i64,
}

impl Dropped {
    /// For a window that begins after `revision`.
    pub(super) fn new(revision: i64) -> Self {
        Self { last: HashMap::new(), complete_from: revision }
    }

    /// Records a dropped change. Changes must be recorded in order.
    pub(super) fn record(&mut self, change: &ObjectChange, indexed_fields: &[&str]) {
        for field in indexed_fields {
            for object in change.previous().into_iter().chain([change.object()]) {
                self.set(object.field(field).unwrap_or_default(), change.revision());
            }
        }
    }

    /// The revision after which the window has every change of the objects with this value.
    pub(super) fn floor_of(&self, value: &str) -> i64 {
        self.last.get(shortened(value)).copied().unwrap_or(self.complete_from)
    }

    pub(super) fn set(&mut self, value: &str, revision: i64) {
        let value = shortened(value);
        if let Some(last) = self.last.get_mut(value) {
            *last = revision;
        } else if self.last.len() < VALUES_MAX {
            self.last.insert(value.into(), revision);
        } else {
            *self = Self::new(revision);
        }
    }
}

fn shortened(value: &str) -> &str {
    &value[..value.floor_char_boundary(VALUE_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_not_kept_whole() {
        let (mut dropped, long) = (Dropped::new(10), "ä".repeat(30_000));
        dropped.set(&long, 11);
        assert!(dropped.last.keys().all(|value| value.len() < 1024));
        assert_eq!([dropped.floor_of(&long), dropped.floor_of("other")], [11, 10]);
    }

    #[test]
    fn forgotten_values_count_as_changed() {
        let mut dropped = Dropped::new(10);
        (0..VALUES_MAX).for_each(|number| dropped.set(&format!("n{number}"), 11));
        dropped.set("n1", 12);
        assert_eq!(["n0", "n1", "other"].map(|value| dropped.floor_of(value)), [11, 12, 10]);
        dropped.set("one too many", 13);
        assert!(dropped.last.is_empty());
        assert_eq!(["n0", "one too many", "other"].map(|value| dropped.floor_of(value)), [13; 3]);
    }
}
