//! Window of the recent changes of a resource, which every watcher reads at its own pace.
//!
//! Cursors are ordered: `floor <= cursor <= end`. Changes are dropped without waiting for slow watchers. A watcher whose
//! cursor falls below the floor continues from the store's history, or ends with 410 if it may not read that.
//! A watch by an indexed field, namespace or name can also start below the floor if no later change with its field value or in its
//! namespace was dropped ([`Dropped`]).

use super::change::ObjectChange;
use super::dropped::Dropped;
use super::topics::{Armed, TopicKey, Topics};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// Changes younger than this are kept unless the memory limit is exceeded; the "fresh duration" of kube-apiserver's
/// watch cache.
const WINDOW_SECONDS_MIN: u64 = 75;
/// This many changes are kept regardless of their age.
const WINDOW_CHANGES_MIN: usize = 100;
/// Memory that the window of one resource may use. When it is exceeded, the oldest changes are dropped, and watchers that
/// have not read them continue from the store's history.
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// The same with a remote store, where most of those watchers must list again.
const REMOTE_WINDOW_BYTES_MAX: usize = 64 << 20;
/// The limit grows beyond [`WINDOW_BYTES_MAX`] to this much per watched value of an indexed field, such as a node name. Both the
/// rate of changes and the number of watchers that can fall behind grow with the number of nodes.
const WINDOW_BYTES_PER_VALUE: usize = 64 << 10;
/// The limit never grows beyond this.
const LARGE_WINDOW_BYTES_MAX: usize = 256 << 20;
/// Maximum number of changes that one call of [`Window::take`] returns, so that a slow watcher does not hold the lock for
/// long. This limit never splits a revision.
const TAKE_CHANGES_MAX: usize = 64;
/// The same limit for the size of their objects: a watcher keeps what it has taken in memory while its client does not read.
const TAKE_BYTES_MAX: usize = 64 * 1024;

/// Changes taken by one watcher in one call.
pub(crate) type ChangeBatch = SmallVec<Arc<ObjectChange>, 8>;

/// A watcher's position in the log of one topic. Must be released with [`Window::unsubscribe`].
#[derive(Debug)]
pub(crate) struct Cursor {
    topic: u32,
    next: u64,
    armed: Armed,
}

/// Result of [`Window::take`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TakeOutcome {
    /// Changes were taken, up to the end of a revision.
    Changes,
    /// Only a part of one revision was taken; the next call continues it.
    Partial,
    /// There are no new changes; the waker is registered.
    Nothing,
    /// The next change is no longer in the window.
    Lost,
}

/// Recent changes, complete after revision `floor`.
pub(crate) struct Window {
    changes: VecDeque<Arc<ObjectChange>>,
    floor: i64,
    dropped_by_field: Dropped,
    /// By the [`namespace_segment`] of the key.
    dropped_by_namespace: Dropped,
    bytes: usize,
    topics: Topics,
    indexed_fields: &'static [&'static str],
}

