//! A watcher: a position in the history, with its range and filters.

use std::io;
use std::sync::Arc;
use store_mvcc::{Change, Record, Revision};
use store_types::etcdserverpb::WatchCreateRequest;
use store_types::etcdserverpb::watch_create_request::FilterType;
use store_types::mvccpb::event::EventType;
use store_types::{Event, KeyRange};

use super::hub::{NextChanges, Subscription, WatcherGroup};
use super::{Hub, RevisionChanges};
use crate::probe::{Bug, planted};
use crate::state::State;

/// Revisions of recent history that one step reads. After each step, the other watchers of the group take their turn.
const STEP_REVISIONS_MAX: usize = 512;
/// Revisions without a matching change after which a watcher with previous values waits for a turn.
/// Watch caches request no previous values, so they never wait.
const SKIPPED_REVISIONS_MAX: usize = 512;
/// Rows of older history that one step reads from the backend.
const STEP_ROWS_MAX: usize = 4_096;
/// The same limit for their size, including the rows of other keys. A step occupies a thread, and cannot be cancelled.
const STEP_SCANNED_BYTES_MAX: usize = 16 << 20;
/// Bytes after which a step ends, at the next revision. A watcher whose client does not read holds on to them.
const STEP_BYTES_MAX: usize = 1 << 20;

/// Kinds of events that a watcher does not deliver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters {
    no_put: bool,
    no_delete: bool,
}

/// A position in the history. Dropping it ends the watch.
pub(crate) struct Watcher {
    state: Arc<State>,
    subscription: Arc<Subscription>,
    /// First revision that was not read yet.
    next: i64,
    /// True if the last step reached the end of the history: then only pending revisions matter.
    at_end: bool,
    /// Recent revisions without a matching change since the last turn, or since the end of the history.
    skipped: usize,
    filters: Filters,
    with_previous: bool,
    canceled: bool,
    /// [`State::suspensions`] when the watcher was opened.
    suspensions: u64,
}

/// The matching changes of one revision.
pub(crate) struct Selected {
    pub(crate) changes: Arc<RevisionChanges>,
    /// Indexes of the matching events; `None` for all of them.
    pub(crate) indexes: Option<Vec<usize>>,
}

/// Result of one step through the history.
pub(crate) enum Step {
    /// Matching changes, maybe none, of whole revisions in order. There is more unless [`Watcher::is_at_end`].
    Selected(Vec<Selected>),
    /// Everything up to the announced revision was delivered.
    AtEnd,
    /// The next revisions are compacted, or the database was found damaged. Contains the `compact_revision` for the client: the first
    /// revision that can still be watched or, after damage, one beyond all that the client has seen.
    Compacted(i64),
}

impl Filters {
    /// Reads the filters of a request; unknown ones are ignored, as etcd does.
    pub(crate) fn new(filters: &[i32]) -> Self {
        Self {
            no_put: filters.contains(&(FilterType::Noput as i32)),
            no_delete: filters.contains(&(FilterType::Nodelete as i32)),
        }
    }

    fn accept(self, event: &Event) -> bool {
        match event.r#type == EventType::Delete as i32 {
            true => !self.no_delete,
            false => !self.no_put,
        }
    }
}

/// Returns etcd's error message if the requested range is empty.
pub(crate) fn range_error(request: &WatchCreateRequest) -> Option<&'static str> {
    let half_open = !matches!(request.range_end.as_ref(), [] | [0]);
    (half_open && request.key >= request.range_end).then_some("mvcc: watcher range is empty")
}

impl Watcher {
    /// Opens a watcher and returns it with the current revision of the store.
    pub(crate) fn open(
        state: &Arc<State>,
        request: &WatchCreateRequest,
        tag: i64,
        group: &Arc<WatcherGroup>,
    ) -> (Self, i64) {
        let key = match request.key.is_empty() {
            // etcd takes an empty key for the smallest one.
            true => bytes::Bytes::from_static(&[0]),
            false => request.key.clone(),
        };
        let range = KeyRange::new(key, request.range_end.clone());
        let suspensions = state.suspensions();
        let (subscription, announced) = state.hub().register(range, tag, group);
        // A write can be acknowledged before it is announced: "now" includes it.
        let now = state.revision().max(announced);
        let next = match request.start_revision {
            0 => now + 1,
            start => start,
        };
        let watcher = Self {
            state: Arc::clone(state),
            subscription,
            next,
            at_end: false,
            skipped: 0,
            filters: Filters::new(&request.filters),
            with_previous: request.prev_kv,
            canceled: false,
            suspensions,
        };
        (watcher, now)
    }

