//! Step 9 of a write, its durable half: the state in a database. Only [`crate::state`] writes here.
//!
//! Invariants:
//! - The database has no log of its own; a restart replays unflushed batches from the Raft log. Flushes are atomic over
//!   all columns, so a restart finds a prefix of the batches, each with its log position ([`batch::Batch::applied`]).
//! - [`Backend`] owns the database. Readers hold a [`Generation`]; an installed snapshot is a new one, and the directory of the
//!   old one is removed with its last reader.
//!
//! The simulation replaces RocksDB by a database in memory (`crate::simulation`).
//!
//! Not here: the meaning of rows (`store-mvcc`), the times of flushes (`crate::maintenance`).

mod batch;
mod columns;
mod image;
mod import;
mod recent;
mod restore;
#[cfg(not(simulation))]
mod rocks;
mod values;

#[cfg(simulation)]
pub(crate) use columns::Column;
pub(crate) use image::Image;

#[cfg(simulation)]
pub(crate) use crate::simulation::process::free_bytes;

#[cfg(simulation)]
use crate::simulation::database::{Database, Snapshot, Writes};
use parking_lot::RwLock;
#[cfg(not(simulation))]
use rocks::{Database, Snapshot, Writes};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::data_dir::{sync_directory, write_durably};
use crate::probe;

/// Names the generation in use; replaced atomically when a snapshot is installed.
const CURRENT_FILE: &str = "CURRENT_GENERATION";
const GENERATION_PREFIX: &str = "generation-";
/// An empty file in the directory of a database that was found damaged. It is removed with that directory, and is in no checkpoint.
const DAMAGED_FILE: &str = "DAMAGED";
/// How long closing waits for readers, and how often it checks for them.
const CLOSE_TIMEOUT: Duration = if cfg!(simulation) { Duration::ZERO } else { Duration::from_secs(5) };
const CLOSE_POLL: Duration = Duration::from_millis(1);
/// Prefix of directories of snapshots under way, outgoing and incoming.
const TRANSIENT_PREFIX: &str = "transient-";

/// The state of this member on disk.
pub(crate) struct Backend {
    root: PathBuf,
    current: RwLock<Arc<Generation>>,
    next_number: AtomicU64,
    next_transient: AtomicU64,
}

/// One database directory. The state is always in exactly one.
pub(crate) struct Generation {
    number: u64,
    path: PathBuf,
    /// `None` once the member has closed its state.
    database: Option<Database>,
    recent: recent::RecentValues,
    /// Remove the directory when the last reader is gone: it is not, or no longer, the state of this member.
    retired: AtomicBool,
}

