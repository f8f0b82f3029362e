//! Creates, limits and removes cgroups through the files of cgroup v2 or v1.

use crate::pods::resources::{CPU_PERIOD_MICROSECONDS, Size};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
use std::{fs, io};

const MOUNT: &str = "/sys/fs/cgroup";
/// Enabled in one write, which changes nothing if it fails. `cpu` alone would turn a cgroup with processes, such as the root of
/// a container, into a threaded one, below which no container can start.
const CONTROLLERS: &str = "+cpu +memory +pids";

#[derive(Clone, Debug)]
pub(super) struct Hierarchy {
    pub(super) mount: PathBuf,
    pub(super) is_v2: bool,
}

impl Hierarchy {
    pub(super) fn of_machine() -> Self {
        Self { mount: MOUNT.into(), is_v2: Path::new(MOUNT).join("cgroup.controllers").exists() }
    }

    pub(super) fn folder(&self, controller: &str, path: &str) -> PathBuf {
        self.mount.join(if self.is_v2 { "" } else { controller }).join(path.trim_start_matches('/'))
    }

    /// The path of a file such as `cpu.stat`, whose name begins with its controller.
    pub(super) fn file(&self, path: &str, name: &str) -> PathBuf {
        self.folder(name.split('.').next().unwrap_or(name), path).join(name)
    }

    /// Creates a cgroup and its parents if they are missing. With cgroup v2 the parents enable `controllers_v2` for it.
    pub(super) fn create(&self, controller: &str, path: &str, controllers_v2: &str) -> io::Result<()> {
        let mut folder = self.folder(controller, "");
        for part in path.split('/').filter(|part| !part.is_empty()) {
            if self.is_v2 {
                write(&folder.join("cgroup.subtree_control"), controllers_v2)?;
            }
            folder.push(part);
            ignore(io::ErrorKind::AlreadyExists, fs::create_dir(&folder)).map_err(at(&folder))?;
        }
        Ok(())
    }

    /// Creates a cgroup if it is missing, and sets its limits.
    pub(super) fn set(&self, path: &str, size: Size, pids_max: Option<u64>) -> io::Result<()> {
        let controllers: &[&str] = if self.is_v2 { &[""] } else { &["cpu", "cpuacct", "memory", "pids"] };
        for controller in controllers {
            self.create(controller, path, CONTROLLERS)?;
        }
        let set = |name: &str, value: String| write(&self.file(path, name), &value);
        let or = |limit: Option<u64>, none: &str| limit.map_or_else(|| none.to_owned(), |limit| limit.to_string());
        let quota = size.cpu_quota_microseconds();
        set("pids.max", or(pids_max, "max"))?;
        // A kernel without CPU quotas can still run the pods that have no limit.
        let has_quota = |name: &str| quota.is_some() || self.file(path, name).exists();
        if self.is_v2 {
            set("cpu.weight", size.cpu_weight().to_string())?;
            if has_quota("cpu.max") {
                set("cpu.max", format!("{} {CPU_PERIOD_MICROSECONDS}", or(quota, "max")))?;
            }
            set("memory.max", or(size.memory_limit, "max"))
        } else {
            set("cpu.shares", size.cpu_shares().to_string())?;
            if has_quota("cpu.cfs_quota_us") {
                set("cpu.cfs_quota_us", or(quota, "-1"))?;
            }
            set("memory.limit_in_bytes", or(size.memory_limit, "-1"))
        }
    }

    /// Sends SIGKILL to the processes in a cgroup and below it. Continues after an error, and returns the first one.
    pub(super) fn kill(&self, path: &str) -> io::Result<()> {
        let (mut left, mut outcome) = (vec![self.folder("memory", path)], Ok(()));
        while let Some(folder) = left.pop() {
            left.extend(folders(&folder));
            // The cgroup may not exist, or no longer. A process in another PID namespace than the agent's has the ID 0.
            let listed = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
            for pid in listed.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)) {
                match kill_process(pid, Signal::KILL) {
                    Ok(()) | Err(Errno::SRCH) => {}
                    Err(error) => outcome = outcome.and(Err(at(&folder)(error.into()))),
                }
            }
        }
        outcome
    }

    /// Removes a cgroup without processes, and its children. With cgroup v1 the runtime has created it for all controllers.
    pub(super) fn remove(&self, path: &str) -> io::Result<()> {
        let roots = if self.is_v2 { vec![self.mount.clone()] } else { folders(&self.mount) };
        for folder in roots.iter().map(|root| root.join(path.trim_start_matches('/'))).filter(|folder| folder.exists())
        {
            for folder in folders(&folder).iter().chain([&folder]) {
                ignore(io::ErrorKind::NotFound, fs::remove_dir(folder)).map_err(at(folder))?;
            }
        }
        Ok(())
    }
}

pub(super) fn folders(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

pub(super) fn write(file: &Path, value: &str) -> io::Result<()> {
    fs::write(file, value).map_err(at(file))
}

/// Adds the path to an error.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn ignore(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_the_files_and_units_of_the_cgroup_version() {
        let folder = tempfile::tempdir().unwrap();
        let size = Size { cpu_request: 1000, cpu_limit: Some(1500), ..Size::default() };
        let set = |is_v2| Hierarchy { mount: folder.path().into(), is_v2 }.set("/a/b", size, Some(7));
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        set(true).unwrap();
        let files = ["a/cgroup.subtree_control", "a/b/cpu.weight", "a/b/cpu.max", "a/b/memory.max", "a/b/pids.max"];
        assert_eq!(files.map(read), [CONTROLLERS, "39", "150000 100000", "max", "7"]);

        assert!(set(false).is_err(), "the controllers are not mounted");
        for controller in ["cpu", "cpuacct", "memory", "pids"] {
            fs::create_dir(folder.path().join(controller)).unwrap();
        }
        set(false).unwrap();
        let files = ["cpu/a/b/cpu.shares", "cpu/a/b/cpu.cfs_quota_us", "memory/a/b/memory.limit_in_bytes"];
        assert_eq!(files.map(read), ["1024", "150000", "-1"]);
    }
}
