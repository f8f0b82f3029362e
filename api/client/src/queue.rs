//! Work queue like that of client-go: a key is in the queue at most once, is processed by one worker at a time, and is
//! delayed exponentially after failures. Unlike there, a key that is added very often is throttled.

mod throttle;

use crate::{Key, metrics};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use throttle::Throttle;
use tokio::sync::Notify;
use tokio::time::Instant;

/// First delay after a failure (client-go: `DefaultTypedControllerRateLimiter`).
const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Longest delay after failures (client-go: 1000 s).
const BACKOFF_MAX: Duration = Duration::from_secs(1000);
/// A key with a longer delay is not added. Users choose some delays, and tokio panics on a deadline near the end of the clock.
const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
/// Number of delayed keys above which delays are shortened to [`BACKOFF_MAX`]. The key of a deleted object stays until it is due.
const LONG_DELAYS_MAX: usize = 10_000;

/// A queue of keys. It is bounded by the number of objects, including recently deleted ones. Cheap to clone.
#[derive(Debug)]
pub struct Queue<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
struct Shared<T> {
    name: &'static str,
    backoff_max: Duration,
    state: Mutex<State<T>>,
    changed: Notify,
}

#[derive(Debug)]
struct State<T> {
    ready: VecDeque<T>,
    /// The group of a key, if groups take turns.
    group: fn(&T) -> Option<String>,
    /// The further keys of each group that has a key in `ready` or `working`.
    parked: HashMap<String, VecDeque<T>>,
    throttle: Throttle<T>,
    /// Keys that wait in `ready`, `parked` or `throttle`, or that were added again while a worker processes them.
    dirty: HashSet<T>,
    working: HashSet<T>,
    failures: HashMap<T, u32>,
    /// Delayed keys in the order in which they are due, each at most once.
    delayed: BTreeMap<Due, T>,
    /// The position of each key in `delayed`.
    due: HashMap<T, Due>,
    sequence: u64,
}

/// Time at which a delayed key is due. The number distinguishes keys that are due at the same time.
type Due = (Instant, u64);

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl Queue<Key> {
    /// Creates an empty queue in which namespaces take turns. Each occupies at most one worker.
    pub fn fair(name: &'static str) -> Self {
        let queue = Self::new(name);
        queue.shared.state.lock().group = |key| Some(key.namespace.clone());
        queue
    }
}

impl<T: Clone + Eq + Hash> Queue<T> {
    /// Creates an empty queue. `name` labels its metrics.
    pub fn new(name: &'static str) -> Self {
        Self::with_backoff_max(name, BACKOFF_MAX)
    }

    /// Creates an empty queue whose delays after failures are at most `backoff_max`.
    pub fn with_backoff_max(name: &'static str, backoff_max: Duration) -> Self {
        let state = State {
            ready: VecDeque::new(),
            group: |_| None,
            parked: HashMap::new(),
            throttle: Throttle::new(Instant::now()),
            dirty: HashSet::new(),
            working: HashSet::new(),
            failures: HashMap::new(),
            delayed: BTreeMap::new(),
            due: HashMap::new(),
            sequence: 0,
        };
        Self { shared: Arc::new(Shared { name, backoff_max, state: Mutex::new(state), changed: Notify::new() }) }
    }

    /// Adds a key unless it is already waiting.
    pub fn add(&self, item: T) {
        if self.shared.state.lock().add(item) {
            metrics::queue_adds(self.shared.name).inc();
            self.shared.changed.notify_one();
        }
    }

    /// Adds a key after a delay. A key that is already delayed is added once, at the earlier of both times, as in client-go.
    /// A long delay can end early if the queue has many, so the worker must check the time.
    pub fn add_after(&self, item: T, delay: Duration) {
        if delay.is_zero() {
            return self.add(item);
        }
        if delay > DELAY_MAX {
            return;
        }
        let mut state = self.shared.state.lock();
        let delay = if state.due.len() < LONG_DELAYS_MAX { delay } else { delay.min(BACKOFF_MAX) };
        if state.delay(item, Instant::now() + delay) {
            drop(state);
            self.shared.changed.notify_one();
        }
    }

    /// Adds a key after a failure. The delay grows with each failure until [`Self::forget`].
    pub fn add_rate_limited(&self, item: T) {
        let delay = {
            let mut state = self.shared.state.lock();
            let failures = state.failures.entry(item.clone()).or_default();
            *failures = failures.saturating_add(1);
            backoff(*failures).min(self.shared.backoff_max)
        };
        metrics::queue_retries(self.shared.name).inc();
        self.add_after(item, delay);
    }

