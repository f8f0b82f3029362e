//! Reads a backup.

use prost::Message;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use store_mvcc::{LeaseRecord, Meta, Mvcc, Restore, Revision, Rows};
use store_types::etcdserverpb::{AlarmMember, AlarmType, RangeRequest};
use store_types::{KeyValue, version};

use super::bolt::{Bucket, Reader};
use super::contents::Contents;
use super::manifest::{AttachedFile, BUCKET, FILE_PREFIX, FORMAT, MANIFEST_KEY, Manifest};
use super::rows::{
    FINISHED_COMPACTION, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, SCHEDULED_COMPACTION, decode_change, decode_lease,
    invalid, parse_revision,
};
use super::seal::{self, DamageError};
use crate::error::TooOld;

/// Buckets that only etcd writes. The keys of the first are encoded `AlarmMember`s.
const ALARM_BUCKET: &str = "alarm";
const AUTH_BUCKET: &str = "auth";

/// A backup, or a snapshot of etcd, whose hash is correct.
pub struct Archive {
    reader: Reader,
    changes: Bucket,
    bytes: u64,
    hash: [u8; 32],
    manifest: Option<Manifest>,
    meta: Meta,
    /// Lowest revision of a change that is kept, or the current revision if there is none.
    first: i64,
    has_corrupt_alarm: bool,
    has_authentication: bool,
}

