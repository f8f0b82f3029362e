//! Detects a hanging disk, so that this member stops leading.
//!
//! A stalled member sends no heartbeats, entries or requests for votes, so the others elect another leader. If it can accept no entries, it also
//! rejects heartbeats. For Raft that is a loss of messages, so a wrong decision can cost an election but no data. The check runs before each
//! message and not in a task, because the disk can block every thread of consensus.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Watches the operations that wait for the disk.
pub(crate) struct StallCheck {
    writes: Operations,
    applies: Operations,
    timeout: Duration,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Stalled {
    #[error("writing the log makes no progress")]
    Write,
    #[error("applying an entry makes no progress")]
    Apply,
}

/// Unfinished operations of one kind. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Operations(Arc<Mutex<Progress>>);

/// An operation that counts as unfinished until this is dropped.
pub(super) struct Unfinished(Operations);

#[derive(Default)]
struct Progress {
    unfinished: usize,
    /// The last time that an operation finished, or began while there was no other. `None` without unfinished operations.
    last: Option<Instant>,
    /// True if a stall was logged and its end was not.
    is_reported: bool,
}

impl StallCheck {
    pub(super) fn new(writes: Operations, applies: Operations, timeout: Duration) -> Self {
        Self { writes, applies, timeout }
    }

    /// Fails if operations of one kind are waiting, and none of them has finished within the timeout.
    pub(super) fn check(&self, now: Instant) -> Result<(), Stalled> {
        for (operations, error) in [(&self.writes, Stalled::Write), (&self.applies, Stalled::Apply)] {
            let mut progress = operations.0.lock();
            if progress.is_stalled(now, self.timeout) {
                if !std::mem::replace(&mut progress.is_reported, true) {
                    tracing::error!(
                        %error,
                        timeout = ?self.timeout,
                        "the disk hangs, or the process was paused; this member does not lead until the disk makes progress"
                    );
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// True if [`Self::check`] would fail. Logs nothing.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        [&self.writes, &self.applies].iter().any(|operations| operations.0.lock().is_stalled(now, self.timeout))
    }
}

impl Progress {
    fn is_stalled(&self, now: Instant, timeout: Duration) -> bool {
        self.last.is_some_and(|last| now.saturating_duration_since(last) >= timeout)
    }
}

impl Operations {
    pub(super) fn begin(&self) -> Unfinished {
        let mut progress = self.0.lock();
        progress.unfinished += 1;
        progress.last = progress.last.or_else(|| Some(Instant::now()));
        Unfinished(self.clone())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let mut progress = self.0.0.lock();
        progress.unfinished -= 1;
        progress.last = (progress.unfinished > 0).then(Instant::now);
        // Logged here, because a replaced leader sends no messages and so runs no further check.
        if std::mem::take(&mut progress.is_reported) {
            tracing::info!("the disk makes progress again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn a_slow_or_idle_disk_is_not_stalled() {
        let writes = Operations::default();
        let stall = StallCheck::new(writes.clone(), Operations::default(), TIMEOUT);
        let first = writes.begin();
        let begun = Instant::now() - Duration::from_secs(1);
        writes.0.lock().last = Some(begun);
        let second = writes.begin();
        assert_eq!(stall.check(begun + TIMEOUT - Duration::from_millis(1)), Ok(()));
        assert_eq!(stall.check(begun + TIMEOUT), Err(Stalled::Write), "a new write is no progress");
        drop(first);
        assert_eq!(stall.check(begun + TIMEOUT), Ok(()));
        assert_eq!(stall.check(Instant::now() + TIMEOUT), Err(Stalled::Write));
        drop(second);
        assert_eq!(stall.check(Instant::now() + TIMEOUT), Ok(()));
    }
}
