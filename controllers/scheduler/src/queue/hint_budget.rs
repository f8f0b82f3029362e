//! Limits the time in which plugins select the pods that an event may help.
//!
//! Users choose the number and the size of pods and the rate of events, and all informers wait meanwhile. Without time left, the
//! remaining pods are retried without asking the plugins.

use std::time::Duration;
use tokio::time::Instant;

/// Size of the budget, and so the longest time for the hints about one event or one rejected pod.
const HINTS_TIME_MAX: Duration = Duration::from_millis(250);
/// The budget regains 1 ms in this many milliseconds. Hints therefore take at most a quarter of the time.
const RECOVERY_FACTOR: u32 = 4;

pub(super) struct HintBudget {
    /// Time from which all of [`HINTS_TIME_MAX`] is available.
    full_at: Instant,
}

impl HintBudget {
    pub(super) fn new(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// End of the time for hints that begin at `start`.
    pub(super) fn deadline(&self, start: Instant) -> Instant {
        let used = self.full_at.saturating_duration_since(start) / RECOVERY_FACTOR;
        start + HINTS_TIME_MAX.saturating_sub(used)
    }

    /// Counts the time since `start` as used.
    pub(super) fn charge(&mut self, start: Instant) {
        self.full_at = self.full_at.max(start) + start.elapsed() * RECOVERY_FACTOR;
    }
}
