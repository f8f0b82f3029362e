//! Recent history, and the watchers that are notified of changes.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use store_mvcc::Change;
use store_types::KeyRange;
use tokio::sync::Notify;

use super::RevisionChanges;
use crate::blocking::Queue;
use crate::probe::{Bug, planted};

/// Bytes of recent history kept in memory while there are watchers. Watchers further behind read from the backend.
const HISTORY_BYTES_MAX: usize = 16 << 20;
/// Revisions of this history, since small changes take memory beyond their bytes.
const HISTORY_REVISIONS_MAX: usize = 65_536;
/// Maximum number of slashes in a directory whose watchers are found by a lookup. Those of deeper ones are compared with every changed
/// key. Clients of an API server can choose the length of a directory, but not its depth.
const DIRECTORY_DEPTH_MAX: usize = 16;
/// Concurrent reads of older history per queue; further ones wait. Any user of an API server can open thousands of such watches.
const OLDER_READS_MAX: usize = 8;
/// Watchers that pass [`Hub::wait_to_scan`] at a time.
const SCAN_TURNS_MAX: usize = 2;
/// Steps without a matching change, by all watchers of a group, after which its task yields.
const EMPTY_STEPS_MAX: usize = 8;

/// Announces changes to watchers.
#[derive(Default)]
pub(crate) struct Hub {
    inner: Mutex<Inner>,
    older_reads: [Queue<OLDER_READS_MAX>; 2],
    scan_turns: Queue<SCAN_TURNS_MAX>,
}

#[derive(Default)]
struct Inner {
    /// Everything up to here has been announced.
    announced: i64,
    /// Revisions `announced - history.len() + 1 ..= announced`: each revision has changes, so there are no gaps.
    history: VecDeque<Arc<RevisionChanges>>,
    history_bytes: usize,
    next_subscription: u64,
    /// Watchers of one key or of one directory, by the start of their range. An API server watches a directory for each resource.
    keys: HashMap<Bytes, Subscriptions>,
    /// Watchers of other ranges.
    ranges: Subscriptions,
    /// Watchers that got a change while an earlier one was pending. Until their next step they are not in `keys` or `ranges`, so that
    /// those whose client does not read add no work to writes.
    behind: Subscriptions,
    /// Groups that are woken when a revision is announced; at most one element per group.
    waiting: Vec<(i64, Arc<WatcherGroup>)>,
}

/// Watchers by their number.
type Subscriptions = BTreeMap<u64, Arc<Subscription>>;

/// A watcher as the hub knows it.
pub(super) struct Subscription {
    number: u64,
    range: KeyRange,
    /// Id of the watcher within its group.
    tag: i64,
    group: Arc<WatcherGroup>,
    /// First matching revision since the watcher was at the end; 0 for none. It stays set until the watcher is at the end again, so
    /// that changes do not queue the watcher a second time.
    pending: AtomicI64,
}

/// Watchers that are served by the same task.
#[derive(Default)]
pub(crate) struct WatcherGroup {
    ready: Mutex<VecDeque<i64>>,
    notify: Notify,
    empty_steps: AtomicUsize,
}

impl WatcherGroup {
    /// The tag of a watcher that has something to read.
    pub(crate) fn pop_ready(&self) -> Option<i64> {
        self.ready.lock().pop_front()
    }

    /// Queues a watcher that has more to read behind the others.
    pub(crate) fn push_ready(&self, tag: i64) {
        self.ready.lock().push_back(tag);
    }

    /// Waits until there is something to do; may return early.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }

    /// Wakes the serving task.
    pub(crate) fn wake(&self) {
        self.notify.notify_one();
    }
}

/// Location of the next changes for a watcher.
pub(super) enum NextChanges {
    /// These revisions, whole and in order; the watcher then stands at `next`.
    Recent { changes: Vec<Arc<RevisionChanges>>, next: i64 },
    /// Not in memory any more: in the backend, up to this revision.
    Older { upto: i64 },
    /// Nothing: the watcher is at the end.
    AtEnd { announced: i64 },
}

impl Hub {
    /// A hub for a store that stands at `revision`.
    pub(crate) fn new(revision: i64) -> Self {
        let inner = Mutex::new(Inner { announced: revision, ..Default::default() });
        Self { inner, older_reads: Default::default(), scan_turns: Queue::default() }
    }

