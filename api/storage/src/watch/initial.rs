//! Initial events of a watch: the state at one revision as ADDED events.

use crate::cache::Subscription;
use crate::cache::snapshots::HeldSnapshot;
use crate::item::{EventKind, WatchItem};
use crate::scope::Scope;
use crate::store_ops::{after, bounds};
use crate::stored::Stored;
use std::sync::Arc;
use store_types::KeyRange;

pub(crate) struct Initial {
    objects: Objects,
    /// Size of a list from the store. Delivered objects still count, because they can share a buffer with the others.
    list_bytes: usize,
    revision: i64,
    ends_with_bookmark: bool,
    has_delivered: bool,
    /// Subscription to the events that follow; `None` for resources without a cache.
    subscription: Option<Subscription>,
}

/// Approximate size of a batch. A watch keeps its last batch in memory while the client does not read.
const BATCH_BYTES_MAX: usize = 64 * 1024;

/// Number of cached objects that are visited for one batch. Each condition of a selector counts as another object.
const BATCH_VISITS_MAX: usize = 2_048;

/// Result of [`Initial::next_batch`].
pub(crate) enum Batch {
    /// More items follow.
    Partial,
    /// All items have been delivered.
    Last,
    /// The client was too slow, and the cache has released the snapshot.
    Released,
}

enum Objects {
    /// A snapshot of the cache, and the range that is not yet delivered.
    Snapshot(Arc<HeldSnapshot>, Option<KeyRange>),
    /// A list from the store.
    List(std::vec::IntoIter<Arc<Stored>>),
}

impl Initial {
    pub(crate) fn of_snapshot(
        snapshot: Arc<HeldSnapshot>,
        revision: i64,
        subscription: Subscription,
        scope: &Scope,
        ends_with_bookmark: bool,
    ) -> Self {
        let objects = Objects::Snapshot(snapshot, Some(scope.range.clone()));
        Self {
            objects,
            list_bytes: 0,
            revision,
            ends_with_bookmark,
            has_delivered: false,
            subscription: Some(subscription),
        }
    }

    pub(crate) fn of_list(objects: Vec<Arc<Stored>>, revision: i64, ends_with_bookmark: bool) -> Self {
        let list_bytes = objects.iter().map(|object| object.envelope().len()).sum();
        let objects = Objects::List(objects.into_iter());
        Self { objects, list_bytes, revision, ends_with_bookmark, has_delivered: false, subscription: None }
    }

    pub(crate) fn list_bytes(&self) -> usize {
        self.list_bytes
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn ends_with_bookmark(&self) -> bool {
        self.ends_with_bookmark
    }

    pub(crate) fn has_delivered(&self) -> bool {
        self.has_delivered
    }

    pub(crate) fn subscription(&self) -> Option<&Subscription> {
        self.subscription.as_ref()
    }

    pub(crate) fn take_subscription(&mut self) -> Option<Subscription> {
        self.subscription.take()
    }

    /// Appends up to `limit` ADDED items.
    pub(crate) fn next_batch(&mut self, scope: &Scope, limit: usize, items: &mut Vec<Arc<WatchItem>>) -> Batch {
        let until = items.len() + limit;
        let mut bytes = 0;
        // Returns true when the batch is full.
        let mut add = |object: &Arc<Stored>| {
            items.push(WatchItem::object_event(EventKind::Added, Arc::clone(object)));
            self.has_delivered = true;
            bytes += object.json_bytes_max();
            items.len() == until || bytes >= BATCH_BYTES_MAX
        };
        match &mut self.objects {
            Objects::List(objects) => {
                for object in objects.filter(|object| scope.predicate.matches(object)) {
                    if add(&object) {
                        return Batch::Partial;
                    }
                }
                Batch::Last
            }
            Objects::Snapshot(snapshot, rest) => {
                let Some(range) = rest.take() else { return Batch::Last };
                let Some(objects) = snapshot.objects() else { return Batch::Released };
                let cost = 1 + scope.predicate.conditions();
                let mut visited = 0;
                let last = objects.range::<_, [u8]>(bounds(&range)).find(|(_, object)| {
                    visited += cost + scope.predicate.indexing_cost(object);
                    (scope.predicate.matches(object) && add(object)) || visited >= BATCH_VISITS_MAX
                });
                let last = last.map(|(key, _)| key);
                snapshot.delivered(bytes);
                let Some(last) = last else { return Batch::Last };
                *rest = match range {
                    KeyRange::One(_) => None,
                    range => Some(after(&range, last)),
                };
                Batch::Partial
            }
        }
    }
}
