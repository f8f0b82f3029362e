//! Requests read indexes for linearizable reads. A member that has applied the entry of the index shows everything that was
//! committed when the read arrived.
//!
//! Reads that arrive during a request wait and share the next one. An index is never used for reads that arrived after it was
//! requested: a leader that was paused may have been replaced since (etcd bug 20418).
//!
//! A request needs calls between the members, which cost more than a read. So a busy member waits for [`ReturningClients`].
//!
//! The leader must confirm that no other one was elected before the read arrived. For that it sends heartbeats to a quorum. A follower
//! sends its vote with its request. If the leader has the same vote, and the two members are a quorum, the request is the
//! confirmation ([`confirmed_index`]).

use openraft::{RaftState, ReadPolicy, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use store_client::Error;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::forward;
use super::leadership::Leadership;
use super::log_store::LogStore;
use super::returning::ReturningClients;
use super::state_machine::Raft;
use super::types::{LogId, Membership, TypeConfig, Vote};
use crate::peer::Transport;
use crate::probe::{Bug, planted};

/// Reads that wait for a read index in the queue. Further ones wait for a free slot.
pub(crate) const WAITING_READS_MAX: usize = 16_384;
/// Bounds of the timeout of a request to the leader, and of the leader's heartbeats to a quorum.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const ROUND_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// A read that waits for its index.
pub(crate) type WaitingRead = oneshot::Sender<Result<u64, Error>>;

/// Requests read indexes from the leader.
pub(crate) struct ReadIndexRequester {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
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
        let election_timeout = self.leadership.election_timeout();
        if let Some(leader) = self.leadership.leader() {
            // The request takes one round trip, the leader's current round up to two, and its next round two more.
            // A round trip may take 40% of the election timeout, which is the timeout of a heartbeat (see `settings`).
            let limit = (election_timeout * 5 / 2).clamp(ROUND_TIMEOUT_MIN, ROUND_TIMEOUT_MAX);
            // The vote must be read now, after the reads have arrived: it proves that this member had elected no other leader by then.
            let request = forward::request_read_index(&*self.transport, &leader, self.log.vote(), limit);
            return tokio::select! {
                biased;
                index = request => index,
                () = self.leadership.replaced(leader.id) => Err(Error::NO_LEADER),
            };
        }
        let round = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        match tokio::time::timeout(election_timeout.clamp(ROUND_TIMEOUT_MIN, ROUND_TIMEOUT_MAX), round).await {
            Ok(Ok((read, _))) => Ok(read.index()),
            Ok(Err(_)) => Err(Error::NO_LEADER),
            Err(_) => Err(Error::TIMEOUT),
        }
    }
}

/// The read index for a follower that had `vote` when it sent its request. `None` if heartbeats have to confirm the leadership.
pub(super) async fn confirmed_index(raft: &Raft, follower: u64, vote: Vote) -> Option<u64> {
    let confirm = move |state: &RaftState<TypeConfig>| {
        let committed = *state.local_committed().filter(|_| state.server_state == ServerState::Leader)?;
        let members = state.membership_state.effective().membership();
        let is_confirmed = confirms(follower, vote, *state.vote_ref(), committed, members);
        (is_confirmed || planted(Bug::ConfirmWithoutQuorum)).then_some(committed.index)
    };
    // Not `with_raft_state`, which logs an error whenever the follower has cancelled its request.
    let (sender, confirmed) = oneshot::channel();
    let index = async {
        raft.external_request(move |state| _ = sender.send(confirm(state))).await.ok()?;
        confirmed.await.ok()?
    };
    tokio::time::timeout(ROUND_TIMEOUT_MIN, index).await.ok()?
}

/// True if a follower's vote proves that the leader knows everything that was committed before the follower sent it.
fn confirms(follower: u64, vote: Vote, leader_vote: Vote, committed: LogId, members: &Membership) -> bool {
    let leader = leader_vote.leader_id();
    let is_majority = |voters: &BTreeSet<u64>| {
        2 * voters.iter().filter(|voter| [follower, leader.voted_for].contains(voter)).count() > voters.len()
    };
    // Until a new leader has committed an entry of its own term, it does not know how much its predecessor had committed.
    vote == leader_vote && committed.leader_id.term == leader.term && members.get_joint_config().iter().all(is_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: u64 = 1;
    const TERM: u64 = 7;

    fn confirmed(follower: u64, vote: Vote, committed_term: u64, voters: &[&[u64]]) -> bool {
        let voters = voters.iter().map(|voters| voters.iter().copied().collect()).collect();
        let members = Membership::new_with_defaults(voters, 1..=5);
        let committed = LogId::new_term_index(committed_term, 100);
        confirms(follower, vote, Vote::new_committed(TERM, LEADER), committed, &members)
    }

    #[test]
    fn a_follower_confirms_the_leader_only_if_both_are_a_quorum() {
        let confirmed = |follower, voters| confirmed(follower, Vote::new_committed(TERM, LEADER), TERM, voters);
        assert!(confirmed(2, &[&[1, 2, 3]]));
        assert!(confirmed(2, &[&[1, 2], &[1, 2, 3]]));
        assert!(!confirmed(4, &[&[1, 2, 3]]), "a learner");
        assert!(!confirmed(1, &[&[1, 2, 3]]), "the leader itself");
        assert!(!confirmed(2, &[&[1, 2, 3, 4]]), "half of the voters");
        assert!(!confirmed(2, &[&[1, 2, 3], &[1, 3, 4]]), "a follower that is being replaced");
        assert!(!confirmed(2, &[&[2, 3, 4]]), "a leader that is being removed");
    }

    #[test]
    fn a_follower_confirms_only_the_leader_of_its_vote_after_the_first_commit() {
        let confirmed = |vote, committed_term| confirmed(2, vote, committed_term, &[&[1, 2, 3]]);
        assert!(!confirmed(Vote::new(TERM + 1, 3), TERM), "it has voted for another member");
        assert!(!confirmed(Vote::new_committed(TERM - 1, LEADER), TERM), "its vote is for an earlier term");
        assert!(!confirmed(Vote::new_committed(TERM, LEADER), TERM - 1));
    }
}