    /// Waits for a turn among the watchers that skip much of the recent history. If they only yielded, thousands of them could stay
    /// ahead of all requests in the queue of the runtime.
    pub(super) async fn wait_to_scan(&self) {
        // Fails only while the runtime shuts down.
        let _ = self.scan_turns.run(|| ()).await;
    }

    /// The queue for reads of history from the backend. Watch caches request no previous values, so they do not wait behind the
    /// watches of the API server's clients, which do.
    pub(super) fn older_reads(&self, with_previous: bool) -> &Queue<OLDER_READS_MAX> {
        &self.older_reads[usize::from(with_previous)]
    }

    /// Announces the changes of one or more whole revisions, in order.
    pub(crate) fn announce(&self, changes: Vec<Change>) {
        let Some(last) = changes.last().map(|change| change.revision.main) else { return };
        let span = tracing::debug_span!("announce", revision = last).entered();
        let mut woken: Vec<Arc<WatcherGroup>> = Vec::new();
        {
            let mut inner = self.inner.lock();
            if inner.keys.is_empty() && inner.ranges.is_empty() && inner.behind.is_empty() {
                inner.clear_history();
                inner.waiting.clear();
                inner.announced = last;
                return;
            }
            for change in &changes {
                inner.mark(change, &mut woken);
            }
            for revision in split_by_revision(changes) {
                inner.push_history(Arc::new(revision));
            }
            inner.announced = last;
            inner.take_waiting(&mut woken);
        }
        drop(span);
        for group in woken {
            group.wake();
        }
    }

    /// Continues at `revision` after a snapshot was installed. All watchers read the revisions in between from the backend.
    pub(crate) fn reset_to(&self, revision: i64) {
        let mut inner = self.inner.lock();
        let next = inner.announced + 1;
        inner.clear_history();
        inner.announced = revision;
        for subscription in inner.sorted_subscriptions() {
            if !planted(Bug::SkipAfterSnapshot) && subscription.mark(next) {
                subscription.group.wake();
            }
        }
        inner.waiting.drain(..).for_each(|(_, group)| group.wake());
    }

    /// Makes each watcher take a step, although it may have nothing to read.
    pub(crate) fn wake_all(&self) {
        for subscription in self.inner.lock().sorted_subscriptions() {
            // Also if it has a pending revision: its current step may reach the end of the history.
            subscription.group.push_ready(subscription.tag);
            subscription.group.wake();
        }
    }

    /// Number of watchers, and of those that have something to read.
    pub(crate) fn watchers(&self) -> (usize, usize) {
        let inner = self.inner.lock();
        inner.subscriptions().fold((0, 0), |(all, slow), subscription| {
            (all + 1, slow + usize::from(subscription.pending.load(Ordering::Relaxed) != 0))
        })
    }

    /// Registers a watcher. It is notified of matching revisions above the returned one.
    pub(super) fn register(&self, range: KeyRange, tag: i64, group: &Arc<WatcherGroup>) -> (Arc<Subscription>, i64) {
        let mut inner = self.inner.lock();
        inner.next_subscription += 1;
        let number = inner.next_subscription;
        let subscription =
            Arc::new(Subscription { number, range, tag, group: Arc::clone(group), pending: AtomicI64::new(0) });
        inner.insert(Arc::clone(&subscription));
        (subscription, inner.announced)
    }

    pub(super) fn unregister(&self, subscription: &Subscription) {
        let mut inner = self.inner.lock();
        inner.remove(subscription);
        inner.behind.remove(&subscription.number);
    }

    /// Finds the changes that a watcher at `next` can read now: at most `revisions_max` revisions and `bytes_max` bytes, but at
    /// least one revision.
    pub(super) fn next_changes(
        &self,
        subscription: &Subscription,
        next: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> NextChanges {
        let mut inner = self.inner.lock();
        if inner.reach_end(subscription, next) {
            return NextChanges::AtEnd { announced: inner.announced };
        }
        let first = inner.announced - inner.history.len() as i64 + 1;
        if next < first {
            return NextChanges::Older { upto: inner.announced };
        }
        let mut bytes = 0;
        let fits = |changes: &&Arc<RevisionChanges>| {
            let is_first = bytes == 0;
            bytes += changes.weight_bytes();
            is_first || bytes <= bytes_max
        };
        let recent = inner.history.range((next - first) as usize..).take(revisions_max);
        let changes: Vec<_> = recent.take_while(fits).cloned().collect();
        let next = changes.last().map_or(next, |last| last.revision() + 1);
        NextChanges::Recent { changes, next }
    }

    /// True if a watcher at `next` has read all announced revisions. The next matching change then queues it again.
    pub(super) fn reach_end(&self, subscription: &Subscription, next: i64) -> bool {
        self.inner.lock().reach_end(subscription, next)
    }

    /// The announced revision, if none of `subscriptions` has anything pending.
    pub(super) fn idle_at<'a>(&self, subscriptions: impl IntoIterator<Item = &'a Subscription>) -> Option<i64> {
        let inner = self.inner.lock();
        subscriptions.into_iter().all(|subscription| subscription.pending() == 0).then_some(inner.announced)
    }

