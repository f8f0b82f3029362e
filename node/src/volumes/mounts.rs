//! Mounts memory file systems, and removes the folders of pods with everything that is mounted below them.

use crate::files::{by_descriptor, tree};
use crate::tasks::blocking;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, openat2, stat, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, mount_remount, unmount};
use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use tokio::sync::{Semaphore, oneshot};

/// The kernel's list of mounts. `mountinfo` also has the source folder of each bind mount, and a container can move the folder of a
/// `subPath` to a path of any length.
const MOUNTS: &str = "/proc/self/mounts";
/// Maximum number of removals that search the list at the same time. Further ones wait. Pods can make it tens of megabytes long.
const SEARCHES_MAX: usize = 16;
/// Maximum number of threads that unmount volumes. Further pods wait for their removal.
const UNMOUNT_THREADS_MAX: usize = 8192;
/// The options that restrict a bind mount, with their flags for `mount` and from `statvfs`.
const RESTRICTIONS: [(&str, MountFlags, StatVfsMountFlags); 5] = [
    ("ro", MountFlags::RDONLY, StatVfsMountFlags::RDONLY),
    ("nodev", MountFlags::NODEV, StatVfsMountFlags::NODEV),
    ("noexec", MountFlags::NOEXEC, StatVfsMountFlags::NOEXEC),
    ("nosuid", MountFlags::NOSUID, StatVfsMountFlags::NOSUID),
    ("nosymfollow", MountFlags::NOSYMFOLLOW, ST_NOSYMFOLLOW),
];
const ST_NOSYMFOLLOW: StatVfsMountFlags = StatVfsMountFlags::from_bits_retain(0x2000);

static SEARCHES: Semaphore = Semaphore::const_new(SEARCHES_MAX);
static UNMOUNT_THREADS: Semaphore = Semaphore::const_new(UNMOUNT_THREADS_MAX);

/// Mounts a memory file system with this mode and group on the folder, unless one is mounted there. If possible, its files are
/// kept out of swap, because they can be Secrets.
///
/// # Errors
/// The mount failed.
pub fn memory(folder: &Path, mode: u32, group: Option<u32>, bytes_max: Option<u64>) -> io::Result<()> {
    let size = bytes_max.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
    match mount_once("tmpfs", folder, mode, group, &format!("{size},noswap")) {
        // Linux has the option since 6.4, and rejects it in user namespaces.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {
            mount_once("tmpfs", folder, mode, group, &size)
        }
        mounted => mounted,
    }
}

/// As [`memory`], with files in huge pages of this size.
pub(crate) fn huge_pages(folder: &Path, mode: u32, group: Option<u32>, page_bytes: u64) -> io::Result<()> {
    mount_once("hugetlbfs", folder, mode, group, &format!(",pagesize={page_bytes}"))
}

fn mount_once(kind: &str, folder: &Path, mode: u32, group: Option<u32>, more: &str) -> io::Result<()> {
    if is_mounted(folder)? {
        return Ok(());
    }
    let group = group.map(|group| format!(",gid={group}")).unwrap_or_default();
    let options = CString::new(format!("mode={mode:o}{group}{more}")).map_err(io::Error::other)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    Ok(mount(kind, folder, kind, flags, options.as_c_str())?)
}

/// Selects the mount options that [`restrict`] supports.
pub(crate) fn restrictions(options: &[String]) -> Vec<&'static str> {
    let names = RESTRICTIONS.into_iter().map(|(name, ..)| name);
    names.filter(|name| options.iter().any(|option| option.as_str() == *name)).collect()
}