/// The file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// It is damaged or cut short.
    #[error(transparent)]
    Damage(#[from] DamageError),
    /// Another version of the program wrote it.
    #[error("the backup has format {0}, this program reads format {FORMAT}: use the version that wrote it")]
    Format(u32),
    /// A newer program wrote the state.
    #[error(transparent)]
    Version(#[from] TooOld),
    /// The hash is right and the content is not a backup.
    #[error("the file is not a backup: {0}")]
    Content(#[from] io::Error),
}

impl Archive {
    /// Opens a file and reads all of it, to compare its hash.
    ///
    /// # Errors
    /// The file is damaged, cut short, of an unknown format, or not a backup.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let file = File::open(path).map_err(DamageError::Read)?;
        let bytes = file.metadata().map_err(DamageError::Read)?.len();
        let hash = seal::verify(&file, bytes)?;
        let reader = Reader::open(file, bytes - seal::HASH_BYTES)?;
        let manifest = read_manifest(&reader)?;
        let changes = reader.bucket(KEY_BUCKET)?.ok_or_else(|| invalid("it has no keys".into()))?;
        let edge = |last| reader.edge_key(&changes, last)?.map(|key| parse_revision(&key)).transpose();
        let [first, last] = [edge(false)?, edge(true)?].map(|edge| edge.map(|(revision, _)| revision.main));
        let compacted = read_compaction(&reader)?;
        // As in etcd: a compaction may have deleted the last change.
        let meta = Meta { revision: last.unwrap_or(0).max(compacted).max(1), compacted };
        let first = first.unwrap_or(meta.revision);
        // An etcd that was restored from a backup keeps its manifest and files, and goes on writing.
        let manifest = manifest.filter(|manifest| manifest.revision == meta.revision);
        let is_corrupt =
            |key: &[u8], _: &[u8]| AlarmMember::decode(key).is_ok_and(|it| it.alarm() == AlarmType::Corrupt);
        let has_corrupt_alarm =
            manifest.as_ref().is_some_and(|it| it.has_corrupt_alarm) || has_entry(&reader, ALARM_BUCKET, is_corrupt)?;
        let has_authentication = has_entry(&reader, AUTH_BUCKET, |key, value| key == b"authEnabled" && value == [1])?;
        Ok(Self { reader, changes, bytes, hash, manifest, meta, first, has_corrupt_alarm, has_authentication })
    }

    /// Size of the file.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Its SHA-256, which is stored at its end.
    pub fn hash(&self) -> [u8; 32] {
        self.hash
    }

    /// Its manifest; `None` for a snapshot of etcd.
    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.as_ref()
    }

    /// True if it was made during a CORRUPT alarm, so that its data may be wrong.
    pub fn has_corrupt_alarm(&self) -> bool {
        self.has_corrupt_alarm
    }

    /// True for a snapshot of an etcd after `etcdctl auth enable`. Its users and roles are not restored.
    pub fn has_authentication(&self) -> bool {
        self.has_authentication
    }

    /// Revision of the state.
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// Revision of the last compaction before the backup; 0 if there was none.
    pub fn compacted_revision(&self) -> i64 {
        self.meta.compacted
    }

    /// The version that the state was written in; `None` for a snapshot of etcd.
    pub(super) fn cluster_version(&self) -> Option<u8> {
        self.manifest.as_ref().map(|manifest| manifest.cluster_version)
    }

    /// Lowest revision of a change that is kept, or the current revision if there is none.
    pub(super) fn first_revision(&self) -> i64 {
        self.first
    }

    /// The files that belong to the state, by name.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn files(&self) -> io::Result<Vec<AttachedFile>> {
        let mut files = Vec::new();
        let bucket = if self.manifest.is_some() { self.reader.bucket(BUCKET)? } else { None };
        let Some(bucket) = bucket else { return Ok(files) };
        self.reader.each(&bucket, |key, value| {
            if let Some(name) = key.strip_prefix(FILE_PREFIX) {
                let name = String::from_utf8(name.to_vec()).map_err(|error| invalid(error.to_string()))?;
                files.push(AttachedFile { name, content: value.to_vec() });
            }
            Ok(())
        })?;
        Ok(files)
    }

    /// Reads every change and lease as a restore does, and returns the number of keys at the backup's revision.
    ///
    /// # Errors
    /// The state could not be restored.
    pub fn count_keys(&self) -> io::Result<i64> {
        let mut state = Restore::new(self.meta);
        self.leases(|lease| {
            state.lease(lease);
            Ok(())
        })?;
        let mut rows = Rows::new(self.meta);
        self.changes(0, |revision, row| rows.add(revision, row).map_err(|error| invalid(error.to_string())))?;
        count_keys(&state.finish(vec![rows.sort()]))
    }

    /// The keys at the backup's revision in their order, and the leases.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn contents(&self) -> io::Result<Contents> {
        let mut leases = BTreeMap::new();
        self.leases(|lease| {
            leases.insert(lease.id, lease.ttl_seconds);
            Ok(())
        })?;
        Ok(Contents { revision: self.revision(), pairs: self.filter_map_pairs(Some)?, leases })
    }

    /// Applies `select` to the pairs at the backup's revision, and returns the results in the order of the keys. `select` also runs for
    /// overwritten and deleted versions; those results are dropped.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn filter_map_pairs<T>(&self, select: impl Fn(KeyValue) -> Option<T>) -> io::Result<Vec<T>> {
        let mut selected = BTreeMap::new();
        self.reader.each(&self.changes, |key, value| {
            let (revision, is_deleted) = parse_revision(key)?;
            let pair = KeyValue::decode(value)
                .map_err(|error| invalid(format!("value of revision {}: {error}", revision.main)))?;
            selected.remove(&pair.key[..]);
            if !is_deleted && !pair.key.is_empty() {
                // A copy, because the key can share a buffer with the value.
                let key = pair.key.to_vec();
                selected.extend(select(KeyValue { mod_revision: revision.main, ..pair }).map(|result| (key, result)));
            }
            Ok(())
        })?;
        Ok(selected.into_values().collect())
    }

    /// Calls `each` with all changes as the backend stores them, in order, with their revisions raised by `raise`.
    pub(super) fn changes(
        &self,
        raise: i64,
        mut each: impl FnMut(Revision, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut row = Vec::new();
        self.reader.each(&self.changes, |key, value| {
            let revision = decode_change(key, value, raise, &mut row)?;
            if row.is_empty() { Ok(()) } else { each(revision, &row) }
        })
    }

    /// Calls `each` with all leases.
    pub(super) fn leases(&self, mut each: impl FnMut(LeaseRecord) -> io::Result<()>) -> io::Result<()> {
        let Some(leases) = self.reader.bucket(LEASE_BUCKET)? else { return Ok(()) };
        self.reader.each(&leases, |_, value| each(decode_lease(value)?))
    }
}

/// Keys that exist at the current revision.
pub(super) fn count_keys(state: &Mvcc) -> io::Result<i64> {
    let all = bytes::Bytes::from_static(&[0]);
    let request = RangeRequest { key: all.clone(), range_end: all, count_only: true, ..RangeRequest::default() };
    let mut plan = state.plan_range(&request).map_err(io::Error::other)?;
    plan.choose(state, usize::MAX).map_err(io::Error::other)?;
    Ok(plan.count())
}

fn read_manifest(reader: &Reader) -> Result<Option<Manifest>, OpenError> {
    /// The part that all formats share.
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    let Some(bucket) = reader.bucket(BUCKET)? else { return Ok(None) };
    let mut text = None;
    reader.each(&bucket, |key, value| {
        if key == MANIFEST_KEY {
            text = Some(value.to_vec());
        }
        Ok(())
    })?;
    let text = text.ok_or_else(|| invalid("its manifest is missing".into()))?;
    let malformed = |error: serde_json::Error| invalid(format!("its manifest: {error}"));
    let head: Head = serde_json::from_slice(&text).map_err(malformed)?;
    if head.format != FORMAT {
        return Err(OpenError::Format(head.format));
    }
    let manifest: Manifest = serde_json::from_slice(&text).map_err(malformed)?;
    TooOld::check(manifest.cluster_version, version::NEWEST)?;
    Ok(Some(manifest))
}

