//! The memory of the events that a watch has taken, while they wait for a turn, a conversion or the client.

use crate::http::body::Kept;
use api_storage::{Watch, WatchItem};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

/// Events from the cache count only if they have an object of at least this length. The others add up to about 64 KiB per batch.
const COUNTED_BYTES_MIN: usize = 16 * 1024;

/// Counts as memory of the connection. It is 0 while the watch waits for events.
#[derive(Default)]
pub(super) struct WatchMemory(Mutex<Batch>);

#[derive(Default)]
struct Batch {
    /// See [`Watch::unshared_bytes`].
    unshared_bytes: usize,
    /// Large events. They are measured on demand, because the share of this watch grows when the cache or other watches drop them.
    large: Vec<Weak<WatchItem>>,
}

impl WatchMemory {
    pub(super) fn new(watch: &Watch) -> Self {
        Self(Mutex::new(Batch { unshared_bytes: watch.unshared_bytes(), large: Vec::new() }))
    }

    /// Calls [`Watch::poll_batch`], and counts the result instead of the previous batch.
    pub(super) fn poll_batch(
        &self,
        watch: &mut Watch,
        cx: &mut Context<'_>,
        items: &mut Vec<Arc<WatchItem>>,
    ) -> Poll<bool> {
        let polled = watch.poll_batch(cx, items);
        *self.0.lock() = Batch { unshared_bytes: watch.unshared_bytes(), large: large_events(items) };
        polled
    }

    /// Replaces the counted events, after they were converted or some of them were sent.
    pub(super) fn set_events(&self, items: &[Arc<WatchItem>]) {
        self.0.lock().large = large_events(items);
    }
}

impl Kept for WatchMemory {
    fn kept_bytes(&self) -> usize {
        let share = |item: &Weak<WatchItem>| {
            let owners = item.strong_count().max(1);
            item.upgrade().map_or(0, |item| item.kept_bytes() / owners)
        };
        let batch = self.0.lock();
        // The maximum, not the sum: both numbers include the events from the store's history.
        batch.large.iter().map(share).sum::<usize>().max(batch.unshared_bytes)
    }
}

fn large_events(items: &[Arc<WatchItem>]) -> Vec<Weak<WatchItem>> {
    items.iter().filter(|item| is_large(item)).map(Arc::downgrade).collect()
}

fn is_large(item: &WatchItem) -> bool {
    item.object().into_iter().chain(item.previous()).any(|state| state.json_bytes_max() >= COUNTED_BYTES_MIN)
}
