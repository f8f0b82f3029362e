//! Keeps a member from electing a leader that lacks committed entries.
//!
//! Raft ensures by itself that a leader has all committed entries, as long as no member loses entries that it had
//! acknowledged. A member that was started on an older copy of its data directory has lost some. So the members also exchange
//! how far they know the log to be committed, and no member votes for a candidate, or becomes one, whose log ends before.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::records::LogIdRecord;
use super::types::LogId;

/// The newest committed entry that this member knows of; its own log may lack it. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownCommitted {
    last: Arc<Mutex<Option<LogId>>>,
    rejections: Arc<AtomicU64>,
}

/// A candidate must not be elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the candidate lacks committed entries, up to index {} of term {}: a member that has them must be started",
    .0.index, .0.term
)]
pub(crate) struct LacksEntries(LogIdRecord);

impl KnownCommitted {
    /// Records that the log is committed up to `id`. Returns the newest committed entry.
    pub(crate) fn raise(&self, id: Option<LogId>) -> Option<LogId> {
        let mut last = self.last.lock();
        *last = id.max(*last);
        *last
    }

    /// Checks a candidate whose log ends with `last`.
    pub(crate) fn check(&self, last: Option<LogId>) -> Result<(), LacksEntries> {
        match *self.last.lock() {
            Some(committed) if last < Some(committed) => {
                self.rejections.fetch_add(1, Ordering::Relaxed);
                Err(LacksEntries(committed.into()))
            }
            _ => Ok(()),
        }
    }

    /// Number of failed checks: votes that this member denied, or did not request for itself.
    pub(crate) fn rejections(&self) -> u64 {
        self.rejections.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_needs_all_entries_that_are_known_to_be_committed() {
        let id = |(term, index)| LogId::new_term_index(term, index);
        let known = KnownCommitted::default();
        assert_eq!(known.check(None), Ok(()));
        assert_eq!(known.raise(Some(id((2, 5)))), Some(id((2, 5))));
        assert_eq!(known.raise(Some(id((1, 9)))), Some(id((2, 5))), "older than what is known");
        assert_eq!(known.raise(None), Some(id((2, 5))));
        for (last, is_enough) in [((2, 4), false), ((1, 9), false), ((2, 5), true), ((3, 1), true)] {
            assert_eq!(known.check(Some(id(last))).is_ok(), is_enough, "{last:?}");
        }
        assert_eq!(known.check(None), Err(LacksEntries(LogIdRecord { term: 2, index: 5 })));
        assert_eq!(known.rejections(), 3);
    }
}
