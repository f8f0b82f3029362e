//! Background maintenance: flush the state, purge the log, delete compacted rows, compact by age or by number.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use store_types::Operation;
use store_types::etcdserverpb::CompactionRequest;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};
use tokio_util::sync::CancellationToken;

use crate::raft::Replica;

/// How often the size of the log is checked.
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The state is flushed this often even if the log grows slowly, so that a restart has little to replay.
const FLUSH_INTERVAL: Duration = Duration::from_secs(300);
/// A flush is also due when the log after the flushed state takes this many times `flush_log_bytes` on disk. Every write takes
/// whole blocks of 4 KiB, so small writes that are synced one by one fill the disk long before they add up to `flush_log_bytes`. With
/// a lower factor, they would cause a flush every few seconds.
const DISK_BYTES_FACTOR: u64 = 4;
/// Pause after a flush failed, as on a full disk.
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Pause between two steps of a sweep: writes and reads go first.
const SWEEP_PAUSE: Duration = Duration::from_millis(2);
/// Samples of (time, revision) in one retention period of the automatic compaction.
const RETENTION_SAMPLES: u32 = 10;
/// Shortest time between two samples.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Flushes the state when the log has grown enough, and purges the log that the flush covers. Also writes the committed index
/// of an idle member.
pub(crate) async fn flush(replica: Arc<Replica>, log_bytes: u64, stop: CancellationToken) -> Result<(), Infallible> {
    let mut ticks = interval(FLUSH_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut flushed_bytes, mut flushed_at) = (replica.log().appended_bytes(), Instant::now());
    let mut failed_at: Option<Instant> = None;
    let mut previous_bytes = flushed_bytes;
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        let measured = Arc::clone(&replica);
        let measured = crate::blocking::run(move || {
            measured.state().measure();
            measured.remove_unused_snapshots();
        });
        if measured.await.is_err() {
            return Ok(());
        }
        let (bytes, now) = (replica.log().appended_bytes(), Instant::now());
        let is_idle = std::mem::replace(&mut previous_bytes, bytes) == bytes;
        // The only voter needs no record: all entries in its log are committed.
        if is_idle && !replica.leadership().is_alone_and_ready() {
            replica.log().write_committed();
        }
        let due = bytes - flushed_bytes >= log_bytes
            || (bytes > flushed_bytes && flushed_at.elapsed() >= FLUSH_INTERVAL)
            || has_unflushed(&replica, log_bytes.saturating_mul(DISK_BYTES_FACTOR));
        if !due || failed_at.is_some_and(|at| at.elapsed() < FLUSH_RETRY_INTERVAL) {
            // Followers may have caught up since the last flush.
            if let Err(error) = replica.purge().await {
                tracing::debug!(error, "failed to purge the log");
            }
            continue;
        }
        match replica.flush().await {
            Ok(()) => (flushed_bytes, flushed_at, failed_at) = (bytes, now, None),
            Err(error) => {
                tracing::warn!(error, "failed to flush the state; retrying");
                failed_at = Some(now);
            }
        }
    }
}

/// True if the log holds more than `disk_bytes` after the flushed state, and a flush would change that.
fn has_unflushed(replica: &Replica, disk_bytes: u64) -> bool {
    let flushed = replica.state().flushed().last_log_id.map_or(0, |id| id.index);
    replica.log().before_last(disk_bytes).min(replica.state().applied_index()) > flushed
}

/// Deletes the rows that compactions made unreachable, a step at a time.
pub(crate) async fn sweep(replica: Arc<Replica>, stop: CancellationToken) -> std::io::Result<()> {
    let state = replica.state();
    let mut compactions = state.compactions();
    loop {
        let count = *compactions.borrow_and_update();
        loop {
            let stepping = Arc::clone(state);
            let done = crate::blocking::run(move || stepping.sweep()).await.map_err(std::io::Error::other)??;
            if done {
                break;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(SWEEP_PAUSE) => {}
            }
        }
        state.publish_swept(count);
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            changed = compactions.changed() => if changed.is_err() { return Ok(()) },
        }
    }
}

/// Compacts all but the last `keep` revisions at an interval, while this member leads.
pub(crate) async fn compact_by_count(
    replica: Arc<Replica>,
    keep: i64,
    every: Duration,
    stop: CancellationToken,
) -> Result<(), Infallible> {
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        if replica.leadership().ready_term().is_some() {
            compact_to(&replica, replica.state().revision().saturating_sub(keep)).await;
        }
    }
}

/// Compacts revisions older than `retention`, while this member leads. A new leader first waits for a whole period.
pub(crate) async fn compact_by_age(
    replica: Arc<Replica>,
    retention: Duration,
    stop: CancellationToken,
) -> Result<(), Infallible> {
    let mut ticks = interval((retention / RETENTION_SAMPLES).max(SAMPLE_INTERVAL_MIN));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples: VecDeque<(Instant, i64)> = VecDeque::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        if replica.leadership().ready_term().is_none() {
            samples.clear();
            continue;
        }
        let (now, revision) = (Instant::now(), replica.state().revision());
        samples.push_back((now, revision));
        let mut due = None;
        while let Some((_, revision)) = samples.pop_front_if(|(at, _)| now.duration_since(*at) >= retention) {
            due = Some(revision);
        }
        if let Some(revision) = due {
            compact_to(&replica, revision).await;
        }
    }
}

/// Compacts, unless `revision` is compacted already.
async fn compact_to(replica: &Replica, revision: i64) {
    if revision <= replica.state().compacted_revision() {
        return;
    }
    let request = CompactionRequest { revision, physical: false };
    match replica.propose_as_leader(Operation::Compact(request)).await {
        Ok(_) => tracing::debug!(revision, "compacted automatically"),
        Err(error) => tracing::debug!(revision, %error, "not compacted automatically"),
    }
}
