//! The CPU time that one client may use on the threads that serve requests. Connections (`http::throttle`), filters
//! and request handlers (both in `cpu_use`) have separate budgets.

use std::time::Duration;
use tokio::time::Instant;

/// CPU time of each poll that is not charged.
pub(crate) const FREE_PER_POLL: Duration = Duration::from_micros(250);
/// Divisor: one client may use a third of the CPU time of the worker threads.
pub(crate) const CLIENT_PART: u32 = 3;
/// A budget is exceeded if it needs longer than this to recover.
const BURST: Duration = Duration::from_millis(200);
/// Longest recovery of a budget. Polls are charged even if it is exceeded, so an attack could otherwise have an effect long after its end.
pub(crate) const RECOVERY_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct CpuBudget {
    /// The time at which the budget has fully recovered.
    spent_until: Option<Instant>,
}

impl CpuBudget {
    /// Charges `cpu_time` to a budget of `1 / divisor` of the time of all worker threads.
    pub(crate) fn charge(&mut self, cpu_time: Duration, divisor: u32) {
        let threads = u32::try_from(tokio::runtime::Handle::current().metrics().num_workers()).unwrap_or(u32::MAX);
        let now = Instant::now();
        let spent_until = self.spent_until.unwrap_or(now).max(now) + cpu_time * divisor / threads;
        self.spent_until = Some(spent_until.min(now + RECOVERY_MAX));
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        !self.delay().is_zero()
    }

    /// The time until the budget is no longer exceeded.
    pub(crate) fn delay(&self) -> Duration {
        self.spent_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now() + BURST))
    }

    pub(crate) fn has_recovered(&self) -> bool {
        self.spent_until.is_none_or(|until| until <= Instant::now())
    }
}
