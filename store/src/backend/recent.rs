//! A cache of the values that reads of one key have returned recently. They are found much faster here than in the database.
//!
//! Within one database the value of a revision never changes, so nothing has to be invalidated. A snapshot or a repair brings a new
//! [`super::Generation`] with an empty cache. A compacted value may stay here, but the index no longer refers to it.
//!
//! Applying entries and comparing databases do not use the cache, so their results do not depend on what clients have read.

use parking_lot::Mutex;
use store_mvcc::Revision;
use store_types::mvccpb::KeyValue;

/// Number of kept values. A new one replaces the one that has the same slot.
const SLOTS: usize = 4_096;
/// Maximum length of a key and its value together. It limits the cache to about 16 MiB.
const VALUE_BYTES_MAX: usize = 4 << 10;

type Slot = Mutex<Option<Box<(Revision, KeyValue)>>>;

pub(super) struct RecentValues {
    slots: Box<[Slot]>,
}

impl Default for RecentValues {
    fn default() -> Self {
        Self { slots: std::iter::repeat_with(Slot::default).take(SLOTS).collect() }
    }
}

impl RecentValues {
    pub(super) fn get(&self, revision: Revision) -> Option<KeyValue> {
        let slot = self.slot(revision).lock();
        slot.as_deref().filter(|(kept, _)| *kept == revision).map(|(_, value)| value.clone())
    }

    pub(super) fn insert(&self, revision: Revision, value: &KeyValue) {
        if value.key.len() + value.value.len() <= VALUE_BYTES_MAX {
            *self.slot(revision).lock() = Some(Box::new((revision, value.clone())));
        }
    }

    fn slot(&self, revision: Revision) -> &Slot {
        &self.slots[revision.main.wrapping_add(revision.sub) as usize % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: usize) -> KeyValue {
        KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() }
    }

    #[test]
    fn a_value_is_returned_only_for_its_own_revision() {
        let recent = RecentValues::default();
        recent.insert(Revision::new(5, 1), &value(1));
        assert_eq!(recent.get(Revision::new(5, 1)), Some(value(1)));
        for same_slot in [Revision::new(6, 0), Revision::new(5 + SLOTS as i64, 1)] {
            assert_eq!(recent.get(same_slot), None);
        }
    }

    #[test]
    fn large_values_are_not_kept() {
        let recent = RecentValues::default();
        recent.insert(Revision::new(5, 0), &value(VALUE_BYTES_MAX + 1));
        assert_eq!(recent.get(Revision::new(5, 0)), None);
    }
}
