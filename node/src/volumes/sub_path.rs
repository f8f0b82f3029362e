//! Mounts the `subPath` of a volume. A container can replace the path by a symbolic link at any time, so a bind mount
//! holds the file that was found.
//!
//! The kernel resolves the path and does not leave the volume (`RESOLVE_BENEATH`). The mount is made from the open file,
//! not from its name.

use super::fail_if_abandoned;
use crate::files::by_descriptor;
use rustix::fs::{
    CWD, FileType, FsWord, Mode, OFlags, ResolveFlags, fstat, fstatfs, fstatvfs, mkdirat, openat, openat2,
};
use rustix::io::Errno;
use rustix::mount::mount_bind;
use sha2::{Digest, Sha256};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use tokio_util::sync::CancellationToken;

/// Mode of a new folder until it gets the mode of the volume. It marks the folder as new: containers have no use for such
/// a mode.
const NEW_FOLDER_MODE: u32 = 0;
/// The permission bits of a file's mode.
const PERMISSIONS: u32 = 0o7777;
/// The setgid bit, which a new folder inherits from its parent. Volumes with an `fsGroup` have it.
const INHERITED_MODE: u32 = 0o2000;
/// Maximum number of folders that are created for one pod in volumes in memory and in generated volumes. Each takes about 1 KB
/// of memory or a block of the disk, which counts for no other limit of the pod.
const FOLDERS_MAX: u64 = 4_096;
/// File in the pod's folder whose length is the number of such folders. `created-folders.HASH` has the share of one volume.
const FOLDERS_FILE: &str = "created-folders";
/// The types that `statfs` reports for tmpfs and hugetlbfs.
const MEMORY_FILE_SYSTEMS: [FsWord; 2] = [0x0102_1994, 0x9584_58f6];

/// A `subPath` cannot be mounted.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct Error {
    /// The step that failed, as kubelet's messages call it.
    pub step: &'static str,
    source: io::Error,
}

/// The origin of the files in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The agent writes them, as for a ConfigMap. New folders always count for the limit of the pod.
    Generated,
    /// New folders count only if the volume is in memory.
    Other,
}

/// Opens `path` in a volume of the pod. Missing folders are created with the mode of the volume's folder.
///
/// # Errors
/// The path leads out of the volume, or cannot be created. No folder is created after `abandoned` is cancelled.
pub fn open(
    pod_folder: &Path,
    volume: &Path,
    path: &str,
    content: Content,
    abandoned: &CancellationToken,
) -> Result<OwnedFd, Error> {
    // `O_PATH` does not open the file itself, so a volume that is a FIFO does not block.
    let root = openat(CWD, volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(unprepared)?;
    let create = |parent: &OwnedFd, name: &OsStr| -> io::Result<OwnedFd> {
        fail_if_abandoned(abandoned)?;
        count_new_folder(pod_folder, volume, &root, content)?;
        make(&root, parent, name)
    };
    find_or_create(path, |prefix| beneath(&root, prefix), create)
}

/// Resolves the links in a path, because [`open`] rejects all absolute ones. `None` if the path is missing or leads out of the volume.
///
/// Use this only for a `hostPath`: the lookup can visit any path of the node.
pub(crate) fn without_links(volume: &Path, path: &str) -> Option<String> {
    let resolved = volume.join(path).canonicalize().ok()?;
    Some(resolved.strip_prefix(volume.canonicalize().ok()?).ok()?.to_str()?.to_owned())
}

/// Opens `path` with `look_up`, after `create` has added each missing folder to its parent.
///
/// Links can make a single lookup take milliseconds, and a path can have 2,000 names. So an existing path is looked up
/// once, and the first missing name is found by bisection.
fn find_or_create(
    path: &str,
    look_up: impl Fn(&Path) -> rustix::io::Result<OwnedFd>,
    create: impl Fn(&OwnedFd, &OsStr) -> io::Result<OwnedFd>,
) -> Result<OwnedFd, Error> {
    let mut names = Vec::new();
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => names.push(name),
            Component::CurDir => {}
            _ => return Err(unprepared(io::Error::other("subPath leads out of the volume"))),
        }
    }
    let open_prefix = |length: usize| look_up(&names[..length].iter().collect::<PathBuf>());
    match open_prefix(names.len()) {
        Err(Errno::NOENT) => {}
        outcome => return outcome.map_err(unprepared),
    }
    // `folder` is the prefix with `existing` names. The prefix with `missing` names was not found.
    let mut folder = open_prefix(0).map_err(unprepared)?;
    let (mut existing, mut missing) = (0, names.len());
    while existing + 1 < missing {
        let middle = usize::midpoint(existing, missing);
        match open_prefix(middle) {
            Ok(found) => (folder, existing) = (found, middle),
            Err(Errno::NOENT) => missing = middle,
            Err(error) => return Err(unprepared(error)),
        }
    }
    for &name in &names[existing..] {
        folder = create(&folder, name).map_err(|source| Error { step: "create subPath directory", source })?;
    }
    // `folder` may have been moved out of the volume in the meantime.
    open_prefix(names.len()).map_err(unprepared)
}

