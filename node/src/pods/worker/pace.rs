//! Slows down a worker that keeps writing the status of its pod.
//!
//! A worker restores a status that another client has changed. If that client does the same, as a second agent with the same node name
//! does, both would write as fast as the store allows.

use std::time::Duration;
use tokio::time::Instant;

/// Time between two writes after the burst. It is also the longest delay.
const INTERVAL: Duration = Duration::from_secs(1);
/// Writes that cause no delay. One more is allowed after each [`INTERVAL`].
const BURST: u32 = 20;

/// A token bucket for the status writes of one pod.
#[derive(Default)]
pub(super) struct Pace {
    /// The time at which the bucket is full again.
    full_at: Option<Instant>,
    has_warned: bool,
}

impl Pace {
    pub(super) fn count_write(&mut self, pod: &str) {
        let now = Instant::now();
        self.full_at = Some(self.full_at.unwrap_or(now).clamp(now, now + BURST * INTERVAL) + INTERVAL);
        if self.delay().is_some() && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                pod,
                "the pod's status changes very often; check that no other agent has the name of its node"
            );
        }
    }

    /// The time to wait before the next change of the pod is handled.
    pub(super) fn delay(&self) -> Option<Duration> {
        self.full_at?.checked_duration_since(Instant::now() + BURST * INTERVAL)
    }
}
