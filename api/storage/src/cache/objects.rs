//! Current objects of a resource, by key and by the values of indexed fields.

use crate::stored::Stored;
use bytes::Bytes;
use imbl::OrdMap;
use std::collections::HashMap;
use std::sync::Arc;

/// Approximate memory that a server needs for an object besides its envelope: in indexes, in the store and in controllers.
const OBJECT_OVERHEAD_BYTES: usize = 4096;

type Map = OrdMap<Bytes, Arc<Stored>>;

/// Objects in persistent maps, which are cheap to clone as snapshots.
pub(crate) struct Objects {
    all: Map,
    /// Total length of the objects as JSON.
    bytes: usize,
    /// Total length of their envelopes, whose headers repeat labels and selectable fields.
    envelope_bytes: usize,
    indexed_fields: &'static [&'static str],
    by_field: Vec<HashMap<Box<str>, Members>>,
    /// Number of times that an object joined or left the members of any value.
    changes: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Members {
    pub(crate) objects: Map,
    /// Value of [`Objects::changes`] when an object last joined or left. Updates of a member do not count.
    pub(crate) changed: u64,
}

impl Objects {
    pub(crate) fn new(indexed_fields: &'static [&'static str]) -> Self {
        Self {
            all: Map::new(),
            bytes: 0,
            envelope_bytes: 0,
            indexed_fields,
            by_field: indexed_fields.iter().map(|_| HashMap::new()).collect(),
            changes: 0,
        }
    }

    pub(crate) fn all(&self) -> &Map {
        &self.all
    }

    /// Total length of the objects as JSON.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Size of the objects in the total of all caches.
    pub(crate) fn counted_bytes(&self) -> usize {
        self.envelope_bytes + self.all.len() * OBJECT_OVERHEAD_BYTES
    }

    /// Average length of an object as JSON; 0 if there are none.
    pub(crate) fn average_bytes(&self) -> usize {
        self.bytes / self.all.len().max(1)
    }

    /// The objects with one value of the indexed field at position `index`.
    pub(crate) fn with_field(&self, index: usize, value: &str) -> Map {
        self.members(index, value).objects
    }

    /// As [`Self::with_field`], with the number of the last change of the membership.
    pub(crate) fn members(&self, index: usize, value: &str) -> Members {
        self.by_field[index].get(value).cloned().unwrap_or_default()
    }

    /// Stores an object and returns the one that it replaces.
    pub(crate) fn put(&mut self, object: Arc<Stored>) -> Option<Arc<Stored>> {
        object.set_cached(true);
        let previous = self.all.insert(object.key().clone(), Arc::clone(&object));
        previous.iter().for_each(|previous| previous.set_cached(false));
        self.bytes += object.json_bytes_max();
        self.bytes -= previous.as_deref().map_or(0, Stored::json_bytes_max);
        self.envelope_bytes += object.envelope().len();
        self.envelope_bytes -= previous.as_deref().map_or(0, |previous| previous.envelope().len());
        let is_new = previous.as_deref().is_none_or(|previous| previous.uid() != object.uid());
        for (field, values) in self.indexed_fields.iter().zip(&mut self.by_field) {
            let value = object.field(field).unwrap_or_default();
            let before = previous.as_deref().map(|previous| previous.field(field).unwrap_or_default());
            let joins = is_new || before != Some(value);
            self.changes += u64::from(joins);
            if let Some(before) = before.filter(|before| *before != value) {
                take_out(values, before, object.key(), self.changes);
            }
            let members = match values.get_mut(value) {
                Some(members) => members,
                None => values.entry(value.into()).or_default(),
            };
            members.objects.insert(object.key().clone(), Arc::clone(&object));
            if joins {
                members.changed = self.changes;
            }
        }
        previous
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Option<Arc<Stored>> {
        let previous = self.all.remove(key)?;
        previous.set_cached(false);
        self.bytes -= previous.json_bytes_max();
        self.envelope_bytes -= previous.envelope().len();
        for (field, values) in self.indexed_fields.iter().zip(&mut self.by_field) {
            self.changes += 1;
            take_out(values, previous.field(field).unwrap_or_default(), key, self.changes);
        }
        Some(previous)
    }
}

/// Marks all objects as not cached, so that they count as memory of the responses that still have them.
impl Drop for Objects {
    fn drop(&mut self) {
        self.all.values().for_each(|object| object.set_cached(false));
    }
}

fn take_out(values: &mut HashMap<Box<str>, Members>, value: &str, key: &[u8], change: u64) {
    if let Some(members) = values.get_mut(value) {
        members.objects.remove(key);
        members.changed = change;
        if members.objects.is_empty() {
            values.remove(value);
        }
    }
}
