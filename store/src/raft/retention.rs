//! Decides how much of the log is kept although the flushed state contains it.
//!
//! Members that are behind catch up from the log, or else need a snapshot of everything. So the log is kept for members
//! that were briefly away, for live followers, and for those that receive a snapshot; each up to a limit in bytes, beyond
//! which a snapshot is the cheaper way.

use std::time::Duration;

/// Bytes of log kept for members that were briefly away, whatever the number of entries.
const AWAY_LOG_BYTES_MAX: u64 = 256 << 20;

/// Limits of the log that is kept.
#[derive(Clone, Copy)]
pub(crate) struct Retention {
    /// Entries kept for members that were briefly away.
    pub(crate) away_entries: u64,
    /// Bytes kept for live followers, if the state is not larger than that.
    pub(crate) follower_bytes: u64,
    /// A follower that has not responded for this long counts as down.
    pub(crate) silence_max: Duration,
}

/// Input of the decision. A position is the last entry that a member has.
pub(crate) struct RetentionInput<'a> {
    /// The flushed state of this member.
    pub(crate) flushed: u64,
    /// Live followers, and the snapshot that others are receiving.
    pub(crate) followers: &'a [u64],
    /// Bytes of the state.
    pub(crate) state_bytes: u64,
    /// The last purged entry.
    pub(crate) purged: u64,
}

impl Retention {
    /// The last entry to purge. `before_last(bytes)` is the entry in front of the last `bytes` of the log.
    pub(crate) fn purge_upto(&self, input: &RetentionInput<'_>, before_last: impl Fn(u64) -> u64) -> u64 {
        let away = input.flushed.saturating_sub(self.away_entries).max(before_last(AWAY_LOG_BYTES_MAX));
        // A follower that needs purged entries gets a snapshot anyway.
        let behind = input.followers.iter().copied().filter(|position| *position >= input.purged).min();
        // A member that receives data faster than clients write it has a new snapshot before the log has grown by as much.
        let limit = before_last(self.follower_bytes.max(input.state_bytes));
        let needed = behind.map_or(u64::MAX, |behind| behind.max(limit));
        away.min(needed).min(input.flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { away_entries: 10, follower_bytes: 50, silence_max: Duration::ZERO };

    /// Of a log of 1,000 entries with one byte each, all flushed.
    fn purge_upto(followers: &[u64], state_bytes: u64, purged: u64) -> u64 {
        let input = RetentionInput { flushed: 1_000, followers, state_bytes, purged };
        RETENTION.purge_upto(&input, |bytes| 1_000u64.saturating_sub(bytes))
    }

    #[test]
    fn the_log_is_kept_for_followers_up_to_a_limit_in_bytes() {
        assert_eq!(purge_upto(&[], 0, 0), 990, "for members that were briefly away");
        assert_eq!(purge_upto(&[1_000, 970], 0, 0), 970, "for the slower follower");
        assert_eq!(purge_upto(&[1_000, 200], 0, 0), 950, "up to the limit");
        assert_eq!(purge_upto(&[1_000, 200], 500, 0), 500, "as long as the log is smaller than a snapshot");
        assert_eq!(purge_upto(&[970, 200], 500, 300), 970, "not for a follower that needs a snapshot anyway");
    }

    #[test]
    fn large_entries_are_not_kept_for_members_that_are_away() {
        let input = RetentionInput { flushed: 1_000, followers: &[], state_bytes: 0, purged: 0 };
        assert_eq!(RETENTION.purge_upto(&input, |bytes| 1_000 - bytes / AWAY_LOG_BYTES_MAX), 999);
    }

    #[test]
    fn nothing_is_purged_that_is_not_flushed() {
        let input = RetentionInput { flushed: 100, followers: &[], state_bytes: 0, purged: 0 };
        assert_eq!(RETENTION.purge_upto(&input, |_| 1_000), 100);
    }
}
