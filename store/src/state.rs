//! The replicated state of this member: index in memory, values in the backend, watchers.
//!
//! Writers: the state machine's task (entries, snapshots) and the background sweep of compacted rows, both under the write
//! lock. Readers choose rows under the read lock and fetch them without it. No lock is held across an await.

mod hash;
mod piece;
mod range;
mod read_txn;
mod recent;
#[cfg(test)]
pub(crate) mod recorded_bugs;
#[cfg(test)]
mod tests;

pub(crate) use piece::Piece;
use recent::RecentRevisions;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use prometheus::Histogram;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use store_client::{Code, Error};
use store_mvcc::{Applied, Mvcc, Pending};
use store_types::{Command, Operation};
use tokio_util::sync::CancellationToken;

use crate::backend::{Backend, Generation};
use crate::probe::{self, Bug};
use crate::raft::types::{LogId, Outcome, SnapshotMeta, StoredMembership};
use crate::watch::Hub;
use crate::watch_channel as watch;

/// A step of a compaction releases the lock when it has deleted this many rows, or visited [`SWEEP_KEYS_MAX`] keys. Both take
/// about a millisecond.
const SWEEP_ROWS: usize = 1_000;
const SWEEP_KEYS_MAX: usize = 30_000;
/// Upper bound of the bytes that a row adds to a write, besides key and value.
const ROW_BYTES: usize = 96;

/// The state of this member.
pub(crate) struct State {
    backend: Backend,
    mvcc: RwLock<Mvcc>,
    hub: Hub,
    position: RwLock<Position>,
    applied: watch::Sender<Option<LogId>>,
    /// Counts compactions, so that the sweep wakes.
    compactions: watch::Sender<u64>,
    /// Number of compactions whose rows have all been deleted.
    swept: watch::Sender<u64>,
    watch_progress_notify_interval: Duration,
    running: AtomicBool,
    commit_seconds: Histogram,
    /// Bytes on disk when they were last measured, and bytes written since.
    size_bytes: AtomicU64,
    /// Copy of [`Mvcc::cluster_version`] that is read without a lock.
    cluster_version: AtomicU8,
    /// Lower bound of the position of the state on disk.
    flushed: Mutex<Position>,
    /// True while any alarm is active.
    alarmed: AtomicBool,
    /// Set from the detection of damage until the member has resumed with another database.
    suspended: watch::Sender<Option<Suspension>>,
    recent: RecentRevisions,
    /// Number of suspensions since the start.
    suspensions: AtomicU64,
    /// Cancelled by [`Self::abandon`].
    abandoned: CancellationToken,
}

/// The time during which a member is out of service because its database is damaged.
#[derive(Clone, Copy)]
pub(crate) struct Suspension {
    /// Number of the damaged database.
    generation: u64,
    mark: Mark,
    is_failure_reported: bool,
}

/// State of the file `DAMAGED`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    NotRequested,
    /// It exists, or is being written.
    Claimed,
    Failed,
}

/// Log position of the state.
#[derive(Clone, Default)]
pub(crate) struct Position {
    pub(crate) last: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

/// A snapshot from the leader, opened beside the current state and indexed. Its files are removed if it is not installed.
pub(crate) struct PreparedSnapshot {
    generation: Arc<Generation>,
    mvcc: Mvcc,
    position: Position,
}

/// A change of a lease by an applied entry.
pub(crate) enum LeaseChange {
    Granted { id: i64, ttl_seconds: i64 },
    Revoked { id: i64 },
}

/// Result of applying one entry.
pub(crate) struct AppliedEntry {
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) changes: Vec<store_mvcc::Change>,
    pub(crate) leases: Vec<LeaseChange>,
}

impl Position {
    fn into_meta(self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.membership }
    }
}

impl PreparedSnapshot {
    /// Position and members of the snapshot.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        self.position.clone().into_meta()
    }
}