    pub(crate) fn with_previous(&self) -> bool {
        self.with_previous
    }

    /// True if the last step reached the end of the history. The hub then queues the watcher at the next matching change.
    pub(crate) fn is_at_end(&self) -> bool {
        self.at_end
    }

    /// The compacted revision, if the watch starts below it.
    pub(crate) fn compacted_at_start(&self) -> Option<i64> {
        let compacted = self.state.compacted_revision();
        // A negative start is before any compaction, also if there was none.
        (self.next < compacted.max(1)).then_some(compacted)
    }

    /// Reads the next part of the history.
    ///
    /// # Errors
    /// The backend failed.
    pub(crate) async fn step(&mut self) -> io::Result<Step> {
        if self.canceled {
            return Ok(Step::AtEnd);
        }
        if self.with_previous && !self.at_end && self.skipped >= SKIPPED_REVISIONS_MAX {
            self.hub().wait_to_scan().await;
            self.skipped = 0;
        }
        // The client may have read wrong rows. Only the error for a compaction makes clients of etcd read their keys again.
        if self.state.is_suspended() || self.state.suspensions() != self.suspensions {
            self.canceled = true;
            return Ok(Step::Compacted(self.next.max(self.state.revision() + 1).saturating_add(1)));
        }
        if self.at_end {
            match self.subscription.pending() {
                0 => return Ok(Step::AtEnd),
                pending => self.next = self.next.max(pending),
            }
            (self.at_end, self.skipped) = (false, 0);
        }
        match self.hub().next_changes(&self.subscription, self.next, STEP_REVISIONS_MAX, STEP_BYTES_MAX) {
            NextChanges::AtEnd { announced } => {
                self.next = self.next.max(announced + 1);
                self.at_end = true;
                Ok(Step::AtEnd)
            }
            NextChanges::Recent { changes, next } => {
                let count = changes.len();
                let mut selected: Vec<_> = changes.into_iter().filter_map(|changes| self.select(changes)).collect();
                self.skipped += count - selected.len();
                self.next = if self.with_previous { load_previous(&self.state, &mut selected, next)? } else { next };
                // Not left to the next step: on a busy store, there can be a new revision whenever the watcher has its turn.
                self.at_end = self.hub().reach_end(&self.subscription, self.next);
                if selected.is_empty() && self.subscription.count_empty_step() {
                    tokio::task::yield_now().await;
                }
                Ok(Step::Selected(selected))
            }
            NextChanges::Older { upto } => self.step_in_backend(upto).await,
        }
    }

    /// The announced revision, if all of `watchers` have delivered everything up to it and none starts later. If only an
    /// announcement is missing, the serving task is woken after it.
    pub(crate) fn synced<'a>(hub: &Hub, watchers: impl IntoIterator<Item = &'a Self> + Clone) -> Option<i64> {
        if watchers.clone().into_iter().any(|watcher| !watcher.at_end && !watcher.canceled) {
            return None;
        }
        let announced = hub.idle_at(watchers.clone().into_iter().map(|watcher| &*watcher.subscription))?;
        let Some(ahead) = watchers.into_iter().find(|watcher| watcher.next > announced + 1) else {
            return Some(announced);
        };
        // A watch that starts in the future is silent until then. But the revision before `next` may have been applied and not
        // been announced yet.
        if ahead.next <= ahead.state.revision() + 1 {
            hub.wake_at(ahead.next - 1, &ahead.subscription);
        }
        None
    }

    fn hub(&self) -> &Hub {
        self.state.hub()
    }

    fn select(&self, changes: Arc<RevisionChanges>) -> Option<Selected> {
        let wanted = |event: &Event| {
            event.kv.as_ref().is_some_and(|kv| self.subscription.range().contains(&kv.key))
                && self.filters.accept(event)
        };
        let events = changes.events();
        let count = events.iter().filter(|event| wanted(event)).count();
        if count == 0 {
            return None;
        }
        let indexes = (count < events.len())
            .then(|| events.iter().enumerate().filter(|(_, event)| wanted(event)).map(|(index, _)| index).collect());
        Some(Selected { changes, indexes })
    }

    async fn step_in_backend(&mut self, upto: i64) -> io::Result<Step> {
        let (state, from, range, filters) =
            (Arc::clone(&self.state), self.next, self.subscription.range().clone(), self.filters);
        let with_previous = self.with_previous;
        let queue = self.hub().older_reads(with_previous);
        let read = queue.run(move || match read_older(&state, from, upto, &range, filters)? {
            Older::Read { mut selected, next } if with_previous => {
                load_previous(&state, &mut selected, next).map(|next| Older::Read { selected, next })
            }
            older => Ok(older),
        });
        let (selected, next) = match read.await.map_err(|_| io::Error::other("shutting down"))?? {
            Older::Read { selected, next } => (selected, next),
            Older::Compacted(compacted) => {
                self.canceled = true;
                return Ok(Step::Compacted(compacted));
            }
        };
        self.next = next;
        Ok(Step::Selected(selected))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.state.hub().unregister(&self.subscription);
    }
}

