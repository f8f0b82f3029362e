//! Triggers the heartbeats of a leader.
//!
//! openraft has one setting for the interval of heartbeats and for their timeout. A leader whose followers need longer than the interval
//! to respond would lose its quorum. So that setting is only the timeout here (`settings.rs`), and this task keeps the interval.
//! Only one heartbeat per follower is in flight, so a lost one delays the next by that timeout.

use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::leadership::Leadership;
use super::state_machine::Raft;

/// Runs until `stop`, or until consensus ends.
pub(super) async fn run(
    raft: Raft,
    leadership: Leadership,
    heartbeat_interval: Duration,
    stop: CancellationToken,
) -> Result<(), std::convert::Infallible> {
    let mut ticks = interval(heartbeat_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        if leadership.is_leader() && raft.trigger().heartbeat().await.is_err() {
            // Consensus has ended, and its own task reports why.
            return Ok(());
        }
    }
}
