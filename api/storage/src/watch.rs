//! An open watch: a stream of shared [`WatchItem`]s. The connection that sends the items polls it. It has a task of its
//! own only while it waits for a turn.
//!
//! A watch has these states. It goes from `Live` back to `Opening` when it falls behind the window:
//!
//! ```text
//! Initial (a snapshot, ended by a bookmark if requested) -> Live (a cursor into the cache's window)
//! Opening -> History (a watch on the store) -> Live as soon as the window has the next event
//! ```
//!
//! Invariants: all events up to `revision` have been delivered; an item is delivered once and in revision order; a bookmark
//! never has a revision above `revision`; an ERROR item is the last one. A watch that is not polled only uses its own
//! memory: neither the cache nor other watches wait for it.

mod history;
mod initial;
mod timer;

use crate::cache::window::{ChangeBatch, TakeOutcome};
use crate::cache::{Cache, Subscription};
use crate::error::StorageError;
use crate::hub::Hub;
use crate::item::WatchItem;
use crate::options::{WatchOptions, WatchStart};
use crate::resource::Resource;
use crate::scope::Scope;
use futures::Stream;
use history::{History, Opening, Step};
use initial::{Batch, Initial};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use timer::{Due, Timer};
use tokio::task::JoinSet;

/// Approximate number of items that one call of [`Watch::poll_batch`] returns; revisions are never split.
const BATCH_ITEMS_MAX: usize = 64;
/// Maximum number of consecutive steps without an item (for example when a selector matches little of a long history) before
/// the task yields.
const FRUITLESS_STEPS_MAX: usize = 64;
/// Limit for the work between two yields of the task. Each step and each change counts once per condition of
/// the watch's selectors. At the limit, the watch waits for a turn.
const TURN_CONDITIONS_MAX: usize = 500;
/// An idle watch waits for a turn if its new changes need more checks of conditions, because one write can wake thousands of watches.
const BRIEF_CONDITIONS_MAX: u64 = 32;

/// An open watch. Dropping it ends it.
pub struct Watch {
    source: Source,
    state: State,
    /// All events up to this revision have been delivered.
    revision: i64,
    /// Items not yet returned by the [`Stream`] interface.
    ready: VecDeque<Arc<WatchItem>>,
    /// See [`Self::withheld`].
    withheld: Vec<Arc<WatchItem>>,
    timer: Option<Timer>,
    /// A bookmark is to be sent as soon as the watch has caught up.
    bookmark_due: bool,
    /// True if the client has asked for the bookmark after the initial events, and so notices if they are incomplete.
    expects_end_bookmark: bool,
    /// See [`Self::unshared_bytes`].
    unshared_bytes: usize,
    /// Work since the last yield; see [`TURN_CONDITIONS_MAX`].
    turn_conditions: usize,
    /// True if the last poll found nothing to do.
    is_idle: bool,
    /// See [`Self::has_returned_initial_events`].
    is_batch_initial: bool,
    /// See [`Source::wait_to_scan`].
    next_turn: Option<JoinSet<()>>,
}

/// The watched resource and scope; shared by all states.
struct Source {
    hub: Arc<Hub>,
    resource: Arc<Resource>,
    cache: Option<Arc<Cache>>,
    scope: Scope,
    /// See [`WatchOptions::owner`].
    owner: String,
    /// See [`WatchOptions::forbids_remote_history`].
    forbids_history: bool,
}

enum State {
    /// Initial events are being delivered; `Live` or `Opening` follows.
    Initial(Box<Initial>),
    /// A watch on the store's history is being opened.
    Opening(Opening),
    /// Events come from the store.
    History(Box<History>),
    /// Events come from the cache's window.
    Live(Subscription),
    /// The watch is over.
    Ended,
}

impl State {
    /// Memory of the initial objects, if they were read from the store.
    fn list_bytes(&self) -> usize {
        if let Self::Initial(initial) = self { initial.list_bytes() } else { 0 }
    }
}

