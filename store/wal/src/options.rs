//! Options and limits of a log.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::{Disk, RealDisk};
use crate::error::WriteFailure;
use crate::format::BLOCK_BYTES;

/// Default length of a segment.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 * 1024 * 1024;

/// Length of the first segment of a log. It is short so that a new log opens without zeroing a whole segment.
pub const FIRST_SEGMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Maximum number of record bytes that wait for the writer. At this limit [`crate::Log::append`] blocks until the
/// writer has taken some, which slows proposers down to the speed of the disk.
pub const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum size of a batch. A single append that is larger gets a batch of its own.
pub const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum payload bytes of recent entries kept in memory for readers; entries that are not durable yet always stay.
/// Older entries are read from disk. It is small because the store keeps its own tail of decoded entries, and reads that first.
pub const TAIL_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(crate) const SEGMENT_BYTES_MIN: u64 = 4 * BLOCK_BYTES as u64;
pub(crate) const SEGMENT_BYTES_MAX: u64 = 2 << 30;

/// Location and size limits of a log.
#[derive(Debug, Clone)]
pub struct Options {
    /// Directory of the log, created if missing. It must not hold other files.
    pub dir: PathBuf,
    /// Length of a segment, a multiple of 4096.
    pub segment_bytes: u64,
    /// Number of purged segments kept for reuse; further ones are removed.
    pub recycled_max: usize,
}

impl Options {
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options { dir: dir.into(), segment_bytes: SEGMENT_BYTES_DEFAULT, recycled_max: 2 }
    }
}

/// Callback for the first failed write or sync. It runs on the writing thread. After it returns, all appends fail.
pub type Failure = Arc<dyn Fn(&WriteFailure) + Send + Sync>;

/// Calls [`crate::Log::write_queued`] of a log.
pub type WriteQueued = Box<dyn Fn() -> bool + Send>;

/// Callback of [`crate::Log::append`] when the queue was empty before. It must arrange a call of the function it gets
/// soon, but not call it itself.
pub type Schedule = Arc<dyn Fn(WriteQueued) + Send + Sync>;

/// Thread that writes queued records.
#[derive(Clone)]
pub enum Writing {
    /// A thread owned by the log.
    Thread,
    /// The caller of [`crate::Log::write_queued`], for tests that control every step.
    Manual,
    /// A callback that decides when each write runs, for simulations that model the latency of the disk.
    Scheduled(Schedule),
}

/// Disk, failure handler and writer thread of a log.
#[derive(Clone)]
pub struct Environment {
    pub disk: Arc<dyn Disk>,
    pub failure: Failure,
    pub writing: Writing,
}

impl Default for Environment {
    /// The operating system's file system, a writer thread, and an abort of the process after a failed write: only
    /// recovery can find out what is on disk.
    fn default() -> Environment {
        Environment { disk: Arc::new(RealDisk::default()), failure: Arc::new(abort), writing: Writing::Thread }
    }
}

fn abort(failure: &WriteFailure) {
    // With the field `fatal`, `daemon::logs` waits until this line and all earlier ones are written.
    tracing::error!(
        dir = %failure.dir.display(),
        error = %failure.source,
        fatal = true,
        "failed to write the log, aborting the process"
    );
    // The log subscriber may be missing or buffer its output, so print the error as well.
    // `eprintln!` would panic if standard error is a file on the failed disk, and only this thread would end.
    let _ = writeln!(std::io::stderr(), "{failure}: {}", failure.source);
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    #[test]
    fn a_failed_write_aborts_the_process_although_standard_error_fails_too() {
        const IN_CHILD: &str = "WAL_TEST_IN_CHILD";
        const SIGABRT: i32 = 6;
        if std::env::var_os(IN_CHILD).is_some() {
            abort(&WriteFailure { dir: "wal".into(), source: std::io::ErrorKind::ReadOnlyFilesystem.into() });
            return;
        }
        let core_dumps = tempfile::tempdir().unwrap();
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["a_failed_write_aborts_the_process_although_standard_error_fails_too", "--nocapture"])
            .env(IN_CHILD, "1")
            .current_dir(core_dumps.path())
            .stderr(std::fs::File::options().write(true).open("/dev/full").unwrap())
            .output()
            .unwrap();
        assert_eq!(output.status.signal(), Some(SIGABRT), "{output:?}");
    }
}
