//! The revisions after each of the last applied entries. Intact members have the same ones after the same entry.

use parking_lot::Mutex;
use std::collections::VecDeque;
use store_mvcc::Mvcc;

use crate::raft::types::LogId;

/// Number of entries that are kept. A follower must still have the entry that the leader asks about when the request arrives.
const ENTRIES_MAX: usize = 1024;

/// Pairs of a log index and a hash of the current and the compacted revision. It has its own lock, because the lock of [`Mvcc`]
/// is held while a write to the database hangs.
#[derive(Default)]
pub(crate) struct RecentRevisions(Mutex<VecDeque<(u64, u32)>>);

impl RecentRevisions {
    /// Records the revisions after an entry.
    pub(super) fn record(&self, entry: Option<LogId>, mvcc: &Mvcc) {
        let revisions = [mvcc.revision(), mvcc.compacted_revision()].map(i64::to_le_bytes);
        let (index, mut entries) = (entry.map_or(0, |id| id.index), self.0.lock());
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back((index, crc32c::crc32c(revisions.as_flattened())));
    }

    /// Forgets the entries of a database that is replaced.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// The hash of the revisions after the entry of `index`. `None` if that entry is not applied yet, or is too old.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u32> {
        self.0.lock().iter().rfind(|(recorded, _)| *recorded == index).map(|(_, hash)| *hash)
    }
}