/// Adds restrictions to a bind mount. It keeps those that it already has.
pub(crate) fn restrict(point: &Path, restrictions: &[&'static str]) -> io::Result<()> {
    if restrictions.is_empty() {
        return Ok(());
    }
    let (current, mut flags) = (statvfs(point)?.f_flag, MountFlags::BIND);
    for (name, flag, reported) in RESTRICTIONS {
        flags.set(flag, restrictions.contains(&name) || current.contains(reported));
    }
    Ok(mount_remount(point, flags, "")?)
}

/// True if something is mounted on the path.
///
/// # Errors
/// The kernel's list of mounts cannot be read.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    match look_up(path) {
        Ok(()) | Err(Errno::NOENT) => Ok(false),
        Err(Errno::XDEV) => Ok(true),
        // For example, `openat2` is missing (before Linux 5.6) or blocked by seccomp.
        Err(_) => {
            let path = &as_listed(path);
            Ok(below(&fs::read(MOUNTS)?, path).contains(path))
        }
    }
}

/// As [`is_mounted`], on a thread for blocking work.
pub(crate) async fn is_mounted_async(path: &Path) -> io::Result<bool> {
    let path = path.to_owned();
    blocking(move || is_mounted(&path)).await
}

/// Unmounts everything at and below the path and then removes it: a folder with its contents, or a file. Nothing is
/// removed through a mount.
///
/// # Errors
/// A mount remains, in which case nothing is removed, or a file cannot be removed.
pub fn remove(folder: &Path) -> io::Result<()> {
    if is_missing(folder) {
        return Ok(());
    }
    let folder = &as_listed(folder);
    unmount_all(folder)?;
    tree::remove(folder)
}

/// As [`remove`] for the bind mount of a `subPath`, but normally without the kernel's list of mounts: a pod can have thousands of
/// these, and each makes the list longer. Can wait for an NFS server.
pub(crate) fn remove_bind(point: &Path) -> io::Result<()> {
    // See `unmount_all` for the flags.
    let is_unmounted = look_up(point) == Err(Errno::XDEV)
        && mount_change(point, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).is_ok()
        && unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok();
    if is_unmounted {
        if fs::remove_dir(point).or_else(|_| fs::remove_file(point)).is_ok() {
            return Ok(());
        }
        unmount_copies(&as_listed(point))?;
    }
    remove(point)
}

/// As [`remove`], with a separate thread for the unmounts. Even with `DETACH`, the last unmount of an NFS volume can wait for its
/// server for any time, and other pods need the threads for blocking work.
pub(crate) async fn remove_async(folder: PathBuf) -> io::Result<()> {
    let (checked, listed, mounted) = (folder.clone(), folder.clone(), folder.clone());
    if blocking(move || Ok(is_missing(&checked))).await? {
        return Ok(());
    }
    let slot = SEARCHES.acquire().await.map_err(io::Error::other)?;
    let points = blocking(move || {
        let _slot = slot;
        Ok(below(&fs::read(MOUNTS)?, &as_listed(&listed)).len())
    });
    if points.await? > 0 {
        let slot = UNMOUNT_THREADS.acquire().await.map_err(io::Error::other)?;
        let (sender, outcome) = oneshot::channel();
        std::thread::Builder::new().name("unmount".to_owned()).spawn(move || {
            let _slot = slot;
            sender.send(unmount_all(&mounted)).is_ok()
        })?;
        outcome.await.map_err(io::Error::other)??;
    }
    blocking(move || tree::remove(&as_listed(&folder))).await
}