fn unprepared(source: impl Into<io::Error>) -> Error {
    Error { step: "prepare subPath", source: source.into() }
}

/// Opens a path. Links in it are followed as long as they stay in the volume.
fn beneath(root: &OwnedFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Enforces [`FOLDERS_MAX`]. The counts are kept in files, because the folders outlast restarts of the agent. These files
/// are sparse, so they need no free blocks.
fn count_new_folder(pod_folder: &Path, volume: &Path, root: &OwnedFd, content: Content) -> io::Result<()> {
    // On a disk, an emptyDir is measured, and the other volumes can be filled by their containers anyway.
    if content == Content::Other && !MEMORY_FILE_SYSTEMS.contains(&fstatfs(root)?.f_type) {
        return Ok(());
    }
    // A pod with only host paths has no folder yet.
    fs::create_dir_all(pod_folder)?;
    let counter = |name: &str| fs::File::options().create(true).append(true).open(pod_folder.join(name));
    let hash = hex::encode(Sha256::digest(volume.as_os_str().as_encoded_bytes()));
    let (of_pod, of_volume) = (counter(FOLDERS_FILE)?, counter(&format!("{FOLDERS_FILE}.{hash}"))?);
    let counted = of_volume.metadata()?.len();
    // A missing folder may only have been moved. But each remaining one has an inode.
    let remaining = used_inodes(root)?.map_or(counted, |inodes| inodes.min(counted));
    let total = of_pod.metadata()?.len().saturating_sub(counted) + remaining;
    if total >= FOLDERS_MAX {
        return Err(io::Error::other(format!("the pod has {FOLDERS_MAX} folders for mounts")));
    }
    of_volume.set_len(remaining + 1)?;
    of_pod.set_len(total + 1)
}

/// The number of inodes in a file system, without its top folder. `None` if it does not count them, such as a hugetlbfs or
/// a tmpfs with the option `nr_inodes=0`.
fn used_inodes(root: &OwnedFd) -> io::Result<Option<u64>> {
    let found = fstatvfs(root)?;
    Ok(found.f_files.saturating_sub(found.f_ffree).checked_sub(1))
}

/// Creates a folder with the mode of the volume's folder, and opens it. Fails if the name is a link.
fn make(root: &OwnedFd, parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let is_new = match mkdirat(parent, name, Mode::from_raw_mode(NEW_FOLDER_MODE)) {
        Ok(()) => true,
        // A container or another node has created it in the meantime.
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error.into()),
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = openat(parent, name, flags, Mode::empty())?;
    // The container can have replaced it by another folder, whose mode must not change.
    if is_new && fstat(&folder)?.st_mode & PERMISSIONS & !INHERITED_MODE == NEW_FOLDER_MODE {
        fs::set_permissions(by_descriptor(&folder), fs::Permissions::from_mode(fstat(root)?.st_mode & PERMISSIONS))?;
    }
    Ok(folder)
}

/// Mounts the file or folder from [`open`] on `target`, which is created.
///
/// # Errors
/// The mount failed.
pub fn bind(source: &OwnedFd, target: &Path) -> Result<(), Error> {
    create_mount_point(source, target).map_err(unprepared)?;
    mount_bind(by_descriptor(source), target).map_err(unprepared)
}

/// Creates a folder or an empty file, whichever `source` can be mounted on.
pub(crate) fn create_mount_point(source: &OwnedFd, target: &Path) -> io::Result<()> {
    if FileType::from_raw_mode(fstat(source)?.st_mode) == FileType::Directory {
        return fs::create_dir_all(target);
    }
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::File::create_new(target).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::mounts;
    use std::cell::Cell;
    use std::os::unix::fs::{PermissionsExt, symlink};

    fn open_for(pod_folder: &Path, volume: &Path, path: &str) -> Result<OwnedFd, Error> {
        super::open(pod_folder, volume, path, Content::Other, &CancellationToken::new())
    }

    fn open(volume: &Path, path: &str) -> Result<OwnedFd, Error> {
        open_for(tempfile::tempdir().unwrap().path(), volume, path)
    }

    /// Opens a path, and returns the number of lookups. `race` runs before the creation of each folder, and gets its name.
    fn open_observed(volume: &Path, path: &str, race: impl Fn(&OsStr)) -> Result<usize, Error> {
        let root = OwnedFd::from(fs::File::open(volume).unwrap());
        let lookups = Cell::new(0);
        let look_up = |prefix: &Path| {
            lookups.set(lookups.get() + 1);
            beneath(&root, prefix)
        };
        let create = |parent: &OwnedFd, name: &OsStr| {
            race(name);
            make(&root, parent, name)
        };
        find_or_create(path, look_up, create)?;
        Ok(lookups.get())
    }

    #[test]
    fn a_deep_path_needs_few_lookups() {
        let volume = tempfile::tempdir().unwrap();
        symlink(".", volume.path().join("link")).unwrap();
        let mut existing = 0;
        for depth in [1, 2, 100, 101, 255] {
            let (path, created) = (format!("link{}", "/a".repeat(depth)), Cell::new(0));
            let lookups = open_observed(volume.path(), &path, |_| created.set(created.get() + 1)).unwrap();
            // The bisection of 256 names takes 8 lookups.
            assert!(lookups <= 3 + 8, "{lookups} lookups at depth {depth}");
            assert_eq!(created.get(), depth - existing);
            assert_eq!(open_observed(volume.path(), &path, |_| ()).unwrap(), 1);
            existing = depth;
        }
    }

    #[test]
    fn a_folder_that_appears_during_the_creation_is_used_and_keeps_its_mode() {
        let volume = tempfile::tempdir().unwrap();
        let raced = volume.path().join("a");
        let race = |name: &OsStr| {
            if name == "a" {
                fs::create_dir(&raced).unwrap();
                fs::set_permissions(&raced, fs::Permissions::from_mode(0o710)).unwrap();
            }
        };
        open_observed(volume.path(), "a/b", race).unwrap();
        assert_eq!(fs::metadata(&raced).unwrap().permissions().mode() & PERMISSIONS, 0o710);
    }

    #[test]
    fn a_link_that_appears_during_the_creation_is_not_followed() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let race = |name: &OsStr| symlink(outside.path(), volume.path().join(name)).unwrap();
        assert!(open_observed(volume.path(), "a/b", race).is_err());
        assert!(!outside.path().join("b").exists());
    }

    #[test]
    fn a_folder_that_leaves_the_volume_during_the_creation_is_not_returned() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(volume.path().join("a")).unwrap();
        let race = |_: &OsStr| fs::rename(volume.path().join("a"), outside.path().join("a")).unwrap();
        assert!(open_observed(volume.path(), "a/b", race).is_err());
    }

    #[test]
    fn an_abandoned_sub_path_creates_no_folder() {
        let (volume, abandoned) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        abandoned.cancel();
        let pod_folder = volume.path().join("removed");
        assert!(super::open(&pod_folder, volume.path(), "a", Content::Generated, &abandoned).is_err());
        assert!(!pod_folder.exists() && !volume.path().join("a").exists());
    }

    #[test]
    fn the_folders_of_a_pod_in_memory_are_limited() {
        let (pod, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let open = |path: &str| open_for(&pod.path().join("missing"), volume.path(), path);
        for number in 0..FOLDERS_MAX / 2 {
            open(&format!("{number}/inner")).unwrap();
        }
        assert_eq!(open("more").unwrap_err().step, "create subPath directory");
        open("0/inner").unwrap();
    }

    /// A file system in memory, which is mounted until it is dropped.
    struct Memory(PathBuf);

    impl Memory {
        /// Mounts a tmpfs with the capacity of one page.
        fn mount(folder: PathBuf) -> Self {
            fs::create_dir(&folder).unwrap();
            mounts::memory(&folder, 0o777, None, Some(1)).unwrap();
            Self(folder)
        }
    }

    impl Drop for Memory {
        fn drop(&mut self) {
            let _ = mounts::remove(&self.0);
        }
    }

    #[test]
    fn deleted_folders_in_memory_do_not_count_but_moved_ones_do() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let pod = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| Memory::mount(pod.path().join(name)));
        let open = |volume: &Memory| open_for(pod.path(), &volume.0, "part");
        for _ in 0..=FOLDERS_MAX {
            open(&first).unwrap();
            fs::remove_dir(first.0.join("part")).unwrap();
        }
        for number in 0..FOLDERS_MAX {
            open(&first).unwrap();
            fs::rename(first.0.join("part"), first.0.join(number.to_string())).unwrap();
        }
        assert!(open(&first).is_err());
        assert!(open(&second).is_err());
    }

    #[test]
    fn folders_in_huge_pages_count_for_the_limit() {
        let pod = tempfile::tempdir().unwrap();
        let volume = Memory(pod.path().join("volume"));
        fs::create_dir(&volume.0).unwrap();
        if let Err(error) = mounts::huge_pages(&volume.0, 0o777, None, 2 << 20) {
            return eprintln!("skipped: failed to mount a hugetlbfs: {error}");
        }
        fs::File::create(pod.path().join(FOLDERS_FILE)).unwrap().set_len(FOLDERS_MAX - 1).unwrap();
        open_for(pod.path(), &volume.0, "last").unwrap();
        assert!(open_for(pod.path(), &volume.0, "more").is_err());
    }

    #[test]
    fn a_folder_in_memory_is_created_while_the_disk_is_full() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let root = tempfile::tempdir().unwrap();
        let [disk, volume] = ["disk", "volume"].map(|name| Memory::mount(root.path().join(name)));
        fs::write(disk.0.join("large"), vec![1_u8; 1 << 20]).unwrap_err();
        open_for(&disk.0, &volume.0, "part").unwrap();
    }

    #[test]
    fn missing_folders_are_created_and_links_out_of_the_volume_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let volume = folder.path().join("v");
        fs::create_dir(&volume).unwrap();
        fs::write(folder.path().join("secret"), "x").unwrap();
        open(&volume, "a/b").unwrap();
        assert!(volume.join("a/b").is_dir());
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o1777)).unwrap();
        open(&volume, "all/of").unwrap();
        let mode = |path: &str| fs::metadata(volume.join(path)).unwrap().permissions().mode() & 0o7777;
        assert_eq!((mode("all"), mode("all/of")), (0o1777, 0o1777));
        symlink("a", volume.join("inside")).unwrap();
        open(&volume, "inside/b").unwrap();
        symlink("../secret", volume.join("relative")).unwrap();
        symlink("/etc", volume.join("absolute")).unwrap();
        for path in ["relative", "absolute/passwd", "absolute/new", "../secret", "a/../../secret"] {
            assert!(open(&volume, path).is_err(), "{path}");
        }
        assert!(!Path::new("/etc/new").exists());
    }

    #[test]
    fn new_folders_get_the_mode_of_a_volume_with_an_fs_group() {
        let volume = tempfile::tempdir().unwrap();
        fs::set_permissions(volume.path(), fs::Permissions::from_mode(0o2775)).unwrap();
        open(volume.path(), "a/b").unwrap();
        let mode = |path: &str| fs::metadata(volume.path().join(path)).unwrap().permissions().mode() & PERMISSIONS;
        assert_eq!([mode("a"), mode("a/b")], [0o2775; 2]);
    }

    #[test]
    fn an_error_does_not_reveal_files_outside_of_the_volume() {
        let folder = tempfile::tempdir().unwrap();
        symlink("/etc", folder.path().join("out")).unwrap();
        let step = |path: &str| open(folder.path(), path).unwrap_err().step;
        assert_eq!((step("out/passwd"), step("out/none")), ("prepare subPath", "prepare subPath"));
        fs::write(folder.path().join("file"), "").unwrap();
        assert_eq!(step("file/below"), "prepare subPath");
    }

    #[test]
    fn a_volume_that_is_a_fifo_does_not_block() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("fifo");
        rustix::fs::mkfifoat(CWD, &fifo, Mode::from_raw_mode(0o600)).unwrap();
        assert!(open(&fifo, "part").is_err());
    }
}
