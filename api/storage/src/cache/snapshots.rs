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

    fn release_if_slow(&self, now: Instant) -> Option<Map> {
        let mut held = self.0.lock();
        if now.duration_since(held.on_time_until) < LAG_MAX { None } else { held.objects.take() }
    }
}

/// The snapshots that watches of one resource hold.
pub(crate) struct Snapshots {
    held: Vec<Weak<HeldSnapshot>>,
    checked: Instant,
}

impl Snapshots {
    pub(crate) fn new() -> Self {
        Self { held: Vec::new(), checked: Instant::now() }
    }

    pub(crate) fn hold(&mut self, objects: Map) -> Arc<HeldSnapshot> {
        let held = Held { objects: Some(objects), on_time_until: Instant::now() };
        let held = Arc::new(HeldSnapshot(Mutex::new(held)));
        self.held.push(Arc::downgrade(&held));
        held
    }

    /// Releases the snapshots of slow clients, at most once per [`CHECK_INTERVAL`]. The caller drops them after it has
    /// released its locks, because that can take long.
    pub(crate) fn release_slow(&mut self, now: Instant) -> Vec<Map> {
        if now.duration_since(self.checked) < CHECK_INTERVAL {
            return Vec::new();
        }
        self.checked = now;
        let mut released = Vec::new();
        self.held.retain(|held| {
            let Some(held) = held.upgrade() else { return false };
            released.extend(held.release_if_slow(now));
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
            snapshots.release_slow(Instant::now());
            assert!(held.objects().is_some());
        }
        tokio::time::advance(LAG_MAX).await;
        snapshots.release_slow(Instant::now());
        assert!(held.objects().is_none());
    }
}