impl State {
    /// Rebuilds the state from what the last flush left below `root`.
    pub(crate) fn open(
        root: &Path,
        watch_progress_notify_interval: Duration,
        commit_seconds: Histogram,
    ) -> io::Result<Self> {
        let backend = Backend::open(root)?;
        let damage_mark = backend.generation().damage_mark()?;
        if let Some(path) = &damage_mark {
            tracing::error!(
                mark = %path.display(),
                "the database was found damaged earlier: this member rejects clients until a leader repairs it; if none can, \
                 restore a backup, or delete the mark and restart to use the database as it is"
            );
        }
        let suspended = damage_mark.map(|_| Suspension {
            generation: backend.generation().number(),
            mark: Mark::Claimed,
            is_failure_reported: false,
        });
        let recovered = backend.generation().recover()?;
        let mut mvcc = recovered.mvcc;
        mvcc.set_load_previous(false);
        let position = Position { last: recovered.last, membership: recovered.membership };
        let recent = RecentRevisions::default();
        recent.record(position.last, &mvcc);
        Ok(Self {
            recent,
            cluster_version: AtomicU8::new(mvcc.cluster_version()),
            flushed: Mutex::new(position.clone()),
            alarmed: AtomicBool::new(!mvcc.alarms().is_empty()),
            size_bytes: AtomicU64::new(backend.generation().disk_bytes()),
            hub: Hub::new(mvcc.revision()),
            mvcc: RwLock::new(mvcc),
            backend,
            applied: watch::Sender::new(recovered.last),
            position: RwLock::new(position),
            // The recovered state may hold a compaction that was cut short.
            compactions: watch::Sender::new(1),
            swept: watch::Sender::new(0),
            watch_progress_notify_interval,
            running: AtomicBool::new(false),
            suspended: watch::Sender::new(suspended),
            suspensions: AtomicU64::new(0),
            abandoned: CancellationToken::new(),
            commit_seconds,
        })
    }

    pub(crate) fn hub(&self) -> &Hub {
        &self.hub
    }

    pub(crate) fn recent(&self) -> &RecentRevisions {
        &self.recent
    }

    pub(crate) fn backend(&self) -> &Backend {
        &self.backend
    }

    /// The database in use. Installing a snapshot replaces it with a new generation.
    pub(crate) fn generation(&self) -> Arc<Generation> {
        self.backend.generation()
    }

    /// Bytes that the state takes on disk, at most.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// True while an alarm is active, so that some commands are rejected.
    pub(crate) fn is_alarmed(&self) -> bool {
        self.alarmed.load(Ordering::Relaxed)
    }

    /// Records in memory that the database is damaged: nothing may be read from it. Returns false if the state was suspended already.
    pub(crate) fn suspend(&self) -> bool {
        let generation = self.generation().number();
        let is_new = self.suspended.send_if_modified(|suspension| {
            let is_new = suspension.is_none();
            *suspension =
                suspension.or(Some(Suspension { generation, mark: Mark::NotRequested, is_failure_reported: false }));
            is_new
        });
        if is_new {
            self.suspensions.fetch_add(1, Ordering::SeqCst);
            self.hub.wake_all();
        }
        is_new
    }

    /// Number of suspensions since the start. Rows that were read before it changed may be wrong.
    pub(crate) fn suspensions(&self) -> u64 {
        self.suspensions.load(Ordering::SeqCst)
    }

    /// Returns the damaged database to the caller that must mark it, unless it is marked, is being marked, or was replaced.
    pub(crate) fn claim_damage_mark(&self) -> Option<Arc<Generation>> {
        let current = self.generation();
        let is_claimed = self.suspended.send_if_modified(|suspension| match suspension {
            Some(suspension) if suspension.generation == current.number() && suspension.mark != Mark::Claimed => {
                suspension.mark = Mark::Claimed;
                true
            }
            _ => false,
        });
        is_claimed.then_some(current)
    }

    /// Records that the caller of [`Self::claim_damage_mark`] has failed to mark `damaged`. Returns true for the first failure.
    pub(crate) fn release_damage_mark(&self, damaged: &Generation) -> bool {
        let mut is_first = false;
        self.suspended.send_if_modified(|suspension| match suspension {
            Some(suspension) if suspension.generation == damaged.number() => {
                suspension.mark = Mark::Failed;
                is_first = !std::mem::replace(&mut suspension.is_failure_reported, true);
                true
            }
            _ => false,
        });
        is_first
    }