    /// Wakes the task that serves a watcher when `revision` has been announced.
    pub(super) fn wake_at(&self, revision: i64, subscription: &Subscription) {
        let (mut inner, group) = (self.inner.lock(), &subscription.group);
        if revision <= inner.announced {
            group.wake();
        } else if !inner.waiting.iter().any(|(_, waiting)| Arc::ptr_eq(waiting, group)) {
            inner.waiting.push((revision, Arc::clone(group)));
        }
    }
}

impl Inner {
    fn subscriptions(&self) -> impl Iterator<Item = &Arc<Subscription>> {
        self.keys.values().chain([&self.ranges, &self.behind]).flat_map(BTreeMap::values)
    }

    /// Adds a watcher to those that [`Self::mark`] finds.
    fn insert(&mut self, subscription: Arc<Subscription>) {
        let subscriptions = match lookup_key(&subscription.range) {
            Some(key) => self.keys.entry(key.clone()).or_default(),
            None => &mut self.ranges,
        };
        subscriptions.insert(subscription.number, subscription);
    }

    fn remove(&mut self, subscription: &Subscription) {
        match lookup_key(&subscription.range) {
            Some(key) => {
                if let Some(subscriptions) = self.keys.get_mut(key) {
                    subscriptions.remove(&subscription.number);
                    if subscriptions.is_empty() {
                        self.keys.remove(key);
                    }
                }
            }
            None => {
                self.ranges.remove(&subscription.number);
            }
        }
    }

    fn reach_end(&mut self, subscription: &Subscription, next: i64) -> bool {
        if let Some(subscription) = self.behind.remove(&subscription.number) {
            self.insert(subscription);
        }
        let is_at_end = next > self.announced;
        if is_at_end {
            // Pending revisions are below `next`, so the watcher has read them.
            subscription.pending.store(0, Ordering::Relaxed);
        }
        is_at_end
    }

    fn mark(&mut self, change: &Change, woken: &mut Vec<Arc<WatcherGroup>>) {
        let key = &change.kv().key;
        let directories = directory_ends(key).filter(|end| *end < key.len());
        let found = directories.chain([key.len()]).filter_map(|end| self.keys.get(&key[..end]));
        let candidates = found.chain([&self.ranges]).flat_map(BTreeMap::values);
        let mut behind = Vec::new();
        for subscription in candidates.filter(|subscription| subscription.range.contains(key)) {
            if subscription.mark(change.revision.main) {
                woken.push(Arc::clone(&subscription.group));
            } else {
                behind.push(Arc::clone(subscription));
            }
        }
        for subscription in behind {
            self.remove(&subscription);
            self.behind.insert(subscription.number, subscription);
        }
    }

    /// All subscriptions, in a deterministic order.
    fn sorted_subscriptions(&self) -> Vec<&Arc<Subscription>> {
        let mut subscriptions: Vec<_> = self.subscriptions().collect();
        subscriptions.sort_unstable_by_key(|subscription| subscription.number);
        subscriptions
    }

    fn push_history(&mut self, changes: Arc<RevisionChanges>) {
        self.history_bytes += changes.weight_bytes();
        self.history.push_back(changes);
        while self.history_bytes > HISTORY_BYTES_MAX || self.history.len() > HISTORY_REVISIONS_MAX {
            let Some(oldest) = self.history.pop_front() else { return };
            self.history_bytes -= oldest.weight_bytes();
        }
    }

    /// Moves the groups that wait for an announced revision to `woken`.
    fn take_waiting(&mut self, woken: &mut Vec<Arc<WatcherGroup>>) {
        let announced = self.announced;
        woken.extend(self.waiting.extract_if(.., |(revision, _)| *revision <= announced).map(|(_, group)| group));
    }

