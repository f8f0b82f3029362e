//! Data directories without a running member: those that a restore makes, and those that a backup reads.

use std::io;
use std::path::Path;

use super::{DirectoryLock, FORMAT, IDENTITY_FILE, Record, is_in_use, lock, read, reset, restrict, write_durably};
use crate::config::Config;
use crate::error::StartError;
use crate::identity::Identity;

/// Locks the directory of a stopped member and returns its identity.
pub(crate) fn claim_stopped(directory: &Path) -> Result<(DirectoryLock, Identity), StartError> {
    let failed = |error| StartError::DataDir { path: directory.to_owned(), error };
    let unused = || failed(io::Error::new(io::ErrorKind::NotFound, "no store has run here"));
    // Before the lock, which would create a file.
    if !is_in_use(directory).map_err(failed)? {
        return Err(unused());
    }
    let lock = lock(directory)?;
    let record = read(directory).map_err(failed)?.ok_or_else(unused)?;
    if record.format != FORMAT {
        return Err(StartError::DataDirFormat { path: directory.to_owned(), found: record.format, known: FORMAT });
    }
    Ok((lock, record.identity.ok_or_else(unused)?))
}

/// The name that a start in this directory requires. Directories of earlier releases have none.
pub(crate) fn member_name(directory: &Path) -> io::Result<Option<String>> {
    Ok(read(directory)?.and_then(|record| record.name))
}

/// Fails if the directory belongs to another member than the configured one. The directory must be locked.
pub(crate) fn check_owner(config: &Config) -> Result<(), StartError> {
    let record =
        read(&config.data_dir).map_err(|error| StartError::DataDir { path: config.data_dir.clone(), error })?;
    record.map_or(Ok(()), |record| super::owner(config, &record).map(drop))
}

/// Fails if `identity.json` names another log, as when the disk of `--wal-dir` is not mounted. The directory must be locked.
pub(crate) fn check_log(directory: &Path, log_id: u64) -> Result<(), StartError> {
    let record = read(directory).map_err(|error| StartError::DataDir { path: directory.to_owned(), error })?;
    match record.and_then(|record| record.log_id) {
        Some(known) if known != log_id => Err(StartError::LogLost(directory.join("wal"))),
        _ => Ok(()),
    }
}

/// Finishes a reset that crashed after its commit. A start does that too, so this is for callers that use the files earlier.
///
/// # Errors
/// The reset is still running, or its files cannot be moved.
pub fn finish_reset(directory: &Path) -> Result<(), StartError> {
    let failed = |error| StartError::DataDir { path: directory.to_owned(), error };
    if reset::is_committed(directory).map_err(failed)? { lock(directory).map(drop) } else { Ok(()) }
}

/// Binds a restored directory to its member and its log.
pub(crate) fn write_restored(config: &Config, identity: Identity, restore_id: u64, log_id: u64) -> io::Result<()> {
    let directory = config.data_dir.as_path();
    restrict(directory)?;
    let record = Record {
        format: FORMAT,
        identity: Some(identity),
        restore_id,
        log_id: Some(log_id),
        bootstrap: None,
        name: Some(config.name.clone()),
        joined: None,
        had_other_log: false,
    };
    write_durably(&directory.join(IDENTITY_FILE), &serde_json::to_vec(&record).map_err(io::Error::other)?)
}
