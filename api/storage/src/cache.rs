//! Watch cache of one resource: its current objects and recent changes in memory, kept up to date by a watch on the store.
//! This is step 11 of the path of a write (see the README).
//!
//! One task ([`feed`]) writes; all others only read. Objects are in a persistent map, so a list and the initial events of a
//! watch read a snapshot and block no other task. Recent changes are in a shared [`window`], which each watcher reads with
//! its own cursor.
//!
//! Invariants: `revision` is never ahead of `objects` and the window; only the feed changes them; a watcher gets every
//! change of its topic once and in order, either from the window or from the store's history. The lock is never held across
//! an await or while wakers run. While the cache is being filled it returns no result at all, not an empty one: readers wait
//! or query the store. It can become unfilled again at any moment, so a successful [`Cache::is_ready`] guarantees nothing
//! for the next call.

mod age;
pub(crate) mod change;
mod dropped;
pub(crate) mod feed;
pub(crate) mod objects;
pub(crate) mod share;
pub(crate) mod snapshots;
pub(crate) mod topics;
pub(crate) mod window;

use crate::encryption::{Encryption, Reader};
use crate::error::StorageError;
use crate::hub::Hub;
use crate::metrics::CacheMetrics;
use crate::resource::Resource;
use crate::stored::Stored;
use change::ObjectChange;
use imbl::OrdMap;
use objects::{Members, Objects};
use parking_lot::Mutex;
use share::Share;
use snapshots::{HeldSnapshot, Snapshots};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Waker;
use std::time::Duration;
use store_types::Event;
use store_types::mvccpb::event::EventType;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use topics::TopicKey;
use window::{ChangeBatch, Cursor, TakeOutcome, Window};

/// Longest wait for a revision; `blockTimeout` of kube-apiserver's watch cache.
pub(crate) const FRESHNESS_WAIT: Duration = Duration::from_secs(3);
/// First pause before a progress request is repeated; doubles up to [`PROGRESS_RETRY_MAX`]. Repeating is needed because the
/// store may report a revision just below the confirmed one while it is still sending that revision's events.
const PROGRESS_RETRY_MIN: Duration = Duration::from_millis(1);
/// Longest pause between progress requests.
const PROGRESS_RETRY_MAX: Duration = Duration::from_millis(100);

type ProgressRequester = Arc<dyn Fn() + Send + Sync>;

pub(crate) struct Cache {
    pub(crate) resource: Arc<Resource>,
    pub(crate) encryption: Arc<Encryption>,
    /// True if the cache cannot be filled because an object in the store is unreadable.
    is_blocked: AtomicBool,
    is_store_remote: bool,
    inner: Mutex<Inner>,
    /// Revision up to which the cache is complete; 0 while it is being filled.
    revision: watch::Sender<i64>,
    progress: Mutex<Option<ProgressRequester>>,
    pub(crate) metrics: CacheMetrics,
}

struct Inner {
    /// Incremented by every filling; cursors with an older epoch are invalid.
    epoch: u64,
    /// 0 while the cache is being filled.
    revision: i64,
    /// Revision of the last change. The objects are the same at all revisions from this one to `revision`.
    last_change: i64,
    /// See [`Cache::expire_before`].
    history_start: i64,
    age: age::Age,
    objects: Objects,
    /// Size of `objects` in the total of all caches. A suspended cache keeps its share, because its objects will return.
    share: Share,
    window: Window,
    /// Snapshots for the initial events of open watches.
    snapshots: Snapshots,
}

/// The objects of a topic at one revision. Taking a snapshot copies no objects, and the writer does not wait for it.
pub(crate) struct Snapshot {
    pub(crate) objects: OrdMap<bytes::Bytes, Arc<Stored>>,
    pub(crate) revision: i64,
}

/// Result of looking up one object.
pub(crate) enum Cached {
    /// The cached state.
    Object(Arc<Stored>),
    /// The object did not exist at the cache's revision.
    Absent,
    /// Unknown, because the cache is being filled.
    Unknown,
}

/// Version of the set of objects with one value of an indexed field. It changes when an object joins or leaves the set, but
/// not when an object of the set is updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembersVersion {
    epoch: u64,
    changed: u64,
}

/// A watcher's position in the window, valid for one epoch.
#[derive(Debug)]
pub(crate) struct Subscription {
    epoch: u64,
    cursor: Cursor,
}

impl Cache {
    pub(crate) fn new(
        resource: Arc<Resource>,
        encryption: Arc<Encryption>,
        share: Share,
        is_store_remote: bool,
    ) -> Arc<Self> {
        let fields = resource.indexed_fields;
        let inner = Inner {
            epoch: 0,
            revision: 0,
            last_change: 0,
            history_start: 0,
            age: age::Age::new(),
            objects: Objects::new(fields),
            share,
            window: Window::new(0, fields),
            snapshots: Snapshots::new(),
        };
        Arc::new(Self {
            encryption,
            is_blocked: AtomicBool::new(false),
            is_store_remote,
            metrics: CacheMetrics::new(&resource),
            resource,
            inner: Mutex::new(inner),
            revision: watch::Sender::new(0),
            progress: Mutex::new(None),
        })
    }

