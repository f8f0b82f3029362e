//! Requests read indexes for linearizable reads. A member that has applied the entry of the index shows everything that was
//! committed when the read arrived.
//!
//! Reads that arrive during a request wait and share the next one. An index is never used for reads that arrived after it was
//! requested: a leader that was paused may have been replaced since (etcd bug 20418).
//!
//! A request needs calls between the members, which cost more than a read. While many reads wait together, requests are therefore spaced
//! out ([`Pace`]), so that more reads share each one.

use openraft::ReadPolicy;
use std::sync::Arc;
use std::time::Duration;
use store_client::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::forward;
use super::leadership::Leadership;
use super::state_machine::Raft;
use crate::peer::Transport;
use crate::probe::{Bug, planted};

/// Reads that wait for a read index in the queue. Further ones wait for a free slot.
pub(crate) const WAITING_READS_MAX: usize = 16_384;
/// Timeout of a request to the leader, and of the leader's heartbeats to a quorum.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// A member is busy for [`BUSY_TIME`] after this many reads have shared a request.
const BUSY_READS: usize = 32;
const BUSY_TIME: Duration = Duration::from_millis(100);
/// Time between the beginnings of two requests of a busy member, at least; tokio rounds timers up. The reads of followers and the
/// renewals of leases wait for a busy leader too.
const BUSY_INTERVAL: Duration = Duration::from_millis(1);

/// A read that waits for its index.
pub(crate) type WaitingRead = oneshot::Sender<Result<u64, Error>>;

/// Requests read indexes from the leader.
pub(crate) struct ReadIndexRequester {
    pub(crate) raft: Raft,
    pub(crate) leadership: Leadership,
    pub(crate) transport: Arc<dyn Transport>,
}

impl ReadIndexRequester {
    /// Serves the queue until `stop`.
    pub(crate) async fn run(
        self,
        mut queue: mpsc::Receiver<WaitingRead>,
        stop: CancellationToken,
    ) -> Result<(), std::convert::Infallible> {
        let mut batch = Vec::new();
        let mut pace = Pace::default();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                count = queue.recv_many(&mut batch, WAITING_READS_MAX) => if count == 0 { return Ok(()) },
            }
            pace.begin_request(batch.len());
            let reply = tokio::select! {
                biased;
                () = stop.cancelled() => Err(Error::STOPPED),
                reply = self.request() => reply,
            };
            if planted(Bug::ReuseReadIndex) {
                batch.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            }
            for waiting in batch.drain(..) {
                // Sending fails if the client has left.
                let _ = waiting.send(reply.clone());
            }
            pace.wait().await;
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

/// Decides when the next read index may be requested.
#[derive(Default)]
struct Pace {
    busy_until: Option<Instant>,
    next: Option<Instant>,
}

impl Pace {
    /// Records that a request for this number of reads begins now.
    fn begin_request(&mut self, reads: usize) {
        let now = Instant::now();
        if reads >= BUSY_READS {
            self.busy_until = Some(now + BUSY_TIME);
        }
        self.next = self.busy_until.filter(|until| now < *until).map(|_| now + BUSY_INTERVAL);
    }

    async fn wait(&self) {
        if let Some(next) = self.next {
            tokio::time::sleep_until(next).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pause_after(pace: &mut Pace, reads: usize) -> Duration {
        let started = Instant::now();
        pace.begin_request(reads);
        pace.wait().await;
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_spaced_out_only_while_many_reads_wait() {
        let mut pace = Pace::default();
        assert_eq!(pause_after(&mut pace, BUSY_READS - 1).await, Duration::ZERO);
        assert_eq!(pause_after(&mut pace, BUSY_READS).await, BUSY_INTERVAL);
        assert_eq!(pause_after(&mut pace, 1).await, BUSY_INTERVAL);
        tokio::time::advance(BUSY_TIME).await;
        assert_eq!(pause_after(&mut pace, 1).await, Duration::ZERO);
    }
}