    fn clear_history(&mut self) {
        self.history.clear();
        self.history_bytes = 0;
    }
}

impl Subscription {
    pub(super) fn range(&self) -> &KeyRange {
        &self.range
    }

    pub(super) fn pending(&self) -> i64 {
        self.pending.load(Ordering::Acquire)
    }

    /// Counts a step without a matching change; true if the task must yield. Such steps never wait for the client.
    pub(super) fn count_empty_step(&self) -> bool {
        self.group.empty_steps.fetch_add(1, Ordering::Relaxed) % EMPTY_STEPS_MAX == EMPTY_STEPS_MAX - 1
    }

    /// Notes that `revision` matches; true if the owner has to be woken.
    fn mark(&self, revision: i64) -> bool {
        if self.pending.compare_exchange(0, revision, Ordering::AcqRel, Ordering::Acquire).is_err() {
            return false;
        }
        self.group.push_ready(self.tag);
        true
    }
}

/// The key of a range in `Inner::keys`: its only key, or the prefix of all its keys if that ends with a slash.
fn lookup_key(range: &KeyRange) -> Option<&Bytes> {
    let start = range.start();
    let is_directory =
        || directory_ends(start).any(|end| end == start.len()) && *range == KeyRange::prefix(start.clone());
    (matches!(range, KeyRange::One(_)) || is_directory()).then_some(start)
}

/// The lengths of the prefixes of `key` that end with a slash, up to [`DIRECTORY_DEPTH_MAX`].
fn directory_ends(key: &[u8]) -> impl Iterator<Item = usize> {
    (1..=key.len()).filter(move |end| key[end - 1] == b'/').take(DIRECTORY_DEPTH_MAX)
}

fn split_by_revision(changes: Vec<Change>) -> impl Iterator<Item = RevisionChanges> {
    let mut changes = changes.into_iter().map(without_entry).peekable();
    std::iter::from_fn(move || {
        let first = changes.next()?;
        let main = first.revision.main;
        let mut together = vec![first];
        while let Some(change) = changes.next_if(|change| change.revision.main == main) {
            together.push(change);
        }
        Some(RevisionChanges::new(together))
    })
}