/// Unmounts everything at and below the path.
///
/// # Errors
/// A mount remains.
pub fn unmount_all(folder: &Path) -> io::Result<()> {
    let folder = &as_listed(folder);
    let list = fs::read(MOUNTS)?;
    let (mut left, on_nfs) = (below(&list, folder), BTreeSet::from_iter(below_with_type(&list, folder, b"nfs")));
    drop(list);
    // A mount can cover others: repeat until none is left, but not more often than there were mounts.
    for _ in 0..=left.len() {
        // Only the outermost mounts are named; `DETACH` includes those inside them. The path of an inner one leads through a
        // volume, in which an NFS server can replace a folder with a link to any folder of the machine.
        left.sort();
        let mut rest = left.as_slice();
        while let Some(path) = rest.first() {
            let count = rest.iter().take_while(|other| other.starts_with(path)).count();
            rest = &rest[count..];
            // A bind mount gets copies of later mounts in its source, and their unmount would propagate back to the originals.
            // `DOWNSTREAM` (`MS_SLAVE`) prevents that. It is skipped on NFS, where the call would wait for the server.
            let is_isolated = count > 1 && !on_nfs.contains(path);
            if is_isolated {
                mount_change(path, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
            }
            unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
            if is_isolated {
                unmount_copies(path)?;
            }
        }
        left = below(&fs::read(MOUNTS)?, folder);
        if left.is_empty() {
            break;
        }
    }
    if let Some(path) = left.first() {
        return Err(io::Error::other(format!("{} is still mounted", path.display())));
    }
    Ok(())
}

/// Unmounts the copies of a detached mount at other paths of the same folder. They exist if the data directory is a shared bind mount.
/// The kernel keeps those that have mounts inside, and they would prevent the removal of the folder.
fn unmount_copies(point: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (point.parent(), point.file_name()) else { return Ok(()) };
    let (list, root) = (fs::read(MOUNTS)?, Path::new("/"));
    let (mut candidates, on_nfs) = (below(&list, root), below_with_type(&list, root, b"nfs"));
    let tail = Path::new(parent.file_name().unwrap_or_default()).join(name);
    candidates.retain(|other| other.ends_with(&tail) && !on_nfs.iter().any(|nfs| other.starts_with(nfs)));
    let own = stat(parent)?;
    for folder in candidates.iter().filter_map(|other| other.parent()) {
        // The path can lead through a volume and change at any time, so the comparison and the unmount use the open folder.
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let Ok(open) = openat2(CWD, folder, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) else { continue };
        if fstat(&open).is_ok_and(|found| (found.st_dev, found.st_ino) == (own.st_dev, own.st_ino)) {
            let copy = PathBuf::from(by_descriptor(&open)).join(name);
            match mount_change(&copy, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC) {
                Ok(()) => unmount(&copy, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?,
                // An earlier unmount has propagated to this copy.
                Err(Errno::INVAL) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

fn is_missing(path: &Path) -> bool {
    look_up(path) == Err(Errno::NOENT)
}

/// Looks up a path in its parent folder. Fails with `XDEV` for a mount point, without access to the mounted file system.
fn look_up(path: &Path) -> rustix::io::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    // The parent of a single name is empty.
    let parent = rustix::fs::open(parent.join("."), flags, Mode::empty())?;
    openat2(&parent, name, flags | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV).map(drop)
}

/// The path as the kernel's list has it, without symbolic links in its parent folders.
fn as_listed(path: &Path) -> PathBuf {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(path.file_name()).map_or_else(|| path.to_owned(), |(parent, name)| parent.join(name))
}

/// The mount points at and below a folder, from the kernel's list. The list need not be UTF-8: it contains the names of
/// folders on NFS servers.
fn below(list: &[u8], folder: &Path) -> Vec<PathBuf> {
    below_with_type(list, folder, b"")
}

/// As [`below`], for the file systems whose type begins with `prefix`.
fn below_with_type(list: &[u8], folder: &Path, prefix: &[u8]) -> Vec<PathBuf> {
    let points = list.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = fields.nth(1)?;
        fields.next()?.starts_with(prefix).then(|| unescape(point))
    });
    points.filter(|point| point.starts_with(folder)).collect()
}

/// Decodes a path from the kernel's list, in which spaces and some other characters are written as three octal digits.
fn unescape(bytes: &[u8]) -> PathBuf {
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let code = (bytes[at] == b'\\').then(|| bytes.get(at + 1..at + 4)).flatten();
        let code = code.and_then(|code| std::str::from_utf8(code).ok());
        match code.and_then(|code| u8::from_str_radix(code, 8).ok()) {
            Some(byte) => {
                out.push(byte);
                at += 4;
            }
            None => {
                out.push(bytes[at]);
                at += 1;
            }
        }
    }
    PathBuf::from(std::ffi::OsString::from_vec(out))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_found_by_whole_names() {
        let list = b"tmpfs /a tmpfs rw 0 0\nx /a/b\\040c x rw 0 0\nx /ab x rw 0 0\n";
        assert_eq!(below(list, Path::new("/a")), [PathBuf::from("/a"), PathBuf::from("/a/b c")]);
    }

    #[test]
    fn a_bind_mount_is_removed_without_reading_the_list_of_mounts() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let folder = tempfile::tempdir().unwrap();
        let [source, point, file, file_point] =
            ["source", "point", "source/file", "file"].map(|name| folder.path().join(name));
        [&source, &point].into_iter().try_for_each(fs::create_dir).unwrap();
        [&file, &file_point].into_iter().try_for_each(|path| fs::write(path, "kept")).unwrap();
        rustix::mount::mount_bind(&source, &point).unwrap();
        rustix::mount::mount_bind(&file, &file_point).unwrap();
        let read_bytes = || -> usize {
            let text = fs::read_to_string("/proc/thread-self/io").unwrap();
            text.split_whitespace().nth(1).unwrap().parse().unwrap()
        };
        let before = read_bytes();
        [&point, &file_point].into_iter().try_for_each(|path| remove_bind(path)).unwrap();
        assert!(read_bytes() - before < fs::read(MOUNTS).unwrap().len());
        assert_eq!([&point, &file_point, &file].map(|path| path.exists()), [false, false, true]);
    }

    #[test]
    fn a_memory_file_system_is_not_swapped_if_the_kernel_has_that_option() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let folder = tempfile::tempdir().unwrap();
        let has_option = mount("tmpfs", folder.path(), "tmpfs", MountFlags::empty(), c"noswap").is_ok();
        unmount_all(folder.path()).unwrap();
        memory(folder.path(), 0o700, None, None).unwrap();
        let list = fs::read(MOUNTS).unwrap();
        unmount_all(folder.path()).unwrap();
        let list = String::from_utf8_lossy(&list);
        let line = list.lines().find(|line| line.contains(folder.path().to_str().unwrap())).unwrap();
        assert_eq!(line.contains("noswap"), has_option, "{line}");
    }

    #[test]
    fn a_folder_name_that_is_not_utf8_does_not_hide_mount_points() {
        let list = b"server:/\xff /a nfs rw 0 0\nx /a/b x rw 0 0\n";
        assert_eq!(below(list, Path::new("/a")), [PathBuf::from("/a"), PathBuf::from("/a/b")]);
    }

    #[test]
    fn removal_of_a_folder_that_is_gone_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("x/y")).unwrap();
        remove(&folder.path().join("x")).unwrap();
        remove(&folder.path().join("x")).unwrap();
        assert!(!folder.path().join("x").exists());
    }

    /// The number of system calls with which this thread has read files.
    fn reads() -> Option<usize> {
        let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok())
    }

    #[test]
    fn the_list_of_mounts_is_not_read_for_one_mount_point_or_a_missing_folder() {
        const ROUNDS: usize = 100;
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let all_reads = || Some(reads()? + runtime.block_on(runtime.spawn_blocking(reads)).unwrap()?);
        let Some(before) = all_reads() else { return eprintln!("skipped: the kernel does not count reads") };
        let root = tempfile::tempdir().unwrap();
        let missing = root.path().join("pod/volumes");
        for _ in 0..ROUNDS {
            let found = [Path::new("/proc"), root.path(), missing.as_path()].map(|path| is_mounted(path).unwrap());
            assert_eq!(found, [true, false, false]);
            remove(&missing).unwrap();
            runtime.block_on(remove_async(missing.clone())).unwrap();
        }
        assert!(all_reads().unwrap() < before + ROUNDS);
    }

    #[test]
    fn a_file_is_removed_as_well_as_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        fs::write(&file, "").unwrap();
        remove(&file).unwrap();
        assert!(!file.exists());
    }

    #[test]
    fn nothing_is_removed_through_a_mount_whose_path_has_a_symbolic_link() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let root = tempfile::tempdir().unwrap();
        let (data, point) = (root.path().join("volume/data"), root.path().join("link/point"));
        std::os::unix::fs::symlink(".", root.path().join("link")).unwrap();
        fs::create_dir_all(&data).unwrap();
        fs::create_dir(&point).unwrap();
        rustix::mount::mount_bind(root.path().join("volume"), &point).unwrap();
        let found = (is_mounted(&point).unwrap(), tree::remove(&point).is_err(), remove(&point).is_ok(), data.exists());
        let _ = unmount(&point, UnmountFlags::DETACH);
        assert_eq!(found, (true, true, true, true));
    }

    #[test]
    fn a_link_in_a_volume_does_not_unmount_a_file_system_of_the_machine() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let root = tempfile::tempdir().unwrap();
        let [disk, inner, volume] = ["disk", "pod/volume/a/disk", "pod/volume"].map(|path| root.path().join(path));
        for point in [&disk, &inner, &volume] {
            fs::create_dir_all(point).unwrap();
            memory(point, 0o700, None, None).unwrap();
        }
        // As after a change on an NFS server, the listed path of the inner mount now leads out of the volume.
        std::os::unix::fs::symlink(root.path(), volume.join("a")).unwrap();
        let found = (remove(&root.path().join("pod")).is_ok(), is_mounted(&disk).unwrap());
        for point in [&volume, &inner, &disk] {
            let _ = unmount(point, UnmountFlags::DETACH);
        }
        assert_eq!(found, (true, true));
    }

    #[test]
    fn a_container_cannot_enlarge_the_list_of_mounts_by_moving_its_sub_path() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let (root, name) = (tempfile::tempdir().unwrap(), "moved".repeat(50));
        let [part, point] = ["part", "point"].map(|path| root.path().join(path));
        fs::create_dir(&part).unwrap();
        fs::create_dir(&point).unwrap();
        rustix::mount::mount_bind(&part, &point).unwrap();
        fs::rename(&part, root.path().join(&name)).unwrap();
        let list = fs::read(MOUNTS).unwrap();
        remove(&point).unwrap();
        assert!(!String::from_utf8_lossy(&list).contains(name.as_str()));
    }

    #[test]
    fn a_file_system_in_the_source_of_a_volume_stays_mounted() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let root = tempfile::tempdir().unwrap();
        memory(root.path(), 0o700, None, None).unwrap();
        mount_change(root.path(), MountPropagationFlags::SHARED).unwrap();
        let [source, disk, volume] = ["source", "source/disk", "volume"].map(|path| root.path().join(path));
        fs::create_dir_all(&disk).unwrap();
        fs::create_dir(&volume).unwrap();
        rustix::mount::mount_bind(&source, &volume).unwrap();
        memory(&disk, 0o700, None, None).unwrap();
        let found = (remove(&volume).is_ok(), is_mounted(&disk).unwrap());
        unmount(root.path(), UnmountFlags::DETACH).unwrap();
        assert_eq!(found, (true, true));
    }

    #[test]
    fn a_volume_with_inner_mounts_is_removed_from_a_shared_bind_mount() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        check_removal_from_shared_bind_mount(remove);
        check_removal_from_shared_bind_mount(|pod| remove_bind(&pod.join("volume")));
    }

    fn check_removal_from_shared_bind_mount(remove: impl Fn(&Path) -> io::Result<()>) {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        memory(root.path(), 0o700, None, None).unwrap();
        mount_change(root.path(), MountPropagationFlags::SHARED).unwrap();
        for folder in ["source/disk", "original/pod/volume", "other/pod/volume", "data"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        for (source, point) in [("original", "data"), ("source", "data/pod/volume"), ("source", "other/pod/volume")] {
            rustix::mount::mount_bind(at(source), at(point)).unwrap();
        }
        memory(&at("source/disk"), 0o700, None, None).unwrap();
        let is_removed = remove(&at("data/pod")).is_ok();
        let kept = ["source/disk", "other/pod/volume/disk"].map(|point| is_mounted(&at(point)).unwrap());
        unmount(root.path(), UnmountFlags::DETACH).unwrap();
        assert_eq!((is_removed, kept), (true, [true, true]));
    }
}