impl Watch {
    pub(crate) async fn open(
        hub: &Arc<Hub>,
        resource: &Arc<Resource>,
        cache: Option<&Arc<Cache>>,
        mut options: WatchOptions,
    ) -> Result<Self, StorageError> {
        let scope = Scope::new(resource, options.namespace.as_deref(), &options.predicate)?;
        let source = Source {
            owner: options.owner.take().unwrap_or_else(|| scope.owner(resource)),
            scope,
            forbids_history: options.forbids_remote_history && hub.store.is_remote(),
            hub: Arc::clone(hub),
            resource: Arc::clone(resource),
            cache: cache.cloned(),
        };
        let mut ready = VecDeque::new();
        let (state, revision) = match source.begin(&options).await {
            Ok(begun) => begun,
            // kube-apiserver has already sent the response header when it waits for this revision, so the error is an event.
            Err(error @ StorageError::TooLargeResourceVersion { .. }) if options.send_initial_events == Some(true) => {
                ready.push_back(WatchItem::error(&error, resource));
                (State::Ended, 0)
            }
            Err(error) => return Err(error),
        };
        let unshared_bytes = state.list_bytes();
        Ok(Self {
            source,
            state,
            revision,
            ready,
            withheld: Vec::new(),
            timer: Timer::new(options.bookmarks, options.timeout),
            bookmark_due: false,
            expects_end_bookmark: options.ends_with_bookmark() && !options.is_send_initial_events_default,
            unshared_bytes,
            turn_conditions: 0,
            is_idle: false,
            is_batch_initial: false,
            next_turn: None,
        })
    }

    /// Revision up to which [`Self::poll_batch`] has returned all events; 0 until the initial events are delivered. The
    /// [`Stream`] interface may not have returned all of them yet.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// True until the initial events are delivered. They are not in revision order, so a client cannot resume between them.
    pub fn is_initializing(&self) -> bool {
        matches!(self.state, State::Initial(_))
    }

    /// True if the items of the last poll were initial events.
    pub fn has_returned_initial_events(&self) -> bool {
        self.is_batch_initial
    }

    /// True if the last poll was pending because the watch waits for a turn to match further events.
    pub fn waits_for_turn(&self) -> bool {
        self.next_turn.is_some()
    }

    /// True if the next events come from the store's history, because the cache no longer has them. False without a cache.
    pub fn is_behind_cache(&self) -> bool {
        self.source.cache.is_some() && matches!(self.state, State::Opening(_) | State::History(_))
    }

    /// False if the resource had no usable cache when the watch was opened. It then reads only from the store.
    pub fn has_cache(&self) -> bool {
        self.source.cache.is_some()
    }

    /// True if the last poll was pending because the cache had no further event, and not because the watch waits for a turn.
    pub fn is_drained(&self) -> bool {
        self.is_idle && matches!(self.state, State::Live(_))
    }

    /// Estimated memory for the copies of a long namespace, name or indexed value. It is 0 for ordinary ones.
    pub fn key_bytes(&self) -> usize {
        self.source.scope.key_bytes()
    }

    /// Estimated memory that the watch and its latest items keep until the next poll, and share with no other watch.
    pub fn unshared_bytes(&self) -> usize {
        self.unshared_bytes
    }

    /// Matched items that are not returned yet, because their revision or response of the store is only partly matched. A client cannot
    /// resume within a revision, so they are returned when it is complete.
    pub fn withheld(&self) -> &[Arc<WatchItem>] {
        &self.withheld
    }

