//! Limits the bytes that wait in a queue whose channel limits only their number.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::proposer::QUEUE_COMMANDS_MAX;

/// Bytes that may wait together. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Budget {
    used: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// Bytes that wait; released when this is dropped.
pub(crate) struct Share {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { used: Arc::default(), bytes_max }
    }

    /// Takes a share of `bytes`; `None` if the budget is used up. A share larger than the whole budget is accepted when nothing
    /// else waits.
    ///
    /// Short commands, such as the renewal of a Lease object, are always accepted. Their number is limited, so they add at most
    /// `bytes_max`.
    pub(crate) fn take(&self, bytes: usize) -> Option<Share> {
        let share = Share { used: Arc::clone(&self.used), bytes };
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let is_short = bytes <= self.bytes_max / QUEUE_COMMANDS_MAX;
        (is_short || before == 0 || before + bytes <= self.bytes_max).then_some(share)
    }
}

impl Share {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_rejected_while_the_budget_is_used_up() {
        let budget = Budget::new(10);
        let first = budget.take(6).expect("the budget is unused");
        assert!(budget.take(5).is_none());
        let second = budget.take(4).expect("the rejected share takes nothing");
        drop(first);
        assert!(budget.take(6).is_some());
        drop(second);
        assert!(budget.take(11).is_some(), "alone, any share fits");
    }

    #[test]
    fn a_full_queue_accepts_short_commands() {
        use crate::raft::proposer::QUEUE_BYTES_MAX;
        let budget = Budget::new(QUEUE_BYTES_MAX);
        let _all = budget.take(QUEUE_BYTES_MAX).expect("the budget is unused");
        assert!(budget.take(4_096).is_some());
        assert!(budget.take(4_097).is_none());
    }
}
