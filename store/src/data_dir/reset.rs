//! Replaces the content of a locked data directory. The directory itself stays, since it can be a mount point.
//!
//! 1. The new content is written to `.reset/new/`.
//! 2. The old log moves to `.reset/`. This is the commit.
//! 3. The other old entries follow, and the new ones take their places.
//! 4. `.reset/` is the old data directory now, and is renamed to `before-reset-N/`.
//!
//! After a crash, the next process that locks the directory calls [`recover`].

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{IDENTITY_FILE, sync_directory};

const WORK: &str = ".reset";
const NEW: &str = "new";
/// The entries that a reset replaces, in order. `identity.json` is last and has the id of the log, so older releases do not
/// start with a half-replaced directory.
const ENTRIES: [&str; 3] = ["wal", "state", IDENTITY_FILE];

/// Replaces the content by the one that `fill` writes to an empty directory. Also returns the directory of the old content.
pub(crate) fn replace_content<T>(
    directory: &Path,
    fill: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<(T, PathBuf)> {
    // After the commit, an entry that cannot be moved would prevent every start.
    if let Some(path) = ENTRIES.iter().map(|name| directory.join(name)).find(|path| is_mount_point(path)) {
        return Err(io::Error::other(format!("failed to replace {}: it is a mount point", path.display())));
    }
    let work = directory.join(WORK);
    let new = work.join(NEW);
    fs::create_dir_all(&new)?;
    let replaced = fill(&new).and_then(|filled| {
        sync_tree(&work)?;
        sync_directory(directory)?;
        move_entry(ENTRIES[0], directory, &work)?;
        Ok((filled, finish(directory)?))
    });
    if replaced.is_err() && !is_committed(directory)? {
        // If this fails too, `recover` repeats it.
        let _ = fs::remove_dir_all(&work);
    }
    replaced
}

/// True between the commit of a reset and its end.
pub(super) fn is_committed(directory: &Path) -> io::Result<bool> {
    exists(&directory.join(WORK).join(ENTRIES[0]))
}

/// Finishes an interrupted reset if it was committed, and otherwise removes its files.
pub(super) fn recover(directory: &Path) -> io::Result<()> {
    let work = directory.join(WORK);
    if is_committed(directory)? {
        // The last move of a killed process may not be durable yet.
        sync_directory(&work)?;
        sync_directory(directory)?;
        let old_data = finish(directory)?;
        tracing::warn!(old_data = %old_data.display(), "finished an interrupted reset");
    } else if exists(&work)? {
        fs::remove_dir_all(&work)?;
    }
    Ok(())
}

/// Steps 3 and 4. Can be repeated after a crash at any point.
fn finish(directory: &Path) -> io::Result<PathBuf> {
    let work = directory.join(WORK);
    let new = work.join(NEW);
    for name in ENTRIES {
        if exists(&new.join(name))? {
            if exists(&directory.join(name))? {
                move_entry(name, directory, &work)?;
            }
            move_entry(name, &new, directory)?;
        }
    }
    if exists(&new)? {
        fs::remove_dir_all(&new)?;
    }
    let old_data = |number: u64| directory.join(format!("before-reset-{number}"));
    let mut number = 1;
    while exists(&old_data(number))? {
        number += 1;
    }
    fs::rename(&work, old_data(number))?;
    sync_directory(directory)?;
    Ok(old_data(number))
}

/// Moves an entry to another directory, durably.
fn move_entry(name: &str, from: &Path, to: &Path) -> io::Result<()> {
    let path = from.join(name);
    fs::rename(&path, to.join(name))
        .map_err(|error| io::Error::new(error.kind(), format!("failed to move {}: {error}", path.display())))?;
    sync_directory(to)?;
    sync_directory(from)
}

/// Also true for a broken link, such as `wal` while the disk of `--wal-dir` is missing.
fn exists(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Always false before Linux 5.8.
fn is_mount_point(path: &Path) -> bool {
    statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

fn sync_tree(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => sync_tree(&entry.path())?,
            false => File::open(entry.path())?.sync_all()?,
        }
    }
    sync_directory(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::{is_in_use, lock};

    fn write(directory: &Path, content: &str) -> io::Result<()> {
        fs::create_dir_all(directory)?;
        ENTRIES.iter().try_for_each(|name| fs::write(directory.join(name), content))
    }

    fn read(directory: &Path) -> [String; 3] {
        ENTRIES.map(|name| fs::read_to_string(directory.join(name)).unwrap())
    }

    #[test]
    fn a_reset_keeps_the_old_data_of_an_interrupted_one() {
        // The last case is a crash after the removal of the empty `new`.
        for steps in 0..=2 * ENTRIES.len() + 1 {
            let folder = tempfile::tempdir().unwrap();
            let (directory, work) = (folder.path().to_owned(), folder.path().join(WORK));
            let new = work.join(NEW);
            write(&directory, "old").unwrap();
            write(&new, "new").unwrap();
            let moves = ENTRIES.map(|name| [(name, &directory, &work), (name, &new, &directory)]);
            for (name, from, to) in moves.into_iter().flatten().take(steps) {
                move_entry(name, from, to).unwrap();
            }
            if steps > 2 * ENTRIES.len() {
                fs::remove_dir(&new).unwrap();
            }
            assert!(steps == 0 || is_in_use(&directory).unwrap(), "{steps}");

            let _lock = lock(&directory).unwrap();
            assert_eq!(read(&directory), [if steps == 0 { "old" } else { "new" }; 3], "{steps}");
            assert!(!work.exists(), "{steps}");
            replace_content(&directory, |new| write(new, "newer")).unwrap();
            assert_eq!(read(&directory), ["newer"; 3], "{steps}");
            assert_eq!(read(&directory.join("before-reset-1")), ["old"; 3], "{steps}");
        }
    }

    #[test]
    fn a_reset_that_fails_before_its_commit_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), "old").unwrap();
        replace_content(folder.path(), |new| fs::read(new.join("missing"))).unwrap_err();
        assert_eq!(read(folder.path()), ["old"; 3]);
        assert!(!folder.path().join(WORK).exists());
    }
}