impl Backend {
    /// Opens the state below `root`, which is created if need be. Leftovers of interrupted snapshots are removed.
    pub(crate) fn open(root: &Path) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let number = current_number(root)?;
        // A kill can have interrupted `select` before its sync. The number must be durable before other generations are removed.
        sync_directory(root)?;
        for entry in fs::read_dir(root)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let stale = name.strip_prefix(GENERATION_PREFIX).is_some_and(|rest| rest != number.to_string());
            if stale || name.starts_with(TRANSIENT_PREFIX) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        let generation = Generation::open(root, number)?;
        // RocksDB may have created its directory, and syncs only the content.
        sync_directory(root)?;
        Ok(Self {
            root: root.to_owned(),
            current: RwLock::new(Arc::new(generation)),
            next_number: AtomicU64::new(number + 1),
            next_transient: AtomicU64::new(1),
        })
    }

    /// Opens the state below `root` for reading if it has tables that its manifest does not list. [`Self::open`] deletes those. They are
    /// either left from a crash, or have the newest data of a database whose manifest is truncated. Fails if a listed table is missing.
    pub(crate) fn open_if_tables_are_unlisted(root: &Path) -> io::Result<Option<Generation>> {
        if !root.try_exists()? {
            return Ok(None);
        }
        let number = current_number(root)?;
        let path = generation_path(root, number);
        Ok(Database::open_if_tables_are_unlisted(&path)?.map(|database| Generation::new(number, path, database)))
    }

    /// The database in use; valid for as long as it is held.
    pub(crate) fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.current.read())
    }

    /// A fresh path for files that do not outlive the process, on the same file system as the state.
    pub(crate) fn transient(&self, purpose: &str) -> PathBuf {
        let number = self.next_transient.fetch_add(1, Ordering::Relaxed);
        self.root.join(format!("{TRANSIENT_PREFIX}{purpose}-{number}"))
    }

    /// Opens the database in `directory`, which must be complete and synced, beside the current one. Its files are removed
    /// with the last reference unless it is selected.
    pub(crate) fn open_beside(&self, directory: &Path) -> io::Result<Arc<Generation>> {
        // Each has a number of its own: a second snapshot may arrive while the first one is being opened.
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let path = generation_path(&self.root, number);
        probe::writing();
        fs::rename(directory, &path)?;
        probe::writing();
        sync_directory(&self.root)?;
        let generation = Generation::open(&self.root, number).inspect_err(|_| {
            // A start would remove it too.
            let _ = fs::remove_dir_all(&path);
        })?;
        generation.retired.store(true, Ordering::Relaxed);
        Ok(Arc::new(generation))
    }

    /// Makes `generation` the one that the next start opens. A crash leaves either the old or the new one.
    pub(crate) fn select(&self, generation: &Generation) -> io::Result<()> {
        // First: when writing fails, the file may name this generation all the same.
        generation.retired.store(false, Ordering::Relaxed);
        write_durably(&self.root.join(CURRENT_FILE), format!("{}\n", generation.number).as_bytes())
    }

    /// Replaces the generation in use by `generation`, which was selected. Returns the old one, which is removed with its last
    /// reader.
    pub(crate) fn switch(&self, generation: Arc<Generation>) -> Arc<Generation> {
        let old = std::mem::replace(&mut *self.current.write(), generation);
        old.retired.store(true, Ordering::Relaxed);
        old
    }

    /// Continues with a copy of the database, which is removed when it is closed. The next start opens the original. Blocks.
    pub(crate) fn continue_with_copy(&self) -> io::Result<()> {
        let directory = self.transient("copy");
        self.generation().checkpoint(&directory)?;
        let copy = self.open_beside(&directory)?;
        *self.current.write() = copy;
        Ok(())
    }

    /// Waits for the last reader and closes the database. Later reads fail. Blocks.
    pub(crate) fn close(&self) {
        let mut current = self.current.write();
        let closed = Generation {
            number: current.number,
            path: PathBuf::new(),
            database: None,
            recent: Default::default(),
            retired: false.into(),
        };
        let mut open = std::mem::replace(&mut *current, Arc::new(closed));
        drop(current);
        let started = Instant::now();
        while let Err(shared) = Arc::try_unwrap(open).map(drop) {
            if started.elapsed() > CLOSE_TIMEOUT {
                tracing::warn!("the state is still being read and stays open");
                return;
            }
            open = shared;
            std::thread::sleep(CLOSE_POLL);
        }
    }
}

impl Generation {
    fn open(root: &Path, number: u64) -> io::Result<Self> {
        let path = generation_path(root, number);
        let database = Database::open(&path)?;
        Ok(Self::new(number, path, database))
    }

    fn new(number: u64, path: PathBuf, database: Database) -> Self {
        Self { number, path, database: Some(database), recent: Default::default(), retired: AtomicBool::new(false) }
    }

    fn database(&self) -> io::Result<&Database> {
        self.database.as_ref().ok_or_else(|| io::Error::new(io::ErrorKind::BrokenPipe, "the state is closed"))
    }

    /// Identifies this database among those that the process has opened.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Records on disk that this database is damaged. Blocks.
    pub(crate) fn mark_damaged(&self) -> io::Result<()> {
        // A closed generation has no directory.
        self.database()?;
        write_durably(&self.path.join(DAMAGED_FILE), &[])
    }

