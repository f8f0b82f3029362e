//! Rebuilds the state after a start from the stored [`Meta`], leases and rows.

use crate::alarm::Alarms;
use crate::history::Mark;
use crate::index::{Index, Loader, SortedHistories};
use crate::lease::{LeaseRecord, Leases};
use crate::mvcc::{Meta, Mvcc, Sweep};
use crate::record::{DecodeError, Head};
use crate::revision::Revision;
use std::collections::VecDeque;
use store_types::{KeyRange, version};

/// Builder of the state.
#[derive(Debug)]
pub struct Restore {
    meta: Meta,
    leases: Leases,
    alarms: Alarms,
    cluster_version: u8,
}

/// Collects the rows of one range of revisions.
#[derive(Debug)]
pub struct Rows {
    meta: Meta,
    index: Loader,
    last: Revision,
}

/// The stored data is inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A row is unreadable.
    #[error("row of revision {}.{} is unreadable", .0.main, .0.sub)]
    Row(Revision, #[source] DecodeError),
    /// Rows were not added in revision order.
    #[error("row of revision {}.{} follows {}.{}", .0.main, .0.sub, .1.main, .1.sub)]
    Order(Revision, Revision),
    /// A row is newer than the stored revision, so data and revision were not written in one batch.
    #[error("row of revision {}.{} is ahead of the stored revision {}", .0.main, .0.sub, .1)]
    Ahead(Revision, i64),
}

impl Restore {
    /// Starts a restore. A backend without stored meta is empty and needs none.
    pub fn new(meta: Meta) -> Self {
        Self { meta, leases: Leases::default(), alarms: Alarms::default(), cluster_version: version::OLDEST }
    }

    pub fn lease(&mut self, record: LeaseRecord) {
        self.leases.restore(record);
    }

    pub fn alarms(&mut self, alarms: Alarms) {
        self.alarms = alarms;
    }

    pub fn cluster_version(&mut self, version: u8) {
        self.cluster_version = version;
    }

    /// Returns the state with the rows of `ranges`, oldest first. An interrupted compaction must be continued with [`Mvcc::sweep`].
    pub fn finish(mut self, ranges: Vec<SortedHistories>) -> Mvcc {
        let index = Index::load(ranges);
        for (key, mark) in index.live(&KeyRange::From(bytes::Bytes::new()), self.meta.revision) {
            if mark.lease != 0 {
                self.leases.attach(mark.lease, key);
            }
        }
        Mvcc {
            index,
            leases: self.leases,
            alarms: self.alarms,
            cluster_version: self.cluster_version,
            sweep: Sweep::begin(self.meta.compacted),
            forgotten: VecDeque::new(),
            meta: self.meta,
            load_previous: true,
        }
    }
}

impl Rows {
    pub fn new(meta: Meta) -> Self {
        Self { meta, index: Loader::default(), last: Revision::default() }
    }

    /// Adds a row. Rows must be added in revision order. The value is not decoded.
    pub fn add(&mut self, revision: Revision, row: &[u8]) -> Result<(), RestoreError> {
        let head = Head::decode(row).map_err(|error| RestoreError::Row(revision, error))?;
        if revision <= self.last {
            return Err(RestoreError::Order(revision, self.last));
        }
        if revision.main > self.meta.revision {
            return Err(RestoreError::Ahead(revision, self.meta.revision));
        }
        self.last = revision;
        let mark = Mark { revision, create: head.create, version: head.version, lease: head.lease };
        self.index.add(head.key, mark);
        Ok(())
    }

    pub fn sort(self) -> SortedHistories {
        self.index.sort()
    }
}