    /// Resets the failures of a key.
    pub fn forget(&self, item: &T) {
        self.shared.state.lock().failures.remove(item);
    }

    /// Number of consecutive failures of a key.
    pub fn failures(&self, item: &T) -> u32 {
        self.shared.state.lock().failures.get(item).copied().unwrap_or(0)
    }

    /// Waits for a key. The caller must pass it to [`Self::done`] after processing it.
    pub async fn next(&self) -> T {
        loop {
            let changed = self.shared.changed.notified();
            let due = {
                let mut state = self.shared.state.lock();
                state.add_due(Instant::now());
                if let Some(item) = state.pop() {
                    // Two notifications can merge into one, so another worker may have missed a key or its time.
                    if !state.ready.is_empty() || state.next_due().is_some() {
                        self.shared.changed.notify_one();
                    }
                    return item;
                }
                state.next_due()
            };
            match due {
                None => changed.await,
                Some(at) => tokio::select! {
                    () = changed => {}
                    () = tokio::time::sleep_until(at) => {}
                },
            }
        }
    }

    /// Ends the processing of a key. If the key was added meanwhile, it is queued again.
    pub fn done(&self, item: &T) {
        let mut state = self.shared.state.lock();
        state.working.remove(item);
        let (ready_before, is_dirty) = (state.ready.len(), state.dirty.contains(item));
        if is_dirty {
            state.push(item.clone());
        }
        state.end_turn(item);
        if is_dirty || state.ready.len() > ready_before {
            drop(state);
            self.shared.changed.notify_one();
        }
    }

    /// Keys that wait for a worker.
    pub fn len(&self) -> usize {
        let state = self.shared.state.lock();
        state.ready.len() + state.parked.values().map(VecDeque::len).sum::<usize>() + state.throttle.paused_count()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn name(&self) -> &'static str {
        self.shared.name
    }
}

impl<T: Clone + Eq + Hash> State<T> {
    /// Adds a key. Returns false if it already waits or is being processed.
    fn add(&mut self, item: T) -> bool {
        if !self.dirty.insert(item.clone()) || self.working.contains(&item) {
            return false;
        }
        self.push(item);
        true
    }

    fn push(&mut self, item: T) {
        if let Some(item) = self.throttle.admit(item, Instant::now()) {
            self.push_admitted(item);
        }
    }

    fn push_admitted(&mut self, item: T) {
        if let Some(group) = (self.group)(&item) {
            if let Some(parked) = self.parked.get_mut(&group) {
                return parked.push_back(item);
            }
            self.parked.insert(group, VecDeque::new());
        }
        self.ready.push_back(item);
    }

    /// Queues the next key of the same group after those of the other groups.
    fn end_turn(&mut self, item: &T) {
        let Some(group) = (self.group)(item) else { return };
        if let Some(next) = self.parked.get_mut(&group).and_then(VecDeque::pop_front) {
            self.ready.push_back(next);
        } else {
            self.parked.remove(&group);
        }
    }

    /// Delays a key. Returns false if it is already due earlier.
    fn delay(&mut self, item: T, at: Instant) -> bool {
        if let Some(due) = self.due.get(&item) {
            if due.0 <= at {
                return false;
            }
            self.delayed.remove(due);
        }
        self.sequence += 1;
        let due = (at, self.sequence);
        self.due.insert(item.clone(), due);
        self.delayed.insert(due, item);
        true
    }

    fn next_due(&self) -> Option<Instant> {
        let delayed = self.delayed.first_key_value().map(|((at, _), _)| *at);
        delayed.into_iter().chain(self.throttle.next_due()).min()
    }

    fn add_due(&mut self, now: Instant) {
        while let Some(item) = self.throttle.pop_due(now) {
            self.push_admitted(item);
        }
        while let Some(entry) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let item = entry.remove();
            self.due.remove(&item);
            self.add(item);
        }
    }

    fn pop(&mut self) -> Option<T> {
        let item = self.ready.pop_front()?;
        self.dirty.remove(&item);
        self.working.insert(item.clone());
        Some(item)
    }
}