    /// True from [`Self::release_damage_mark`] until the next attempt.
    pub(crate) fn has_damage_mark_failed(&self) -> bool {
        self.suspended.borrow().is_some_and(|suspension| suspension.mark == Mark::Failed)
    }

    /// Ends the suspension if the damaged database was replaced. Returns true if it has ended now.
    pub(crate) fn resume(&self) -> bool {
        let current = self.generation().number();
        self.suspended.send_if_modified(|suspension| suspension.take_if(|it| it.generation < current).is_some())
    }

    /// True while the database is known to be damaged.
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.borrow().is_some()
    }

    /// Reports each change of the suspension.
    pub(crate) fn subscribe_suspension(&self) -> watch::Receiver<Option<Suspension>> {
        self.suspended.subscribe()
    }

    /// Waits while the database is known to be damaged.
    #[cfg(test)]
    pub(crate) async fn wait_intact(&self) {
        // The sender lives in self: the wait cannot fail.
        let _ = self.suspended.subscribe().wait_for(Option::is_none).await;
    }

    /// Stops the member, because the state in use may not be the one that the next start opens.
    pub(crate) fn abandon(&self) {
        self.abandoned.cancel();
    }

    /// Waits for [`Self::abandon`].
    pub(crate) async fn wait_abandoned(&self) {
        self.abandoned.cancelled().await;
    }

    /// Measures the bytes on disk.
    pub(crate) fn measure(&self) {
        self.size_bytes.store(self.generation().disk_bytes(), Ordering::Relaxed);
    }

    /// Locks the index for reading. Release it soon: it blocks writes.
    pub(crate) fn mvcc(&self) -> RwLockReadGuard<'_, Mvcc> {
        self.mvcc.read()
    }

    /// Like [`Self::mvcc`], but gives up after `limit`: a write holds the lock for as long as the disk hangs.
    pub(crate) fn try_mvcc(&self, limit: Duration) -> Option<RwLockReadGuard<'_, Mvcc>> {
        self.mvcc.try_read_for(limit)
    }

    pub(crate) fn revision(&self) -> i64 {
        self.mvcc.read().revision()
    }

    /// The version of what this member writes to the log and sends, see [`store_types::version`].
    pub(crate) fn cluster_version(&self) -> u8 {
        self.cluster_version.load(Ordering::Relaxed)
    }

    pub(crate) fn compacted_revision(&self) -> i64 {
        self.mvcc.read().compacted_revision()
    }

    pub(crate) fn watch_progress_notify_interval(&self) -> Duration {
        self.watch_progress_notify_interval
    }

    pub(crate) fn position(&self) -> Position {
        self.position.read().clone()
    }

    /// The current position as openraft describes snapshots.
    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        self.position().into_meta()
    }

    /// Writes the current state to disk and returns its position. Blocks.
    pub(crate) fn flush(&self) -> io::Result<SnapshotMeta> {
        // Read first: what is applied meanwhile may or may not be flushed.
        let (generation, position) = (self.generation(), self.position());
        if !probe::planted(Bug::PurgeUnflushed) {
            generation.flush()?;
        }
        Ok(self.note_flushed(&generation, position))
    }

    /// Records that `generation` is durable up to `position`, unless a snapshot has replaced it meanwhile. Returns the position of
    /// the state on disk.
    fn note_flushed(&self, generation: &Arc<Generation>, position: Position) -> SnapshotMeta {
        let mut flushed = self.flushed.lock();
        if Arc::ptr_eq(generation, &self.generation()) {
            *flushed = position;
        }
        flushed.clone().into_meta()
    }

    /// The position of the state on disk.
    pub(crate) fn flushed(&self) -> SnapshotMeta {
        self.flushed.lock().clone().into_meta()
    }

    /// Index of the last applied entry, 0 before any.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.borrow().map_or(0, |id| id.index)
    }

    /// The last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        *self.applied.borrow()
    }

    /// Waits until the entry of `index` has been applied.
    pub(crate) async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied.subscribe();
        // The sender lives in self: the wait cannot fail.
        let _ = applied.wait_for(|applied| applied.is_some_and(|id| id.index >= index)).await;
    }

    /// Reports the last applied entry whenever it changes.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    /// False until [`Self::mark_running`].
    pub(crate) fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    /// Marks the end of the start. After it, openraft requests snapshots only in order to send them.
    pub(crate) fn mark_running(&self) {
        self.running.store(true, Ordering::Release);
    }

    /// Reports compactions that leave rows to delete.
    pub(crate) fn compactions(&self) -> watch::Receiver<u64> {
        self.compactions.subscribe()
    }

    /// Applies the commands of one entry: index, data and position move together, in one batch.
    pub(crate) fn apply(&self, position: LogId, commands: &[Command]) -> io::Result<AppliedEntry> {
        let generation = self.backend.generation();
        let bytes = ROW_BYTES + commands.iter().map(row_bytes).sum::<usize>();
        let mut batch = generation.batch(bytes)?;
        self.size_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut entry =
            AppliedEntry { outcomes: Vec::with_capacity(commands.len()), changes: Vec::new(), leases: Vec::new() };
        let mut compacted = false;
        {
            let mut mvcc = self.mvcc.write();
            let mut pending = Pending::new(&*generation);
            for command in commands {
                let applied = mvcc.apply(&pending, command).map_err(io::Error::other)?;
                let Applied { response, changes, leases, alarms, cluster_version, compacted: now, .. } = applied;
                compacted |= now.is_some();
                for lease in &leases {
                    batch.lease(lease);
                }
                if let Some(alarms) = &alarms {
                    batch.alarms(alarms);
                    self.alarmed.store(!alarms.is_empty(), Ordering::Relaxed);
                }
                if let Some(version) = cluster_version {
                    batch.cluster_version(version);
                }
                entry.leases.extend(leases.into_iter().filter_map(|lease| lease_change(&command.operation, lease)));
                for change in &changes {
                    batch.change(change);
                }
                pending.extend(changes);
                entry.outcomes.push(response.map_err(Error::from));
            }
            let noted = match probe::planted(Bug::ApplyTwice) {
                true => self.position.read().last.unwrap_or(position),
                false => position,
            };
            batch.applied(noted.into(), mvcc.meta());
            self.commit_seconds.observe_closure_duration(|| batch.commit())?;
            self.cluster_version.store(mvcc.cluster_version(), Ordering::Relaxed);
            entry.changes = pending.into_changes();
            probe::applied(position, commands, &entry.changes, mvcc.meta());
            self.recent.record(Some(position), &mvcc);
            // Waiting readers come first. With a backlog, the next entry would otherwise take the lock again and again.
            RwLockWriteGuard::unlock_fair(mvcc);
        }
        self.position.write().last = Some(position);
        if compacted {
            self.compactions.send_modify(|count| *count += 1);
        }
        Ok(entry)
    }

    /// Moves the position past an entry that carries no commands, and notes the members if it carries those.
    pub(crate) fn apply_without_commands(
        &self,
        position: LogId,
        membership: Option<StoredMembership>,
    ) -> io::Result<()> {
        let generation = self.backend.generation();
        let mut batch = generation.batch(ROW_BYTES)?;
        if let Some(membership) = &membership {
            batch.membership(membership);
        }
        {
            let mvcc = self.mvcc.write();
            batch.applied(position.into(), mvcc.meta());
            batch.commit()?;
            probe::applied(position, &[], &[], mvcc.meta());
            self.recent.record(Some(position), &mvcc);
            RwLockWriteGuard::unlock_fair(mvcc);
        }
        let mut current = self.position.write();
        current.last = Some(position);
        if let Some(membership) = membership {
            probe::members_changed(&membership);
            current.membership = membership;
        }
        Ok(())
    }

    /// Wakes the waiters for an applied index.
    pub(crate) fn publish_applied(&self) {
        let last = self.position.read().last;
        self.applied.send_replace(last);
    }

    /// Opens the database of a snapshot, which must be complete and synced, and rebuilds its index. That takes as long as
    /// reading all of it; the current state is used and changed meanwhile.
    pub(crate) fn prepare(&self, directory: &Path) -> io::Result<PreparedSnapshot> {
        let generation = self.backend.open_beside(directory)?;
        let recovered = generation.recover()?;
        let mut mvcc = recovered.mvcc;
        mvcc.set_load_previous(false);
        let position = Position { last: recovered.last, membership: recovered.membership };
        Ok(PreparedSnapshot { generation, mvcc, position })
    }

    /// Replaces the state by a snapshot. Watchers keep their positions: they go on in the new history, or are cancelled if
    /// it is compacted there.
    pub(crate) fn install(&self, snapshot: PreparedSnapshot) -> io::Result<()> {
        let PreparedSnapshot { generation, mvcc, position } = snapshot;
        self.backend.select(&generation)?;
        let replaced = {
            // Readers choose rows under this lock and fetch them from the database afterwards, so both change under it.
            let mut current = self.mvcc.write();
            // Locked until the database has changed: a flush of the old one may end now.
            let mut flushed = self.flushed.lock();
            *flushed = position.clone();
            self.recent.clear();
            self.recent.record(position.last, &mvcc);
            *self.position.write() = position;
            self.cluster_version.store(mvcc.cluster_version(), Ordering::Relaxed);
            self.alarmed.store(!mvcc.alarms().is_empty(), Ordering::Relaxed);
            (self.backend.switch(generation), std::mem::replace(&mut *current, mvcc))
        };
        // Freeing a large index takes a while.
        drop(replaced);
        self.hub.reset_to(self.revision());
        self.compactions.send_modify(|count| *count += 1);
        self.publish_applied();
        Ok(())
    }

    /// Waits until the rows of all compactions so far are deleted.
    pub(crate) async fn wait_swept(&self) {
        let wanted = *self.compactions.borrow();
        // The sender lives in self: the wait cannot fail.
        let _ = self.swept.subscribe().wait_for(|swept| *swept >= wanted).await;
    }

    /// Records that all rows of the first `count` compactions are deleted.
    pub(crate) fn publish_swept(&self, count: u64) {
        self.swept.send_replace(count);
    }

    /// Deletes some rows that compaction made unreachable; true when none are left.
    pub(crate) fn sweep(&self) -> io::Result<bool> {
        let mut mvcc = self.mvcc.write();
        let generation = self.backend.generation();
        let mut forgotten = Vec::new();
        for _ in 0..SWEEP_KEYS_MAX / SWEEP_ROWS {
            forgotten.extend(mvcc.sweep(SWEEP_ROWS).forgotten);
            if forgotten.len() >= SWEEP_ROWS {
                break;
            }
        }
        if !forgotten.is_empty() {
            let mut batch = generation.batch(forgotten.len() * ROW_BYTES)?;
            for revision in forgotten {
                batch.delete_change(revision);
            }
            batch.commit()?;
        }
        Ok(mvcc.is_swept())
    }
}

