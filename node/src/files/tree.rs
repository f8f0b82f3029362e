//! Measures and removes folders that containers write to.
//!
//! A container can nest folders so deeply that a path gets too long, the process runs out of open files, or a recursive
//! function overflows the stack. The functions here therefore use file descriptors instead of paths, keep few of them
//! open, and do not recurse.

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, fstat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// Folders that a measurement keeps open. It closes those further up and reopens them when it returns to them.
const OPEN_MAX: usize = 32;
/// The unit of `st_blocks`, whatever the file system.
const BLOCK_BYTES: u64 = 512;
/// Attempts to remove a folder while new files keep appearing in it.
const ATTEMPTS_MAX: u32 = 16;
/// Time to remove one folder in place; then the removal fails. A container can make the descent endless by moving folders.
const PRUNE_MAX: Duration = Duration::from_secs(10 * 60);
/// Levels that [`prune`] can return to, about 5 MB. Those further up need another descent.
const PRUNED_LEVELS_MAX: usize = 1 << 16;

/// Returns the bytes that a file or folder occupies. Folders of other file systems that are mounted below it are not counted.
///
/// Stops early if `is_over` returns true or the folder is moved; the result is then too low.
pub(crate) fn disk_usage(path: &Path, is_over: impl Fn() -> bool) -> u64 {
    walk(path, usize::MAX, is_over, |_, _| {}).bytes
}

/// The result of [`walk`].
#[derive(Default)]
pub(crate) struct Walked {
    pub(crate) bytes: u64,
    /// The first error that made the walk skip files. A retry may reach them.
    pub(crate) error: Option<io::Error>,
}

impl Walked {
    /// Returns the value, or records the error. A file that was removed or replaced, or that an NFS server denies, is no error.
    fn check<T>(&mut self, outcome: Result<T, impl Into<io::Error>>) -> Option<T> {
        const IGNORED: [Errno; 5] = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::ACCESS, Errno::PERM];
        let error = match outcome {
            Ok(value) => return Some(value),
            Err(error) => error.into(),
        };
        if !Errno::from_io_error(&error).is_some_and(|number| IGNORED.contains(&number)) {
            self.error.get_or_insert(error);
        }
        None
    }
}

/// As [`disk_usage`]. Also calls `visit` with the folder and the name of each entry below `path`, down to `depth_max` levels.
///
/// Each level takes about 80 bytes, so a walk needs either a limited depth or a short time limit.
pub(crate) fn walk(
    path: &Path,
    depth_max: usize,
    is_over: impl Fn() -> bool,
    mut visit: impl FnMut(BorrowedFd, &CStr),
) -> Walked {
    let mut walked = Walked::default();
    let Some(top) = walked.check(open(CWD, path).and_then(Level::new)) else {
        walked.bytes = statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW).map_or(0, |found| blocks_bytes(found.st_blocks));
        return walked;
    };
    let device = top.id.0;
    walked.bytes = top.bytes;
    let mut levels = vec![top];
    while let Some(level) = levels.last_mut() {
        let Some(dir) = level.dir.as_mut().filter(|_| !is_over()) else { break };
        let Some(entry) = dir.read().and_then(|entry| walked.check(entry)) else {
            let below = levels.pop().and_then(|level| level.dir);
            if let (Some(parent), Some(below)) = (levels.last_mut(), below)
                && let Err(error) = parent.reopen(&below)
            {
                walked.error.get_or_insert(error);
                break;
            }
            continue;
        };
        level.offset = entry.offset();
        let name = entry.file_name();
        let Ok(at) = dir.fd() else { break };
        let Some(found) = walked.check(statat(at, name, AtFlags::SYMLINK_NOFOLLOW)) else { continue };
        let is_folder = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
        // On overlayfs, a file can report another device than its folder.
        if is_dot(name) || is_folder && found.st_dev != device {
            continue;
        }
        visit(at, name);
        if !is_folder {
            // Each hard link counts its share of the file. All links are in the same volume, so together they count it
            // once.
            walked.bytes += blocks_bytes(found.st_blocks) / links(&found).max(1);
            continue;
        }
        // The container may have replaced the folder in the meantime.
        let Some(next) = walked.check(open(at, name).and_then(Level::new)) else { continue };
        if next.id.0 != device || levels.len() >= depth_max {
            continue;
        }
        walked.bytes += next.bytes;
        levels.push(next);
        if let Some(far) = levels.len().checked_sub(OPEN_MAX + 1) {
            levels[far].dir = None;
        }
    }
    walked
}