fn has_entry(reader: &Reader, bucket: &str, is_wanted: impl Fn(&[u8], &[u8]) -> bool) -> io::Result<bool> {
    let Some(bucket) = reader.bucket(bucket)? else { return Ok(false) };
    let mut is_found = false;
    reader.each(&bucket, |key, value| {
        is_found |= is_wanted(key, value);
        Ok(())
    })?;
    Ok(is_found)
}

fn read_compaction(reader: &Reader) -> io::Result<i64> {
    let mut compacted = 0;
    let Some(bucket) = reader.bucket(META_BUCKET)? else { return Ok(0) };
    reader.each(&bucket, |key, value| {
        if [FINISHED_COMPACTION, SCHEDULED_COMPACTION].contains(&key) {
            compacted = compacted.max(parse_revision(value)?.0.main);
        }
        Ok(())
    })?;
    Ok(compacted)
}

#[cfg(test)]
mod tests {
    use super::super::bolt::{Layout, Writer};
    use super::super::rows::revision_key;
    use super::super::seal::Seal;
    use super::*;
    use serde_json::json;
    use std::io::Write;

    /// A file with one change at `revision`, and a manifest.
    fn open(revision: i64, manifest: &serde_json::Value) -> Result<Archive, OpenError> {
        open_with(&[], revision, manifest)
    }

    /// `further` has a bucket, a key and a value in each entry.
    fn open_with(
        further: &[(&str, &[u8], &[u8])],
        revision: i64,
        manifest: &serde_json::Value,
    ) -> Result<Archive, OpenError> {
        let write = |out: &mut dyn Write, layout| {
            let mut writer = Writer::new(out, layout).unwrap();
            for (bucket, key, value) in further {
                writer.bucket(bucket).unwrap();
                writer.put(key, value).unwrap();
            }
            writer.bucket(KEY_BUCKET).unwrap();
            writer.put(&revision_key(Revision::new(revision, 0)), b"").unwrap();
            writer.bucket(BUCKET).unwrap();
            writer.put(b"files/pki/ca.key", b"secret").unwrap();
            writer.put(MANIFEST_KEY, &serde_json::to_vec(manifest).unwrap()).unwrap();
            writer.finish().unwrap().1
        };
        let layout = write(&mut io::sink(), Layout::default());
        let mut seal = Seal::new(Vec::new());
        write(&mut seal, layout);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), seal.finish().unwrap().0).unwrap();
        Archive::open(file.path())
    }

    fn manifest(format: u32) -> serde_json::Value {
        json!({
            "format": format, "programVersion": "0.1.0", "createdUnixSeconds": 1, "clusterId": "a", "memberId": "b",
            "revision": 5, "clusterVersion": 1, "isComplete": true,
        })
    }

    #[test]
    fn a_manifest_that_etcd_kept_after_a_restore_is_ignored() {
        let own = open(5, &manifest(FORMAT)).unwrap();
        assert_eq!((own.manifest().is_some(), own.files().unwrap().len()), (true, 1));
        let written_since = open(6, &manifest(FORMAT)).unwrap();
        assert_eq!((written_since.manifest(), written_since.files().unwrap().len()), (None, 0));
    }

    #[test]
    fn another_format_is_rejected() {
        assert!(matches!(open(5, &manifest(FORMAT + 1)), Err(OpenError::Format(2))));
        assert!(matches!(open(5, &json!({ "format": 9 })), Err(OpenError::Format(9))));
        let mut newer_state = manifest(FORMAT);
        newer_state["clusterVersion"] = json!(version::NEWEST + 1);
        assert!(matches!(open(5, &newer_state), Err(OpenError::Version(_))));
    }

    #[test]
    fn a_corrupt_alarm_and_the_authentication_of_etcd_are_detected() {
        for (alarm, is_enabled) in [(AlarmType::Corrupt, 0), (AlarmType::Nospace, 1)] {
            let key = AlarmMember { member_id: 7, alarm: alarm as i32 }.encode_to_vec();
            let further = [("alarm", &key[..], &[][..]), ("auth", b"authEnabled", &[is_enabled])];
            let archive = open_with(&further, 6, &manifest(FORMAT)).unwrap();
            assert_eq!(archive.has_corrupt_alarm(), alarm == AlarmType::Corrupt);
            assert_eq!(archive.has_authentication(), is_enabled == 1);
        }
    }
}
