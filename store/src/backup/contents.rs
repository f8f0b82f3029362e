//! The keys of a backup without their history, for programs that convert them.

use prost::Message;
use std::collections::BTreeMap;
use std::io::{self, Write};
use store_mvcc::{LeaseRecord, Revision};
use store_types::KeyValue;

use super::bolt::{Layout, Writer};
use super::restore::Origin;
use super::rows::{
    FINISHED_COMPACTION, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, SCHEDULED_COMPACTION, STORAGE_VERSION_KEY,
    encode_lease, revision_key,
};
use super::seal::Seal;
use crate::local_store::STORAGE_VERSION;

/// The state at one revision, in memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Contents {
    pub revision: i64,
    /// Each key once. No mod revision is above `revision`.
    pub pairs: Vec<KeyValue>,
    /// Granted seconds by the id of the lease.
    pub leases: BTreeMap<i64, i64>,
}

impl Contents {
    /// Raises all revisions as a restore does.
    pub fn raise(&mut self, origin: Origin) {
        let revisions = self.pairs.iter_mut().flat_map(|pair| [&mut pair.create_revision, &mut pair.mod_revision]);
        for revision in revisions.chain([&mut self.revision]) {
            *revision = revision.saturating_add(origin.raise);
        }
    }

    /// Writes a snapshot of etcd that is compacted up to its revision.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write<W: Write>(&self, out: W) -> io::Result<W> {
        let (_, layout) = self.write_database(io::sink(), Layout::default())?;
        let (mut out, _) = self.write_database(Seal::new(out), layout)?.0.finish()?;
        out.flush()?;
        Ok(out)
    }

    fn write_database<W: Write>(&self, out: W, layout: Layout) -> io::Result<(W, Layout)> {
        let mut writer = Writer::new(out, layout)?;
        writer.bucket(KEY_BUCKET)?;
        let mut pairs: Vec<&KeyValue> = self.pairs.iter().collect();
        pairs.sort_by_key(|pair| pair.mod_revision);
        for transaction in pairs.chunk_by(|one, other| one.mod_revision == other.mod_revision) {
            for (sub, pair) in (0..).zip(transaction) {
                writer.put(&revision_key(Revision::new(pair.mod_revision, sub)), &pair.encode_to_vec())?;
            }
        }
        writer.bucket(LEASE_BUCKET)?;
        let lease = |(&id, &ttl_seconds): (&i64, &i64)| LeaseRecord { id, ttl_seconds, remaining_seconds: 0 };
        // Sorted again, because the bytes of negative ids follow those of positive ones.
        let leases: BTreeMap<_, _> = self.leases.iter().map(|entry| encode_lease(&lease(entry))).collect();
        for (key, value) in leases {
            writer.put(&key, &value)?;
        }
        writer.bucket(META_BUCKET)?;
        let compacted = revision_key(Revision::new(self.revision, 0));
        writer.put(FINISHED_COMPACTION, &compacted)?;
        writer.put(SCHEDULED_COMPACTION, &compacted)?;
        writer.put(STORAGE_VERSION_KEY, STORAGE_VERSION.as_bytes())?;
        writer.finish()
    }
}
