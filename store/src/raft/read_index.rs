//! Requests read indexes for linearizable reads. A member that has applied the entry of the index shows everything that was
//! committed when the read arrived.
//!
//! Reads that arrive during a request wait and share the next one. An index is never used for reads that arrived after it was
//! requested: a leader that was paused may have been replaced since (etcd bug 20418).
//!
//! A request needs calls between the members, which cost more than a read. So a busy member waits for [`ReturningClients`].

use openraft::ReadPolicy;
use std::sync::Arc;
use std::time::Duration;
use store_client::Error;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::forward;
use super::leadership::Leadership;
use super::returning::ReturningClients;
use super::state_machine::Raft;
use crate::peer::Transport;
use crate::probe::{Bug, planted};

/// Reads that wait for a read index in the queue. Further ones wait for a free slot.
pub(crate) const WAITING_READS_MAX: usize = 16_384;
/// Timeout of a request to the leader, and of the leader's heartbeats to a quorum.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// A read that waits for its index.
pub(crate) type WaitingRead = oneshot::Sender<Result<u64, Error>>;

/// Requests read indexes from the leader.
pub(crate) struct ReadIndexRequester {
    pub(crate) raft: Raft,
    pub(crate) leadership: Leadership,
    pub(crate) transport: Arc<dyn Transport>,
    pub(super) returning: Arc<ReturningClients>,
}

impl ReadIndexRequester {
    /// Serves the queue until `stop`.
    pub(crate) async fn run(
        self,
        mut queue: mpsc::Receiver<WaitingRead>,
        stop: CancellationToken,
    ) -> Result<(), std::convert::Infallible> {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                count = queue.recv_many(&mut batch, WAITING_READS_MAX) => if count == 0 { return Ok(()) },
            }
            self.returning.wait().await;
            // No read may join the batch after this, because the request begins.
            batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(WAITING_READS_MAX));
            let reply = tokio::select! {
                biased;
                () = stop.cancelled() => Err(Error::STOPPED),
                reply = self.request() => reply,
            };
            if planted(Bug::ReuseReadIndex) {
                batch.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            }
            self.returning.expect(batch.len());
            for waiting in batch.drain(..) {
                // Sending fails if the client has left.
                let _ = waiting.send(reply.clone());
            }
        }
    }

    async fn request(&self) -> Result<u64, Error> {
        if let Some(leader) = self.leadership.leader() {
            return forward::request_read_index(&*self.transport, &leader, ROUND_TIMEOUT).await;
        }
        let round = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        match tokio::time::timeout(ROUND_TIMEOUT, round).await {
            Ok(Ok((read, _))) => Ok(read.index()),
            Ok(Err(_)) => Err(Error::NO_LEADER),
            Err(_) => Err(Error::TIMEOUT),
        }
    }
}