enum Older {
    Read { selected: Vec<Selected>, next: i64 },
    Compacted(i64),
}

/// Loads previous values, and ends the step when they reach its limit. The row of a deletion is small, but its previous value can be large.
/// Returns the first revision of the next step.
fn load_previous(state: &State, selected: &mut Vec<Selected>, mut next: i64) -> io::Result<i64> {
    let generation = state.generation();
    let (mut count, mut bytes) = (0, 0);
    for Selected { changes, .. } in &*selected {
        if bytes >= STEP_BYTES_MAX {
            next = changes.revision();
            break;
        }
        let previous = changes.events_with_previous(&*generation)?.iter().filter_map(|event| event.prev_kv.as_ref());
        bytes += previous.map(|kv| kv.value.len()).sum::<usize>();
        count += 1;
    }
    selected.truncate(count);
    Ok(next)
}

/// Reads whole revisions from `from` up to `upto` from the backend, as many as make one step.
fn read_older(state: &State, from: i64, upto: i64, range: &KeyRange, filters: Filters) -> io::Result<Older> {
    let generation = state.generation();
    let (mut rows, mut bytes, mut scanned_bytes, mut last) = (0, 0, 0, from - 1);
    let mut found: Vec<(Revision, Event)> = Vec::new();
    let mut ended_early = false;
    generation.scan(from.max(0), |revision, row| {
        if revision.main > upto {
            return Ok(false);
        }
        let is_full = rows >= STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX || scanned_bytes >= STEP_SCANNED_BYTES_MAX;
        if revision.main > last && is_full {
            ended_early = true;
            return Ok(false);
        }
        (rows, scanned_bytes, last) = (rows + 1, scanned_bytes + row.len(), revision.main);
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let head = store_mvcc::record::Head::decode(row).map_err(invalid)?;
        if range.contains(head.key) {
            let event = Record::decode_slice(revision, row).map_err(invalid)?.into_event(revision);
            if filters.accept(&event) {
                bytes += row.len();
                found.push((revision, event));
            }
        }
        Ok(true)
    })?;
    let mvcc = state.mvcc();
    // Checked after the rows were read: what was compacted meanwhile may have been missing among them.
    if from < mvcc.compacted_revision() && !planted(Bug::WatchCompacted) {
        return Ok(Older::Compacted(mvcc.compacted_revision()));
    }
    let mut selected: Vec<Selected> = Vec::new();
    let mut found = found.into_iter().peekable();
    while let Some((revision, event)) = found.next() {
        let change = |revision: Revision, event: Event| {
            let previous = event.kv.as_ref().and_then(|kv| mvcc.previous(&kv.key, revision.main));
            Change { revision, event, previous }
        };
        let mut together = vec![change(revision, event)];
        while let Some((revision, event)) = found.next_if(|(next, _)| next.main == revision.main) {
            together.push(change(revision, event));
        }
        selected.push(Selected { changes: Arc::new(RevisionChanges::new(together)), indexes: None });
    }
    Ok(Older::Read { selected, next: if ended_early { last + 1 } else { upto + 1 } })
}