    /// The file of [`Self::mark_damaged`], if it exists.
    pub(crate) fn damage_mark(&self) -> io::Result<Option<PathBuf>> {
        let path = self.path.join(DAMAGED_FILE);
        Ok(path.try_exists()?.then_some(path))
    }

    /// Makes everything written so far durable, all columns at one point. Fails without an attempt if the disk has too little
    /// space: after a failed flush, RocksDB rejects writes, and the member would end.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let database = self.database()?;
        let needed = database.unflushed_bytes();
        if free_bytes(&self.path)? < needed {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("{needed} bytes of state do not fit the disk"),
            ));
        }
        probe::writing();
        database.flush()?;
        probe::writing();
        Ok(())
    }

    /// Writes a copy of the state as it is now to `directory`, which must not exist; made of hard links where possible.
    pub(crate) fn checkpoint(&self, directory: &Path) -> io::Result<()> {
        self.flush()?;
        self.database()?.checkpoint(directory)
    }

    /// Releases the space of deleted and overwritten data. Blocks while the whole database is read and written; other reads
    /// and writes continue.
    pub(crate) fn defragment(&self) -> io::Result<()> {
        self.flush()?;
        self.database()?.compact()
    }

    /// Bytes on disk.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.database.as_ref().map_or(0, |database| database.file_bytes() + database.unflushed_bytes())
    }

    /// Estimate of the bytes on disk without deleted and overwritten rows.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.database.as_ref().map_or(0, |database| database.live_file_bytes() + database.unflushed_bytes())
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        drop(self.database.take());
        if self.retired.load(Ordering::Relaxed)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove a replaced state");
        }
    }
}

/// Bytes that a program without privileges can still allocate on the disk of `path`.
#[cfg(not(simulation))]
pub(crate) fn free_bytes(path: &Path) -> io::Result<u64> {
    let status = rustix::fs::statvfs(path)?;
    Ok(status.f_bavail.saturating_mul(status.f_frsize))
}

/// The number of the generation in use. If [`CURRENT_FILE`] is missing, it is written for the only generation, or for a new one.
/// Fails if it is unknown which generation has the state, because the caller removes all others.
fn current_number(root: &Path) -> io::Result<u64> {
    let mut found: Vec<u64> = Vec::new();
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name();
        found.extend(name.to_str().and_then(|name| name.strip_prefix(GENERATION_PREFIX)?.parse::<u64>().ok()));
    }
    found.sort_unstable();
    let path = root.join(CURRENT_FILE);
    let unknown = || invalid(format!("{} must hold the number of one of the generations {found:?}", path.display()));
    match fs::read_to_string(&path) {
        Ok(text) => {
            let number: u64 = text.trim().parse().map_err(|_| invalid(format!("{CURRENT_FILE} holds {text:?}")))?;
            if found.is_empty() || found.contains(&number) { Ok(number) } else { Err(unknown()) }
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        // The newest may be a snapshot that was not installed, or the copy of a reset, which has uncommitted writes.
        Err(_) if found.len() > 1 => Err(unknown()),
        Err(_) => {
            let number = found.first().copied().unwrap_or(1);
            write_durably(&path, format!("{number}\n").as_bytes())?;
            Ok(number)
        }
    }
}

