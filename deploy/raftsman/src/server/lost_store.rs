//! Keeps a server that has lost its store from beginning an empty cluster, which would remove all pods and, in time, all backups.

use crate::backup::regular::{ID_FILE, files_in};
use crate::config::Config;
use crate::{join, kubeconfig};
use anyhow::{Result, anyhow, ensure};
use std::path::{Path, PathBuf};

/// Paths that show that a server has run here. Step 2 of `deploy/RESTORE.md` leaves only the folders.
fn traces(data_dir: &Path, backup_dir: Option<&Path>) -> Vec<String> {
    // The first start writes the kubeconfig last. With the old ID, a new cluster would remove the old backups in `--backup-dir`.
    // A restore and an import write an ID, too, because a mount can hide their store.
    let files = [kubeconfig::path(data_dir), data_dir.join(ID_FILE)].into_iter().filter(|file| file.exists());
    let has_entries = |folder: &PathBuf| {
        folder.read_dir().is_ok_and(|entries| entries.flatten().any(|entry| entry.file_name() != "lost+found"))
    };
    let folders = ["node/pods", "backups"].map(|name| data_dir.join(name));
    let mut found: Vec<PathBuf> = files.chain(folders.into_iter().filter(has_entries)).collect();
    // Inside the data directory, the names of backups have no ID. A folder that the operator has chosen can also have other files.
    let inside = backup_dir.filter(|dir| dir.starts_with(data_dir) && found.iter().all(|path| path != dir));
    found.extend(inside.into_iter().flat_map(files_in));
    found.iter().map(|path| path.display().to_string()).collect()
}

/// True if a server's data directory has any part of a store. An empty folder for it can be a mount point. A folder that this user
/// may not read counts, too, so that the store reports that error.
pub(crate) fn has_store(data_dir: &Path) -> bool {
    let is_denied = |error: std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    ["identity.json", "wal", "state"]
        .iter()
        .any(|name| data_dir.join("store").join(name).try_exists().unwrap_or_else(is_denied))
}

/// Rejects a used data directory in which the start would create an empty cluster.
pub(crate) fn check_lost_store(config: &Config) -> Result<()> {
    // A server that has joined never creates a cluster. If only some files of the store are lost, the store itself detects that.
    if config.has_joined || has_store(&config.data_dir) {
        return Ok(());
    }
    ensure!(
        !config.data_dir.join("identity.json").exists(),
        "{} is the directory of a store without a server, as after the restore of an etcd snapshot: start it with `raftsman store`, \
         or see `raftsman import --help`",
        config.data_dir.display()
    );
    let traces = traces(&config.data_dir, Some(&config.backups.dir));
    ensure!(
        traces.is_empty(),
        "{} is missing or empty, but a server has run here: mount it or put it back, or run `raftsman member replace` on another \
         server; only if no other server has its store, use `raftsman restore`; {}",
        config.data_dir.join("store").display(),
        advice_for_empty_cluster(&config.data_dir, &traces)
    );
    Ok(())
}

/// Fails if a server has run in this directory. Called when etcd has no objects.
pub(super) fn check_lost_etcd(data_dir: &Path) -> Result<()> {
    let traces = traces(data_dir, None);
    ensure!(
        traces.is_empty(),
        "it has no objects, but a server has run in {}: check --etcd-servers, or restore etcd; {}",
        data_dir.display(),
        advice_for_empty_cluster(data_dir, &traces)
    );
    Ok(())
}

fn advice_for_empty_cluster(data_dir: &Path, traces: &[String]) -> String {
    let (dir, traces) = (data_dir.display(), traces.join(" "));
    // Revisions begin again, so the watches of running clients would stay silent.
    format!(
        "to start an empty cluster, run `raftsman stop-containers --data-dir {dir}`, move {traces} away, start the server, and \
         restart all agents and other clients"
    )
}

/// Adds the remedies if a server that has run before fails to join. The store tries to join only if it lacks `identity.json`.
pub(super) fn store_error(config: &Config, error: store::StartError) -> anyhow::Error {
    if !matches!(error, store::StartError::Join(_)) || !kubeconfig::path(&config.data_dir).exists() {
        return error.into();
    }
    let store = config.data_dir.join("store");
    let loss = match has_store(&config.data_dir) {
        false => format!("{} is missing or empty, but a server has run here: mount it or put it back", store.display()),
        true => format!("{} is missing: put back a copy of it", store.join("identity.json").display()),
    };
    anyhow!(
        "{error}\n{loss}. To join again, run `raftsman member replace {}` on another server (`member add` if it was removed), \
         delete {}, move {} away, and start with the new token; repeat the flags that you gave at the first join. If no other server \
         has its store, use `raftsman restore`",
        config.name,
        store.display(),
        config.data_dir.join(join::client::JOINED_FILE).display()
    )
}
