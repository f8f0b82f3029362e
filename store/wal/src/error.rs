//! Errors of opening and writing a log, with advice for the operator.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// Error of [`crate::Log::open`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has this log open.
    #[error("log directory {} is in use by another process", dir.display())]
    Locked {
        /// The directory of the log.
        dir: PathBuf,
    },
    /// An operation on a file or directory failed.
    #[error("failed to {action} {}", path.display())]
    Io {
        /// Verb phrase that names the operation.
        action: &'static str,
        /// File or directory.
        path: PathBuf,
        source: io::Error,
    },
    /// The log has damage that a crash cannot cause. Nothing on disk was changed.
    #[error("log segment {} is damaged at offset {offset}: {damage}; {}", segment.display(), damage.advice())]
    Damaged {
        /// The segment file.
        segment: PathBuf,
        /// Offset in the file, in bytes.
        offset: u64,
        damage: Damage,
    },
    /// The configured segment size is invalid.
    #[error("invalid log segment size of {segment_bytes} bytes: must be a multiple of 4096 from 16384 up to 2 GiB")]
    SegmentBytes { segment_bytes: u64 },
}

/// Kinds of damage that a crash cannot cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// The file is shorter than the length in its header.
    ShortFile,
    /// The magic or checksum of the segment header is wrong.
    SegmentHeader,
    /// The segment was written in another format version.
    Version,
    /// The segment belongs to another log.
    ForeignSegment,
    /// The segments before this one are missing.
    MissingSegment,
    /// The segment is sealed, but the next segment is missing.
    MissingNextSegment,
    /// A batch is missing or corrupt although later batches are valid, so it had been synced.
    MiddleBatch,
    /// The last batches of this segment are missing although a later segment has batches.
    LostTail,
    /// A valid batch has an unexpected sequence number.
    BatchSequence,
    /// Batches follow the seal of the segment.
    AfterSeal,
    /// A valid record has a kind that this version does not know.
    UnknownRecord,
    /// A valid entry does not follow its predecessor.
    EntryOrder,
}

/// Advice for a member that has lost data. A restore comes last, because it loses the writes since the backup.
pub const REMEDY: &str = "replace this member if the others have a quorum; otherwise run `raftsman member reset` on the newest intact \
    member, or restore a backup if there is none (deploy/RESTORE.md shows how to save one from a damaged store)";

impl Damage {
    /// Returns advice for the operator.
    pub fn advice(&self) -> String {
        const KEEP_LOG: &str = "do not delete the log: it holds acknowledged writes and the vote of this member";
        match self {
            Damage::Version => "run the version that wrote it".to_owned(),
            Damage::ForeignSegment => "move the file out of the directory if it was copied there by mistake".to_owned(),
            Damage::MissingSegment | Damage::MissingNextSegment => {
                format!("put the missing file back, or {REMEDY}; {KEEP_LOG}")
            }
            _ => format!("nothing was changed: {REMEDY}; {KEEP_LOG}"),
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Damage::ShortFile => "the file was truncated",
            Damage::SegmentHeader => "the checksum of the segment header is wrong",
            Damage::Version => "the segment has another format version",
            Damage::ForeignSegment => "the segment belongs to another log",
            Damage::MissingSegment => "the segment before it is missing",
            Damage::MissingNextSegment => "the segment after it is missing",
            Damage::MiddleBatch => "a batch is missing or corrupt although later batches are valid",
            Damage::LostTail => "batches at the end are missing although a later segment has batches",
            Damage::BatchSequence => "the batch has an unexpected sequence number",
            Damage::AfterSeal => "batches follow the seal of the segment",
            Damage::UnknownRecord => "the record has an unknown kind",
            Damage::EntryOrder => "the entry does not follow its predecessor",
        })
    }
}

/// A failed write or sync. The state on disk is unknown, so the log must not write or acknowledge anything after it.
#[derive(Debug, thiserror::Error)]
#[error("failed to write the log in {}", dir.display())]
pub struct WriteFailure {
    /// The directory of the log.
    pub dir: PathBuf,
    pub source: io::Error,
}

pub(crate) fn io_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> OpenError + 'a {
    move |source| OpenError::Io { action, path: path.to_owned(), source }
}