/// One folder on the path from the top to the folder that is being measured or pruned.
struct Level {
    /// `None` while it is closed.
    dir: Option<Dir>,
    /// Position of the next entry to read.
    offset: i64,
    /// Device and inode.
    id: (u64, u64),
    bytes: u64,
}

impl Level {
    fn new(folder: OwnedFd) -> io::Result<Self> {
        let found = fstat(&folder)?;
        let dir = Some(Dir::new(folder)?);
        Ok(Self { dir, offset: 0, id: (found.st_dev, found.st_ino), bytes: blocks_bytes(found.st_blocks) })
    }

    /// Reopens a closed folder as the parent of `below`, a folder in it.
    fn reopen(&mut self, below: &Dir) -> io::Result<()> {
        if self.dir.is_some() {
            return Ok(());
        }
        let again = Self::new(open(below.fd()?, c"..")?)?;
        if again.id != self.id {
            return Err(io::Error::other("the folder was moved"));
        }
        self.dir = again.dir;
        self.dir.as_mut().map_or(Ok(()), |dir| Ok(dir.seek(self.offset)?))
    }
}

#[allow(clippy::unnecessary_cast, reason = "a number of 32 bits on some architectures")]
fn links(found: &Stat) -> u64 {
    found.st_nlink as u64
}

fn blocks_bytes(blocks: i64) -> u64 {
    u64::try_from(blocks).unwrap_or(0) * BLOCK_BYTES
}

/// Removes a file, or a folder with its contents. A missing path is not an error.
///
/// # Errors
/// Something is mounted there, a file cannot be removed, or new files keep appearing.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    remove_until(path, &|| false)
}

/// As [`remove`], but fails with `Interrupted` when `is_over` returns true, except during [`prune`].
/// A running container can add folders as fast as they are removed. A further call continues the removal.
pub(crate) fn remove_until(path: &Path, is_over: &dyn Fn() -> bool) -> io::Result<()> {
    // The kernel rejects the removal of a mount point, so no mounted folder is ever opened.
    if unlink(CWD, path)? || remove_empty(CWD, path)? {
        return Ok(());
    }
    let top = open(CWD, path)?;
    let mut moved = Moved::default();
    for _ in 0..ATTEMPTS_MAX {
        for name in names(&top)? {
            clear(&top, &name?, &mut moved, is_over)?;
        }
        while let Some(name) = moved.next()? {
            clear(&top, &name, &mut moved, is_over)?;
        }
        if remove_empty(CWD, path)? {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("files keep appearing in {}", path.display())))
}

/// Counts the nested folders that were moved to the top folder, where they are removed without recursion. Their new names
/// contain a number.
#[derive(Default)]
struct Moved {
    last: u64,
    removed: u64,
}

impl Moved {
    fn name(number: u64) -> io::Result<CString> {
        Ok(CString::new(format!("..removed-{number}"))?)
    }

    /// Returns the next folder to remove.
    fn next(&mut self) -> io::Result<Option<CString>> {
        if self.removed == self.last {
            return Ok(None);
        }
        self.removed += 1;
        Self::name(self.removed).map(Some)
    }

