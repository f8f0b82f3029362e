//! The replicated state of the store and its read access.

use crate::alarm::Alarms;
use crate::history::Mark;
use crate::index::Index;
use crate::lease::{LeaseRecord, Leases};
use crate::revision::Revision;
use bytes::Bytes;
use std::collections::VecDeque;
use store_types::version;

/// Current and compacted revision. They must be stored in the same batch as the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Current revision, from 1.
    pub revision: i64,
    /// Revision of the last compaction; 0 if there was none.
    pub compacted: i64,
}

impl Default for Meta {
    fn default() -> Self {
        Self { revision: 1, compacted: 0 }
    }
}

impl Meta {
    const VERSION: u8 = 1;
    /// Length of [`Self::encode`].
    pub const ROW_BYTES: usize = 17;

    /// Encodes version byte, current and compacted revision, big-endian.
    pub fn encode(&self) -> [u8; Self::ROW_BYTES] {
        let mut row = [0; Self::ROW_BYTES];
        row[0] = Self::VERSION;
        row[1..9].copy_from_slice(&self.revision.to_be_bytes());
        row[9..].copy_from_slice(&self.compacted.to_be_bytes());
        row
    }

    /// Decodes a row of [`Self::encode`]. `None` if it is invalid.
    pub fn decode(row: &[u8]) -> Option<Self> {
        let row: &[u8; Self::ROW_BYTES] = row.try_into().ok()?;
        (row[0] == Self::VERSION).then_some(())?;
        let revision = i64::from_be_bytes(row[1..9].try_into().ok()?);
        let compacted = i64::from_be_bytes(row[9..].try_into().ok()?);
        (revision >= 1 && (0..=revision).contains(&compacted)).then_some(Self { revision, compacted })
    }
}

/// Multi-version state of the store, without the values. Only [`Mvcc::apply`] and [`Mvcc::sweep`] change it.
#[derive(Clone, Debug)]
pub struct Mvcc {
    pub(crate) index: Index,
    pub(crate) leases: Leases,
    pub(crate) alarms: Alarms,
    pub(crate) cluster_version: u8,
    pub(crate) meta: Meta,
    pub(crate) sweep: Option<Sweep>,
    /// Changes that were removed from the index and whose rows must still be deleted; those of a key are in order.
    pub(crate) forgotten: VecDeque<Revision>,
    pub(crate) load_previous: bool,
}

/// Progress of removing compacted changes from the index.
#[derive(Clone, Debug)]
pub(crate) struct Sweep {
    /// Compacted revision for this scan. It stays fixed during the scan, so that frequent compactions cannot starve the
    /// last keys.
    pub(crate) target: i64,
    pub(crate) next: Bytes,
}

/// Rows that the backend must delete after one step of [`Mvcc::sweep`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepStep {
    /// Revisions of the rows. Store each step in one atomic batch, and the steps in order: if a tombstone were deleted without
    /// the put before it, the key would exist again after a restart.
    pub forgotten: Vec<Revision>,
    /// True if the compaction is complete.
    pub done: bool,
}

impl Default for Mvcc {
    fn default() -> Self {
        Self {
            index: Index::default(),
            leases: Leases::default(),
            alarms: Alarms::default(),
            cluster_version: version::OLDEST,
            meta: Meta::default(),
            sweep: None,
            forgotten: VecDeque::new(),
            load_previous: true,
        }
    }
}

impl Mvcc {
    /// Creates an empty store at revision 1.
    pub fn new() -> Self {
        Self::default()
    }

    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// Revision of the last compaction; 0 if there was none. It can still be read, but no revision below it.
    pub fn compacted_revision(&self) -> i64 {
        self.meta.compacted
    }

    pub fn meta(&self) -> Meta {
        self.meta
    }

    /// Number of keys in the index, including deleted ones that are not yet compacted.
    pub fn key_count(&self) -> usize {
        self.index.len()
    }

    /// Sets whether `apply` loads the previous value of each change into [`crate::Change::event`] (default). Loading
    /// costs one backend read per change and is needed only for watchers. [`crate::Change::previous`] is always set,
    /// and responses do not depend on it.
    pub fn set_load_previous(&mut self, load: bool) {
        self.load_previous = load;
    }

    /// Returns the newest change of `key`; `None` if the key does not exist.
    pub fn live(&self, key: &[u8]) -> Option<&Mark> {
        self.index.history(key)?.live()
    }

    /// Returns the revision at which the value of `key` before revision `main` was put. `None` if the key did not
    /// exist, or if that revision is compacted.
    pub fn previous(&self, key: &[u8], main: i64) -> Option<Revision> {
        let before = main.checked_sub(1).filter(|before| *before >= self.meta.compacted)?;
        Some(self.index.at(key, before)?.revision)
    }

    pub fn lease(&self, id: i64) -> Option<&LeaseRecord> {
        self.leases.get(id)
    }

    /// Returns the keys attached to a lease, in order.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        self.leases.keys(id)
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> impl Iterator<Item = &LeaseRecord> {
        self.leases.iter()
    }

    pub fn cluster_version(&self) -> u8 {
        self.cluster_version
    }

    /// Returns the leases with this id or a higher one, ordered by id.
    pub fn leases_from(&self, id: i64) -> impl Iterator<Item = &LeaseRecord> {
        self.leases.iter_from(id)
    }

    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// True if all compacted changes were removed.
    pub fn is_swept(&self) -> bool {
        self.sweep.is_none() && self.forgotten.is_empty()
    }

    /// Removes compacted changes from the index. A step visits at most `count_max` keys and returns at most as many rows. The
    /// caller must delete the rows, and call this until it is done. The progress does not affect reads and watches.
    pub fn sweep(&mut self, count_max: usize) -> SweepStep {
        let count_max = count_max.max(1);
        if self.forgotten.is_empty()
            && let Some(sweep) = self.sweep.take()
        {
            // Replaces the queue, so that the memory of a long one is released.
            let mut forgotten = Vec::new();
            let next = self.index.compact(sweep.next, sweep.target, count_max, |revision| forgotten.push(revision));
            self.forgotten = forgotten.into();
            self.sweep = match next {
                Some(next) => Some(Sweep { target: sweep.target, next }),
                None => Sweep::begin(self.meta.compacted).filter(|again| again.target > sweep.target),
            };
        }
        let forgotten = self.forgotten.drain(..count_max.min(self.forgotten.len())).collect();
        SweepStep { forgotten, done: self.is_swept() }
    }
}

impl Sweep {
    pub(crate) fn begin(target: i64) -> Option<Self> {
        (target > 0).then_some(Self { target, next: Bytes::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_survives_the_round_trip_and_invalid_rows_are_rejected() {
        let meta = Meta { revision: 9, compacted: 4 };
        assert_eq!(Meta::decode(&meta.encode()), Some(meta));
        assert_eq!(Meta::decode(&Meta { revision: 3, compacted: 4 }.encode()), None);
        assert_eq!(Meta::decode(&Meta { revision: 0, compacted: 0 }.encode()), None);
        assert_eq!(Meta::decode(b""), None);
    }
}
