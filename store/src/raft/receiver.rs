//! Receives a snapshot from the leader: the files piece by piece, which then replace the state at once.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use super::codec;
use super::records::SnapshotMetaRecord;
use super::snapshot::{Installed, Message, Snapshot, SnapshotData, TransientDirectory, blocking};
use super::state_machine::Raft;
use super::types::LogId;
use crate::data_dir::sync_directory;
use crate::state::{PreparedSnapshot, State};

/// A snapshot whose sender has been silent for this long is removed. Between the first call and the first piece the sender
/// flushes its state.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// How long a repair waits until this member has applied what the snapshot covers. It may be a little behind the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives snapshots, one at a time.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    incoming: Mutex<Option<Incoming>>,
    /// Repairs whose files have arrived, by id: the last entry before those that they need from the log.
    repairs: Arc<Mutex<BTreeMap<u64, u64>>>,
}

/// Keeps the log that a repair needs until the database is replaced.
struct KeptLog {
    id: u64,
    repairs: Arc<Mutex<BTreeMap<u64, u64>>>,
}

impl KeptLog {
    fn keep_from(&self, index: u64) {
        self.repairs.lock().insert(self.id, index);
    }
}

impl Drop for KeptLog {
    fn drop(&mut self) {
        self.repairs.lock().remove(&self.id);
    }
}

struct Incoming {
    id: u64,
    heard_at: Instant,
    /// Last entry that this member had applied at the beginning: the log after it is needed after a repair.
    applied: u64,
    files: Arc<Mutex<Files>>,
}

/// The files so far.
struct Files {
    directory: TransientDirectory,
    /// The file being written, and its length so far.
    file: Option<(String, File, u64)>,
}

impl SnapshotReceiver {
    /// Handles one call of a sender.
    pub(crate) async fn receive(&self, state: &Arc<State>, raft: &Raft, request: &[u8]) -> Result<Bytes, String> {
        let text = |error: io::Error| error.to_string();
        let message: Message = codec::decode(request).map_err(|error| error.to_string())?;
        match message {
            Message::Begin { id } => {
                // Removed before the next one takes its space.
                let unfinished = self.incoming.lock().take();
                let applied = state.applied_index();
                let state = Arc::clone(state);
                let files = blocking(move || {
                    drop(unfinished);
                    Ok(Files { directory: TransientDirectory::incoming(&state)?, file: None })
                });
                let files = Arc::new(Mutex::new(files.await.map_err(text)?));
                *self.incoming.lock() = Some(Incoming { id, heard_at: Instant::now(), applied, files });
                Ok(Bytes::new())
            }
            Message::Piece { id, file, offset, crc32, data } => {
                let files = self.files(id)?;
                blocking(move || files.lock().write(file, offset, crc32, &data)).await.map_err(text)?;
                Ok(Bytes::new())
            }
            Message::Repair { id, meta } => {
                let log = self.keep_log(id)?;
                let prepared = self.complete(state, id, meta).await?;
                let covered = prepared.meta().last_log_id.map_or(0, |id| id.index);
                log.keep_from(covered);
                let applied = tokio::time::timeout(CATCH_UP_TIMEOUT, state.wait_applied(covered)).await;
                applied.map_err(|_| "this member has not applied the entries that the snapshot covers")?;
                // No entry is applied meanwhile. It goes on if the sender gives up.
                let replaced = raft.with_state_machine(|machine| {
                    let machine = machine.clone();
                    Box::pin(async move {
                        let _log = log;
                        machine.replace(prepared).await
                    })
                });
                let replaced = replaced.await;
                replaced.map_err(|error| error.to_string())?.map_err(text)?;
                Ok(Bytes::new())
            }
            Message::End { id, vote, meta } => {
                let prepared = self.complete(state, id, meta).await?;
                // The files may hold entries that were applied while the sender made them.
                let meta = prepared.meta();
                let snapshot = SnapshotData::Received(Box::new(prepared));
                let response = raft
                    .install_full_snapshot(vote.into(), Snapshot { meta, snapshot })
                    .await
                    .map_err(|error| error.to_string())?;
                Ok(codec::encode(&Installed { vote: (&response.vote).into() }))
            }
        }
    }

    /// Opens the files of a snapshot that was sent completely.
    async fn complete(
        &self,
        state: &Arc<State>,
        id: u64,
        meta: SnapshotMetaRecord,
    ) -> Result<PreparedSnapshot, String> {
        let files = self.files(id)?;
        self.incoming.lock().take_if(|incoming| incoming.id == id);
        let (state, covers) = (Arc::clone(state), meta.last());
        let prepared = blocking(move || files.lock().prepare(&state, covers)).await;
        prepared.map_err(|error| error.to_string())
    }

