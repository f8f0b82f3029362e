//! Collects a full list while it arrives.
//!
//! Controllers act on the index while a further list is read, which can take long or fail. A mix of two states could show a pod that
//! has become ready together with one that was deleted before. So the index changes only when such a list is complete. Until then, the
//! changed objects are in memory twice.

use crate::Key;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The part of a full list that has arrived.
pub(super) struct List<K> {
    /// The objects that stay in the index, or get into it. All others are deleted at the end.
    pub(super) keys: BTreeSet<Key>,
    /// The new and changed objects that are not in the index yet.
    pub(super) changed: Vec<Arc<K>>,
}

impl<K> Default for List<K> {
    fn default() -> Self {
        Self { keys: BTreeSet::new(), changed: Vec::new() }
    }
}
