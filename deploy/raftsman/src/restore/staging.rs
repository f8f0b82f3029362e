//! A restored data directory under construction.
//!
//! The target is filled and not replaced, since it can be a mount point. The data is written to [`PARTIAL`] below it. Its
//! renaming to [`COMPLETE`] is the commit: a restore that fails before leaves nothing behind, and one that crashes afterwards is
//! finished at the next start, by [`finish`].

use anyhow::{Context, Result, bail};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Directory of data that is being written.
const PARTIAL: &str = ".restoring";
/// Directory of complete data, whose content is to be moved up.
const COMPLETE: &str = ".restored";
/// An empty ext4 file system has this directory.
const LOST_AND_FOUND: &str = "lost+found";
/// Folders of a server that no backup contains. `node` has its local volumes and the records of its running containers.
const KEPT: [&str; 3] = ["node", "images", "backups"];

/// A directory under construction, removed unless it is committed.
pub(crate) struct Staging {
    path: PathBuf,
    target: PathBuf,
    /// The target did not exist before.
    is_new: bool,
    /// Locked, so that a second restore to the same place does not take it for a leftover.
    _lock: File,
    is_committed: bool,
}

impl Staging {
    /// Begins the content of `target`. Removes leftovers of a crashed restore.
    pub(crate) fn begin(target: &Path) -> Result<Self> {
        if move_up(target)? {
            bail!(
                "{} holds the data of an earlier restore, which was interrupted and is complete now: start it, or move that \
                 data away to restore again",
                target.display()
            );
        }
        check_empty(target)?;
        let target = std::path::absolute(target)?;
        let path = target.join(PARTIAL);
        let is_new = !target.exists();
        if let Ok(leftover) = File::open(&path) {
            lock(&leftover, &path)?;
            fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        crate::files::claim_data_dir(&target)?;
        crate::files::create_private_folder(&path)?;
        let opened = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        lock(&opened, &path)?;
        Ok(Self { path, target, is_new, _lock: opened, is_committed: false })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes everything durable and moves it to the target, which must still be empty.
    pub(crate) fn commit(mut self) -> Result<()> {
        sync_tree(&self.path)?;
        check_empty(&self.target)?;
        fs::rename(&self.path, self.target.join(COMPLETE))?;
        self.is_committed = true;
        File::open(&self.target)?.sync_all()?;
        if let Some(parent) = self.target.parent().filter(|_| self.is_new) {
            File::open(parent)?.sync_all()?;
        }
        move_up(&self.target).map(drop)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.is_committed {
            return;
        }
        let removed = fs::remove_dir_all(&self.path);
        if let Err(error) = removed.and_then(|()| if self.is_new { fs::remove_dir(&self.target) } else { Ok(()) }) {
            eprintln!("warning: {} could not be removed: {error}", self.path.display());
        }
    }
}

/// Completes a restore that crashed after its commit, before the directory is used. Returns false if there was none.
///
/// # Errors
/// The directory has the data of a restore without a commit, and no other state. A server would begin an empty cluster there.
pub(crate) fn finish(data_dir: &Path) -> Result<bool> {
    let partial = data_dir.join(PARTIAL);
    if partial.exists() && !has_state(data_dir)? {
        bail!(
            "a restore or import to {} has not finished: if it was interrupted, move other files such as logs away and repeat it, \
             or delete {} to begin without data",
            data_dir.display(),
            partial.display()
        );
    }
    move_up(data_dir)
}

/// True if a server or a store has used the directory. Other files, such as a log, do not count.
fn has_state(data_dir: &Path) -> Result<bool> {
    let is_of_server = crate::server::has_store(data_dir) || data_dir.join(crate::server::etcd::FOLDER).exists();
    Ok(is_of_server || store::member::is_in_use(&store::Config::single(data_dir))?)
}

/// Moves the data of a committed restore to its place. Returns false if there was none.
fn move_up(data_dir: &Path) -> Result<bool> {
    let complete = data_dir.join(COMPLETE);
    let entries = match fs::read_dir(&complete) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    crate::files::check_owner(&complete)?;
    let moved = entries.and_then(|entries| {
        // After a crash the directory looks empty, so an operator may have put the old data back.
        if let Some(taken) = entries.iter().map(|entry| data_dir.join(entry.file_name())).find(|path| path.exists()) {
            let message = format!("{} already exists; keep either the old or the restored data", taken.display());
            return Err(io::Error::other(message));
        }
        for entry in entries {
            fs::rename(entry.path(), data_dir.join(entry.file_name()))?;
        }
        // The new names must be durable before the folder with the old ones is removed.
        File::open(data_dir)?.sync_all()?;
        fs::remove_dir(&complete)?;
        File::open(data_dir)?.sync_all()
    });
    moved.with_context(|| format!("cannot move the content of {} up", complete.display()))?;
    Ok(true)
}

/// Checks that nothing would be overwritten.
fn check_empty(target: &Path) -> Result<()> {
    let failed = || format!("cannot read {}", target.display());
    let entries = match fs::read_dir(target) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(failed)?,
    };
    for entry in entries {
        let name = entry.with_context(failed)?.file_name();
        if name != PARTIAL && name != LOST_AND_FOUND && !KEPT.iter().any(|kept| name == *kept) {
            bail!(
                "{} is not empty: stop the server that uses it and move its content away, except for the folders node/, \
                 images/ and backups/. If store/ is a mount point, see step 2 of deploy/RESTORE.md",
                target.display()
            );
        }
    }
    Ok(())
}

fn lock(directory: &File, path: &Path) -> Result<()> {
    match rustix::fs::flock(directory, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::WOULDBLOCK) => bail!("another restore writes to {}", path.display()),
        Err(error) => Err(io::Error::from(error)).with_context(|| format!("cannot lock {}", path.display())),
    }
}

