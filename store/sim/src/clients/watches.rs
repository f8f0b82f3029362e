//! Clients that watch all keys, and continue at another member where a watch has ended, or somewhat earlier.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use rand::RngExt;
use rand::rngs::StdRng;
use store_client::{WatchEvent, WatchHandle};
use store_types::etcdserverpb as pb;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Clients, call};
use crate::cluster::Running;
use crate::history::{Received, Watch};

/// A watcher changes to another member after at most this time.
const WATCH_TIME_MAX: Duration = Duration::from_secs(8);
/// Some watches begin up to this number of revisions before the last known one, which may be compacted.
const OLDER_REVISIONS_MAX: i64 = 300;
/// Longest time until a watcher requests progress.
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Opens one watch after another; each begins after the last event of the one before, or earlier.
pub(super) async fn run(clients: Arc<Clients>, watcher: usize, mut random: StdRng, stop: CancellationToken) {
    let mut next = 1;
    while !stop.is_cancelled() {
        if random.random_bool(0.2) {
            next = (next - random.random_range(0..OLDER_REVISIONS_MAX)).max(1);
        }
        let until = Instant::now() + random.random_range(Duration::ZERO..WATCH_TIME_MAX);
        if let Some((member, running)) = clients.choose_member(&mut random) {
            let mut watch = Watch { watcher, member, from: next, received: Vec::new() };
            let progress_interval = random.random_range(Duration::from_millis(5)..PROGRESS_INTERVAL_MAX);
            follow(&running, &mut watch, &mut next, until, progress_interval, &stop).await;
            clients.history.watches.lock().push(watch);
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(0..100))).await;
    }
}

/// Opens a watch on all keys from a revision on.
pub(crate) async fn open(running: &Running, from: i64) -> Option<WatchHandle> {
    let everything = Bytes::from_static(&[0]);
    let request = pb::WatchCreateRequest {
        key: everything.clone(),
        range_end: everything,
        start_revision: from,
        ..Default::default()
    };
    call(running, running.store.watch(request)).await.ok()
}

/// Receives messages until the watch or the member ends, or until a time.
async fn follow(
    running: &Running,
    watch: &mut Watch,
    next: &mut i64,
    until: Instant,
    progress_interval: Duration,
    stop: &CancellationToken,
) {
    let Some(mut events) = open(running, *next).await else { return };
    loop {
        let event = tokio::select! {
            biased;
            () = running.process.killed() => return,
            () = stop.cancelled() => return,
            () = tokio::time::sleep_until(until) => return,
            event = running.process.run(events.next()) => event,
            () = tokio::time::sleep(progress_interval) => {
                events.request_progress();
                // The events that the server sends meanwhile must come before the notification.
                tokio::time::sleep(progress_interval / 2).await;
                continue;
            }
        };
        match event {
            Some(event) => {
                if !receive(watch, next, event) {
                    return;
                }
            }
            None => return,
        }
    }
}

/// Records a message; false if it was the last one.
pub(crate) fn receive(watch: &mut Watch, next: &mut i64, event: WatchEvent) -> bool {
    match event {
        WatchEvent::Created { .. } => {}
        WatchEvent::Events { events, .. } => {
            let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
            *next = last + 1;
            watch.received.push(Received::Events(events.to_vec()));
        }
        WatchEvent::Progress { revision } => {
            *next = revision + 1;
            watch.received.push(Received::Progress(revision));
        }
        WatchEvent::Canceled { compact_revision, .. } => {
            if compact_revision > 0 {
                *next = compact_revision;
                watch.received.push(Received::Compacted(compact_revision));
            }
            return false;
        }
    }
    true
}
