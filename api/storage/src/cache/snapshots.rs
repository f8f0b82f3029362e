//! Snapshots that watches read their initial events from, released if the client is too slow.
//!
//! A snapshot keeps replaced and deleted objects in memory. A watch is not polled while its client does not read, so it
//! cannot release the snapshot itself; the cache does, and the watch then ends with an error when it is polled again.

use crate::stored::Stored;
use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// A snapshot is released when its client lags this far behind [`READ_BYTES_PER_SECOND_MIN`]. kube-apiserver ends a list
/// after the same time.
const LAG_MAX: Duration = Duration::from_secs(60);
/// Minimum rate at which a client has to read the initial events.
const READ_BYTES_PER_SECOND_MIN: usize = 16 * 1024;
/// Limit for the objects that may be replaced or deleted while a snapshot is held for longer than [`LAG_MAX`]. Without it, clients
/// that read at the minimum rate could keep any number of old versions.
///
/// For a larger resource the limit is the length of all its objects. A client that reads faster than objects are written stays
/// below that, however long its initial events take.
const REPLACED_BYTES_MAX: u64 = 64 << 20;
/// Time between two checks for slow clients.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

type Map = OrdMap<Bytes, Arc<Stored>>;

/// The objects of one snapshot, until it is released.
pub(crate) struct HeldSnapshot(Mutex<Held>);

struct Held {
    objects: Option<Map>,
    /// The time until which the client has read fast enough. Each delivery moves it forward, at most [`LAG_MAX`] into the
    /// future: large objects and the buffers of the connection are delivered at once, and then take long to read.
    on_time_until: Instant,
    taken: Instant,
    /// [`Snapshots::replaced_bytes`] when the snapshot was taken.
    replaced_bytes: u64,
}

impl HeldSnapshot {
    /// The objects; `None` after the release.
    pub(crate) fn objects(&self) -> Option<Map> {
        self.0.lock().objects.clone()
    }

    /// Records that the client has taken this much of the initial events.
    pub(crate) fn delivered(&self, bytes: usize) {
        let time = Duration::from_secs_f64(bytes as f64 / READ_BYTES_PER_SECOND_MIN as f64);
        let mut held = self.0.lock();
        held.on_time_until = (held.on_time_until + time).min(Instant::now() + LAG_MAX);
    }

    fn release_if_slow(&self, now: Instant, replaced_bytes: u64, replaced_bytes_max: u64) -> Option<Map> {
        let mut held = self.0.lock();
        let keeps_much = replaced_bytes - held.replaced_bytes > replaced_bytes_max;
        let since = if keeps_much { held.taken } else { held.on_time_until };
        if now.duration_since(since) < LAG_MAX { None } else { held.objects.take() }
    }
}

/// The snapshots that watches of one resource hold.
pub(crate) struct Snapshots {
    held: Vec<Weak<HeldSnapshot>>,
    checked: Instant,
    /// Total length of all versions that have left the cache.
    replaced_bytes: u64,
}

impl Snapshots {
    pub(crate) fn new() -> Self {
        Self { held: Vec::new(), checked: Instant::now(), replaced_bytes: 0 }
    }

    /// Counts a version that has left the cache, and that snapshots may keep.
    pub(crate) fn count_replaced(&mut self, object: &Stored) {
        self.replaced_bytes += object.json_bytes_max() as u64;
    }

    pub(crate) fn hold(&mut self, objects: Map) -> Arc<HeldSnapshot> {
        let now = Instant::now();
        let held = Held { objects: Some(objects), on_time_until: now, taken: now, replaced_bytes: self.replaced_bytes };
        let held = Arc::new(HeldSnapshot(Mutex::new(held)));
        self.held.push(Arc::downgrade(&held));
        held
    }

    /// Releases the snapshots of slow clients, at most once per [`CHECK_INTERVAL`]. The caller drops them after it has
    /// released its locks, because that can take long. `cached_bytes` is the length of all current objects.
    pub(crate) fn release_slow(&mut self, now: Instant, cached_bytes: usize) -> Vec<Map> {
        if now.duration_since(self.checked) < CHECK_INTERVAL {
            return Vec::new();
        }
        self.checked = now;
        let replaced_bytes_max = REPLACED_BYTES_MAX.max(cached_bytes as u64);
        let mut released = Vec::new();
        self.held.retain(|held| {
            let Some(held) = held.upgrade() else { return false };
            released.extend(held.release_if_slow(now, self.replaced_bytes, replaced_bytes_max));
            true
        });
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_takes_long_for_large_objects_keeps_its_snapshot_while_it_reads() {
        let mut snapshots = Snapshots::new();
        let held = snapshots.hold(Map::new());
        for _ in 0..10 {
            held.delivered(100 * READ_BYTES_PER_SECOND_MIN);
            tokio::time::advance(Duration::from_secs(90)).await;
            snapshots.release_slow(Instant::now(), 0);
            assert!(held.objects().is_some());
        }
        tokio::time::advance(LAG_MAX).await;
        snapshots.release_slow(Instant::now(), 0);
        assert!(held.objects().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_of_a_large_resource_keeps_its_snapshot_until_as_much_is_replaced_as_the_cache_has() {
        const CACHED_BYTES: usize = 1 << 30;
        let mut snapshots = Snapshots::new();
        let held = snapshots.hold(Map::new());
        for (replaced_bytes, is_kept) in [(CACHED_BYTES, true), (CACHED_BYTES + 1, false)] {
            snapshots.replaced_bytes = replaced_bytes as u64;
            held.delivered(CACHED_BYTES / 4);
            tokio::time::advance(LAG_MAX).await;
            snapshots.release_slow(Instant::now(), CACHED_BYTES);
            assert_eq!(held.objects().is_some(), is_kept);
        }
    }
}