    /// Keeps the log for a repair whose files have all arrived.
    fn keep_log(&self, id: u64) -> Result<KeptLog, String> {
        let incoming = self.incoming.lock();
        let incoming = incoming.as_ref().filter(|incoming| incoming.id == id).ok_or("another snapshot is under way")?;
        let log = KeptLog { id, repairs: Arc::clone(&self.repairs) };
        log.keep_from(incoming.applied);
        Ok(log)
    }

    /// The last entry before those that a snapshot under way may need from the log.
    pub(crate) fn needed_from(&self) -> Option<u64> {
        let incoming = self.incoming.lock().as_ref().map(|incoming| incoming.applied);
        incoming.into_iter().chain(self.replayed_from()).min()
    }

    /// The last entry before those that a repair is about to apply again. They must stay, whatever their size.
    pub(crate) fn replayed_from(&self) -> Option<u64> {
        self.repairs.lock().values().copied().min()
    }

    /// Removes an unfinished snapshot whose sender is silent.
    pub(crate) fn remove_abandoned(&self) {
        let abandoned = self.incoming.lock().take_if(|incoming| incoming.heard_at.elapsed() >= SILENCE_MAX);
        drop(abandoned);
    }

    fn files(&self, id: u64) -> Result<Arc<Mutex<Files>>, String> {
        let mut incoming = self.incoming.lock();
        let incoming = incoming.as_mut().filter(|incoming| incoming.id == id).ok_or("another snapshot is under way")?;
        incoming.heard_at = Instant::now();
        Ok(Arc::clone(&incoming.files))
    }
}

impl Files {
    /// Writes a piece. On a full disk all files are removed at once: the log and the state of this member need the space, and
    /// the sender begins anew after an error.
    fn write(&mut self, name: String, offset: u64, crc32: u32, data: &[u8]) -> io::Result<()> {
        let written = self.append(name, offset, crc32, data);
        if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            self.file = None;
            fs::remove_dir_all(self.directory.path())?;
        }
        written
    }

    fn append(&mut self, name: String, offset: u64, crc32: u32, data: &[u8]) -> io::Result<()> {
        if crc32fast::hash(data) != crc32 {
            return Err(invalid(format!("piece of {name} at {offset} is damaged")));
        }
        if name.contains(['/', '\0']) || name.starts_with('.') {
            return Err(invalid(format!("{name:?} is no file name")));
        }
        if offset == 0 {
            self.finish_file()?;
            let file = File::create_new(self.directory.path().join(&name))?;
            self.file = Some((name.clone(), file, 0));
        }
        match &mut self.file {
            Some((current, file, length)) if *current == name && *length == offset => {
                file.write_all(data)?;
                *length += data.len() as u64;
                Ok(())
            }
            _ => Err(invalid(format!("piece of {name} at {offset} comes out of order"))),
        }
    }

    fn finish_file(&mut self) -> io::Result<()> {
        match self.file.take() {
            Some((_, file, _)) => file.sync_all(),
            None => Ok(()),
        }
    }

    /// Opens the complete files; they must cover `expected`.
    fn prepare(&mut self, state: &State, expected: Option<LogId>) -> io::Result<PreparedSnapshot> {
        self.finish_file()?;
        sync_directory(self.directory.path())?;
        let prepared = state.prepare(self.directory.path())?;
        let found = prepared.meta().last_log_id;
        if found < expected {
            return Err(invalid(format!("the snapshot stands at {found:?}, before {expected:?}")));
        }
        Ok(prepared)
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_repair_keeps_the_log_until_the_database_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = State::open(folder.path(), Duration::from_secs(600), commit_seconds).unwrap();
        let files = Files { directory: TransientDirectory::incoming(&state).unwrap(), file: None };
        let (state, files) = (Arc::new(state), Arc::new(Mutex::new(files)));
        let receiver = SnapshotReceiver::default();
        *receiver.incoming.lock() = Some(Incoming { id: 1, heard_at: Instant::now(), applied: 7, files });
        assert!(receiver.keep_log(2).is_err());
        let log = receiver.keep_log(1).unwrap();
        let meta = SnapshotMetaRecord::from(&state.snapshot_meta());
        drop(receiver.complete(&state, 1, meta).await);
        assert_eq!(receiver.needed_from(), Some(7));
        log.keep_from(5);
        assert_eq!(receiver.needed_from(), Some(5));
        drop(log);
        assert_eq!(receiver.needed_from(), None);
    }

    #[test]
    fn an_incomplete_snapshot_is_removed_when_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = State::open(folder.path(), Duration::from_secs(600), commit_seconds).unwrap();
        let directory = TransientDirectory::incoming(&state).unwrap();
        let path = directory.path().to_owned();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut files = Files { directory, file: Some(("a".into(), full, 1)) };
        let error = files.write("a".into(), 1, crc32fast::hash(b"data"), b"data").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(!path.exists());
    }
}
