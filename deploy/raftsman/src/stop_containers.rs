//! `raftsman stop-containers`: stops the containers of a server, which keep running when it stops, and unmounts their volumes.

use crate::config::{PodNetwork, Settings};
use crate::data_dir::CONTAINERD_FOLDER;
use crate::server::{DEFAULT_LOG_FILTER, etcd};
use crate::{agent, backup, data_dir, files, runtimes};
use anyhow::{Context, Result, ensure};
use clap::Args;
use daemon::logs;
use node::Tools;
use node::volumes::mounts;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time between two attempts to lock the data directory.
const LOCK_PERIOD: Duration = Duration::from_millis(100);
const LOCK_ATTEMPTS_MAX: usize = 50;

/// Flags of `raftsman stop-containers`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Data directory of the server or agent, which must not be running [default: those of the systemd services]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    logs::init_blocking(logs::Format::Text, DEFAULT_LOG_FILTER);
    let directories = match &arguments.data_dir {
        Some(given) => vec![given.clone()],
        None => with_nodes(data_dir::of_agent_service(), data_dir::of_service()),
    };
    stop_all(&directories)
}

/// Continues after a failure in one directory. The error has a line for each directory that failed.
fn stop_all(directories: &[PathBuf]) -> Result<()> {
    let mut failures = Vec::new();
    for directory in directories {
        if let Err(error) = stop(directory) {
            failures.push(format!("{}: {}", directory.display(), crate::message(&error)));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// The directories in which a node has run, or else that of the server. A machine that has changed its role has both.
fn with_nodes(of_agent: PathBuf, of_server: PathBuf) -> Vec<PathBuf> {
    let mut found = vec![of_agent, of_server.clone()];
    let was_deleted = |directory: &Path| node::check_no_lost_containers(&directory.join(CONTAINERD_FOLDER)).is_err();
    found.retain(|directory| directory.join("node").is_dir() || was_deleted(directory));
    if found.is_empty() { vec![of_server] } else { found }
}

fn stop(data_dir: &Path) -> Result<()> {
    files::check_data_dir(data_dir)?;
    let directory = data_dir.join(CONTAINERD_FOLDER);
    node::check_no_lost_containers(&directory)?;
    let has_own_containerd = directory.is_dir();
    if !has_own_containerd {
        println!("no containers to stop: {} has never run any", data_dir.display());
        // A node with another container runtime has network services, too.
        return if data_dir.join("node").is_dir() { remove_network(has_own_containerd) } else { Ok(()) };
    }
    // containerd runs as root, with the configuration in this folder.
    files::check_owner(&directory)?;
    let _lock = wait_for_lock(data_dir, || std::thread::sleep(LOCK_PERIOD))?;
    let last_settings = Settings::read(&data_dir.join(backup::SETTINGS_FILE)).unwrap_or_default();
    let has_installed_cni = last_settings.pod_network == Some(PodNetwork::Cni);
    let runtime = runtimes::one()?;
    let stopped = Tools::find().context("containers cannot be stopped").and_then(|tools| {
        let stopped = runtime.block_on(node::stop_containers(&directory, tools, has_installed_cni));
        stopped.context("not all containers could be stopped")
    });
    let removed = remove_network(has_own_containerd);
    println!("stopped {} pods", stopped?);
    unmount_volumes(&data_dir.join("node")).and(removed)
}

/// Unmounts the volumes of pods and those that CSI drivers have staged, as a reboot does. Otherwise their data would be deleted with
/// the data directory.
fn unmount_volumes(node: &Path) -> Result<()> {
    // These two folders themselves can be disks of the machine.
    let entries = ["pods", "plugins"].into_iter().flat_map(|name| fs::read_dir(node.join(name))).flatten();
    let unmounted: Vec<_> = entries.map(|entry| mounts::unmount_all(&entry?.path())).collect();
    let all: std::io::Result<()> = unmounted.into_iter().collect();
    all.with_context(|| format!("failed to unmount the volumes in {}", node.display()))
}

fn remove_network(has_own_containerd: bool) -> Result<()> {
    runtimes::one()?
        .block_on(crate::network::remove(has_own_containerd))
        .context("failed to remove the network of the node")
}

/// Retries [`lock`]. A killed server keeps it until its memory is freed, and a new child process until it executes its program.
fn wait_for_lock(data_dir: &Path, mut pause: impl FnMut()) -> Result<Vec<File>> {
    for _ in 1..LOCK_ATTEMPTS_MAX {
        if let Ok(files) = lock(data_dir) {
            return Ok(files);
        }
        pause();
    }
    lock(data_dir)
}

/// The locks of the server and the agent, so that neither can start meanwhile. A machine that has changed its role has both.
fn lock(data_dir: &Path) -> Result<Vec<File>> {
    let mut locks = vec![("an agent", agent::FOLDER), ("a server", etcd::FOLDER), ("a server", "store/lock")];
    locks.retain(|(_, path)| data_dir.join(path).exists());
    // A directory that was emptied for another join has none, but its containers still run.
    if locks.is_empty() {
        locks.push(("another command", "."));
    }
    let take =
        |(owner, path)| files::lock(&data_dir.join(path), || format!("{owner} is running on {}", data_dir.display()));
    locks.into_iter().map(take).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_unmounted_but_the_disks_of_the_machine_are_not() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let node = tempfile::tempdir().unwrap();
        let points = ["storage", "pods", "pods/u1/volumes/a", "plugins/kubernetes.io/csi/b/globalmount"];
        let points = points.map(|point| node.path().join(point));
        for point in &points {
            fs::create_dir_all(point).unwrap();
            mounts::memory(point, 0o700, None, None).unwrap();
        }
        let unmounted = unmount_volumes(node.path());
        let left = points.map(|point| mounts::is_mounted(&point).unwrap());
        mounts::unmount_all(node.path()).unwrap();
        unmounted.unwrap();
        assert_eq!(left, [true, true, false, false]);
    }

    #[test]
    fn the_directory_of_a_former_agent_does_not_hide_that_of_the_server() {
        let folder = tempfile::tempdir().unwrap();
        let [agent, server] = ["agent", "server"].map(|name| folder.path().join(name));
        let found = || with_nodes(agent.clone(), server.clone());
        assert_eq!(found(), [server.as_path()]);
        fs::create_dir_all(agent.join("node")).unwrap();
        assert_eq!(found(), [agent.as_path()]);
        fs::create_dir_all(server.join("node")).unwrap();
        assert_eq!(found(), [agent.as_path(), server.as_path()]);
    }

    #[test]
    fn the_errors_of_both_directories_are_reported() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let directories = ["agent", "server"].map(|name| folder.path().join(name));
        for directory in &directories {
            fs::create_dir(directory).unwrap();
            fs::set_permissions(directory, fs::Permissions::from_mode(0o1777)).unwrap();
        }
        let error = stop_all(&directories).unwrap_err().to_string();
        assert!(error.contains("agent is shared") && error.contains("server is shared"), "{error}");
    }

    #[test]
    fn an_emptied_data_directory_can_be_locked() {
        let data_dir = tempfile::tempdir().unwrap();
        lock(data_dir.path()).unwrap();
        fs::create_dir(data_dir.path().join("store")).unwrap();
        fs::write(data_dir.path().join("store/lock"), "").unwrap();
        let _held = lock(data_dir.path()).unwrap();
        let error = lock(data_dir.path()).unwrap_err().to_string();
        assert!(error.starts_with("a server is running on "), "{error}");
    }

    #[test]
    fn the_folder_of_a_former_agent_does_not_hide_the_lock_of_the_server() {
        let data_dir = tempfile::tempdir().unwrap();
        fs::create_dir(data_dir.path().join(etcd::FOLDER)).unwrap();
        let _of_server = lock(data_dir.path()).unwrap();
        fs::create_dir(data_dir.path().join(agent::FOLDER)).unwrap();
        let error = lock(data_dir.path()).unwrap_err().to_string();
        assert!(error.starts_with("a server is running on "), "{error}");
    }

    #[test]
    fn the_lock_of_a_dying_agent_is_awaited() {
        let data_dir = tempfile::tempdir().unwrap();
        fs::create_dir(data_dir.path().join(agent::FOLDER)).unwrap();
        let held = lock(data_dir.path()).unwrap();
        let error = wait_for_lock(data_dir.path(), || ()).unwrap_err().to_string();
        assert!(error.starts_with("an agent is running on "), "{error}");
        wait_for_lock(data_dir.path(), || held[0].unlock().unwrap()).unwrap();
    }
}