/// Copies key and value. As slices they would keep their whole entry in memory, and on a follower also the input buffer of HTTP/2.
/// The history counts only their own bytes, and an API server in this process keeps them for as long as the object is unchanged.
fn without_entry(mut change: Change) -> Change {
    if let Some(kv) = &mut change.event.kv {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_mvcc::Revision;
    use store_types::{Event, KeyValue};

    #[test]
    fn a_change_marks_exactly_the_watchers_whose_range_has_its_key() {
        let deep = |slashes: usize| "/".repeat(slashes);
        let names = ["/", "/a", "/a/", "/a/b", "/a/b/", "/a/b/c", "/a0", "/ab/c"].map(String::from);
        let names = names.into_iter().chain([0, 1, 2].map(|more| deep(DIRECTORY_DEPTH_MAX + more)));
        let keys: Vec<Bytes> = names.map(Bytes::from).collect();
        let ranges = keys.iter().flat_map(|key| {
            let beyond = KeyRange::HalfOpen { start: key.clone(), end: "/b".into() };
            [KeyRange::One(key.clone()), KeyRange::prefix(key.clone()), KeyRange::From(key.clone()), beyond]
        });
        let (hub, group) = (Hub::new(1), Arc::new(WatcherGroup::default()));
        let subscriptions: Vec<_> = ranges.map(|range| hub.register(range, 0, &group).0).collect();
        for (revision, key) in (2..).zip(&keys) {
            let event = Event { kv: Some(KeyValue { key: key.clone(), ..Default::default() }), ..Default::default() };
            hub.announce(vec![Change { revision: Revision::new(revision, 0), event, previous: None }]);
            for one in &subscriptions {
                assert_eq!(one.pending() != 0, one.range.contains(key), "{key:?} in {:?}", one.range);
                assert!(hub.reach_end(one, revision + 1));
            }
        }
        for one in &subscriptions {
            hub.unregister(one);
        }
        assert_eq!(hub.watchers(), (0, 0));
    }

    #[test]
    fn watchers_of_long_namespaces_and_names_are_found_by_a_lookup() {
        let directory = format!("/registry/pods/{}/", "a".repeat(1_000));
        let key = Bytes::from(format!("{directory}{}", "b".repeat(1_000)));
        let (hub, group) = (Hub::new(1), Arc::new(WatcherGroup::default()));
        let ranges = [KeyRange::prefix(directory.into()), KeyRange::One(key.clone())];
        let subscriptions = ranges.map(|range| hub.register(range, 0, &group).0);
        assert!(hub.inner.lock().ranges.is_empty());
        let event = Event { kv: Some(KeyValue { key, ..Default::default() }), ..Default::default() };
        hub.announce(vec![Change { revision: Revision::new(2, 0), event, previous: None }]);
        assert_eq!(subscriptions.map(|one| one.pending()), [2, 2]);
    }

    #[test]
    fn changes_skip_a_watcher_that_does_not_read_until_its_next_step() {
        for range in [KeyRange::prefix("/a/".into()), KeyRange::From("/a/".into())] {
            let hub = Hub::new(1);
            let (subscription, _) = hub.register(range, 0, &Arc::new(WatcherGroup::default()));
            let announce = |revision: i64| {
                let kv = KeyValue { key: "/a/b".into(), ..Default::default() };
                let event = Event { kv: Some(kv), ..Default::default() };
                hub.announce(vec![Change { revision: Revision::new(revision, 0), event, previous: None }]);
            };
            (2..5).for_each(announce);
            assert!(hub.inner.lock().keys.is_empty());
            assert!(hub.inner.lock().ranges.is_empty());
            assert_eq!(hub.watchers(), (1, 1));

            assert_eq!(subscription.pending(), 2);
            assert!(matches!(hub.next_changes(&subscription, 2, 10, usize::MAX), NextChanges::Recent { next: 5, .. }));
            assert!(hub.reach_end(&subscription, 5));
            (5..7).for_each(announce);
            assert_eq!(subscription.pending(), 5);
            hub.unregister(&subscription);
            assert_eq!(hub.watchers(), (0, 0));
        }
    }

    #[test]
    fn a_step_ends_when_it_has_enough_bytes() {
        let hub = Hub::new(1);
        let range = KeyRange::From(Bytes::new());
        let (subscription, _) = hub.register(range, 0, &Arc::new(WatcherGroup::default()));
        for revision in 2..10 {
            let kv = KeyValue { key: "k".into(), value: vec![0; 1_000].into(), ..Default::default() };
            let event = Event { kv: Some(kv), ..Default::default() };
            hub.announce(vec![Change { revision: Revision::new(revision, 0), event, previous: None }]);
        }
        let found = |bytes_max| match hub.next_changes(&subscription, 2, 5, bytes_max) {
            NextChanges::Recent { changes, next } => (changes.len(), next),
            NextChanges::Older { .. } | NextChanges::AtEnd { .. } => panic!("the history is in memory"),
        };
        assert_eq!(found(usize::MAX), (5, 7));
        assert_eq!(found(3_000), (2, 4), "a change takes more than its value");
        assert_eq!(found(10), (1, 3), "at least one revision");
    }

    #[test]
    fn an_event_does_not_keep_the_buffer_of_its_entry() {
        let hub = Hub::new(1);
        hub.register(KeyRange::From(Bytes::new()), 0, &Arc::new(WatcherGroup::default()));
        let buffer: Arc<[u8]> = vec![7; 1 << 20].into();
        let entry = Bytes::from_owner(Arc::clone(&buffer));
        let kv = KeyValue { key: entry.slice(..1), value: entry.slice(1..3), ..Default::default() };
        drop(entry);
        let event = Event { kv: Some(kv), ..Default::default() };
        hub.announce(vec![Change { revision: Revision::new(2, 0), event, previous: None }]);
        assert_eq!(Arc::strong_count(&buffer), 1);
        let kept = KeyValue { key: vec![7].into(), value: vec![7, 7].into(), ..Default::default() };
        assert_eq!(hub.inner.lock().history[0].events()[0].kv, Some(kept));
    }

    #[test]
    fn many_watchers_of_one_key_are_removed_without_a_search_for_each() {
        let (hub, group) = (Hub::new(1), Arc::new(WatcherGroup::default()));
        let register = |tag| hub.register(KeyRange::One("k".into()), tag, &group).0;
        let subscriptions: Vec<_> = (0..200_000).map(register).collect();
        for one in &subscriptions[1..] {
            hub.unregister(one);
        }
        assert_eq!(hub.watchers(), (1, 0));
    }
}
