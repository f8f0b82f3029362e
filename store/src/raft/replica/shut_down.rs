//! Stops a member: transfers the leadership, stops consensus, flushes the state and closes the log.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::sync::Arc;
use std::time::Duration;

use super::Replica;

/// How long a stopping leader waits until another member leads.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

impl Replica {
    /// Transfers the leadership to the most up-to-date follower that responds, to save an election timeout.
    pub(crate) async fn transfer_leadership(&self) {
        let own = self.identity.member_id;
        let successor = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
            let followers = metrics.replication.iter().flatten();
            let candidates = followers.filter(|(id, matched)| **id != own && matched.is_some() && voters.contains(id));
            let best = candidates.max_by_key(|&(id, matched)| {
                let heard = metrics.heartbeat.as_ref().and_then(|heard| *heard.get(id)?);
                let responds = heard.is_some_and(|at| at.elapsed() < self.retention.silence_max);
                // Without writes all logs are equal. The follower that responded last then wins.
                (responds, *matched, heard.map(|at| *at))
            });
            best.map(|(id, _)| *id)
        };
        let Some(successor) = successor else { return };
        if self.raft.trigger().transfer_leader(successor).await.is_err() {
            return;
        }
        if tokio::time::timeout(TRANSFER_TIMEOUT, self.leadership.replaced(own)).await.is_err() {
            tracing::info!("no other member took over the leadership in time");
        }
    }

    /// Transfers the leadership, stops consensus, makes the state durable and closes the log.
    pub(crate) async fn shut_down(&self) {
        self.transfer_leadership().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "consensus did not end cleanly");
        }
        let (state, log) = (Arc::clone(&self.state), self.log.clone());
        let closed = crate::blocking::run(move || {
            if let Err(error) = state.generation().flush() {
                tracing::warn!(%error, "the state was not flushed; the next start replays the log");
            }
            state.backend().close();
            log.close();
        });
        if closed.await.is_err() {
            tracing::warn!("closing the log was cut short");
        }
    }
}
