//! Places the state folder of the agent's own containerd outside of the data directory.
//!
//! The root file systems of containers are mounted in this folder. The root user of a pod with `hostUsers: false` is an unprivileged
//! user of the host, and must be able to enter all folders above them. The data directory stays closed to it: runc opens the sources
//! of other mounts as the host's root user.

use crate::volumes::mounts;
use sha2::{Digest, Sha256};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Contains the state folders of all agents of the machine.
pub(super) const PARENT: &str = "/run/raftsman";
/// Other users can pass through the folder, but cannot list it.
const PASSABLE_MODE: u32 = 0o711;
const PRIVATE_MODE: u32 = 0o700;
/// Contains the shared memory of pods and the pipes of containers. Some versions of containerd create it readable for all users.
const CRI_FOLDER: &str = "io.containerd.grpc.v1.cri";
/// Contains one folder for each running container, which containerd closes to other users.
const TASKS_FOLDER: &str = "io.containerd.runtime.v2.task/k8s.io";

/// Creates a state folder in `parent`, and makes `state` in containerd's `directory` a link to it.
///
/// In earlier versions `state` was the folder itself. It stays while it has containers, because containerd would lose track of them.
pub(super) fn prepare(directory: &Path, parent: &Path) -> io::Result<()> {
    check_no_lost_containers(directory, parent)?;
    fs::create_dir_all(directory)?;
    let link = directory.join("state");
    if !link.is_symlink() && has_containers(&link)? {
        tracing::info!("pods with hostUsers: false cannot start until `raftsman stop-containers` has run once");
        return Ok(());
    }
    // The name does not come from the link, so that a copy of the data directory gets its own folder.
    let state = match fs::read_link(&link) {
        // The data directory may have been moved, with a link at its old path, while its containers kept running.
        Ok(target) if target == state_of(directory, parent) => target,
        _ => state_of(&directory.canonicalize()?, parent),
    };
    create(parent, PASSABLE_MODE)?;
    create(&state, PASSABLE_MODE)?;
    create(&state.join(CRI_FOLDER), PRIVATE_MODE)?;
    if fs::read_link(&link).is_ok_and(|target| target == state) {
        return Ok(());
    }
    mounts::remove(&link)?;
    symlink(state, link)
}

/// Fails if containers still run that were started from `directory` before it was deleted or moved. A new containerd would forget them
/// without stopping them.
pub(super) fn check_no_lost_containers(directory: &Path, parent: &Path) -> io::Result<()> {
    if directory.join("state").symlink_metadata().is_ok() {
        return Ok(());
    }
    let tasks = state_of(&resolve(directory)?, parent).join(TASKS_FOLDER);
    if fs::read_dir(tasks).into_iter().flatten().flatten().any(|task| is_running(&task)) {
        return Err(io::Error::other(format!(
            "{} was deleted or moved while its containers were running: move it back, or reboot this machine to stop them",
            directory.display()
        )));
    }
    Ok(())
}

/// The canonical form of a path whose last parts may not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let resolved = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    let resolved = path.ancestors().find_map(resolved).ok_or(io::ErrorKind::NotFound)?;
    // `join` adds a final slash for an empty rest, which would change the hash.
    Ok(resolved.components().collect())
}

/// A process id can be used again, so the cgroup of the process must also have the id of the container.
fn is_running(task: &fs::DirEntry) -> bool {
    let pid = fs::read_to_string(task.path().join("init.pid")).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
    let cgroups = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok());
    cgroups.is_some_and(|cgroups| cgroups.contains(&*task.file_name().to_string_lossy()))
}

fn state_of(directory: &Path, parent: &Path) -> PathBuf {
    let hash = hex::encode(Sha256::digest(directory.as_os_str().as_bytes()));
    parent.join(format!("containerd-{hash:.16}"))
}

fn has_containers(state: &Path) -> io::Result<bool> {
    match fs::read_dir(state.join(TASKS_FOLDER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        entries => Ok(entries?.next().is_some()),
    }
}

fn create(folder: &Path, mode: u32) -> io::Result<()> {
    let created = fs::create_dir_all(folder).and_then(|()| fs::set_permissions(folder, Permissions::from_mode(mode)));
    created.map_err(|error| io::Error::new(error.kind(), format!("failed to create {}: {error}", folder.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_can_reach_the_root_file_systems_but_not_the_shared_memory_of_pods() {
        let root = tempfile::tempdir().unwrap();
        let [directory, copy, parent] = ["data", "copy", "run"].map(|name| root.path().join(name));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        prepare(&directory, &parent).unwrap();
        let state = fs::read_link(directory.join("state")).unwrap();
        assert_eq!(state.parent(), Some(parent.as_path()));

        // A reboot empties `/run`.
        fs::remove_dir_all(&parent).unwrap();
        prepare(&directory, &parent).unwrap();
        assert_eq!([mode(&parent), mode(&state), mode(&state.join(CRI_FOLDER))], [0o711, 0o711, 0o700]);

        let container = state.join(TASKS_FOLDER).join("c");
        fs::create_dir_all(&container).unwrap();
        fs::create_dir(&copy).unwrap();
        symlink(&state, copy.join("state")).unwrap();
        prepare(&directory, &parent).unwrap();
        prepare(&copy, &parent).unwrap();
        assert!(container.exists());
        assert_ne!(fs::read_link(copy.join("state")).unwrap(), state);
    }

    #[test]
    fn containers_are_kept_if_the_data_directory_is_moved_behind_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let [directory, moved, parent] = ["data", "moved", "run"].map(|name| root.join(name));
        prepare(&directory, &parent).unwrap();
        let container = directory.join("state").join(TASKS_FOLDER).join("c");
        fs::create_dir_all(&container).unwrap();
        fs::rename(&directory, &moved).unwrap();
        symlink(&moved, &directory).unwrap();
        prepare(&directory, &parent).unwrap();
        assert!(container.exists());
    }

    #[test]
    fn the_folder_of_an_earlier_version_stays_until_its_containers_have_stopped() {
        let root = tempfile::tempdir().unwrap();
        let [directory, parent] = ["data", "run"].map(|name| root.path().join(name));
        let state = directory.join("state");
        let container = state.join(TASKS_FOLDER).join("c");
        fs::create_dir_all(&container).unwrap();
        prepare(&directory, &parent).unwrap();
        assert!(container.exists() && !state.is_symlink());
        fs::remove_dir(&container).unwrap();
        prepare(&directory, &parent).unwrap();
        assert!(fs::read_link(&state).unwrap().starts_with(&parent));
    }

    #[test]
    fn the_running_containers_of_a_deleted_data_directory_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let [data, parent] = ["data", "run"].map(|name| root.path().join(name));
        let directory = data.join("node/containerd");
        prepare(&directory, &parent).unwrap();
        let tasks = fs::read_link(directory.join("state")).unwrap().join(TASKS_FOLDER);
        // This process stands for both containers. Only the first id is part of each list of cgroups.
        let [running, ended] = [":", "ended"].map(|id| tasks.join(id));
        for task in [&running, &ended] {
            fs::create_dir_all(task).unwrap();
            fs::write(task.join("init.pid"), std::process::id().to_string()).unwrap();
        }
        prepare(&directory, &parent).unwrap();

        for deleted in [&directory.join("state"), &data] {
            fs::remove_dir_all(deleted).unwrap();
            let error = prepare(&directory, &parent).unwrap_err().to_string();
            assert!(error.contains("while its containers were running"), "{error}");
        }
        fs::remove_dir_all(running).unwrap();
        prepare(&directory, &parent).unwrap();
    }
}
