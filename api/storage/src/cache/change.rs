//! One change of an object, and the watch event that it causes for a watcher with a selector.

use crate::item::{EventKind, WatchItem};
use crate::predicate::Predicate;
use crate::stored::Stored;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// One change of an object. All watchers that get the same event share one item, so it is encoded only once.
pub(crate) struct ObjectChange {
    /// Time when this process received the change.
    pub(crate) at: Instant,
    previous: Option<Arc<Stored>>,
    /// ADDED, MODIFIED or DELETED, as seen by watchers without a selector.
    natural: Arc<WatchItem>,
    /// ADDED, for watchers whose selector the object begins to match.
    begins: OnceLock<Arc<WatchItem>>,
    /// DELETED with the previous state, for watchers whose selector the object no longer matches.
    ends: OnceLock<Arc<WatchItem>>,
}

impl ObjectChange {
    /// A created or updated object.
    pub(crate) fn put(object: Arc<Stored>, previous: Option<Arc<Stored>>, created: bool, at: Instant) -> Self {
        let natural = match created {
            true => WatchItem::object_event(EventKind::Added, object),
            false => WatchItem::replacement(object, previous.clone()),
        };
        Self::new(natural, previous, at)
    }

    /// A deletion. Watchers get the last state, with the revision of the deletion.
    pub(crate) fn delete(previous: Arc<Stored>, revision: i64, at: Instant) -> Self {
        let last = previous.at_revision(revision);
        Self::new(WatchItem::object_event(EventKind::Deleted, last), Some(previous), at)
    }

    fn new(natural: Arc<WatchItem>, previous: Option<Arc<Stored>>, at: Instant) -> Self {
        Self { at, previous, natural, begins: OnceLock::new(), ends: OnceLock::new() }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.natural.revision()
    }

    /// The new state; for a deletion the last one.
    pub(crate) fn object(&self) -> &Arc<Stored> {
        self.natural.object().expect("a change is made of an object event")
    }

    pub(crate) fn previous(&self) -> Option<&Arc<Stored>> {
        self.previous.as_ref()
    }

    /// Approximate memory that the change keeps alive: the new state, its encoded event, and the replaced state.
    pub(crate) fn bytes(&self) -> usize {
        let previous = self.previous.as_ref().map_or(0, |previous| previous.envelope().len());
        self.object().envelope().len() * 2 + previous
    }

    /// The work of [`Self::item_for`], as a number of conditions.
    pub(crate) fn match_cost(&self, predicate: &Predicate) -> usize {
        let new = (self.natural.kind() != EventKind::Deleted).then(|| self.object());
        let states = new.into_iter().chain(self.previous());
        predicate.conditions() + states.map(|state| predicate.indexing_cost(state)).sum::<usize>()
    }

    /// The event for a watcher with this predicate. An object that begins to match is ADDED; one that no longer matches is
    /// DELETED, with its last matching state.
    pub(crate) fn item_for(&self, predicate: &Predicate) -> Option<Arc<WatchItem>> {
        if predicate.matches_all() {
            return Some(Arc::clone(&self.natural));
        }
        let deleted = self.natural.kind() == EventKind::Deleted;
        let now = !deleted && predicate.matches(self.object());
        let before = self.previous.as_ref().is_some_and(|previous| predicate.matches(previous));
        let shared = match (before, now) {
            (false, false) => return None,
            (true, true) => &self.natural,
            (false, true) if self.natural.kind() == EventKind::Added => &self.natural,
            (true, false) if deleted => &self.natural,
            (false, true) => {
                self.begins.get_or_init(|| WatchItem::object_event(EventKind::Added, Arc::clone(self.object())))
            }
            (true, false) => self.ends.get_or_init(|| {
                let previous = self.previous.as_ref().expect("the previous state has matched");
                WatchItem::object_event(EventKind::Deleted, previous.at_revision(self.revision()))
            }),
        };
        Some(Arc::clone(shared))
    }
}