fn generation_path(root: &Path, number: u64) -> PathBuf {
    root.join(format!("{GENERATION_PREFIX}{number}"))
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::records::LogIdRecord;
    use store_mvcc::{Meta, Values};

    fn write(generation: &Generation, index: u64) {
        let mut batch = generation.batch(0).unwrap();
        batch.applied(LogIdRecord { term: 1, index }, Meta { revision: index as i64, compacted: 0 });
        batch.commit().unwrap();
    }

    fn replace(backend: &Backend, directory: &Path) -> Arc<Generation> {
        let new = backend.open_beside(directory).unwrap();
        backend.select(&new).unwrap();
        backend.switch(Arc::clone(&new));
        new
    }

    #[test]
    fn only_flushed_data_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let backend = Backend::open(directory.path()).unwrap();
        write(&backend.generation(), 1);
        backend.generation().flush().unwrap();
        write(&backend.generation(), 2);
        let copy = backend.transient("copy");
        // A copy of the files simulates a crash: it lacks the data that was only in memory.
        fs::create_dir(&copy).unwrap();
        for entry in fs::read_dir(&backend.generation().path).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
        }
        let restored = replace(&backend, &copy);
        assert_eq!(restored.recover().unwrap().last.map(|id| id.index), Some(1));
    }

    #[test]
    fn a_failed_defragmentation_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let generation = Backend::open(directory.path()).unwrap().generation();
        for index in [1, 2] {
            write(&generation, index);
            generation.flush().unwrap();
        }
        // As on a full disk, the new table cannot be created.
        (0..100).for_each(|number| drop(fs::create_dir(generation.path.join(format!("{number:06}.sst")))));
        let error = generation.defragment().unwrap_err();
        assert!(error.to_string().contains("failed to rewrite"), "{error}");
    }

    /// Creates a state whose only database is generation 2.
    fn create_second_generation(root: &Path) {
        let backend = Backend::open(root).unwrap();
        write(&backend.generation(), 1);
        let checkpoint = backend.transient("out");
        backend.generation().checkpoint(&checkpoint).unwrap();
        replace(&backend, &checkpoint);
    }

    #[test]
    fn the_only_database_is_opened_if_its_number_was_lost() {
        let directory = tempfile::tempdir().unwrap();
        let current = directory.path().join(CURRENT_FILE);
        create_second_generation(directory.path());
        fs::remove_file(&current).unwrap();
        let backend = Backend::open(directory.path()).unwrap();
        assert_eq!(backend.generation().recover().unwrap().last.map(|id| id.index), Some(1));
        assert_eq!(fs::read_to_string(&current).unwrap(), "2\n");
    }

    #[test]
    fn no_database_is_removed_while_the_current_one_is_unknown() {
        let directory = tempfile::tempdir().unwrap();
        let (root, current) = (directory.path(), directory.path().join(CURRENT_FILE));
        create_second_generation(root);
        fs::create_dir(generation_path(root, 3)).unwrap();
        fs::remove_file(&current).unwrap();
        assert!(Backend::open(root).is_err());
        fs::write(&current, "1\n").unwrap();
        assert!(Backend::open(root).is_err());
        fs::write(&current, "2\n").unwrap();
        let backend = Backend::open(root).unwrap();
        assert_eq!(backend.generation().recover().unwrap().last.map(|id| id.index), Some(1));
        assert!(!generation_path(root, 3).exists());
    }

    #[test]
    fn a_replaced_state_lives_as_long_as_its_readers() {
        let directory = tempfile::tempdir().unwrap();
        let backend = Backend::open(directory.path()).unwrap();
        write(&backend.generation(), 1);
        let checkpoint = backend.transient("out");
        backend.generation().checkpoint(&checkpoint).unwrap();
        let reader = backend.generation();
        replace(&backend, &checkpoint);
        assert!(reader.path.exists());
        assert_eq!(reader.get(store_mvcc::Revision::new(1, 0)).unwrap(), None);
        let path = reader.path.clone();
        drop(reader);
        assert!(!path.exists());
        drop(backend);
        let again = Backend::open(directory.path()).unwrap();
        assert_eq!(again.generation().recover().unwrap().last.map(|id| id.index), Some(1));
    }

    #[test]
    fn a_database_that_has_lost_the_name_of_its_manifest_keeps_its_tables() {
        let directory = tempfile::tempdir().unwrap();
        let (root, current) = (directory.path(), generation_path(directory.path(), 2).join("CURRENT"));
        create_second_generation(root);
        let content = fs::read(&current).unwrap();
        fs::remove_file(&current).unwrap();
        let have_failed = [(); 2].map(|()| Backend::open(root).is_err());
        fs::write(&current, content).unwrap();
        assert_eq!(Backend::open(root).unwrap().generation().recover().unwrap().last.map(|id| id.index), Some(1));
        assert_eq!(have_failed, [true; 2]);
    }
}
