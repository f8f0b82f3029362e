//! The bucket `raftsman` of a backup: its origin, and the files that belong to the state.

use serde::{Deserialize, Serialize};

/// The bucket of manifest and files.
pub(super) const BUCKET: &str = "raftsman";
/// Keys of files begin with this; after the files, in order, comes the manifest.
pub(super) const FILE_PREFIX: &[u8] = b"files/";
/// Key of the manifest.
pub(super) const MANIFEST_KEY: &[u8] = b"manifest";
/// Newest format that this program writes and reads.
pub(super) const FORMAT: u32 = 1;

/// Origin of a backup. Missing in snapshots of etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Version of this description and of the names of the files.
    pub format: u32,
    /// Version of the program that wrote it.
    pub program_version: String,
    /// When the backup began.
    pub created_unix_seconds: u64,
    /// The cluster, in hexadecimal digits.
    pub cluster_id: String,
    /// The member that wrote it, in hexadecimal digits.
    pub member_id: String,
    /// Revision of the state.
    pub revision: i64,
    /// Version of what the state holds, see `store_types::version`.
    pub cluster_version: u8,
    /// True if a quorum confirmed that the member had everything that was acknowledged before the backup began, and
    /// there was no CORRUPT alarm.
    pub is_complete: bool,
    /// True if the members had different databases, so that this one may be wrong.
    #[serde(default)]
    pub has_corrupt_alarm: bool,
}

impl Manifest {
    /// The defect of a backup with a CORRUPT alarm.
    pub const CORRUPT: &str = "this backup was made during a CORRUPT alarm: its data may be wrong";

    /// The reason why the backup is not complete, as a message for the operator.
    pub fn defect(&self) -> Option<&'static str> {
        if self.has_corrupt_alarm {
            return Some(Self::CORRUPT);
        }
        (!self.is_complete).then_some("no quorum confirmed this backup: the newest writes may be missing")
    }
}

/// A file that belongs to the state, such as a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedFile {
    /// Path relative to the data directory, separated by `/`.
    pub name: String,
    /// Everything that is in it.
    pub content: Vec<u8>,
}