fn sync_tree(path: &Path) -> Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        } else {
            File::open(entry.path())?.sync_all()?;
        }
    }
    Ok(File::open(path)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn nothing_is_left_of_a_restore_that_failed() {
        let folder = tempfile::tempdir().unwrap();
        let staging = Staging::begin(&folder.path().join("data")).unwrap();
        fs::write(staging.path().join("half"), "").unwrap();
        drop(staging);
        assert!(names(folder.path()).is_empty());
    }

    #[test]
    fn a_restore_after_a_crash_removes_what_that_left() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("data");
        fs::create_dir_all(target.join(PARTIAL)).unwrap();
        fs::write(target.join(PARTIAL).join("half"), "").unwrap();
        let staging = Staging::begin(&target).unwrap();
        fs::write(staging.path().join("whole"), "").unwrap();
        assert!(Staging::begin(&target).is_err_and(|error| error.to_string().contains("another restore")));
        staging.commit().unwrap();
        assert_eq!(names(&target), ["whole"]);
    }

    #[test]
    fn a_directory_that_is_not_empty_is_rejected_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("data");
        fs::create_dir(&target).unwrap();
        let staging = Staging::begin(&target).unwrap();
        fs::write(target.join("identity.json"), "").unwrap();
        staging.commit().unwrap_err();
        assert!(Staging::begin(&target).is_err_and(|error| error.to_string().contains("not empty")));
        assert_eq!(names(&target), ["identity.json"]);
    }

    /// A mount point can be filled, but not replaced.
    #[test]
    fn an_empty_file_system_is_filled() {
        let mounted = tempfile::tempdir().unwrap();
        fs::create_dir(mounted.path().join(LOST_AND_FOUND)).unwrap();
        let before = fs::metadata(mounted.path()).unwrap().ino();
        let staging = Staging::begin(mounted.path()).unwrap();
        fs::write(staging.path().join("whole"), "").unwrap();
        staging.commit().unwrap();
        assert_eq!(names(mounted.path()), [LOST_AND_FOUND, "whole"]);
        assert_eq!(fs::metadata(mounted.path()).unwrap().ino(), before);
    }

    #[test]
    fn the_error_for_a_store_folder_explains_mount_points() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("store")).unwrap();
        assert!(Staging::begin(folder.path()).is_err_and(|error| error.to_string().contains("is a mount point")));
    }

    #[test]
    fn a_restore_that_crashed_after_its_commit_is_finished_later() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join(COMPLETE).join("store")).unwrap();
        fs::write(folder.path().join("moved"), "").unwrap();
        assert!(Staging::begin(folder.path()).is_err_and(|error| error.to_string().contains("complete now")));
        assert_eq!(names(folder.path()), ["moved", "store"]);
        assert!(!finish(folder.path()).unwrap());
    }

    #[test]
    fn finishing_a_restore_replaces_no_file_that_was_put_back() {
        let folder = tempfile::tempdir().unwrap();
        let (old, new) = (folder.path().join("identity.json"), folder.path().join(COMPLETE).join("identity.json"));
        fs::create_dir(new.parent().unwrap()).unwrap();
        fs::write(new, "new").unwrap();
        fs::write(&old, "old").unwrap();
        assert!(finish(folder.path()).is_err_and(|error| format!("{error:#}").contains("already exists")));
        assert_eq!(fs::read_to_string(old).unwrap(), "old");
    }

    #[test]
    fn no_new_cluster_begins_in_the_directory_of_an_unfinished_restore() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join(PARTIAL)).unwrap();
        assert!(finish(folder.path()).is_err_and(|error| error.to_string().contains("not finished")));
        fs::write(folder.path().join("etcd.log"), "").unwrap();
        assert!(finish(folder.path()).is_err(), "a log file is no data");
        fs::create_dir(folder.path().join("store")).unwrap();
        assert!(finish(folder.path()).is_err(), "an empty folder is no data");
        fs::create_dir(folder.path().join("store/state")).unwrap();
        assert!(!finish(folder.path()).unwrap(), "a server that has its own data still starts");
    }

    #[test]
    fn volumes_images_and_backups_stay_in_place_during_a_restore() {
        let folder = tempfile::tempdir().unwrap();
        let kept = ["node/storage/pvc-1", "images", "backups"].map(|name| folder.path().join(name));
        kept.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        drop(Staging::begin(folder.path()).unwrap());
        let staging = Staging::begin(folder.path()).unwrap();
        assert!(finish(folder.path()).is_err(), "a server would begin an empty cluster");
        fs::create_dir(staging.path().join("store")).unwrap();
        staging.commit().unwrap();
        assert_eq!(names(folder.path()), ["backups", "images", "node", "store"]);
        assert!(kept.iter().all(|path| path.exists()));
    }
}
