//! Sends a snapshot to a member that is behind the purged log: a checkpoint of the database, file by file in checksummed
//! pieces. Each piece is a call of its own, so a slow receiver delays no other message.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::checkpoints::Checkpoints;
use super::codec;
use super::records::{SnapshotMetaRecord, VoteRecord};
use super::types::{LogId, SnapshotMeta, TypeConfig};
use crate::peer::{CallError, Method, Target, Transport};
use crate::state::{PreparedSnapshot, State};

/// Bytes of a file in one piece.
const PIECE_BYTES: usize = 1 << 20;
/// Timeout of one piece. The whole transfer has none, so that it also succeeds for a slow receiver.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the receiver may take to rebuild its index at the end.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The time that this many bytes take on the slowest link over which a snapshot arrives.
pub(super) fn transfer_time_max(bytes: usize) -> Duration {
    PIECE_TIMEOUT.mul_f64(bytes as f64 / PIECE_BYTES as f64)
}

/// openraft's snapshot of this state.
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The data of a snapshot in this process.
pub(crate) enum SnapshotData {
    /// The flushed state itself, see `state_machine::Flushed`.
    Flushed,
    /// A checkpoint that is made when the receiver has responded.
    Outgoing,
    /// A snapshot from the leader, ready to replace the state.
    Received(Box<PreparedSnapshot>),
}

/// A directory that is removed with this value, unless it was moved.
#[derive(Debug)]
pub(crate) struct TransientDirectory {
    path: PathBuf,
}

/// A call about a snapshot.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// Begins a new snapshot; the receiver drops an unfinished one.
    Begin { id: u64 },
    /// The next piece of a file; offset 0 begins it.
    Piece { id: u64, file: String, offset: u64, crc32: u32, data: Bytes },
    /// All files were sent: install them.
    End { id: u64, vote: VoteRecord, meta: SnapshotMetaRecord },
    /// All files were sent: they replace a damaged database, whatever its position.
    Repair { id: u64, meta: SnapshotMetaRecord },
}

/// Response to [`Message::End`].
#[derive(Serialize, Deserialize)]
pub(super) struct Installed {
    pub(super) vote: VoteRecord,
}

/// The result of [`send`].
pub(super) struct Sent {
    /// The receiver's vote.
    pub(super) vote: VoteRecord,
    /// The receiver has at least the entries up to this one.
    pub(super) covered: Option<LogId>,
}

/// A snapshot that was not installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// The receiver does not respond; no checkpoint was made.
    #[error("the receiver does not respond: {0}")]
    NoReceiver(#[source] CallError),
    /// A call failed after the receiver had responded.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The checkpoint cannot be made or read.
    #[error("cannot read the state: {0}")]
    Local(#[from] io::Error),
    /// The checkpoint must not be installed any more, see [`Checkpoints::is_current`].
    #[error("the log after the snapshot was purged, or its database was found damaged, before it arrived")]
    Outdated,
    /// A transfer was interrupted, and openraft has asked for a later position meanwhile.
    #[error("the resumed snapshot is older than the requested one")]
    Superseded,
    /// No repair was begun, because the receiver needs a regular snapshot.
    #[error("the member is behind the purged log and gets a regular snapshot first")]
    Behind,
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Flushed => "Flushed",
            Self::Outgoing => "Outgoing",
            Self::Received(_) => "Received",
        })
    }
}

impl TransientDirectory {
    /// A path for a checkpoint, which creates the directory itself.
    pub(super) fn outgoing(state: &State) -> Self {
        Self { path: state.backend().transient("outgoing") }
    }

    /// An empty directory for a snapshot from the leader.
    pub(super) fn incoming(state: &State) -> io::Result<Self> {
        let directory = Self { path: state.backend().transient("incoming") };
        fs::create_dir(&directory.path)?;
        Ok(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TransientDirectory {
    fn drop(&mut self) {
        match fs::remove_dir_all(&self.path) {
            Ok(()) => {}
            // Installed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "failed to remove the files of a snapshot");
            }
        }
    }
}

/// Sends a snapshot that covers `position` and waits until it is installed. `id` is random.
pub(super) async fn send(
    transport: &dyn Transport,
    target: &Target,
    id: u64,
    vote: VoteRecord,
    checkpoints: &Arc<Checkpoints>,
    position: &SnapshotMeta,
) -> Result<Sent, SendError> {
    let mut covered = None;
    let end = |id, meta: SnapshotMetaRecord| {
        covered = meta.last();
        Message::End { id, vote, meta }
    };
    let reply = transfer(transport, target, id, checkpoints, position, end).await?;
    let installed: Installed = codec::decode(&reply).map_err(|error| CallError::Rejected(error.to_string()))?;
    Ok(Sent { vote: installed.vote, covered })
}

/// Replaces the damaged database of a member. `id` is random.
pub(super) async fn send_repair(
    transport: &dyn Transport,
    target: &Target,
    id: u64,
    checkpoints: &Arc<Checkpoints>,
    position: &SnapshotMeta,
) -> Result<(), SendError> {
    transfer(transport, target, id, checkpoints, position, |id, meta| Message::Repair { id, meta }).await.map(drop)
}

/// Sends a checkpoint that covers `position`, and then the message of `end`. Returns the response to that.
async fn transfer(
    transport: &dyn Transport,
    target: &Target,
    id: u64,
    checkpoints: &Arc<Checkpoints>,
    position: &SnapshotMeta,
    end: impl FnOnce(u64, SnapshotMetaRecord) -> Message,
) -> Result<Bytes, SendError> {
    let call = |message: Message, limit| async move {
        transport.call(target, Method::Snapshot, codec::encode(&message), limit).await
    };
    call(Message::Begin { id }, PIECE_TIMEOUT).await.map_err(SendError::NoReceiver)?;
    let (source, wanted) = (Arc::clone(checkpoints), position.last_log_id);
    let checkpoint = blocking(move || source.share(wanted)).await?;
    let path = checkpoint.path().to_owned();
    for file in blocking(move || file_names(&path)).await? {
        let path = checkpoint.path().join(&file);
        let mut source = blocking(move || File::open(path)).await?;
        let mut offset = 0;
        loop {
            let (rest, data, crc32) = blocking(move || read_piece(source)).await?;
            source = rest;
            let bytes = data.len();
            // An empty file has one empty piece.
            if bytes == 0 && offset > 0 {
                break;
            }
            if !checkpoints.is_current(&checkpoint) {
                return Err(SendError::Outdated);
            }
            call(Message::Piece { id, file: file.clone(), offset, crc32, data }, PIECE_TIMEOUT).await?;
            offset += bytes as u64;
            if bytes < PIECE_BYTES {
                break;
            }
        }
    }
    let meta = checkpoint.covers().into();
    Ok(call(end(id, meta), INSTALL_TIMEOUT).await?)
}

/// Runs file operations where they do not delay other tasks.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    crate::blocking::run(work).await.map_err(io::Error::other)?
}

fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<String>>>()?;
    names.sort();
    Ok(names)
}

fn read_piece(mut file: File) -> io::Result<(File, Bytes, u32)> {
    let mut data = Vec::with_capacity(PIECE_BYTES);
    Read::by_ref(&mut file).take(PIECE_BYTES as u64).read_to_end(&mut data)?;
    let crc32 = crc32fast::hash(&data);
    Ok((file, data.into(), crc32))
}
