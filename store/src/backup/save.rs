//! Writes a backup from the state at one moment.

use std::io::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use super::bolt::{Layout, Writer};
use super::manifest::{AttachedFile, BUCKET, FILE_PREFIX, FORMAT, MANIFEST_KEY, Manifest};
use super::rows::{
    FINISHED_COMPACTION, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, SCHEDULED_COMPACTION, STORAGE_VERSION_KEY,
    encode_change, encode_lease, revision_key,
};
use super::seal::{Seal, sealed_bytes};
use crate::backend::{Generation, Image};
use crate::identity::Identity;
use crate::local_store::STORAGE_VERSION;
use crate::state::State;
use store_mvcc::Revision;

/// A finished backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Saved {
    /// The backup's manifest.
    pub manifest: Manifest,
    /// Size of the file.
    pub bytes: u64,
    /// SHA-256 of the file without its last 32 bytes, which hold the same.
    pub hash: [u8; 32],
}

/// Content of a backup.
pub(super) struct Source<'a> {
    pub(super) generation: &'a Generation,
    pub(super) identity: Identity,
    pub(super) is_complete: bool,
    pub(super) files: Vec<AttachedFile>,
    /// Called before each write; the backup is aborted when it returns true.
    pub(super) is_stopped: &'a dyn Fn() -> bool,
}

/// Fails for a member that has not received any data yet, or has lost all of it. Agents would accept a cluster that was restored from
/// its backup, and remove their pods.
pub(super) fn check_has_data(state: &State) -> io::Result<()> {
    // A restored member has keys before it has a membership.
    if state.revision() <= 1 && state.position().membership.nodes().next().is_none() {
        return Err(io::Error::other(
            "this member has no data of its cluster, so the backup would be empty; use another member",
        ));
    }
    Ok(())
}

/// Writes a backup to the writer that `open` returns for the size of the file.
pub(super) fn save<W: Write>(
    mut source: Source<'_>,
    open: impl FnOnce(u64) -> io::Result<W>,
) -> io::Result<(W, Saved)> {
    source.files.sort_by(|one, other| one.name.cmp(&other.name));
    let image = source.generation.image()?;
    let manifest = source.manifest(&image)?;
    let (_, layout) = source.write(&image, &manifest, io::sink(), Layout::default())?;
    let bytes = sealed_bytes(layout.bytes());
    let (out, written) = source.write(&image, &manifest, Seal::new(open(bytes)?), layout)?;
    if written != layout {
        return Err(io::Error::other("the state was read twice with different results"));
    }
    let (mut out, hash) = out.finish()?;
    out.flush()?;
    Ok((out, Saved { manifest, bytes, hash }))
}

impl Source<'_> {
    fn manifest(&self, image: &Image<'_>) -> io::Result<Manifest> {
        let has_corrupt_alarm = !image.alarms()?.list(store_types::etcdserverpb::AlarmType::Corrupt).is_empty();
        Ok(Manifest {
            format: FORMAT,
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            created_unix_seconds: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
            cluster_id: format!("{:x}", self.identity.cluster_id),
            member_id: format!("{:x}", self.identity.member_id),
            revision: image.meta()?.revision,
            cluster_version: image.cluster_version()?,
            is_complete: self.is_complete && !has_corrupt_alarm,
            has_corrupt_alarm,
        })
    }

    fn write<W: Write>(
        &self,
        image: &Image<'_>,
        manifest: &Manifest,
        out: W,
        layout: Layout,
    ) -> io::Result<(W, Layout)> {
        let out = UntilStopped { out, is_stopped: self.is_stopped };
        let mut writer = Writer::new(out, layout)?;
        writer.bucket(KEY_BUCKET)?;
        let (mut key, mut value) = (Vec::new(), Vec::new());
        image.changes(|revision, row| {
            encode_change(revision, row, &mut key, &mut value)?;
            writer.put(&key, &value)
        })?;
        writer.bucket(LEASE_BUCKET)?;
        image.leases(|lease| {
            let (key, value) = encode_lease(&lease);
            writer.put(&key, &value)
        })?;
        writer.bucket(META_BUCKET)?;
        let compacted = image.meta()?.compacted;
        if compacted > 0 {
            // etcd takes the current revision from the last change or from this, whichever is higher.
            let compacted = revision_key(Revision::new(compacted, 0));
            writer.put(FINISHED_COMPACTION, &compacted)?;
            writer.put(SCHEDULED_COMPACTION, &compacted)?;
        }
        writer.put(STORAGE_VERSION_KEY, STORAGE_VERSION.as_bytes())?;
        writer.bucket(BUCKET)?;
        for file in &self.files {
            writer.put(&[FILE_PREFIX, file.name.as_bytes()].concat(), &file.content)?;
        }
        writer.put(MANIFEST_KEY, &serde_json::to_vec(manifest).map_err(io::Error::other)?)?;
        let (out, layout) = writer.finish()?;
        Ok((out.out, layout))
    }
}

/// Fails when the backup is to be aborted.
struct UntilStopped<'a, W> {
    out: W,
    is_stopped: &'a dyn Fn() -> bool,
}

impl<W: Write> Write for UntilStopped<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.is_stopped)() {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the backup was aborted"));
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