    /// True if the cache is filled.
    pub(crate) fn is_ready(&self) -> bool {
        *self.revision.borrow() > 0
    }

    /// True if requests should not wait for the cache but use the store, where an unreadable object fails only the requests that
    /// include it.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }

    pub(crate) fn revision(&self) -> i64 {
        *self.revision.borrow()
    }

    /// Number of objects.
    pub(crate) fn len(&self) -> usize {
        self.inner.lock().objects.all().len()
    }

    pub(crate) fn average_bytes(&self) -> usize {
        self.inner.lock().objects.average_bytes()
    }

    pub(crate) async fn wait_ready(&self) -> Result<(), StorageError> {
        self.wait_for(1).await
    }

    /// Waits until the cache is complete up to `revision`, and requests progress marks from the store meanwhile.
    ///
    /// # Errors
    /// [`StorageError::Initializing`] if the cache is not filled within [`FRESHNESS_WAIT`];
    /// [`StorageError::TooLargeResourceVersion`] if it is filled but does not reach the revision in that time.
    pub(crate) async fn wait_for(&self, revision: i64) -> Result<(), StorageError> {
        let mut current = self.revision.subscribe();
        if *current.borrow_and_update() >= revision {
            return Ok(());
        }
        let started = Instant::now();
        let deadline = started + FRESHNESS_WAIT;
        let mut pause = PROGRESS_RETRY_MIN;
        loop {
            self.request_progress();
            let retry = deadline.min(Instant::now() + pause);
            pause = (pause * 2).min(PROGRESS_RETRY_MAX);
            if let Ok(Ok(_)) = timeout_at(retry, current.wait_for(|current| *current >= revision)).await {
                self.metrics.read_wait_seconds.observe(started.elapsed().as_secs_f64());
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(match self.revision() {
                    0 => StorageError::Initializing,
                    current => StorageError::TooLargeResourceVersion { requested: revision, current },
                });
            }
        }
    }

    /// As [`Self::wait_for`], for a revision that a client has named. Only a few requests may wait for one that the store
    /// does not have either; the others fail at once.
    pub(crate) async fn wait_for_requested(&self, requested: i64, hub: &Hub) -> Result<(), StorageError> {
        if self.revision() >= requested {
            return Ok(());
        }
        if let Ok(_slot) = hub.revision_waits.try_acquire() {
            return self.wait_for(requested).await;
        }
        // Boxed, because it would enlarge the future of every read.
        let older =
            Box::pin(async { hub.confirmer.current_revision().await.ok().filter(|current| *current < requested) });
        tokio::select! {
            biased;
            waited = self.wait_for(requested) => waited,
            Some(current) = older => Err(StorageError::TooLargeResourceVersion { requested, current }),
        }
    }

