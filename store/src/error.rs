//! Errors that keep a member from starting, one variant for each remedy.

use std::path::PathBuf;
use store_wal::REMEDY;

/// A failed start. Display is one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration contradicts itself.
    #[error("configuration: {0}")]
    Config(String),
    /// The directory cannot be made, read or written.
    #[error("data directory {}: {error}", .path.display())]
    DataDir {
        path: PathBuf,
        #[source]
        error: std::io::Error,
    },
    /// Another process has it open.
    #[error("data directory {} is in use by another process", .0.display())]
    DataDirInUse(PathBuf),
    /// It belongs to another member or cluster.
    #[error(
        "data directory {} belongs to {found}, not to {expected}; start with the --name and --initial-cluster that it was made \
         with",
        .path.display()
    )]
    DataDirOfOther { path: PathBuf, found: String, expected: String },
    /// The initial members have changed before the cluster began.
    #[error(
        "the initial members have changed since {} was created, and this member has no data yet; undo the change; only if no \
         member has ever served a request, you can instead move that directory away on each one, and start all of them with the same \
         --initial-cluster; keep the folder pki/ of a server",
        .0.display()
    )]
    InitialClusterChanged(PathBuf),
    /// Written by another version.
    #[error("data directory {} has format {found}, this program knows {known}", .path.display())]
    DataDirFormat { path: PathBuf, found: u32, known: u32 },
    /// The log is not the one that the member began with, or is an older copy of it.
    #[error(
        "the log in {} was deleted or replaced, or has lost its end; this member must not start without it, because it \
         holds acknowledged writes and the vote of this member; put the directory back, or {REMEDY}",
        .0.display()
    )]
    LogLost(PathBuf),
    /// The state lacks entries that the log no longer has.
    #[error(
        "the state in {} was deleted, truncated or replaced by an older one, and the log no longer holds the entries that it \
         lacks; put the directory back, or {REMEDY}",
        .0.display()
    )]
    StateLost(PathBuf),
    /// A backup or a reset would copy a database that was found damaged. Contains the path of the mark.
    #[error(
        "the database of this member was found damaged and is not repaired yet; use another member or an earlier backup, or \
         delete {} to use the database as it is",
        .0.display()
    )]
    Damaged(PathBuf),
    /// A reset would create an empty cluster.
    #[error(
        "this member has never received the data of its cluster, so a reset would create an empty one; reset another member, \
         or restore a backup; to begin again, empty this data directory, but on a server keep the folders node/, images/ and \
         backups/: node/ has the files of local volumes"
    )]
    NoData,
    /// The random ids that belong to the log are lost.
    #[error(
        "{} was lost, and with it the ids of this member; put back a copy of it, replace this member if there are others, or run \
         `raftsman backup save` here and restore that backup",
        .0.display()
    )]
    IdentityLost(PathBuf),
    /// The data directory is an older copy of itself.
    #[error(
        "this member has acknowledged entries that its log no longer holds: its data directory was deleted or \
         replaced by an older copy; it must not vote, because these entries could be lost; put the newest copy back, \
         or {REMEDY}"
    )]
    EntriesLost,
    /// The member cannot join the cluster.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The member was moved to another address, or is a copy of one.
    #[error(
        "the other members know this one at {known}, but its settings have {configured}: give it the old address, or listen on \
         0.0.0.0 if that address is forwarded here. To use the new address, disable this service, run `raftsman member replace` on \
         another server, move the data away and join again; keep the folders node/, images/ and backups/: node/ has the files of \
         local volumes. Never start a copy of a server beside the original"
    )]
    Moved {
        /// The peer URLs in the membership.
        known: String,
        /// The peer URLs in the settings.
        configured: String,
    },
    /// The member does not belong to the cluster any more.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The data was written by a newer program.
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// The write-ahead log is damaged or unreachable.
    #[error("write-ahead log: {0}")]
    Log(String),
    /// The state is damaged or unreachable.
    #[error("state: {0}")]
    State(String),
    /// An address cannot be listened on.
    #[error("cannot listen on {url}: {error}")]
    Listen {
        url: String,
        #[source]
        error: std::io::Error,
    },
    /// TLS files are missing, malformed or readable by others.
    #[error("TLS file {}: {reason}", .path.display())]
    Tls { path: PathBuf, reason: String },
    /// Consensus did not start.
    #[error("consensus: {0}")]
    Raft(String),
}

/// This member was removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this member was removed from the cluster and cannot come back; to use this machine again, disable its service, empty the data \
     directory, join as a new member, and enable the service again; on a server, keep the folders node/, images/ and backups/: \
     node/ has the files of local volumes"
)]
pub struct Removed;

/// This program cannot take part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has version {cluster}, but this program supports only versions up to {supported}: run a newer release, or \
     remove --max-cluster-version"
)]
pub struct TooOld {
    /// The cluster version.
    pub cluster: u8,
    /// The newest version that this program supports.
    pub supported: u8,
}

impl TooOld {
    /// Compares the two versions.
    pub(crate) fn check(cluster: u8, supported: u8) -> Result<(), Self> {
        if cluster > supported { Err(Self { cluster, supported }) } else { Ok(()) }
    }
}

/// The message of an error with those of its causes.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}
