//! A watch on the store's history, for events that are no longer in the cache's window and for uncached resources.

use super::Source;
use crate::cache::change::ObjectChange;
use crate::encryption::Reader;
use crate::error::StorageError;
use crate::hub::Hub;
use crate::item::WatchItem;
use crate::predicate::Predicate;
use crate::progress::Progress;
use crate::store_ops::watch_request;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use store_client::{Store, WatchEvent, WatchHandle};
use store_types::mvccpb::event::EventType;
use store_types::{Event, KeyRange};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Pause between attempts to open a watch.
const RETRY: Duration = Duration::from_millis(200);
/// Maximum number of attempts to open a watch; then the client gets an error and has to retry.
const ATTEMPTS_MAX: u32 = 25;
/// Limit for the [`cost_bytes`] of events between two yields of the task. A single event above it waits in a queue of all watches,
/// because each watch reads its own copy, and open watches have no seats.
const TURN_BYTES_MAX: usize = 128 * 1024;

pub(crate) struct Opening(BoxFuture<'static, Result<History, StorageError>>);

impl Opening {
    /// Opens a watch on all events after `revision`. Waits [`RETRY`] first if `broken` is set.
    pub(crate) fn new(hub: &Hub, range: KeyRange, revision: i64, broken: bool) -> Self {
        let (store, progress) = (Arc::clone(&hub.store), Arc::clone(&hub.progress));
        let open = async move {
            let mut attempts = 0;
            if broken {
                tokio::time::sleep(RETRY).await;
            }
            loop {
                match History::open(&*store, &progress, range.clone(), revision).await {
                    Ok(history) => return Ok(history),
                    Err(error) if error.retryable() && attempts < ATTEMPTS_MAX => attempts += 1,
                    Err(error) => return Err(error.into()),
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        Self(open.boxed())
    }

    pub(crate) fn failed(error: StorageError) -> Self {
        Self(std::future::ready(Err(error)).boxed())
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<History, StorageError>> {
        self.0.poll_unpin(context)
    }
}

pub(crate) struct History {
    handle: WatchHandle,
    /// True if progress can be requested.
    marks: bool,
    /// Memory that was read ahead with the latest event from the recent history, which the store keeps for all watches.
    /// [`Self::end_turn`] resets it.
    shared_bytes: usize,
    /// The [`cost_bytes`] of the events since the last [`Self::end_turn`].
    turn_bytes: usize,
    /// A response that is not completely matched, and the number of its events that are.
    current: Option<(WatchEvent, usize)>,
    /// Memory of the last response. Measuring it at each step would take quadratic time.
    response_bytes: usize,
    /// The task that waits for a turn, if the next step has a costly event. A watch that is not polled would block the queue.
    turn: Option<JoinSet<()>>,
}

/// Result of [`History::poll`].
pub(crate) enum Step {
    /// Items up to this revision were appended. They and the events that the store has read ahead keep `bytes` in memory.
    /// The step has matched `changes` events.
    Delivered { revision: i64, bytes: usize, changes: usize },
    /// Items were appended, but the response has further events, which can belong to the same revision.
    Partial,
    /// All events up to this revision have been delivered.
    CaughtUp(i64),
    /// The store ended the watch; it can be resumed.
    Broken,
}

impl History {
    async fn open(
        store: &dyn Store,
        progress: &Progress,
        range: KeyRange,
        revision: i64,
    ) -> store_client::Result<Self> {
        let handle = store.watch(watch_request(range, revision.saturating_add(1), true)).await?;
        let marks = progress.is_trusted_for_new_watch(store).await?;
        let history =
            Self { handle, marks, shared_bytes: 0, turn_bytes: 0, current: None, response_bytes: 0, turn: None };
        // The progress mark arrives after the history and shows that the watch has caught up.
        history.request_progress();
        Ok(history)
    }

    pub(crate) fn request_progress(&self) {
        if self.marks {
            self.handle.request_progress();
        }
    }

    pub(crate) fn must_yield(&self) -> bool {
        self.turn_bytes > TURN_BYTES_MAX
    }

    /// This watch's share of the memory of the events that wait for a turn.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.share_bytes(self.handle.buffered_bytes())
    }

    /// The memory of the current response and `further_bytes`, divided among the watches that have this response.
    fn share_bytes(&self, further_bytes: usize) -> usize {
        let Some((WatchEvent::Events { events, .. }, _)) = &self.current else { return 0 };
        (self.response_bytes + further_bytes) / Arc::strong_count(events)
    }

    /// Called when the watch yields. Returns the memory of the events that the store has read ahead only for this watch, and its
    /// share of a response that it has begun.
    pub(crate) fn end_turn(&mut self) -> usize {
        self.turn_bytes = 0;
        self.share_bytes(0) + self.handle.buffered_bytes().saturating_sub(std::mem::take(&mut self.shared_bytes))
    }

    /// Appends the next items. `delivered` is the revision up to which the watch has delivered its events.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
        source: &Source,
        delivered: i64,
        items: &mut Vec<Arc<WatchItem>>,
    ) -> Poll<Result<Step, StorageError>> {
        let Some((response, start)) = std::task::ready!(self.poll_response(context, source)) else {
            return Poll::Ready(Ok(Step::Broken));
        };
        let bytes = self.response_bytes + self.handle.buffered_bytes();
        let step = match response {
            WatchEvent::Created { .. } => Step::Delivered { revision: delivered, bytes: 0, changes: 0 },
            WatchEvent::Progress { revision } => Step::CaughtUp(revision),
            WatchEvent::Canceled { compact_revision, .. } if compact_revision > 0 => {
                let expired = StorageError::WatchExpired { requested: delivered, oldest: compact_revision };
                return Poll::Ready(Err(expired));
            }
            WatchEvent::Canceled { .. } => Step::Broken,
            WatchEvent::Events { events, revision } => {
                if Arc::strong_count(&events) > 1 {
                    self.shared_bytes = self.handle.buffered_bytes();
                }
                let now = Instant::now();
                let mut last = delivered;
                let reader = source.hub.encryption.reader(&source.resource);
                let step = step_events(&events, start, source);
                let changes = step.len();
                for event in step {
                    self.turn_bytes += cost_bytes(event, &source.scope.predicate);
                    let change = match change(&reader, event, now) {
                        Ok(change) => change,
                        Err(error) => return Poll::Ready(Err(error)),
                    };
                    if let Some(change) = change.filter(|change| change.revision() > delivered) {
                        last = change.revision();
                        items.extend(change.item_for(&source.scope.predicate));
                    }
                }
                if start + changes < events.len() {
                    self.current = Some((WatchEvent::Events { events, revision }, start + changes));
                    return Poll::Ready(Ok(Step::Partial));
                }
                Step::Delivered { revision: last, bytes, changes }
            }
        };
        Poll::Ready(Ok(step))
    }

    /// The response for the next step and the position in it, after a turn if that step has a costly event.
    fn poll_response(&mut self, context: &mut Context<'_>, source: &Source) -> Poll<Option<(WatchEvent, usize)>> {
        if self.current.is_none() {
            let response = std::task::ready!(self.handle.poll_next_unpin(context));
            self.response_bytes = response.as_ref().map_or(0, WatchEvent::memory_bytes);
            self.current = response.map(|response| (response, 0));
        }
        if self.turn.is_none()
            && self.current.as_ref().is_some_and(|(response, start)| is_costly(response, *start, source))
        {
            self.turn = Some(wait_for_turn(source));
        }
        if self.turn.as_mut().is_some_and(|turn| turn.poll_join_next(context).is_pending()) {
            return Poll::Pending;
        }
        self.turn = None;
        Poll::Ready(self.current.take())
    }
}

/// Starts a task that ends after a turn of the watch's owner. Other tasks and the network are served between two turns.
fn wait_for_turn(source: &Source) -> JoinSet<()> {
    let owner = source.owner.clone();
    let (turns, mut task) = (Arc::clone(&source.hub.history_turns), JoinSet::new());
    task.spawn(async move {
        let _turn = turns.acquire_for(&owner).await;
        tokio::task::yield_now().await;
    });
    task
}

/// The events that one step matches.
fn step_events<'a>(events: &'a [Event], start: usize, source: &Source) -> &'a [Event] {
    &events[start..events.len().min(start.saturating_add(source.step_changes_max()))]
}

fn is_costly(response: &WatchEvent, start: usize, source: &Source) -> bool {
    let WatchEvent::Events { events, .. } = response else { return false };
    step_events(events, start, source).iter().any(|event| cost_bytes(event, &source.scope.predicate) > TURN_BYTES_MAX)
}

/// The [`Predicate::read_cost_bytes`] of both states.
fn cost_bytes(event: &Event, predicate: &Predicate) -> usize {
    event.kv.iter().chain(&event.prev_kv).map(|kv| predicate.read_cost_bytes(&kv.value)).sum()
}

/// Converts an event of the store.
fn change(reader: &Reader<'_>, event: &Event, now: Instant) -> Result<Option<ObjectChange>, StorageError> {
    let kv = event.kv.as_ref().expect("an event of the store has a key");
    let previous = event.prev_kv.as_ref().filter(|previous| !previous.key.is_empty());
    let previous = previous.map(|kv| reader.read(kv)).transpose()?;
    let deleted = event.r#type() == EventType::Delete;
    let created = kv.create_revision == kv.mod_revision;
    if previous.is_none() && (deleted || !created) {
        // The previous state is compacted, so it is unknown if the object matched the selector before.
        return Err(StorageError::WatchExpired { requested: kv.mod_revision - 1, oldest: kv.mod_revision });
    }
    if deleted {
        return Ok(previous.map(|previous| ObjectChange::delete(previous, kv.mod_revision, now)));
    }
    let object = reader.read(kv)?;
    Ok(Some(ObjectChange::put(object, previous.filter(|_| !created), created, now)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::State;
    use crate::{ContinueKey, Resource, Storage, WatchOptions};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use store_client::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_yields_reports_the_events_that_were_read_ahead_only_for_it() {
        const BUFFERED_BYTES: usize = 1 << 20;
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let pods = storage.resource(Resource::new("", "v1", "pods", "Pod", true).uncached());
        let mut watch = pods.watch(WatchOptions::default()).await.unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(1), watch.next()).await.is_err());
        // Like events that the selector does not match, these produce no items.
        let response = || WatchEvent::Events { revision: 1, events: Vec::<Event>::new().into() };
        let shared = futures::stream::repeat(response()).boxed();
        let own = futures::stream::repeat_with(response).boxed();
        for (responses, expected) in [(shared, 0), (own, BUFFERED_BYTES)] {
            let State::History(history) = &mut watch.state else { panic!("the resource has no cache") };
            history.handle = WatchHandle::new(responses, || {}).reporting(Arc::new(AtomicUsize::new(BUFFERED_BYTES)));
            assert!(watch.next().now_or_never().is_none());
            assert_eq!(watch.unshared_bytes(), expected);
            assert!(watch.next_turn.take().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shared_event_does_not_hide_what_is_read_ahead_later() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let pods = storage.resource(Resource::new("", "v1", "pods", "Pod", true).uncached());
        let mut watch = pods.watch(WatchOptions::default()).await.unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(1), watch.next()).await.is_err());
        let response = || WatchEvent::Events { revision: 1, events: Vec::<Event>::new().into() };
        let (shared, buffered_bytes) = (response(), Arc::<AtomicUsize>::default());
        let reported = Arc::clone(&buffered_bytes);
        let own = futures::stream::repeat_with(response).inspect(move |_| reported.store(1000, Ordering::Relaxed));
        let responses = futures::stream::iter([shared.clone()]).chain(own);
        let State::History(history) = &mut watch.state else { panic!("the resource has no cache") };
        history.handle = WatchHandle::new(responses, || {}).reporting(buffered_bytes);
        assert!(watch.next().now_or_never().is_none());
        assert_eq!(watch.unshared_bytes(), 1000);
        drop(shared);
    }
}
