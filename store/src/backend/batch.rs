//! One atomic write: the rows of one Raft entry together with the position of that entry.

use std::io;
use store_mvcc::{Change, LeaseWrite, Meta, Revision};
use store_types::etcdserverpb::AlarmMember;
use store_types::version;

use super::columns::{ALARMS_ROW, APPLIED_ROW, CLUSTER_VERSION_ROW, Column, MEMBERSHIP_ROW, REVISIONS_ROW};
use super::{Generation, Writes};
use crate::raft::codec;
use crate::raft::records::{LogIdRecord, encode_stored_membership};
use crate::raft::types::StoredMembership;

/// Collected rows; they are visible after [`Batch::commit`].
pub(crate) struct Batch<'a> {
    writes: Writes<'a>,
    row: Vec<u8>,
}

impl Generation {
    /// An empty batch with memory for about `bytes`. A batch that has to grow copies its content each time.
    pub(crate) fn batch(&self, bytes: usize) -> io::Result<Batch<'_>> {
        Ok(Batch { writes: self.database()?.writes(bytes), row: Vec::new() })
    }
}

impl Batch<'_> {
    /// A changed key.
    pub(crate) fn change(&mut self, change: &Change) {
        self.row.clear();
        change.encode_row(&mut self.row);
        self.writes.put(Column::Revisions, change.revision.to_key(), &self.row);
    }

    /// A changed lease.
    pub(crate) fn lease(&mut self, lease: &LeaseWrite) {
        match lease {
            LeaseWrite::Put(record) => self.writes.put(Column::Leases, record.id.to_be_bytes(), record.encode()),
            LeaseWrite::Delete(id) => self.writes.delete(Column::Leases, id.to_be_bytes()),
        }
    }

    /// A change that compaction has made unreachable.
    pub(crate) fn delete_change(&mut self, revision: Revision) {
        self.writes.delete(Column::Revisions, revision.to_key());
    }

    /// Sets the log position and revisions of the state after this batch.
    pub(crate) fn applied(&mut self, last: LogIdRecord, meta: Meta) {
        self.writes.put(Column::Meta, APPLIED_ROW, codec::encode(&last));
        self.writes.put(Column::Meta, REVISIONS_ROW, meta.encode());
    }

    /// Sets the members of the cluster after this batch.
    pub(crate) fn membership(&mut self, membership: &StoredMembership) {
        self.writes.put(Column::Meta, MEMBERSHIP_ROW, encode_stored_membership(membership));
    }

    /// The alarms that are active once this batch is in.
    #[allow(clippy::ptr_arg, reason = "vectors have an encoding, slices have none")]
    pub(crate) fn alarms(&mut self, active: &Vec<AlarmMember>) {
        self.writes.put(Column::Meta, ALARMS_ROW, codec::encode_in(version::OLDEST, active));
    }

    /// The cluster version once this batch is in.
    pub(crate) fn cluster_version(&mut self, version: u8) {
        self.writes.put(Column::Meta, CLUSTER_VERSION_ROW, codec::encode(&version));
    }

    /// Writes everything at once, visible to readers when this returns, durable with the next flush.
    pub(crate) fn commit(self) -> io::Result<()> {
        #[cfg(test)]
        crate::state::recorded_bugs::interrupt();
        self.writes.commit()
    }
}
