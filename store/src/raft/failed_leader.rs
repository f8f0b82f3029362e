//! Elects a new leader soon after the process of the old one has ended.
//!
//! Members grant no vote while the leader could still hold its lease, so an election normally begins one to two election timeouts
//! after the leader's last message. But the machine of a killed process refuses connections at once. A member that hears nothing from
//! the leader and is refused gives up the rest of the lease and asks for pre-votes. The others grant them only if they came to the same
//! conclusion: a member that merely lost its own connection cannot replace a leader that works.

use openraft::raft::TransferLeaderRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::leadership::Leadership;
use super::replica::Replica;
use super::state_machine::Raft;
use super::types::Vote;
use crate::peer::{Target, Transport};

/// Heartbeats that must be missing before the leader's machine is asked for a connection.
const MISSING_HEARTBEATS_MIN: u32 = 3;

/// Watches the leader while this member is a follower.
pub(crate) struct FailedLeaderWatch {
    pub(crate) raft: Raft,
    pub(crate) leadership: Leadership,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) heartbeat_interval: Duration,
}

/// A leader from which this member hears nothing.
pub(super) struct SilentLeader {
    pub(super) target: Target,
    pub(super) vote: Vote,
    /// Position of this member among the voters that are left, and their number.
    pub(super) position: (usize, usize),
}

impl FailedLeaderWatch {
    /// Runs until `stop`, or until consensus ends.
    pub(crate) async fn run(
        self,
        replica: Arc<Replica>,
        stop: CancellationToken,
    ) -> Result<(), std::convert::Infallible> {
        let mut ticks = interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut rejections = 0;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = ticks.tick() => {}
            }
            let silent = self.leadership.silent_leader(self.heartbeat_interval * MISSING_HEARTBEATS_MIN);
            let rejected = match &silent {
                Some(leader) => self.transport.is_refused(&leader.target, self.heartbeat_interval).await,
                None => false,
            };
            let Some(leader) = silent.filter(|_| rejected) else {
                rejections = 0;
                continue;
            };
            let (position, voters) = leader.position;
            // One after the other, so that they do not compete. A member whose log is too old does not stop the next one.
            let is_next = rejections % voters == position;
            rejections += 1;
            if rejections == 1 {
                tracing::info!(leader = %leader.target, "the leader's process has ended: electing another one");
            }
            if self.replace(leader, is_next, &replica).await.is_err() {
                // Consensus has ended, and its own task reports why.
                return Ok(());
            }
        }
    }

    async fn replace(
        &self,
        leader: SilentLeader,
        is_next: bool,
        replica: &Replica,
    ) -> Result<(), openraft::errors::Fatal<super::types::TypeConfig>> {
        // For a member other than the named successor, this only ends the lease.
        let end_lease = TransferLeaderRequest::new(leader.vote, leader.target.id, None);
        drop(self.raft.handle_transfer_leader(end_lease).await?);
        // openraft starts a triggered election even while elections are disabled.
        if is_next && replica.may_campaign() { self.raft.trigger().elect(true).await } else { Ok(()) }
    }
}