impl Window {
    /// An empty window that is complete from `revision` on.
    pub(crate) fn new(revision: i64, indexed_fields: &'static [&'static str]) -> Self {
        Self {
            changes: VecDeque::new(),
            floor: revision,
            dropped_by_field: Dropped::new(revision),
            dropped_by_namespace: Dropped::new(revision),
            bytes: 0,
            topics: Topics::new(indexed_fields),
            indexed_fields,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn changes_after(&self, revision: i64) -> usize {
        self.changes.len() - self.changes.partition_point(|change| change.revision() <= revision)
    }

    pub(crate) fn watchers(&self) -> usize {
        self.topics.watchers()
    }

    /// Appends a change. Call [`Self::trim`] after the last change of a revision.
    pub(crate) fn push(&mut self, change: ObjectChange, wakers: &mut Vec<Waker>) {
        let change = Arc::new(change);
        self.bytes += change.bytes();
        self.topics.push(&change, wakers);
        self.changes.push_back(change);
    }

    /// Drops changes that are too old or exceed the memory limit, whole revisions at a time.
    pub(crate) fn trim(&mut self, now: Instant, is_store_remote: bool) {
        let mut bytes_max = bytes_max(self.topics.watched_values());
        if is_store_remote {
            bytes_max = bytes_max.max(REMOTE_WINDOW_BYTES_MAX);
        }
        while let Some(oldest) = self.changes.front() {
            let old = now.duration_since(oldest.at) > Duration::from_secs(WINDOW_SECONDS_MIN);
            if !(self.bytes > bytes_max || (old && self.changes.len() > WINDOW_CHANGES_MIN)) {
                break;
            }
            let revision = oldest.revision();
            while let Some(oldest) = self.changes.pop_front_if(|oldest| oldest.revision() == revision) {
                self.bytes -= oldest.bytes();
                self.topics.drop_oldest(&oldest);
                self.dropped_by_field.record(&oldest, self.indexed_fields);
                self.dropped_by_namespace.set(namespace_segment(oldest.object().key()), revision);
            }
            self.floor = revision;
        }
    }

    /// A cursor before the first change after `revision`. `None` if the window may lack a change of the topic since then.
    pub(crate) fn subscribe(&mut self, key: &TopicKey, revision: i64) -> Option<Cursor> {
        let floor = match key {
            TopicKey::Field(_, value) => self.dropped_by_field.floor_of(value),
            TopicKey::Namespace(namespace) => self.dropped_by_namespace.floor_of(namespace),
            TopicKey::Name(key) => self.dropped_by_namespace.floor_of(namespace_segment(key)),
            TopicKey::All => self.floor,
        };
        if revision < floor {
            return None;
        }
        let revision = revision.max(self.floor);
        let end = self.changes.back().map_or(self.floor, |last| last.revision()).max(self.floor);
        let at = self.topics.join(key, end);
        let topic = self.topics.topic(at);
        // The log may begin later than `revision`. Add the missing changes at its front.
        if revision < topic.complete_from {
            let from = self.changes.partition_point(|change| change.revision() <= revision);
            let to = self.changes.partition_point(|change| change.revision() <= topic.complete_from);
            for change in self.changes.range(from..to).rev() {
                if key.concerns(change, self.indexed_fields) {
                    topic.log.push_front(Arc::clone(change));
                    topic.base -= 1;
                }
            }
            topic.complete_from = revision;
        }
        let skip = topic.log.partition_point(|change| change.revision() <= revision) as u64;
        Some(Cursor { topic: at, next: topic.base + skip, armed: Armed::default() })
    }

    /// Returns wakers of other watchers, which the caller must wake.
    #[must_use]
    pub(crate) fn unsubscribe(&mut self, cursor: &Cursor) -> Vec<Waker> {
        self.topics.leave(cursor.topic, cursor.armed)
    }

    pub(crate) fn pending_changes(&mut self, cursor: &Cursor) -> u64 {
        self.topics.topic(cursor.topic).end().saturating_sub(cursor.next)
    }

    /// Moves up to `wanted` changes to `taken`, which must be empty. Takes whole revisions, unless the next one alone has more
    /// changes than that. Registers the waker if there are none.
    pub(crate) fn take(
        &mut self,
        cursor: &mut Cursor,
        wanted: usize,
        taken: &mut ChangeBatch,
        waker: &Waker,
    ) -> TakeOutcome {
        let topic = self.topics.topic(cursor.topic);
        if cursor.next < topic.base {
            return TakeOutcome::Lost;
        }
        if cursor.next == topic.end() {
            topic.arm(&mut cursor.armed, waker);
            return TakeOutcome::Nothing;
        }
        let skip = (cursor.next - topic.base) as usize;
        let (mut last, mut bytes, mut complete) = (None, 0, 0);
        let mut outcome = TakeOutcome::Changes;
        for change in topic.log.range(skip..) {
            // An event also keeps the replaced state, which can be far larger.
            let previous_bytes = change.previous().map_or(0, |previous| previous.envelope().len());
            bytes += change.object().envelope().len().max(previous_bytes);
            if last != Some(change.revision()) {
                complete = taken.len();
                if complete > 0 && (complete >= wanted.min(TAKE_CHANGES_MAX) || bytes > TAKE_BYTES_MAX) {
                    break;
                }
            } else if taken.len() >= wanted {
                match complete {
                    0 => outcome = TakeOutcome::Partial,
                    _ => taken.truncate(complete),
                }
                break;
            }
            last = Some(change.revision());
            taken.push(Arc::clone(change));
        }
        cursor.next += taken.len() as u64;
        outcome
    }

    /// Collects all wakers, before the window is replaced.
    pub(crate) fn take_all_wakers(&mut self, wakers: &mut Vec<Waker>) {
        self.topics.take_all_wakers(wakers);
    }
}

/// The key segment before the name: the namespace, or the last segment of the key prefix for a cluster-scoped resource.
fn namespace_segment(key: &[u8]) -> &str {
    key.rsplit(|byte| *byte == b'/').nth(1).and_then(|folder| str::from_utf8(folder).ok()).unwrap_or_default()
}

fn bytes_max(watched_values: usize) -> usize {
    (watched_values * WINDOW_BYTES_PER_VALUE).clamp(WINDOW_BYTES_MAX, LARGE_WINDOW_BYTES_MAX)
}

#[cfg(test)]
mod tests;