    /// Asks the store for its current revision. The response arrives in order with the events.
    pub(crate) fn request_progress(&self) {
        let requester = self.progress.lock().clone();
        if let Some(requester) = requester {
            requester();
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Cached {
        let inner = self.inner.lock();
        match inner.objects.all().get(key) {
            Some(object) => Cached::Object(Arc::clone(object)),
            None if inner.revision > 0 => Cached::Absent,
            None => Cached::Unknown,
        }
    }

    /// The current objects of a topic, or a superset that the caller filters by key range and selector. `None` while the
    /// cache is being filled.
    pub(crate) fn snapshot(&self, topic: &TopicKey) -> Option<Snapshot> {
        self.inner.lock().snapshot(topic)
    }

    /// As [`Self::snapshot`], at this revision. `None` also if an object has changed since, or if the store may have compacted it.
    pub(crate) fn snapshot_at(&self, topic: &TopicKey, revision: i64) -> Option<Snapshot> {
        let inner = self.inner.lock();
        let is_shown = (inner.last_change.max(inner.age.old_revision)..=inner.revision).contains(&revision);
        inner.snapshot(topic).filter(|_| is_shown).map(|snapshot| Snapshot { revision, ..snapshot })
    }

    /// The objects with one value of the indexed field at position `index`. `None` while the cache is being filled.
    pub(crate) fn members(&self, index: usize, value: &str) -> Option<(MembersVersion, Members)> {
        let inner = self.inner.lock();
        let members = (inner.revision > 0).then(|| inner.objects.members(index, value))?;
        Some((MembersVersion { epoch: inner.epoch, changed: members.changed }, members))
    }

    /// A snapshot for the initial events of a watch, its revision, and a subscription to all changes after it. The snapshot
    /// is released if the client is too slow. `None` while the cache is being filled.
    pub(crate) fn snapshot_and_subscribe(&self, topic: &TopicKey) -> Option<(Arc<HeldSnapshot>, i64, Subscription)> {
        let mut inner = self.inner.lock();
        let Snapshot { objects, revision } = inner.snapshot(topic)?;
        let cursor = inner.window.subscribe(topic, revision).expect("the window reaches its own end");
        Some((inner.snapshots.hold(objects), revision, Subscription { epoch: inner.epoch, cursor }))
    }

    /// Subscribes to the changes after `revision`. `None` if the window does not reach back so far.
    pub(crate) fn subscribe(&self, topic: &TopicKey, revision: i64) -> Option<Subscription> {
        let mut inner = self.inner.lock();
        if inner.revision == 0 {
            return None;
        }
        let cursor = inner.window.subscribe(topic, revision)?;
        Some(Subscription { epoch: inner.epoch, cursor })
    }

    pub(crate) fn changes_after(&self, revision: i64) -> usize {
        self.inner.lock().window.changes_after(revision)
    }

    /// Ends a subscription.
    pub(crate) fn unsubscribe(&self, subscription: &Subscription) {
        let mut inner = self.inner.lock();
        if inner.epoch == subscription.epoch {
            let wakers = inner.window.unsubscribe(&subscription.cursor);
            drop(inner);
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    pub(crate) fn pending_changes(&self, subscription: &Subscription) -> u64 {
        let mut inner = self.inner.lock();
        if inner.epoch == subscription.epoch { inner.window.pending_changes(&subscription.cursor) } else { 0 }
    }

    /// Takes the next changes. If there are none, also returns the revision up to which the watcher has now seen everything.
    pub(crate) fn take(
        &self,
        subscription: &mut Subscription,
        wanted: usize,
        taken: &mut ChangeBatch,
        waker: &Waker,
    ) -> (TakeOutcome, i64) {
        let mut inner = self.inner.lock();
        if inner.epoch != subscription.epoch {
            return (TakeOutcome::Lost, 0);
        }
        let revision = inner.revision;
        (inner.window.take(&mut subscription.cursor, wanted, taken, waker), revision)
    }

    /// Replaces the whole content, when the cache is first filled or after the store has compacted the feed's revision.
    /// Existing watchers continue from the store's history, and get an error there if it no longer covers them.
    pub(crate) fn fill(&self, objects: Vec<Arc<Stored>>, revision: i64) {
        let mut wakers = Vec::new();
        {
            let mut inner = self.inner.lock();
            inner.restart(revision, self.resource.indexed_fields, &mut wakers);
            // Clients that list these objects may watch all later changes.
            inner.history_start = inner.history_start.min(revision + 1);
            for object in objects {
                inner.objects.put(object);
            }
            inner.update_share(&self.resource);
        }
        self.is_blocked.store(false, Relaxed);
        self.metrics.initializations.inc();
        self.publish(revision, wakers);
    }

    /// Empties the cache after the feed has lost its position in the store. Until [`Self::fill`], readers use the store
    /// directly; watchers continue from its history, or get an error if they cannot.
    pub(crate) fn suspend(&self) {
        self.disconnect();
        let mut wakers = Vec::new();
        self.inner.lock().restart(0, self.resource.indexed_fields, &mut wakers);
        self.publish(0, wakers);
    }

    /// Keeps watchers from reading revisions before this one from the store's history. After the repair of a damaged database, the
    /// store has them again, but the clients may have wrong objects.
    pub(crate) fn expire_before(&self, revision: i64) {
        self.inner.lock().history_start = revision;
    }

    /// The first revision that watchers may read from the store's history.
    pub(crate) fn history_start(&self) -> i64 {
        self.inner.lock().history_start
    }

    /// As [`Self::suspend`], after the feed has read an object that it cannot decrypt or decode.
    pub(crate) fn block(&self) {
        self.is_blocked.store(true, Relaxed);
        self.inner.lock().share.set(0);
        self.suspend();
    }

    /// Stops progress requests: the feed's watch on the store has ended.
    pub(crate) fn disconnect(&self) {
        *self.progress.lock() = None;
    }

    /// True if the feed is connected to the store and progress can be requested.
    pub(crate) fn can_catch_up(&self) -> bool {
        self.progress.lock().is_some()
    }

    /// Applies events in order. Each revision must be complete. All events become visible at once.
    pub(crate) fn apply<'a>(&self, events: impl Iterator<Item = &'a Event>) -> Result<(), StorageError> {
        let _span = tracing::debug_span!("watch_cache", resource = %self.resource.resource).entered();
        let now = Instant::now();
        let mut wakers = Vec::new();
        let mut count = 0;
        // Decrypts the values and parses their headers before taking the lock.
        let reader = self.encryption.reader(&self.resource);
        let decoded: Vec<_> = events.map(|event| decode(&reader, event)).collect::<Result<_, _>>()?;
        let (revision, released) = {
            let mut inner = self.inner.lock();
            if inner.revision == 0 {
                return Ok(());
            }
            for event in decoded {
                if event.revision() <= inner.revision {
                    // Skip events that the store repeats after a reconnect, so that watchers do not get them twice.
                    continue;
                }
                inner.last_change = event.revision();
                count += 1;
                inner.apply(event, now, &mut wakers);
            }
            inner.revision = inner.revision.max(inner.last_change);
            inner.window.trim(now, self.is_store_remote);
            inner.update_share(&self.resource);
            let cached_bytes = inner.objects.bytes();
            (inner.revision, inner.snapshots.release_slow(now, cached_bytes))
        };
        drop(released);
        self.metrics.events_received.inc_by(count);
        self.publish(revision, wakers);
        Ok(())
    }

    /// Records the store's report that all events up to `revision` have been delivered.
    pub(crate) fn advance(&self, revision: i64) {
        {
            let mut inner = self.inner.lock();
            if revision <= inner.revision || inner.revision == 0 {
                return;
            }
            inner.revision = revision;
        }
        self.publish(revision, Vec::new());
    }

    /// Drops old changes and snapshots, and updates the gauges. Called regularly, because without new changes nothing else
    /// does.
    pub(crate) fn tick(&self) {
        let now = Instant::now();
        let released = {
            let mut inner = self.inner.lock();
            let revision = inner.revision;
            inner.age.tick(revision, now);
            inner.window.trim(now, self.is_store_remote);
            self.metrics.window_changes.set(inner.window.len() as i64);
            self.metrics.watchers.set(inner.window.watchers() as i64);
            self.metrics.objects.set(inner.objects.all().len() as i64);
            let cached_bytes = inner.objects.bytes();
            inner.snapshots.release_slow(now, cached_bytes)
        };
        drop(released);
    }

    pub(crate) fn set_progress_requester(&self, requester: ProgressRequester) {
        *self.progress.lock() = Some(requester);
    }

    fn publish(&self, revision: i64, wakers: Vec<Waker>) {
        // Wakes the subscribers only if the revision has changed.
        self.revision.send_if_modified(|current| std::mem::replace(current, revision) != revision);
        self.metrics.resource_version.set(revision);
        wakers.into_iter().for_each(Waker::wake);
    }
}

fn decode(reader: &Reader<'_>, event: &Event) -> Result<Decoded, StorageError> {
    let kv = event.kv.as_ref().expect("an event of the store has a key");
    if event.r#type() == EventType::Delete {
        return Ok(Decoded::Delete { key: kv.key.clone(), revision: kv.mod_revision });
    }
    Ok(Decoded::Put(reader.read(kv)?))
}

enum Decoded {
    Put(Arc<Stored>),
    Delete { key: bytes::Bytes, revision: i64 },
}

impl Decoded {
    fn revision(&self) -> i64 {
        match self {
            Self::Put(object) => object.resource_version(),
            Self::Delete { revision, .. } => *revision,
        }
    }
}

impl Inner {
    fn update_share(&mut self, resource: &Resource) {
        self.share.set(self.objects.counted_bytes() + self.objects.bytes() * resource.decoded_factor);
    }

    /// Empties everything, at `revision`, and invalidates all cursors.
    fn restart(&mut self, revision: i64, indexed_fields: &'static [&'static str], wakers: &mut Vec<Waker>) {
        self.window.take_all_wakers(wakers);
        self.epoch += 1;
        self.revision = revision;
        self.last_change = revision;
        self.objects = Objects::new(indexed_fields);
        self.window = Window::new(revision, indexed_fields);
    }

    fn snapshot(&self, topic: &TopicKey) -> Option<Snapshot> {
        if self.revision == 0 {
            return None;
        }
        let objects = match topic {
            TopicKey::Field(index, value) => self.objects.with_field(*index, value),
            _ => self.objects.all().clone(),
        };
        Some(Snapshot { objects, revision: self.revision })
    }

    fn apply(&mut self, event: Decoded, now: Instant, wakers: &mut Vec<Waker>) {
        let change = match event {
            Decoded::Put(object) => {
                let previous = self.objects.put(Arc::clone(&object));
                let created = previous.is_none();
                ObjectChange::put(object, previous, created, now)
            }
            Decoded::Delete { key, revision } => match self.objects.delete(&key) {
                Some(previous) => ObjectChange::delete(previous, revision, now),
                None => return,
            },
        };
        if let Some(previous) = change.previous() {
            self.snapshots.count_replaced(previous);
        }
        self.window.push(change, wakers);
    }
}
