//! Checkpoints: copies of the state on disk that are sent to members behind the purged log.
//!
//! A checkpoint is made when the member that needs it responds, and transfers that run at the same time share it. It consists
//! of hard links, but keeps the space of files that RocksDB has replaced since, so there are at most two: the latest, and
//! one whose transfer is about to fail because the log after it was purged.

use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use super::log_store::LogStore;
use super::snapshot::TransientDirectory;
use super::types::{LogId, SnapshotMeta};
use crate::state::State;

/// An unused checkpoint is kept for this long: a transfer that failed is tried again, and a member that has just installed
/// one needs the log after it until it follows the leader.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The checkpoints of this member.
pub(crate) struct Checkpoints {
    state: Arc<State>,
    log: LogStore,
    latest: Mutex<Option<Latest>>,
    /// Held while a checkpoint is made, so that transfers that begin together share it.
    making: Mutex<()>,
}

struct Latest {
    checkpoint: Arc<Checkpoint>,
    idle_since: Option<Instant>,
}

/// A copy of the state.
pub(crate) struct Checkpoint {
    directory: TransientDirectory,
    /// Everything up to here is in the copy. Entries applied while it was made may be in it too.
    covers: SnapshotMeta,
    /// Number of the database that was copied.
    generation: u64,
}

impl Checkpoint {
    fn make(state: &State) -> io::Result<Self> {
        // Read first: what is applied meanwhile may or may not be in the copy.
        let covers = state.snapshot_meta();
        let directory = TransientDirectory::outgoing(state);
        let generation = state.generation();
        generation.checkpoint(directory.path())?;
        Ok(Self { directory, covers, generation: generation.number() })
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn covers(&self) -> &SnapshotMeta {
        &self.covers
    }
}

impl Checkpoints {
    pub(crate) fn new(state: Arc<State>, log: LogStore) -> Self {
        Self { state, log, latest: Mutex::default(), making: Mutex::default() }
    }

    /// The position that a transfer beginning now brings its receiver to, at least.
    pub(crate) fn covered_position(&self) -> SnapshotMeta {
        self.latest().map_or_else(|| self.state.snapshot_meta(), |latest| latest.covers.clone())
    }

    /// The latest checkpoint if it covers `position`, or else a new one. Blocks while the state is flushed. Fails while the
    /// database is known to be damaged.
    pub(crate) fn share(&self, position: Option<LogId>) -> io::Result<Arc<Checkpoint>> {
        let _making = self.making.lock();
        if self.state.is_suspended() {
            return Err(io::Error::other("the database of this member is damaged"));
        }
        if let Some(latest) = self.latest().filter(|latest| latest.covers.last_log_id >= position) {
            return Ok(latest);
        }
        let checkpoint = Arc::new(Checkpoint::make(&self.state)?);
        let latest = Latest { checkpoint: Arc::clone(&checkpoint), idle_since: None };
        let replaced = self.latest.lock().replace(latest);
        drop(replaced);
        Ok(checkpoint)
    }

    /// True if a member that installs this checkpoint can follow the log from there on, and the copied database was neither found
    /// damaged nor replaced since.
    pub(crate) fn is_current(&self, checkpoint: &Checkpoint) -> bool {
        !self.state.is_suspended()
            && checkpoint.generation == self.state.generation().number()
            && self.log.purged() <= checkpoint.covers.last_log_id
    }

    /// The last entry that receivers of the latest checkpoint have: they need the log after it.
    pub(crate) fn needed_from(&self) -> Option<u64> {
        self.latest.lock().as_ref()?.checkpoint.covers.last_log_id.map(|id| id.index)
    }

    /// Removes the latest checkpoint when no transfer has used it for a while.
    pub(crate) fn remove_idle(&self) {
        let mut latest = self.latest.lock();
        let Some(kept) = &mut *latest else { return };
        if Arc::strong_count(&kept.checkpoint) > 1 {
            kept.idle_since = None;
        } else if kept.idle_since.get_or_insert_with(Instant::now).elapsed() >= IDLE_MAX {
            let removed = latest.take();
            // Removes files: not under the lock.
            drop(latest);
            drop(removed);
        }
    }

