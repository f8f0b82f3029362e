//! The changes of one RBAC kind that are not applied yet. Namespaces take turns.
//!
//! Only the newest state of an object is kept, and only if the object is stored or in the policy. This limits the size.

use api_storage::Stored;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Backlog {
    /// By namespace and serial number.
    changes: BTreeMap<(String, u64), Change>,
    /// By namespace and name.
    serials: HashMap<(String, String), u64>,
    last_serial: u64,
    /// The namespace that had the last turn.
    last_namespace: String,
}

pub(super) struct Change {
    pub(super) name: String,
    /// `None` for a deletion.
    pub(super) object: Option<Arc<Stored>>,
    /// True if the policy has no version of the object.
    is_new: bool,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn last_serial(&self) -> u64 {
        self.last_serial
    }

    /// True if the namespace has a change with this serial number or an earlier one.
    pub(super) fn has_up_to(&self, namespace: &str, serial: u64) -> bool {
        self.changes.range((namespace.to_owned(), 0)..=(namespace.to_owned(), serial)).next().is_some()
    }

    /// `is_new` is true if the object did not exist before this change.
    pub(super) fn set(&mut self, object: &Arc<Stored>, is_new: bool) {
        let change = Change { name: object.name().to_owned(), object: Some(Arc::clone(object)), is_new };
        self.push(object.namespace().unwrap_or_default(), change);
    }

    pub(super) fn delete(&mut self, namespace: &str, name: &str) {
        self.push(namespace, Change { name: name.to_owned(), object: None, is_new: false });
    }

    /// Returns the next namespace and its oldest change.
    pub(super) fn pop(&mut self) -> Option<(String, Change)> {
        let after = (self.last_namespace.clone(), u64::MAX);
        let position = self.changes.range(after..).chain(&self.changes).next()?.0.clone();
        let ((namespace, _), change) = self.changes.remove_entry(&position)?;
        self.serials.remove(&(namespace.clone(), change.name.clone()));
        self.last_namespace.clone_from(&namespace);
        Some((namespace, change))
    }

    /// Adds a change. It replaces an earlier one of the same object, and takes its position.
    fn push(&mut self, namespace: &str, mut change: Change) {
        self.last_serial += 1;
        let key = (namespace.to_owned(), change.name.clone());
        let serial = self.serials.remove(&key).unwrap_or(self.last_serial);
        let position = (namespace.to_owned(), serial);
        if let Some(earlier) = self.changes.remove(&position) {
            change.is_new = earlier.is_new;
        }
        if change.object.is_some() || !change.is_new {
            self.serials.insert(key, serial);
            self.changes.insert(position, change);
        }
    }
}
