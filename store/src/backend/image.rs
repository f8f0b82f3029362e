//! The state at one moment, readable while writes continue: a snapshot of the database.
//!
//! Every entry is one atomic batch with its revision, so any moment shows a whole revision.

use std::io;
use store_mvcc::{Alarms, LeaseRecord, Meta, Revision};
use store_types::version;

use super::columns::{ALARMS_ROW, CLUSTER_VERSION_ROW, Column, REVISIONS_ROW};
use super::restore::decode_alarms;
use super::{Generation, Snapshot, invalid};
use crate::raft::codec;

/// The state at one moment. The database keeps its data for as long as it exists.
pub(crate) struct Image<'a> {
    snapshot: Snapshot<'a>,
}

impl Generation {
    /// The state as it is now.
    pub(crate) fn image(&self) -> io::Result<Image<'_>> {
        Ok(Image { snapshot: self.database()?.snapshot() })
    }
}

impl Image<'_> {
    /// Current and compacted revision.
    pub(crate) fn meta(&self) -> io::Result<Meta> {
        let row = self.snapshot.get(Column::Meta, REVISIONS_ROW)?;
        let malformed = || invalid("the row of current and compacted revision is malformed".into());
        row.map_or(Ok(Meta::default()), |row| Meta::decode(&row).ok_or_else(malformed))
    }

    /// See [`store_types::version`].
    pub(crate) fn cluster_version(&self) -> io::Result<u8> {
        let row = self.snapshot.get(Column::Meta, CLUSTER_VERSION_ROW)?;
        row.map_or(Ok(version::OLDEST), |row| Ok(codec::decode(&row)?))
    }

    pub(crate) fn alarms(&self) -> io::Result<Alarms> {
        let row = self.snapshot.get(Column::Meta, ALARMS_ROW)?;
        row.map_or(Ok(Alarms::default()), |row| decode_alarms(&row))
    }

    /// All leases by id.
    pub(crate) fn leases(&self, mut each: impl FnMut(LeaseRecord) -> io::Result<()>) -> io::Result<()> {
        self.snapshot.scan(Column::Leases, |key, row| {
            let lease = LeaseRecord::decode(row);
            each(lease.ok_or_else(|| invalid(format!("lease row {key:02x?} is malformed")))?)?;
            Ok(true)
        })
    }

    /// All changes that are kept, in order.
    pub(crate) fn changes(&self, mut each: impl FnMut(Revision, &[u8]) -> io::Result<()>) -> io::Result<()> {
        self.snapshot.scan(Column::Revisions, |key, row| {
            let revision = Revision::from_key(key).ok_or_else(|| invalid(format!("key {key:02x?} is no revision")))?;
            each(revision, row)?;
            Ok(true)
        })
    }
}
