//! The disk of a member's log: in memory, with faults, and without the data that was not synced after a power failure.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use store_simulated::simulation::process::Process;
use store_wal::disk::{Disk, File, MemoryDisk};
use store_wal::{Environment, WriteQueued, Writing};

const DIR: &str = "/wal";

/// Maps every path to one directory, so that the log is the same although each start of a member has another data directory.
pub struct LogDisk {
    pub disk: MemoryDisk,
    /// Ends with the first operation after a power failure.
    pub process: Process,
}

/// The environment of a log: writes take up to `latency_max`, and a failed one ends the process.
pub(crate) fn log_environment(
    process: &Process,
    disk: MemoryDisk,
    latency_max: Arc<Mutex<Duration>>,
    random: Arc<Mutex<StdRng>>,
) -> Environment {
    let writer = process.clone();
    let schedule = move |write_queued: WriteQueued| {
        let (latency_max, random) = (Arc::clone(&latency_max), Arc::clone(&random));
        writer.spawn(async move {
            let latency = move || random.lock().random_range(Duration::ZERO..=*latency_max.lock());
            tokio::time::sleep(latency()).await;
            while write_queued() {
                tokio::time::sleep(latency()).await;
            }
        });
    };
    let (process, owner) = (process.clone(), process.clone());
    Environment {
        disk: Arc::new(LogDisk { disk, process: owner }),
        failure: Arc::new(move |_| {
            // The writer is dropped at the end of the process, and may write once more.
            if !process.is_killed() {
                process.abort();
            }
        }),
        writing: Writing::Scheduled(Arc::new(schedule)),
    }
}

impl LogDisk {
    fn while_powered<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if self.disk.has_crashed() && !self.process.is_killed() {
            self.process.abort();
        }
        result
    }
}

fn inside(path: &Path) -> PathBuf {
    Path::new(DIR).join(path.file_name().unwrap_or_default())
}

impl Disk for LogDisk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        self.while_powered(self.disk.create_dir_all(Path::new(DIR)))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.while_powered(self.disk.lock(&inside(path)))
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        self.while_powered(self.disk.list(Path::new(DIR)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.while_powered(self.disk.open(&inside(path)))
    }

    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        self.while_powered(self.disk.create_zeroed(&inside(path), bytes))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.while_powered(self.disk.rename(&inside(from), &inside(to)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.while_powered(self.disk.remove(&inside(path)))
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.while_powered(self.disk.sync_dir(Path::new(DIR)))
    }

    fn entropy(&self) -> u64 {
        self.disk.entropy()
    }
}