    /// Appends all items that are ready to `items`, so that the caller can send them in one write. Returns `Ready(false)`
    /// when the watch is over.
    pub fn poll_batch(&mut self, context: &mut Context<'_>, items: &mut Vec<Arc<WatchItem>>) -> Poll<bool> {
        if !self.ready.is_empty() {
            items.extend(self.ready.drain(..));
            return Poll::Ready(true);
        }
        if let Some(turn) = &mut self.next_turn {
            std::task::ready!(turn.poll_join_next(context));
            self.next_turn = None;
        }
        let before = items.len();
        self.is_batch_initial = false;
        self.unshared_bytes = self.state.list_bytes();
        let due = self.timer.as_mut().map_or(Due::Nothing, |timer| timer.poll(context));
        match due {
            Due::Nothing => {}
            Due::Bookmark => self.bookmark_is_due(),
            Due::End => {
                match &self.state {
                    // The client would resume from the revision of its last event, and miss the remaining objects that are older.
                    State::Initial(initial) if initial.has_delivered() && !self.expects_end_bookmark => {
                        self.expire_initial_events(initial.revision(), items);
                    }
                    _ => self.end_with_bookmark(context, items),
                }
                return Poll::Ready(items.len() > before);
            }
        }
        if std::mem::take(&mut self.is_idle) && self.has_costly_changes() {
            self.turn_conditions = TURN_CONDITIONS_MAX;
        }
        for _ in 0..FRUITLESS_STEPS_MAX {
            let must_yield = matches!(&self.state, State::History(history) if history.must_yield());
            if must_yield || self.turn_conditions >= TURN_CONDITIONS_MAX {
                break;
            }
            self.is_batch_initial = self.is_initializing();
            let Poll::Ready(goes_on) = self.step(context, items) else {
                (self.turn_conditions, self.is_idle) = (0, true);
                return Poll::Pending;
            };
            self.turn_conditions += self.source.scope.predicate.conditions();
            if !goes_on || items.len() > before {
                return Poll::Ready(items.len() > before);
            }
        }
        self.turn_conditions = 0;
        self.next_turn = Some(self.source.wait_to_scan());
        if let State::History(history) = &mut self.state {
            self.unshared_bytes = history.end_turn();
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// True if the number of new changes times that of the conditions in the selectors exceeds [`BRIEF_CONDITIONS_MAX`].
    fn has_costly_changes(&self) -> bool {
        let (State::Live(subscription), Some(cache)) = (&self.state, &self.source.cache) else { return false };
        let conditions = self.source.scope.predicate.selector_conditions() as u64;
        conditions > 0 && conditions * cache.pending_changes(subscription) > BRIEF_CONDITIONS_MAX
    }

    /// One step of the state machine. Returns `true` after progress and `false` at the end.
    fn step(&mut self, context: &mut Context<'_>, items: &mut Vec<Arc<WatchItem>>) -> Poll<bool> {
        match &mut self.state {
            State::Ended => return Poll::Ready(false),
            State::Initial(initial) => {
                match initial.next_batch(&self.source.scope, BATCH_ITEMS_MAX, items) {
                    Batch::Partial => {
                        // A batch uses up a turn, because each watch encodes its initial events itself.
                        self.turn_conditions = TURN_CONDITIONS_MAX;
                        return Poll::Ready(true);
                    }
                    Batch::Last => {}
                    Batch::Released => {
                        let revision = initial.revision();
                        self.expire_initial_events(revision, items);
                        return Poll::Ready(true);
                    }
                }
                self.revision = initial.revision();
                if initial.ends_with_bookmark() {
                    items.push(WatchItem::bookmark(&self.source.resource, self.revision, true));
                }
                self.state = match initial.take_subscription() {
                    Some(subscription) => State::Live(subscription),
                    None => State::Opening(self.source.open_history(self.revision)),
                };
            }
            State::Opening(opening) => match std::task::ready!(opening.poll(context)) {
                Ok(history) => self.state = State::History(Box::new(history)),
                Err(error) => self.fail(&error, items),
            },
            State::History(_) => return self.step_history(context, items),
            State::Live(_) => return self.step_live(context, items),
        }
        Poll::Ready(true)
    }

    fn step_live(&mut self, context: &mut Context<'_>, items: &mut Vec<Arc<WatchItem>>) -> Poll<bool> {
        let (State::Live(subscription), Some(cache)) = (&mut self.state, &self.source.cache) else {
            return Poll::Ready(true);
        };
        let mut taken = ChangeBatch::new();
        let predicate = &self.source.scope.predicate;
        let (ahead, revision) = cache.take(subscription, self.source.step_changes_max(), &mut taken, context.waker());
        self.turn_conditions += taken.iter().map(|change| change.match_cost(predicate)).sum::<usize>();
        // If the watch began at a revision that the cache had not reached, skip the changes up to it.
        let new = taken.iter().filter(|change| change.revision() > self.revision);
        let matched = new.filter_map(|change| change.item_for(predicate));
        match ahead {
            TakeOutcome::Changes => {
                items.extend(std::mem::take(&mut self.withheld));
                items.extend(matched);
                self.revision = taken.last().map_or(0, |last| last.revision()).max(self.revision);
                Poll::Ready(true)
            }
            TakeOutcome::Partial => {
                self.withheld.extend(matched);
                Poll::Ready(true)
            }
            TakeOutcome::Nothing => {
                if revision >= self.revision {
                    self.revision = revision;
                    if std::mem::take(&mut self.bookmark_due) {
                        items.push(WatchItem::bookmark(&self.source.resource, revision, false));
                        return Poll::Ready(true);
                    }
                }
                Poll::Pending
            }
            TakeOutcome::Lost => {
                cache.unsubscribe(subscription);
                self.withheld = Vec::new();
                self.state = State::Opening(self.source.open_history(self.revision));
                Poll::Ready(true)
            }
        }
    }

    fn step_history(&mut self, context: &mut Context<'_>, items: &mut Vec<Arc<WatchItem>>) -> Poll<bool> {
        let State::History(history) = &mut self.state else {
            return Poll::Ready(true);
        };
        let Poll::Ready(step) = history.poll(context, &self.source, self.revision, &mut self.withheld) else {
            self.unshared_bytes = history.waiting_bytes();
            return Poll::Pending;
        };
        match step {
            Ok(Step::Partial) => {
                self.turn_conditions = TURN_CONDITIONS_MAX;
                return Poll::Ready(true);
            }
            Ok(Step::Delivered { revision, bytes, changes }) => {
                self.revision = revision.max(self.revision);
                self.turn_conditions += self.source.scope.predicate.conditions() * changes;
                if !self.withheld.is_empty() {
                    self.unshared_bytes = bytes;
                    items.extend(std::mem::take(&mut self.withheld));
                }
            }
            Ok(Step::CaughtUp(revision)) => {
                self.revision = revision.max(self.revision);
                if std::mem::take(&mut self.bookmark_due) {
                    items.push(WatchItem::bookmark(&self.source.resource, self.revision, false));
                }
            }
            Ok(Step::Broken) => {
                self.state = State::Opening(self.source.reopen_history(self.revision));
                return Poll::Ready(true);
            }
            Err(error) => {
                // The events before a damaged one are still delivered.
                items.append(&mut self.withheld);
                self.fail(&error, items);
                return Poll::Ready(true);
            }
        }
        let cache = self.source.cache.as_ref();
        if let Some(subscription) = cache.and_then(|cache| cache.subscribe(&self.source.scope.topic, self.revision)) {
            self.state = State::Live(subscription);
        }
        Poll::Ready(true)
    }

    fn bookmark_is_due(&mut self) {
        self.bookmark_due = true;
        if let State::History(history) = &self.state {
            history.request_progress();
        }
    }

    /// Ends the watch with a last bookmark, from which the client can resume without repeated events.
    fn end_with_bookmark(&mut self, context: &mut Context<'_>, items: &mut Vec<Arc<WatchItem>>) {
        // Changes of other topics do not wake the watch, so its revision may have left the window. The client would then resume
        // from the store's history, and read the changes of all topics there.
        self.bookmark_due = false;
        // Changes are not delivered: a client can delay this poll for days by not reading, and may have lost its permission by then.
        let (revision, mut late) = (self.revision, Vec::new());
        let _ = self.step_live(context, &mut late);
        if !late.is_empty() {
            self.revision = revision;
        }
        let wanted = self.timer.as_ref().is_some_and(|timer| timer.bookmarks());
        let in_state = matches!(self.state, State::Live(_) | State::History(_));
        if wanted && in_state && self.revision > 0 {
            items.push(WatchItem::bookmark(&self.source.resource, self.revision, false));
        }
        self.end();
    }

    /// Ends the watch with 410 between the initial events of `revision`, so that the client lists again.
    fn expire_initial_events(&mut self, revision: i64, items: &mut Vec<Arc<WatchItem>>) {
        let oldest = self.source.cache.as_ref().map_or(0, |cache| cache.revision());
        self.fail(&StorageError::WatchExpired { requested: revision, oldest }, items);
    }

    fn fail(&mut self, error: &StorageError, items: &mut Vec<Arc<WatchItem>>) {
        if let (StorageError::WatchExpired { .. }, Some(cache)) = (error, &self.source.cache) {
            cache.metrics.expired_watches.inc();
        }
        items.push(WatchItem::error(error, &self.source.resource));
        self.end();
    }

    fn end(&mut self) {
        let subscription = match &mut self.state {
            State::Live(subscription) => Some(&*subscription),
            State::Initial(initial) => initial.subscription(),
            _ => None,
        };
        if let (Some(subscription), Some(cache)) = (subscription, &self.source.cache) {
            cache.unsubscribe(subscription);
        }
        self.state = State::Ended;
        self.withheld = Vec::new();
    }
}

impl Source {
    /// The number of changes that one step may match. Without selectors there is no limit.
    fn step_changes_max(&self) -> usize {
        TURN_CONDITIONS_MAX.checked_div(self.scope.predicate.conditions()).map_or(usize::MAX, |changes| changes.max(1))
    }

    /// Starts a task that ends after a turn among the watches of the same owner. Open watches have no seats, so thousands of them
    /// could otherwise stay ahead of all requests in the queue of the runtime. Without a task, a watch that is not polled would keep its turn.
    fn wait_to_scan(&self) -> JoinSet<()> {
        let queue = self.hub.scan_turns.join(&self.owner).expect("the queue has no limit");
        let mut task = JoinSet::new();
        task.spawn(async move {
            let _turn = queue.acquire().await;
            tokio::task::yield_now().await;
        });
        task
    }

    /// The first state, and the revision after which events are delivered.
    async fn begin(&self, options: &WatchOptions) -> Result<(State, i64), StorageError> {
        let with_state = match options.send_initial_events {
            Some(wanted) => wanted,
            None => !matches!(options.start, WatchStart::From(_)),
        };
        let Some(cache) = &self.cache else {
            return self.begin_uncached(options, with_state).await;
        };
        cache.wait_ready().await?;
        let ends_with_bookmark = options.ends_with_bookmark();
        let at_least = match options.start {
            // Without reliable progress marks a fresh state cannot be awaited. As in kube-apiserver, a streaming list fails, so that
            // its client sends a LIST. Other watches begin with the cached state.
            WatchStart::Unset if !self.hub.progress.is_trusted(&*self.hub.store).await? => match ends_with_bookmark {
                true => return Err(StorageError::NoStreamingLists),
                false => 0,
            },
            WatchStart::Unset => self.hub.confirmer.current_revision().await?,
            WatchStart::From(revision) if with_state => {
                cache.wait_for_requested(revision, &self.hub).await?;
                revision
            }
            WatchStart::From(revision) => return Ok(self.resume(cache, revision)),
            WatchStart::Any => 0,
        };
        // The cache can become unfilled between any two of these steps; then repeat them.
        loop {
            cache.wait_for(at_least.max(1)).await?;
            if !with_state {
                match cache.revision() {
                    0 => continue,
                    revision => return Ok(self.resume(cache, revision)),
                }
            }
            if let Some((snapshot, revision, subscription)) = cache.snapshot_and_subscribe(&self.scope.topic) {
                let initial = Initial::of_snapshot(snapshot, revision, subscription, &self.scope, ends_with_bookmark);
                return Ok((State::Initial(Box::new(initial)), 0));
            }
        }
    }

    async fn begin_uncached(&self, options: &WatchOptions, with_state: bool) -> Result<(State, i64), StorageError> {
        match options.start {
            WatchStart::From(revision) if !with_state => {
                return Ok((State::Opening(self.open_history(revision)), revision));
            }
            _ if !with_state => {
                let revision = self.hub.confirmer.current_revision().await?;
                return Ok((State::Opening(self.open_history(revision)), revision));
            }
            _ => {}
        }
        let reader = self.hub.encryption.reader(&self.resource);
        // Only this server reads resources without a cache.
        let limits = self.resource.cached.then(|| self.hub.lists.begin(self.scope.owner(&self.resource)));
        let (objects, current) =
            crate::store_ops::list_all(&self.hub.store, &reader, &self.scope.range, limits).await?;
        match options.start {
            WatchStart::From(requested) if requested > current => {
                Err(StorageError::TooLargeResourceVersion { requested, current })
            }
            _ => {
                let ends_with_bookmark = options.ends_with_bookmark();
                Ok((State::Initial(Box::new(Initial::of_list(objects, current, ends_with_bookmark))), 0))
            }
        }
    }

    /// Resumes from the window if it reaches back to `revision`, otherwise from the store's history.
    fn resume(&self, cache: &Arc<Cache>, revision: i64) -> (State, i64) {
        match cache.subscribe(&self.scope.topic, revision) {
            Some(subscription) => (State::Live(subscription), revision),
            None => (State::Opening(self.open_history(revision)), revision),
        }
    }

    fn open_history(&self, revision: i64) -> Opening {
        if let Some(cache) = &self.cache {
            if self.forbids_history {
                return Opening::failed(StorageError::WatchExpired { requested: revision, oldest: cache.revision() });
            }
            let oldest = cache.history_start();
            if revision.saturating_add(1) < oldest {
                return Opening::failed(StorageError::WatchExpired { requested: revision, oldest });
            }
            cache.metrics.history_watches.inc();
        }
        Opening::new(&self.hub, self.scope.range.clone(), revision, false)
    }

    fn reopen_history(&self, revision: i64) -> Opening {
        Opening::new(&self.hub, self.scope.range.clone(), revision, true)
    }
}

impl Stream for Watch {
    type Item = Arc<WatchItem>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ready.is_empty() {
            let mut items = Vec::new();
            let more = std::task::ready!(self.poll_batch(context, &mut items));
            if !more {
                return Poll::Ready(None);
            }
            self.ready.extend(items);
        }
        Poll::Ready(self.ready.pop_front())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.end();
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Watch({}@{})", self.source.resource.qualified_name(), self.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory limit of an idle watch without its connection. With TLS and HTTP the limit is 8 KiB.
    const IDLE_WATCH_BYTES_MAX: usize = 1024;

    #[test]
    fn an_idle_watch_is_small() {
        let sleep_bytes = size_of::<tokio::time::Sleep>();
        let bytes = size_of::<Watch>() + sleep_bytes;
        assert!(bytes <= IDLE_WATCH_BYTES_MAX, "{bytes}");
    }
}
