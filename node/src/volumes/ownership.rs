//! Gives the files of a persistent volume to the `fsGroup` of a pod.

use super::turns::Turns;
use crate::files::{by_descriptor, tree};
use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{FileType, Mode, OFlags, Stat, fstat, open, openat};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Added to the modes: the group may write, and new files belong to it.
const FILE_MODE: u32 = 0o660;
const FOLDER_MODE: u32 = 0o2770;
const PERMISSIONS: u32 = 0o7777;
/// Longest change of one volume. Another pod can keep adding files to it.
const CHANGE_MAX: Duration = Duration::from_secs(30 * 60);
/// Deeper files are not changed; the kubelet cannot reach them either (`PATH_MAX`). Another pod can make the descent endless by
/// moving visited folders to the bottom, and each level takes memory.
const DEPTH_MAX: usize = 2048;
/// Concurrent changes of one volume. If it hangs, its pods must not take all threads of their namespace.
const THREADS_MAX: usize = 4;

static TURNS: Turns = Turns::new(THREADS_MAX);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Ownership {
    pub(crate) group: u32,
    /// `fsGroupChangePolicy: OnRootMismatch`.
    trusts_root: bool,
}

impl Ownership {
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let context = pod.spec.as_ref()?.security_context.as_ref()?;
        let trusts_root = context.fs_group_change_policy.as_deref() == Some("OnRootMismatch");
        Some(Self { group: context.fs_group?.try_into().ok()?, trusts_root })
    }

    /// Changes all files, and the top folder last, so that an interrupted change is repeated. As in the kubelet, a file that
    /// cannot be changed does not keep the pod from starting. An error while listing a folder does, unless access was denied.
    /// `id` names the volume, and is the same for all of its pods.
    pub(crate) fn apply(self, id: &str, volume: &Path, abandoned: &CancellationToken) -> io::Result<()> {
        let busy = || io::Error::other("earlier changes of the volume to an fsGroup are still in progress");
        let _turn = TURNS.take(id).ok_or_else(busy)?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let top = open(volume, flags, Mode::empty())?;
        if self.trusts_root && self.new_mode(&fstat(&top)?).is_none() {
            return Ok(());
        }
        let (began, mut failure) = (Instant::now(), None);
        let is_over = || abandoned.is_cancelled() || began.elapsed() > CHANGE_MAX;
        let walked = tree::walk(&Path::new(&by_descriptor(&top)).join("."), DEPTH_MAX, is_over, |folder, name| {
            let file = openat(folder, name, flags | OFlags::NOFOLLOW, Mode::empty()).map_err(io::Error::from);
            failure = file.and_then(|file| self.change(&file)).err().or(failure.take());
        });
        if is_over() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if let Some(error) = walked.error {
            return Err(error);
        }
        if let Some(error) = self.change(&top).err().or(failure) {
            tracing::warn!(volume = %volume.display(), %error, "failed to change the group of some files");
        }
        Ok(())
    }

    fn change(self, file: &OwnedFd) -> io::Result<()> {
        let Some(mode) = self.new_mode(&fstat(file)?) else { return Ok(()) };
        chown(by_descriptor(file), None, Some(self.group))?;
        fs::set_permissions(by_descriptor(file), Permissions::from_mode(mode))
    }

    /// `None` if the file needs no change. Links and devices are never changed.
    fn new_mode(self, found: &Stat) -> Option<u32> {
        let added = match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory => FOLDER_MODE,
            FileType::RegularFile | FileType::Fifo | FileType::Socket => FILE_MODE,
            _ => return None,
        };
        (found.st_gid != self.group || found.st_mode & added != added).then_some(found.st_mode & PERMISSIONS | added)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn the_group_may_write_all_files_of_the_volume_and_none_outside() {
        let folder = tempfile::tempdir().unwrap();
        let [volume, inner, outside] = ["v", "v/a/file", "outside"].map(|name| folder.path().join(name));
        fs::create_dir_all(inner.parent().unwrap()).unwrap();
        symlink(&outside, volume.join("link")).unwrap();
        let modes_after = |trusts_root| {
            for file in [&inner, &outside] {
                fs::File::create(file).unwrap().set_permissions(Permissions::from_mode(0o600)).unwrap();
            }
            let ownership = Ownership { group: inner.metadata().unwrap().gid(), trusts_root };
            ownership.apply("v", &volume, &CancellationToken::new()).unwrap();
            [&volume, &inner, &outside].map(|path| path.metadata().unwrap().mode() & FOLDER_MODE)
        };
        assert_eq!(modes_after(true), [0o2770, 0o660, 0o600]);
        assert_eq!(modes_after(true), [0o2770, 0o600, 0o600]);
        assert_eq!(modes_after(false), [0o2770, 0o660, 0o600]);
    }

    #[test]
    fn the_group_may_write_to_fifos_and_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let files = [("fifo", FileType::Fifo), ("socket", FileType::Socket)].map(|(name, kind)| {
            let path = folder.path().join(name);
            rustix::fs::mknodat(rustix::fs::CWD, &path, kind, Mode::RUSR, 0).unwrap();
            path
        });
        let ownership = Ownership { group: folder.path().metadata().unwrap().gid(), trusts_root: false };
        ownership.apply("special", folder.path(), &CancellationToken::new()).unwrap();
        assert_eq!(files.map(|path| path.metadata().unwrap().mode() & PERMISSIONS), [FILE_MODE; 2]);
    }

    #[test]
    fn folders_below_the_longest_path_are_not_entered() {
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let nest = |top: &OwnedFd, depth: usize| {
            (0..depth).fold(top.try_clone().unwrap(), |at, _| {
                rustix::fs::mkdirat(&at, c"d", Mode::RWXU).unwrap();
                openat(&at, c"d", flags, Mode::empty()).unwrap()
            })
        };
        let deep = nest(&open(root.path(), flags, Mode::empty()).unwrap(), 2048);
        let too_deep = nest(&deep, 1);
        let ownership = Ownership { group: root.path().metadata().unwrap().gid(), trusts_root: false };
        ownership.apply("deep", root.path(), &CancellationToken::new()).unwrap();
        let modes = [deep, too_deep].map(|folder| fstat(folder).unwrap().st_mode & 0o777);
        tree::remove(root.path()).unwrap();
        assert_eq!(modes, [0o770, 0o700]);
    }

    #[test]
    fn a_volume_that_hangs_keeps_a_limited_number_of_threads() {
        let folder = tempfile::tempdir().unwrap();
        let ownership = Ownership { group: folder.path().metadata().unwrap().gid(), trusts_root: false };
        let apply = |id| ownership.apply(id, folder.path(), &CancellationToken::new());
        let mut hanging: Vec<_> = (0..THREADS_MAX).map(|_| TURNS.take("hangs").unwrap()).collect();
        assert!(apply("hangs").unwrap_err().to_string().ends_with("still in progress"));
        apply("other").unwrap();
        hanging.pop();
        for _ in 0..2 {
            apply("hangs").unwrap();
        }
    }
}