    /// Moves a folder to the top folder.
    fn add(&mut self, from: &OwnedFd, name: &CStr, top: &OwnedFd) -> io::Result<()> {
        let began = Instant::now();
        loop {
            self.last += 1;
            match renameat(from, name, top, Self::name(self.last)?) {
                Ok(()) | Err(Errno::NOENT) => return Ok(()),
                // The name is in use: try the next number.
                Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
                // The top folder needs another block, has too many subfolders, or belongs to another XFS project, which its
                // owner can set. Remove files in place until the move succeeds or the folder is gone.
                Err(Errno::NOSPC | Errno::DQUOT | Errno::MLINK | Errno::XDEV) => {
                    prune(from, name, || began.elapsed() > PRUNE_MAX)?
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Removes one entry of the top folder. Folders in it that are not empty are moved to the top folder first.
fn clear(top: &OwnedFd, name: &CStr, moved: &mut Moved, is_over: &dyn Fn() -> bool) -> io::Result<()> {
    let check_time = || if is_over() { Err(io::Error::from(io::ErrorKind::Interrupted)) } else { Ok(()) };
    if unlink(top, name)? || remove_empty(top, name)? {
        return check_time();
    }
    let folder = open(top, name)?;
    for inner in names(&folder)? {
        let inner = inner?;
        if !unlink(&folder, &inner)? && !remove_empty(&folder, &inner)? {
            moved.add(&folder, &inner, top)?;
        }
        check_time()?;
    }
    // Entries that have appeared in the meantime are removed by the next attempt.
    remove_empty(top, name).map(drop)
}

/// Removes a folder in place, which needs no free space. Of a tree with more than [`PRUNED_LEVELS_MAX`] levels, one call removes
/// only a part. Fails if `is_over` returns true or a folder is moved.
fn prune(parent: &OwnedFd, name: &CStr, is_over: impl Fn() -> bool) -> io::Result<()> {
    if remove_empty(parent, name)? {
        return Ok(());
    }
    let mut level = Level::new(open(parent, name)?)?;
    let mut above: VecDeque<Level> = VecDeque::new();
    while let Some(dir) = level.dir.as_mut() {
        if is_over() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let Some(entry) = dir.read().transpose()? else {
            let Some(mut outer) = above.pop_back() else { break };
            outer.reopen(dir)?;
            level = outer;
            continue;
        };
        let (at, inner) = (dir.fd()?, entry.file_name());
        if is_dot(inner) || unlink(at, inner)? || remove_empty(at, inner)? {
            level.offset = entry.offset();
            continue;
        }
        let below = Level::new(open(at, inner)?)?;
        if above.len() == PRUNED_LEVELS_MAX {
            above.pop_front();
        }
        // The offset stays, so this entry is read again when its folder is empty.
        above.push_back(Level { dir: None, ..level });
        level = below;
    }
    remove_empty(parent, name).map(drop)
}

/// Opens a folder. Fails if the last name of the path is a link.
pub(crate) fn open(at: impl AsFd, path: impl rustix::path::Arg) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(at, path, flags, Mode::empty())?)
}

fn names(folder: &OwnedFd) -> io::Result<impl Iterator<Item = io::Result<CString>>> {
    let names = Dir::read_from(folder)?.map(|entry| Ok(entry?.file_name().to_owned()));
    Ok(names.filter(|name| !name.as_ref().is_ok_and(|name: &CString| is_dot(name))))
}

fn is_dot(name: &CStr) -> bool {
    matches!(name.to_bytes(), b"." | b"..")
}

/// Removes a file of any type; returns false for a folder.
fn unlink(at: impl AsFd, path: impl rustix::path::Arg) -> io::Result<bool> {
    match unlinkat(at, path, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::ISDIR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Removes an empty folder; returns false for one that is not empty.
fn remove_empty(at: impl AsFd, path: impl rustix::path::Arg) -> io::Result<bool> {
    match unlinkat(at, path, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    /// Deeper than the stack of a recursive function or the limit of open files allows.
    const DEPTH: usize = 15_000;

    /// Makes nested folders and returns the innermost.
    fn nest(folder: &Path, depth: usize) -> OwnedFd {
        (0..depth).fold(open(CWD, folder).unwrap(), |at, _| {
            rustix::fs::mkdirat(&at, c"d", Mode::from_raw_mode(0o700)).unwrap();
            open(&at, c"d").unwrap()
        })
    }

    #[test]
    fn a_walk_that_cannot_return_to_a_folder_reports_an_error() {
        let root = tempfile::tempdir().unwrap();
        let moved = root.path().join("top/moved");
        std::fs::create_dir_all(moved.join("d/".repeat(OPEN_MAX)).join("last")).unwrap();
        assert!(walk(&root.path().join("top"), usize::MAX, || false, |_, _| {}).error.is_none());
        let move_away = |_: BorrowedFd, name: &CStr| {
            if name == c"last" {
                std::fs::rename(&moved, root.path().join("elsewhere")).unwrap();
            }
        };
        assert!(walk(&root.path().join("top"), usize::MAX, || false, move_away).error.is_some());
    }

    #[test]
    fn hard_links_are_measured_once_and_symbolic_links_are_not_followed() {
        let folder = tempfile::tempdir().unwrap();
        let used = |name: &str| disk_usage(&folder.path().join(name), || false);
        let empty = used("");
        fs::create_dir(folder.path().join("d")).unwrap();
        fs::write(folder.path().join("d/f"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(folder.path().join("d/f"), folder.path().join("g")).unwrap();
        symlink("/", folder.path().join("everything")).unwrap();
        let used_now = used("") - empty;
        assert!((1 << 20..(1 << 20) + (64 << 10)).contains(&used_now), "{used_now}");
        assert_eq!((used("none"), used("everything")), (0, 0));
        assert!(used("g") >= 1 << 20, "a file can be measured as well");
        assert!(disk_usage(folder.path(), || true) <= empty.max(4096), "the measurement stops early");
    }

    #[test]
    fn files_in_deeply_nested_folders_are_measured_and_removed() {
        // In memory if possible: on a disk this takes a minute.
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let folder = root.path().join("volume");
        fs::create_dir_all(folder.join("a/b")).unwrap();
        fs::create_dir_all(folder.join("z")).unwrap();
        let bottom = nest(&folder.join("a/b"), DEPTH);
        let write = |at: &OwnedFd| {
            let file = openat(at, c"file", OFlags::CREATE | OFlags::WRONLY, Mode::from_raw_mode(0o600)).unwrap();
            rustix::io::write(&file, &vec![1; 1 << 20]).unwrap();
        };
        write(&bottom);
        // These are found only if the measurement continues correctly after it reopened a folder.
        write(&open(CWD, folder.join("a")).unwrap());
        write(&open(CWD, folder.join("z")).unwrap());
        let folders = u64::try_from(DEPTH).unwrap() * fs::metadata(&folder).unwrap().len().max(4096);
        let used = disk_usage(&folder, || false);
        assert!((3 << 20..(4 << 20) + folders).contains(&used), "{used}");
        remove(&folder).unwrap();
        assert!(!folder.exists());
    }

    #[test]
    fn a_removal_stops_at_its_time_limit_and_continues_later() {
        let folder = tempfile::tempdir().unwrap();
        nest(folder.path(), 20);
        // Each call makes progress, although it has no time.
        let outcomes = (0..1_000).map(|_| remove_until(folder.path(), &|| true));
        let errors: Vec<_> = outcomes.map_while(|outcome| Some(outcome.err()?.kind())).collect();
        assert!(errors.len() >= 20 && errors.iter().all(|kind| *kind == io::ErrorKind::Interrupted), "{errors:?}");
        assert!(!folder.path().exists());
    }

    #[test]
    fn nested_folders_are_removed_from_a_full_disk() {
        if crate::testing::skips_loop_devices() {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        // Not tmpfs, whose folders take no blocks.
        let script = "truncate -s 4M image; mkfs.ext4 -q -b 1024 -N 4096 image; mkdir disk; mount -o loop image disk";
        let mounted = std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status();
        assert!(mounted.unwrap().success(), "needs root, mkfs.ext4 and a loop device");
        let [disk, folder] = ["disk", "disk/volume"].map(|path| root.path().join(path));
        let full = (0..4096).find_map(|number| fs::create_dir_all(folder.join(format!("a/{number}/b/c"))).err());
        let (removed, is_left) = (remove(&folder), folder.exists());
        rustix::mount::unmount(&disk, rustix::mount::UnmountFlags::DETACH).unwrap();
        assert_eq!(full.unwrap().kind(), io::ErrorKind::StorageFull);
        removed.unwrap();
        assert!(!is_left);
    }

    #[test]
    fn removal_handles_links_and_folders_with_the_names_that_it_uses_itself() {
        let root = tempfile::tempdir().unwrap();
        let (folder, kept) = (root.path().join("volume"), root.path().join("kept"));
        fs::create_dir_all(folder.join("..removed-1/x/y")).unwrap();
        fs::create_dir_all(folder.join("a/b/c")).unwrap();
        fs::write(folder.join("..removed-2"), "").unwrap();
        fs::write(&kept, "").unwrap();
        symlink(root.path(), folder.join("a/b/link")).unwrap();
        remove(&folder).unwrap();
        assert!(!folder.exists() && kept.exists());
        remove(&folder).unwrap();
        remove(&kept).unwrap();
        assert!(!kept.exists(), "a file is removed as well");
    }

    #[test]
    fn pruning_takes_linear_time_and_has_a_time_limit() {
        let root = tempfile::tempdir().unwrap();
        for depth in 1..=100 {
            fs::create_dir_all(root.path().join("d/".repeat(depth)).join("side/leaf")).unwrap();
        }
        let (top, steps) = (open(CWD, root.path()).unwrap(), std::cell::Cell::new(0));
        assert_eq!(prune(&top, c"d", || true).unwrap_err().kind(), io::ErrorKind::TimedOut);
        prune(&top, c"d", || steps.replace(steps.get() + 1) > 3000).unwrap();
        assert!(!root.path().join("d").exists());
    }

    /// Calls `work` with an overlay of two file systems, whose lower layer has nested folders. `None` if it cannot be mounted.
    fn on_overlay<T>(work: impl FnOnce(&Path) -> T) -> Option<T> {
        let root = tempfile::tempdir().unwrap();
        let script = "mkdir -p lower/a/b/c/d top merged; mount -t tmpfs tmpfs top; mkdir top/upper top/work
            mount -t overlay -o xino=off,redirect_dir=off,lowerdir=lower,upperdir=top/upper,workdir=top/work overlay merged
            touch merged/file";
        let mounted = std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status();
        let result = mounted.unwrap().success().then(|| work(&root.path().join("merged")));
        crate::volumes::mounts::unmount_all(root.path()).unwrap();
        if result.is_none() {
            eprintln!("skipped: this needs root and overlayfs");
        }
        result
    }

    #[test]
    fn files_are_visited_on_an_overlay_of_two_file_systems() {
        let mut visited = Vec::new();
        if on_overlay(|merged| walk(merged, 1, || false, |_, name| visited.push(name.to_owned()))).is_some() {
            visited.sort();
            assert_eq!(visited, [c"a", c"file"].map(CStr::to_owned));
        }
    }

    /// A move of a lower folder fails with `EXDEV`, as one between the projects of XFS does.
    #[test]
    fn folders_that_cannot_be_moved_are_removed() {
        if let Some(is_left) = on_overlay(|merged| remove(&merged.join("a")).map(|()| merged.join("a").exists())) {
            assert!(!is_left.unwrap());
        }
    }
}