fn backoff(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(30);
    BACKOFF_MIN.saturating_mul(1 << doublings).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_key_added_twice_is_returned_once() {
        let queue = Queue::new("test");
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.next().await, "a");
        queue.done(&"a");
        assert!(queue.is_empty());
    }

    // proves: CT-37
    #[tokio::test]
    async fn a_key_added_while_it_is_processed_is_returned_again_afterwards() {
        let queue = Queue::new("test");
        queue.add("a");
        assert_eq!(queue.next().await, "a");
        queue.add("a");
        assert!(queue.is_empty(), "no other worker may process it");
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
    }

    #[tokio::test(start_paused = true)]
    async fn failures_double_the_delay_until_forgotten() {
        let queue = Queue::new("test");
        let mut delays = Vec::new();
        for _ in 0..3 {
            let before = Instant::now();
            queue.add_rate_limited("a");
            assert_eq!(queue.next().await, "a");
            queue.done(&"a");
            delays.push(before.elapsed().as_millis());
        }
        assert_eq!(delays, [5, 10, 20]);
        queue.forget(&"a");
        assert_eq!(queue.failures(&"a"), 0);
        assert_eq!(backoff(100), BACKOFF_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_delayed_twice_is_returned_once_at_the_earlier_time() {
        let queue = Queue::new("test");
        let start = Instant::now();
        for seconds in [10, 5, 20] {
            queue.add_after("a", Duration::from_secs(seconds));
        }
        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed(), Duration::from_secs(5));
        queue.done(&"a");
        let again = tokio::time::timeout(Duration::from_secs(60), queue.next()).await;
        assert!(again.is_err(), "the later times were merged into the earliest");
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_key_does_not_delay_others() {
        let queue = Queue::new("test");
        queue.add_after("never", Duration::MAX);
        queue.add_after("slow", Duration::from_secs(10));
        queue.add("fast");
        assert_eq!(queue.next().await, "fast");
        let before = Instant::now();
        assert_eq!(queue.next().await, "slow");
        assert_eq!(before.elapsed(), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_key_does_not_wait_for_a_busy_worker_if_two_notifications_merge() {
        let queue = Queue::new("test");
        let (mut first, mut second) = (Box::pin(queue.next()), Box::pin(queue.next()));
        assert_eq!([first.as_mut().now_or_never(), second.as_mut().now_or_never()], [None, None]);
        // One notification for both keys, as when the workers have released the lock on other threads but do not wait yet.
        queue.shared.state.lock().delay("delayed", Instant::now() + Duration::from_secs(1));
        queue.add("long");
        assert_eq!(first.await, "long");
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), second).await, Ok("delayed"));
    }

    #[tokio::test]
    async fn namespaces_take_turns_in_a_fair_queue() {
        let queue = Queue::fair("test");
        let [a1, a2, b1, b2] =
            [("a", "1"), ("a", "2"), ("b", "1"), ("b", "2")].map(|(namespace, name)| Key::new(namespace, name));
        for key in [&a1, &a2, &b1, &b2] {
            queue.add(key.clone());
        }
        assert_eq!(queue.next().await, a1);
        queue.add(a1.clone());
        assert_eq!(queue.next().await, b1);
        queue.done(&a1);
        queue.done(&b1);
        for key in [a2, b2, a1] {
            assert_eq!(queue.next().await, key);
            queue.done(&key);
        }
        assert!(queue.is_empty());
        assert!(queue.shared.state.lock().parked.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_delay_until_the_end_of_the_clock_does_not_panic() {
        let (mut longest, mut step) = (Duration::ZERO, Duration::MAX);
        while !step.is_zero() {
            match (Instant::now() + longest).checked_add(step) {
                Some(_) => longest += step,
                None => step /= 2,
            }
        }
        let queue = Queue::new("test");
        queue.add_after("a", longest);
        assert!(tokio::time::timeout(Duration::from_secs(1), queue.next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_timers_of_deleted_objects_do_not_accumulate() {
        let queue = Queue::new("test");
        (0..2 * LONG_DELAYS_MAX).for_each(|key| queue.add_after(key, Duration::from_secs(2_000_000_000)));
        while let Ok(key) = tokio::time::timeout(2 * BACKOFF_MAX, queue.next()).await {
            queue.done(&key);
        }
        assert_eq!(queue.shared.state.lock().due.len(), LONG_DELAYS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_keeps_queueing_itself_is_slowed_down_without_delaying_others() {
        for queue in [Queue::new("test"), Queue::fair("test")] {
            let (looping, other, start) = (Key::new("a", "looping"), Key::new("a", "other"), Instant::now());
            queue.add_after(looping.clone(), Duration::from_secs(3600));
            queue.add(looping.clone());
            for _ in 0..950 {
                assert_eq!(queue.next().await, looping);
                queue.add(looping.clone());
                queue.done(&looping);
            }
            assert_eq!(start.elapsed(), Duration::from_secs(45));
            queue.add(other.clone());
            for (key, milliseconds) in [(&other, 45_000), (&looping, 45_100), (&looping, 3_600_000)] {
                assert_eq!((&queue.next().await, start.elapsed().as_millis()), (key, milliseconds));
                queue.done(key);
            }
        }
    }
}
