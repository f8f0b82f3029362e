//! The memory of the events that a watch has taken, while they wait for a turn, a conversion or the client.

use crate::http::body::Kept;
use crate::registry::kept::sampled_sum;
use api_storage::{Watch, WatchItem};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

/// Events with an object of at least this length always count.
const LARGE_BYTES_MIN: usize = 16 * 1024;
/// Smaller events count once they wait, or if their total in a batch exceeds this, as when a lease deletes many objects in one revision.
/// Most batches are sent at once, and counting them would slow down every event.
const UNCOUNTED_BYTES_MAX: usize = 128 * 1024;
/// Sample size for the memory of a batch, separately for its small and large events. Measuring all events is too slow with
/// 100,000 watches.
const MEASURED_EVENTS_MAX: usize = 8;

/// Counts as memory of the connection. It is 0 while the watch waits for events.
#[derive(Default)]
pub(super) struct WatchMemory(Mutex<Batch>);

#[derive(Default)]
struct Batch {
    /// See [`Watch::unshared_bytes`].
    unshared_bytes: usize,
    /// Large events. They are measured on demand, because the share of this watch grows when the cache or other watches drop them.
    large: Vec<Weak<WatchItem>>,
    /// The other events, if they wait or exceed [`UNCOUNTED_BYTES_MAX`].
    small: Vec<Weak<WatchItem>>,
    /// Number of the [`Watch::withheld`] events that were added. Adding all of them again at each poll would take quadratic time.
    withheld: usize,
}

impl Batch {
    fn new(unshared_bytes: usize) -> Self {
        Self { unshared_bytes, ..Self::default() }
    }

    /// Adds the large events, and the small ones if their total exceeds `uncounted_bytes_max`.
    fn add(&mut self, items: &[Arc<WatchItem>], uncounted_bytes_max: usize) {
        let mut small_bytes = 0;
        for item in items {
            match object_bytes(item) {
                LARGE_BYTES_MIN.. => self.large.push(Arc::downgrade(item)),
                bytes => small_bytes += bytes,
            }
        }
        if small_bytes > uncounted_bytes_max {
            self.add_small(items);
        }
    }

    /// Adds the small events, unless they were added with their batch or after an earlier frame.
    fn add_small_once(&mut self, unsent: &[Arc<WatchItem>]) {
        if self.small.is_empty() {
            self.add_small(unsent);
        }
    }

    fn add_small(&mut self, items: &[Arc<WatchItem>]) {
        self.small.extend(items.iter().filter(|item| !is_large(item)).map(Arc::downgrade));
    }

    /// Estimates the memory of the batch. `share` measures the part of one event that counts for this watch.
    fn estimate_bytes(&self, share: impl Fn(&Weak<WatchItem>) -> usize) -> usize {
        // The watch and this batch each have a reference to every event.
        let estimate =
            |items: &[Weak<WatchItem>]| sampled_sum(items, MEASURED_EVENTS_MAX, &share) + 2 * size_of_val(items);
        // The maximum, not the sum: both numbers include the events from the store's history.
        (estimate(&self.large) + estimate(&self.small)).max(self.unshared_bytes)
    }
}

impl WatchMemory {
    pub(super) fn new(watch: &Watch) -> Self {
        Self(Mutex::new(Batch::new(watch.unshared_bytes())))
    }

    /// Calls [`Watch::poll_batch`], and counts the result instead of the previous batch.
    pub(super) fn poll_batch(
        &self,
        watch: &mut Watch,
        cx: &mut Context<'_>,
        items: &mut Vec<Arc<WatchItem>>,
    ) -> Poll<bool> {
        let polled = watch.poll_batch(cx, items);
        let mut batch = self.0.lock();
        let withheld = watch.withheld();
        if batch.withheld == 0 || withheld.len() < batch.withheld {
            *batch = Batch::default();
        }
        let start = std::mem::replace(&mut batch.withheld, withheld.len());
        if withheld.is_empty() {
            batch.add(items, UNCOUNTED_BYTES_MAX);
        } else {
            batch.add(&withheld[start..], 0);
        }
        batch.unshared_bytes = watch.unshared_bytes();
        polled
    }

    /// Replaces the counted events, after they were converted.
    pub(super) fn set_events(&self, items: &[Arc<WatchItem>]) {
        let mut batch = self.0.lock();
        *batch = Batch::new(batch.unshared_bytes);
        batch.add(items, UNCOUNTED_BYTES_MAX);
    }

    /// Also counts the small ones among the unsent events of the batch, before they wait for a turn or a conversion.
    pub(super) fn count_small(&self, unsent: &[Arc<WatchItem>]) {
        self.0.lock().add_small_once(unsent);
    }

    /// Counts the rest of the batch, including its small events, after a frame was sent.
    pub(super) fn set_unsent(&self, rest: &[Arc<WatchItem>]) {
        let mut batch = self.0.lock();
        batch.large = rest.iter().filter(|item| is_large(item)).map(Arc::downgrade).collect();
        let sent = batch.small.len().saturating_sub(rest.len() - batch.large.len());
        batch.small.drain(..sent);
        batch.add_small_once(rest);
    }
}

impl Kept for WatchMemory {
    fn kept_bytes(&self) -> usize {
        let share = |item: &Weak<WatchItem>| {
            let owners = item.strong_count().max(1);
            item.upgrade().map_or(0, |item| item.kept_bytes() / owners)
        };
        self.0.lock().estimate_bytes(share)
    }
}

fn is_large(item: &WatchItem) -> bool {
    object_bytes(item) >= LARGE_BYTES_MIN
}

/// The length of the larger state of an event.
fn object_bytes(item: &WatchItem) -> usize {
    item.object().into_iter().chain(item.previous()).map(|state| state.json_bytes_max()).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn few_large_events_are_measured_and_the_references_to_all_count() {
        let (batch, measured) =
            (Batch { large: (0..250).map(|_| Weak::new()).collect(), ..Batch::default() }, Cell::new(0));
        let bytes = batch.estimate_bytes(|_| {
            measured.update(|count| count + 1);
            0
        });
        assert_eq!((bytes, measured.get()), (250 * 16, MEASURED_EVENTS_MAX));
    }
}
