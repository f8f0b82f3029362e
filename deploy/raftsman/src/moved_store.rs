//! Ends the process if its store is moved or removed while it runs.
//!
//! RocksDB creates its files by path. If a backup is restored at that path meanwhile, the next flush overwrites files of the restored
//! store, and leaves the moved one with references to files that it lacks. A shutdown flushes too, so the process exits at once. Its log has
//! all acknowledged writes, as after a crash.

use anyhow::{Context, Result};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// Time between two checks. A flush within this time can still do harm.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// Starts a thread that checks the lock file of a store until the process ends. The store may not exist yet.
pub(crate) fn exit_if_moved(store_dir: &Path) -> Result<()> {
    let path = store_dir.join("lock");
    let check = move || {
        // Kept open, so that no new file gets its inode.
        let mut opened = None;
        while !opened.as_ref().is_some_and(|file| is_moved(file, &path)) {
            opened = opened.or_else(|| File::open(&path).ok());
            std::thread::sleep(CHECK_PERIOD);
        }
        tracing::error!(
            path = %path.display(),
            fatal = true,
            "the store was moved or removed while it was running; exiting, so that no other data at its path is overwritten"
        );
        // Unlike `std::process::exit`, this does not wait for a running compaction of RocksDB.
        signal_hook::low_level::exit(crate::STAY_STOPPED.into());
    };
    std::thread::Builder::new().name("moved-store".into()).spawn(check).map(drop).context("failed to start a thread")
}

/// True if the path leads to another file or to none. False after any other error.
fn is_moved(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.metadata()) {
        (Ok(opened), Ok(found)) => (opened.dev(), opened.ino()) != (found.dev(), found.ino()),
        (_, found) => found.is_err_and(|error| error.kind() == ErrorKind::NotFound),
    }
}