/// Bytes that a command is likely to write.
fn row_bytes(command: &Command) -> usize {
    match &command.operation {
        Operation::Put(request) => ROW_BYTES + request.key.len() + request.value.len(),
        Operation::Txn(request) => ROW_BYTES + prost::Message::encoded_len(request),
        _ => ROW_BYTES,
    }
}

/// A failure of the backend as clients see it; the member itself is about to stop.
pub(crate) fn backend_error(error: &(dyn std::error::Error + 'static)) -> Error {
    let mut source = Some(error);
    while let Some(error) = source {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
            return Error::STOPPED;
        }
        source = error.source();
    }
    tracing::error!(%error, "the state could not be read");
    Error::new(Code::Internal, format!("etcdserver: {error}"))
}

fn lease_change(operation: &store_types::Operation, write: store_mvcc::LeaseWrite) -> Option<LeaseChange> {
    match (operation, write) {
        // A checkpoint writes leases too, but moves no deadline of the leader that proposed it.
        (store_types::Operation::LeaseGrant(_), store_mvcc::LeaseWrite::Put(lease)) => {
            Some(LeaseChange::Granted { id: lease.id, ttl_seconds: lease.ttl_seconds })
        }
        (_, store_mvcc::LeaseWrite::Delete(id)) => Some(LeaseChange::Revoked { id }),
        _ => None,
    }
}
