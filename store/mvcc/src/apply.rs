//! Applies one command: returns the response and the changes to store.
//!
//! A rejected command changes nothing, and every member rejects it with the same error. All checks of a transaction
//! come before its first change, so there is no rollback. The exception is [`Error::ReadsTooLarge`]: the writes of
//! that transaction are applied, because members of earlier releases apply them, and all members must have the same data.

mod lease;
pub(crate) mod txn;
mod write;

use crate::change::Change;
use crate::check;
use crate::error::{Error, Fatal};
use crate::lease::LeaseRecord;
use crate::mvcc::{Mvcc, Sweep};
use crate::values::Values;
use store_types::command::{Command, CommandResponse, Operation};
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::{AlarmMember, AlarmType};
use write::Write;

/// Result of one command.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The response. Its header contains only the revision.
    pub response: Result<CommandResponse, Error>,
    /// Revision of the store after the command.
    pub revision: i64,
    /// Rows to write, which are also the events for watchers, in order. All have the same revision.
    pub changes: Vec<Change>,
    pub leases: Vec<LeaseWrite>,
    /// All active alarms, to be stored, if the command changed or listed alarms.
    pub alarms: Option<Vec<AlarmMember>>,
    /// The new cluster version, to be stored, if the command raised it.
    pub cluster_version: Option<u8>,
    /// The new compacted revision after a compaction. The caller must run [`Mvcc::sweep`] then.
    pub compacted: Option<i64>,
}

/// A write to the stored leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseWrite {
    /// Store this record under the lease's id.
    Put(LeaseRecord),
    /// Delete the record of this id.
    Delete(i64),
}

impl Mvcc {
    /// Applies one command. `values` must contain every change applied before (see [`crate::Pending`]).
    ///
    /// After a fatal error the state is undefined and the member must stop.
    pub fn apply<V: Values>(&mut self, values: &V, command: &Command) -> Result<Applied, Fatal<V::Error>> {
        let mut applied = Applied {
            response: Ok(CommandResponse::Empty),
            revision: self.meta.revision,
            changes: Vec::new(),
            leases: Vec::new(),
            alarms: None,
            cluster_version: None,
            compacted: None,
        };
        let checked = check::operation(&command.operation);
        if let Err(rejection) = checked.and_then(|()| self.alarms.check(&command.operation)) {
            applied.response = Err(rejection);
            return Ok(applied);
        }
        let mut write = Write::new(self, values, &mut applied.changes);
        applied.response = match &command.operation {
            Operation::Put(request) => write.put_alone(request)?.map(CommandResponse::Put),
            Operation::DeleteRange(request) => Ok(CommandResponse::DeleteRange(write.delete_range(request)?)),
            Operation::Txn(request) => write.txn(request)?.map(CommandResponse::Txn),
            Operation::LeaseRevoke(request) => {
                write.lease_revoke(request, &mut applied.leases)?.map(CommandResponse::LeaseRevoke)
            }
            Operation::LeaseGrant(request) => {
                self.lease_grant(request, &mut applied.leases).map(CommandResponse::LeaseGrant)
            }
            Operation::LeaseCheckpoint(remaining) => {
                self.lease_checkpoint(remaining, &mut applied.leases);
                Ok(CommandResponse::Empty)
            }
            Operation::Compact(request) => {
                let response = self.compact(request.revision).map(CommandResponse::Compact);
                applied.compacted = response.is_ok().then_some(self.meta.compacted);
                response
            }
            Operation::Noop => Ok(CommandResponse::Empty),
            Operation::ClusterVersion(version) => {
                if *version > self.cluster_version {
                    self.cluster_version = *version;
                    applied.cluster_version = Some(*version);
                }
                Ok(CommandResponse::Empty)
            }
            Operation::Alarm(request) => {
                let alarms = self.alarms.apply(request);
                applied.alarms = Some(self.alarms.list(AlarmType::None));
                Ok(CommandResponse::Alarm(pb::AlarmResponse { header: self.header(), alarms }))
            }
        };
        if !applied.changes.is_empty() {
            self.meta.revision += 1;
        }
        applied.revision = self.meta.revision;
        Ok(applied)
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.meta.revision, ..Default::default() })
    }

    fn compact(&mut self, revision: i64) -> Result<pb::CompactionResponse, Error> {
        if revision > self.meta.revision {
            return Err(Error::FutureRevision);
        }
        // Revision 0 has no keys. Like etcd, accept a compaction to it as long as nothing was compacted.
        let nothing_yet = revision == 0 && self.meta.compacted == 0;
        if revision <= self.meta.compacted && !nothing_yet {
            return Err(Error::Compacted);
        }
        self.meta.compacted = revision;
        if self.sweep.is_none() {
            self.sweep = Sweep::begin(revision);
        }
        Ok(pb::CompactionResponse { header: self.header() })
    }
}
