//! Finds and checks the data directory for commands that work on a server of this machine.

use crate::config::Settings;
use crate::{files, local_socket, status};
use anyhow::{Result, bail};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Configuration file of the systemd service.
pub(crate) const SERVICE_FILE: &str = "/etc/raftsman/config.toml";
pub(crate) const AGENT_SERVICE_FILE: &str = "/etc/raftsman/agent.toml";
/// Folder of the node's own containerd in a data directory.
pub(crate) const CONTAINERD_FOLDER: &str = "node/containerd";

/// The directory of `--data-dir`, or the [`existing`] one.
///
/// # Errors
/// Another user could control its content, such as a socket, or a kubeconfig that names a program to run.
pub(crate) fn resolve(flag: Option<&Path>) -> Result<PathBuf> {
    resolve_or(flag, existing)
}

/// Like [`resolve`], with another default.
pub(crate) fn resolve_or(flag: Option<&Path>, default: impl FnOnce() -> PathBuf) -> Result<PathBuf> {
    let data_dir = flag.map_or_else(default, Path::to_path_buf);
    files::check_data_dir(&data_dir)?;
    Ok(data_dir)
}

/// Returns the folder of the store, for a command that opens it while no server runs. Opening it writes files.
pub(crate) fn prepare_stopped_store(data_dir: &Path) -> Result<PathBuf> {
    check_written_by_owner(data_dir)?;
    crate::restore::finish(data_dir)?;
    let nested = data_dir.join("store");
    Ok(if nested.is_dir() { nested } else { data_dir.to_owned() })
}

/// Fails if root would write to the directory of a server or store that runs as another user, who could not read the new files.
pub(crate) fn check_written_by_owner(data_dir: &Path) -> Result<()> {
    // The directory itself can belong to the user who started the server with sudo.
    let created = ["store/identity.json", "identity.json", crate::server::etcd::FOLDER]
        .iter()
        .find_map(|name| data_dir.join(name).metadata().ok());
    if let Some(owner) =
        created.map(|file| file.uid()).filter(|owner| *owner != 0 && rustix::process::geteuid().is_root())
    {
        bail!(
            "the data in {} belongs to the user {owner}, who could not read the files that root writes: use `sudo -u '#{owner}'`, or \
             make root the owner of all files if the server runs as root",
            data_dir.display()
        );
    }
    Ok(())
}

/// The data directory of the systemd service.
pub(crate) fn of_service() -> PathBuf {
    configured(Path::new(SERVICE_FILE)).unwrap_or_else(|| Settings::default().data_dir())
}

/// The data directory of the agent's systemd service.
pub(crate) fn of_agent_service() -> PathBuf {
    configured(Path::new(AGENT_SERVICE_FILE)).unwrap_or_else(|| crate::agent::DATA_DIR.into())
}

/// The `data-dir` of a configuration file. Errors in other lines are ignored: the default could be the directory of another cluster.
fn configured(file: &Path) -> Option<PathBuf> {
    let text = std::fs::read_to_string(file).ok()?;
    let of = |text: &str| Some(text.parse::<toml::Table>().ok()?.get("data-dir")?.as_str()?.into());
    of(&text).or_else(|| text.lines().find_map(of))
}

/// The data directories of the systemd service and of `deploy/up`, or the one in `RAFTSMAN_DATA_DIR`. Not empty.
pub(crate) fn usual() -> Vec<PathBuf> {
    if let Some(data_dir) = std::env::var_os("RAFTSMAN_DATA_DIR") {
        return vec![data_dir.into()];
    }
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share/raftsman"));
    [of_service()].into_iter().chain(home).collect()
}

/// The usual data directory of a running server, otherwise the first one that exists.
pub(crate) fn existing() -> PathBuf {
    in_use(&usual())
}

fn in_use(directories: &[PathBuf]) -> PathBuf {
    let running = directories.iter().find(|directory| local_socket::is_open(directory, status::SOCKET));
    running.or_else(|| directories.iter().find(|directory| directory.exists())).unwrap_or(&directories[0]).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_directory_of_a_running_server_is_preferred() {
        let folder = tempfile::tempdir().unwrap();
        let directories = ["missing", "stopped", "running"].map(|name| folder.path().join(name));
        directories[1..].iter().for_each(|directory| std::fs::create_dir(directory).unwrap());
        assert_eq!(in_use(&directories), directories[1]);
        let _listener = local_socket::bind(&directories[2], status::SOCKET, 0o600).unwrap();
        assert_eq!(in_use(&directories), directories[2]);
    }

    #[test]
    fn an_error_in_another_line_does_not_hide_the_configured_directory() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for other in ["", "unknown = 1", "name = 'unfinished"] {
            std::fs::write(&file, format!("{other}\ndata-dir = '/srv/a'\n")).unwrap();
            assert_eq!(configured(file.path()), Some("/srv/a".into()), "{other}");
        }
    }
}
