//! Makes the state durable and purges the log that it covers.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::sync::Arc;
use std::time::Duration;

use super::Replica;
use crate::raft::retention::RetentionInput;

/// How long a flush waits until openraft has registered the new snapshot position.
const FLUSH_NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Writes the current state to disk and purges the log that no member needs any more.
    pub(crate) async fn flush(&self) -> Result<(), String> {
        let state = Arc::clone(&self.state);
        let flushed = crate::blocking::run(move || state.flush()).await.map_err(|error| error.to_string())?;
        let flushed = flushed.map_err(|error| error.to_string())?.last_log_id;
        let mut metrics = self.raft.metrics();
        self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
        let noticed = async {
            while metrics.borrow_watched().snapshot < flushed {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        // openraft ignores the trigger while it registers another snapshot. Then the next flush registers this position too.
        let _ = tokio::time::timeout(FLUSH_NOTICE_TIMEOUT, noticed).await;
        self.purge().await
    }

    /// Purges the log as far as it is flushed and no member needs it to catch up.
    pub(crate) async fn purge(&self) -> Result<(), String> {
        let purged = self.log.purged().map_or(0, |id| id.index);
        // Before the position on disk: a repair moves that back, and then needs the log no more.
        let snapshots: Vec<u64> =
            self.checkpoints.needed_from().into_iter().chain(self.receiver.needed_from()).collect();
        let replayed_from = self.receiver.replayed_from().unwrap_or(u64::MAX);
        let on_disk = self.state.flushed().last_log_id;
        let (flushed, followers) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let Some(flushed) = metrics.snapshot.min(on_disk) else { return Ok(()) };
            let heard = |id: &u64| metrics.heartbeat.as_ref().and_then(|heard| *heard.get(id)?);
            let is_live = |id: &u64| heard(id).is_some_and(|at| at.elapsed() < self.retention.silence_max);
            let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.identity.member_id);
            let followers =
                followers.filter(|(id, _)| is_live(id)).map(|(_, matched)| matched.map_or(purged, |id| id.index));
            (flushed.index, followers.chain(snapshots).collect::<Vec<_>>())
        };
        let input = RetentionInput { flushed, followers: &followers, state_bytes: self.state.size_bytes(), purged };
        let upto = self.retention.purge_upto(&input, |bytes| self.log.before_last(bytes)).min(replayed_from);
        if upto <= purged {
            return Ok(());
        }
        self.log.mark_for_purge(upto);
        self.raft.trigger().purge_log(upto).await.map_err(|error| error.to_string())
    }

    /// Removes copies of the state that no transfer uses any more, outgoing and incoming. Blocks.
    pub(crate) fn remove_unused_snapshots(&self) {
        self.checkpoints.remove_idle();
        self.receiver.remove_abandoned();
    }
}
