//! Backups of a data directory that no process uses.

use std::io::{self, Write};
use std::path::Path;

use super::manifest::AttachedFile;
use super::save::{Saved, Source, check_has_data, save};
use crate::config::Config;
use crate::data_dir;
use crate::error::StartError;
use crate::raft::recover_offline;

/// Writes a backup of a stopped member to the writer that `open` returns for the size of the file. Entries of the log that the
/// state lacks are applied first, as at a start.
///
/// # Errors
/// See [`StartError`]; [`StartError::DataDirInUse`] if a process uses the directory.
pub async fn save_stopped<W: Write + Send + 'static>(
    data_dir: &Path,
    files: Vec<AttachedFile>,
    open: impl FnOnce(u64) -> io::Result<W> + Send + 'static,
) -> Result<(W, Saved), StartError> {
    let (_lock, identity) = data_dir::claim_stopped(data_dir).map_err(advise_copy)?;
    let recovered = recover_offline(&Config::single(data_dir), identity.member_id, false).await?;
    let saving = tokio::task::spawn_blocking(move || {
        let saved = check_has_data(&recovered.state).and_then(|()| {
            let generation = recovered.state.generation();
            let is_complete = recovered.is_complete;
            save(Source { generation: &generation, identity, is_complete, files, is_stopped: &|| false }, open)
        });
        recovered.close();
        saved
    });
    let failed = |error: io::Error| StartError::State(error.to_string());
    saving.await.map_err(|error| failed(io::Error::other(error)))?.map_err(failed)
}

/// Adds advice to the error for a read-only file system, which is the usual state after disk errors.
fn advise_copy(error: StartError) -> StartError {
    match error {
        StartError::DataDir { path, error } if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let message = format!(
                "{error}; a backup needs write access to replay the log: copy the data directory (of a server: only store, \
                 pki and settings.toml) to another disk with `cp -aL`, and give the copy as --data-dir"
            );
            StartError::DataDir { path, error: io::Error::new(error.kind(), message) }
        }
        error => error,
    }
}
