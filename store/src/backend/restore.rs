//! Loads the database at a start: reads the position in the log, and rebuilds the index from all rows, with several threads.

use bytes::Bytes;
use std::{io, thread};
use store_mvcc::{Alarms, LeaseRecord, Meta, Mvcc, Restore, Revision, Rows, SortedHistories};

use store_types::etcdserverpb::AlarmMember;
use store_types::version;

use super::columns::{ALARMS_ROW, APPLIED_ROW, CLUSTER_VERSION_ROW, Column, MEMBERSHIP_ROW, REVISIONS_ROW};
use super::{Generation, invalid};
use crate::error::TooOld;
use crate::raft::codec;
use crate::raft::records::{LogIdRecord, decode_stored_membership};
use crate::raft::types::{LogId, StoredMembership};

/// Maximum number of threads that read and sort rows. More would gain little, because one thread merges their results.
const THREADS_MAX: usize = 4;

/// The state as the last flush left it.
pub(crate) struct RecoveredState {
    /// Log position; `None` in an empty database.
    pub(crate) last: Option<LogId>,
    /// Members of the cluster.
    pub(crate) membership: StoredMembership,
    /// Index, leases and revisions.
    pub(crate) mvcc: Mvcc,
}

impl Generation {
    /// Reads the state back.
    pub(crate) fn recover(&self) -> io::Result<RecoveredState> {
        let (last, membership) = self.position()?;
        if last.is_none() {
            return Ok(RecoveredState { last, membership, mvcc: Mvcc::new() });
        }
        let database = self.database()?;
        let meta = database
            .get(Column::Meta, REVISIONS_ROW)?
            .and_then(|row| Meta::decode(&row))
            .ok_or_else(|| invalid("the row of current and compacted revision is missing or malformed".into()))?;
        let mut restore = Restore::new(meta);
        database.scan(Column::Leases, &[], |key, row| {
            let lease = LeaseRecord::decode(row);
            restore.lease(lease.ok_or_else(|| invalid(format!("lease row {key:02x?} is malformed")))?);
            Ok(true)
        })?;
        if let Some(row) = database.get(Column::Meta, ALARMS_ROW)? {
            restore.alarms(decode_alarms(&row)?);
        }
        if let Some(row) = database.get(Column::Meta, CLUSTER_VERSION_ROW)? {
            let version: u8 = codec::decode(&row)?;
            TooOld::check(version, version::NEWEST).map_err(io::Error::other)?;
            restore.cluster_version(version);
        }
        let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        Ok(RecoveredState { last, membership, mvcc: restore.finish(self.read_ranges(meta, threads)?) })
    }

    /// Reads all rows in up to `threads` ranges of revisions, oldest first. The calling thread reads the first range, and
    /// those for which no thread can be started.
    fn read_ranges(&self, meta: Meta, threads: usize) -> io::Result<Vec<SortedHistories>> {
        let bounds = self.range_bounds(threads)?;
        thread::scope(|scope| {
            let mut others = Vec::new();
            for (at, &start) in bounds.iter().enumerate() {
                let end = bounds.get(at + 1).copied();
                let read = move || self.read_range(meta, start, end);
                others.push((thread::Builder::new().name("load-index".into()).spawn_scoped(scope, read), read));
            }
            let mut ranges = vec![self.read_range(meta, Revision::default(), bounds.first().copied())?];
            for (started, read) in others {
                ranges.push(match started {
                    Ok(other) => other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?,
                    Err(error) => {
                        tracing::warn!(%error, "failed to start a thread that loads the index; continuing without it");
                        read()?
                    }
                });
            }
            Ok(ranges)
        })
    }

    /// The revisions that divide the rows into up to `ranges` ranges with about the same number of SST files. Ranges of equal
    /// length would be unbalanced, because compaction leaves few rows of old revisions.
    fn range_bounds(&self, ranges: usize) -> io::Result<Vec<Revision>> {
        let keys = self.database()?.first_keys_of_files(Column::Revisions)?;
        let mut starts: Vec<_> = keys.iter().filter_map(|key| Revision::from_key(key)).collect();
        starts.sort_unstable();
        let ranges = ranges.min(starts.len());
        Ok((1..ranges).map(|range| starts[range * starts.len() / ranges]).collect())
    }

    /// Reads the rows from `start` (inclusive) to `end` (exclusive).
    fn read_range(&self, meta: Meta, start: Revision, end: Option<Revision>) -> io::Result<SortedHistories> {
        let mut rows = Rows::new(meta);
        self.scan_from(start, |revision, row| {
            if end.is_some_and(|end| revision >= end) {
                return Ok(false);
            }
            rows.add(revision, row).map_err(|error| invalid(error.to_string()))?;
            Ok(true)
        })?;
        Ok(rows.sort())
    }

    /// The log position of the database, and the members at that position.
    pub(crate) fn position(&self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let database = self.database()?;
        let row = |name| database.get(Column::Meta, name);
        let last = row(APPLIED_ROW)?.map(|row| codec::decode::<LogIdRecord>(&row)).transpose()?.map(LogId::from);
        let membership = row(MEMBERSHIP_ROW)?.map(|row| decode_stored_membership(&row)).transpose()?;
        Ok((last, membership.unwrap_or_default()))
    }
}

pub(super) fn decode_alarms(row: &[u8]) -> io::Result<Alarms> {
    Ok(Alarms::restore(codec::decode_in::<Vec<AlarmMember>>(&Bytes::copy_from_slice(row))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Backend;
    use store_types::etcdserverpb::PutRequest;
    use store_types::{Command, Operation};

    #[test]
    fn the_index_does_not_depend_on_the_number_of_threads() {
        // RocksDB would merge a fourth file with the others.
        const FILES: usize = 3;
        let directory = tempfile::tempdir().unwrap();
        let backend = Backend::open(directory.path()).unwrap();
        let (generation, mut written) = (backend.generation(), Mvcc::new());
        written.set_load_previous(false);
        for file in 0..FILES {
            let mut batch = generation.batch(0).unwrap();
            for key in ["shared".to_owned(), format!("key-{}", FILES - file)] {
                let operation = Operation::Put(PutRequest { key: key.into(), ..Default::default() });
                let applied = written.apply(&*generation, &Command { time_unix_ms: 0, operation }).unwrap();
                applied.changes.iter().for_each(|change| batch.change(change));
            }
            batch.commit().unwrap();
            generation.flush().unwrap();
        }
        let load = |threads: usize| {
            let ranges = generation.read_ranges(written.meta(), threads).unwrap();
            assert_eq!(ranges.len(), threads.min(FILES));
            format!("{:?}", Restore::new(written.meta()).finish(ranges))
        };
        for threads in 2..=THREADS_MAX {
            assert_eq!(load(threads), load(1));
        }
    }
}