    fn latest(&self) -> Option<Arc<Checkpoint>> {
        let latest = self.latest.lock().as_ref().map(|latest| Arc::clone(&latest.checkpoint))?;
        self.is_current(&latest).then_some(latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::storage::RaftLogStorage;
    use store_types::etcdserverpb::PutRequest;
    use store_types::{Command, Operation};

    fn position(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    fn checkpoints(directory: &Path) -> Checkpoints {
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = State::open(&directory.join("state"), Duration::from_secs(600), commit_seconds).unwrap();
        let (log, recovered) = store_wal::Log::open(store_wal::Options {
            segment_bytes: 1 << 20,
            ..store_wal::Options::new(directory.join("wal"))
        })
        .unwrap();
        Checkpoints::new(Arc::new(state), LogStore::new(log, &recovered, 1).unwrap())
    }

    fn apply(checkpoints: &Checkpoints, index: u64) {
        let request = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let command = Command { time_unix_ms: 0, operation: Operation::Put(request) };
        checkpoints.state.apply(position(index), &[command]).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_share_a_checkpoint_that_is_removed_when_none_uses_it() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoints = checkpoints(directory.path());
        apply(&checkpoints, 1);
        let first = checkpoints.share(checkpoints.covered_position().last_log_id).unwrap();
        apply(&checkpoints, 2);
        assert_eq!(checkpoints.covered_position().last_log_id, Some(position(1)));
        let second = checkpoints.share(Some(position(1))).unwrap();
        assert!(Arc::ptr_eq(&first, &second));
        let path = first.path().to_owned();
        checkpoints.remove_idle();
        tokio::time::advance(2 * IDLE_MAX).await;
        checkpoints.remove_idle();
        assert!(path.exists(), "it is being sent");
        drop((first, second));
        checkpoints.remove_idle();
        assert!(path.exists(), "a failed transfer may begin again");
        tokio::time::advance(IDLE_MAX).await;
        checkpoints.remove_idle();
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_damaged_database_is_not_shared() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoints = checkpoints(directory.path());
        apply(&checkpoints, 1);
        assert!(checkpoints.share(Some(position(1))).is_ok());
        assert!(checkpoints.state.suspend());
        assert!(checkpoints.share(Some(position(1))).is_err());
    }

    #[tokio::test]
    async fn a_checkpoint_of_a_damaged_database_is_withdrawn_and_not_used_after_the_repair() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoints = checkpoints(directory.path());
        let state = &checkpoints.state;
        apply(&checkpoints, 1);
        let damaged = checkpoints.share(Some(position(1))).unwrap();
        assert!(state.suspend());
        assert!(!checkpoints.is_current(&damaged), "a running transfer must stop");

        let repair = state.backend().transient("repair");
        state.generation().checkpoint(&repair).unwrap();
        state.install(state.prepare(&repair).unwrap()).unwrap();
        assert!(state.resume());
        assert!(!Arc::ptr_eq(&damaged, &checkpoints.share(Some(position(1))).unwrap()));
    }

    #[tokio::test]
    async fn a_checkpoint_is_replaced_when_the_log_behind_it_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoints = checkpoints(directory.path());
        apply(&checkpoints, 1);
        let outdated = checkpoints.share(Some(position(1))).unwrap();
        apply(&checkpoints, 2);
        checkpoints.log.clone().purge(position(2)).await.unwrap();
        assert!(!checkpoints.is_current(&outdated));
        assert_eq!(checkpoints.covered_position().last_log_id, Some(position(2)));
        let path = outdated.path().to_owned();
        drop(outdated);
        let current = checkpoints.share(Some(position(2))).unwrap();
        assert!(!path.exists());
        assert!(checkpoints.is_current(&current));
    }
}
