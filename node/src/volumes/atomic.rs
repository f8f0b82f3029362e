//! Replaces all files of a volume at once (kubelet: `pkg/volume/util/atomic_writer.go`).
//!
//! The files of a volume are symbolic links through `..data`, which is itself a link to a folder with the time in its
//! name. Renaming a new `..data` over the old one replaces all files at once.
//!
//! A container can write to the volume if its runtime fails to make the mount read-only. So this module follows no link in the
//! volume: it reaches nested files only through open folders.

use rand::RngExt;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, mkdirat, openat, statat};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown, symlink};
use std::path::Path;

use super::payload::{File, Payload};
use crate::files::{self, tree};

const DATA: &str = "..data";
const NEW_DATA: &str = "..data_tmp";
/// Every user may list and enter the folders. The files have their own modes.
const FOLDER_MODE: u32 = 0o755;
/// Permissions of the volume's group for files and folders. With the setgid bit, new files get the group of their folder.
const GROUP_READS: u32 = 0o440;
const GROUP_ENTERS: u32 = 0o2110;
/// Longest path of a file. With the name of the dated folder, it must be below the kernel's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4000;
/// Limit for the entries below `..data`; with more, all files are replaced. Payloads and mount points can reach about a third of this.
const ENTRIES_MAX: usize = 1 << 16;

/// Writes the payload, unless the folder already contains it. `group` gets read access to every file. Completes or removes what
/// an interrupted call has left.
pub fn write(target: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    // First, so that the links inherit the group.
    group.map_or(Ok(()), |group| set_group(target, group))?;
    let replaced = if is_current(target, payload, group) { Ok(()) } else { replace_data(target, payload, group) };
    let linked = replaced.and_then(|()| update_links(target, payload));
    linked.and(remove_unused_folders(target))
}

/// Gives the volume's own folder to the group (kubelet: `SetVolumeOwnership`).
fn set_group(target: &Path, group: u32) -> io::Result<()> {
    let found = fs::metadata(target)?;
    if found.gid() == group && found.mode() & GROUP_ENTERS == GROUP_ENTERS {
        return Ok(());
    }
    chown(target, None, Some(group))?;
    fs::set_permissions(target, Permissions::from_mode(found.mode() | GROUP_READS | GROUP_ENTERS))
}

fn replace_data(target: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    let stamp = jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S");
    let folder_name = format!("{stamp}.{}", rand::rng().random_range(0..u32::MAX));
    let folder = open_or_create_folder(CWD, &target.join(&folder_name), group)?;
    for (path, file) in payload {
        write_file(&folder, path, file, group)?;
    }
    let new_data = target.join(NEW_DATA);
    remove_link(&new_data)?;
    symlink(&folder_name, &new_data)?;
    fs::rename(&new_data, target.join(DATA))
}

fn update_links(target: &Path, payload: &Payload) -> io::Result<()> {
    let firsts: BTreeSet<&str> = payload.keys().filter_map(|path| path.split('/').next()).collect();
    for first in &firsts {
        let link = target.join(first);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(first), &link)?;
        }
    }
    for entry in fs::read_dir(target)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // A folder here was created for a `subPath` without a matching file; it stays.
        if entry.file_type()?.is_symlink() && !name.starts_with("..") && !firsts.contains(name.as_ref()) {
            remove_link(&entry.path())?;
        }
    }
    Ok(())
}

/// Removes the folders of earlier and of failed writes.
fn remove_unused_folders(target: &Path) -> io::Result<()> {
    let used = fs::read_link(target.join(DATA)).unwrap_or_default();
    for entry in fs::read_dir(target)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(b"..") && name != used.as_os_str() && entry.file_type()?.is_dir() {
            tree::remove(&entry.path())?;
        }
    }
    Ok(())
}

fn write_file(folder: &fs::File, path: &str, file: &File, group: Option<u32>) -> io::Result<()> {
    if path.len() > PATH_BYTES_MAX {
        return Err(Errno::NAMETOOLONG.into());
    } else if path.split('/').any(|name| name == "..") {
        return Err(Errno::INVAL.into());
    }
    let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
    let mut parent = folder.try_clone()?;
    for folder in folders.split_terminator('/') {
        parent = open_or_create_folder(&parent, Path::new(folder), group)?;
    }
    let mut created = create_private(&parent, name)?;
    created.write_all(&file.data)?;
    fchown(&created, file.owner, group)?;
    created.set_permissions(Permissions::from_mode(mode(file, group)))
}

/// Fails if the last name of the path is a link.
fn open_or_create_folder(at: impl AsFd, path: &Path, group: Option<u32>) -> io::Result<fs::File> {
    let is_new = match mkdirat(&at, path, Mode::from_raw_mode(FOLDER_MODE)) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error.into()),
    };
    let folder = fs::File::from(tree::open(at, path)?);
    if is_new {
        fchown(&folder, None, group)?;
        folder.set_permissions(Permissions::from_mode(FOLDER_MODE | group.map_or(0, |_| GROUP_ENTERS)))?;
    }
    Ok(folder)
}

/// Creates a file that only its owner can open. Running containers see it at once, and could keep it open after its final mode is set.
fn create_private(folder: &fs::File, name: &str) -> io::Result<fs::File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(openat(folder, name, flags, Mode::from_raw_mode(0o600))?.into())
}

fn mode(file: &File, group: Option<u32>) -> u32 {
    if group.is_some() { file.mode | GROUP_READS } else { file.mode }
}

/// True if `..data` names a folder with exactly the files of the payload. A file on which a container has a lease cannot be read, and
/// counts as different.
fn is_current(target: &Path, payload: &Payload, group: Option<u32>) -> bool {
    let Ok(dated) = fs::read_link(target.join(DATA)) else { return false };
    let has_file = |path: &str, file: &File| -> io::Result<bool> {
        let (found, mut data) = (files::open(target, &dated.join(path))?, Vec::new());
        (&found).take(file.data.len() as u64 + 1).read_to_end(&mut data)?;
        Ok(found.metadata()?.mode() & 0o7777 == mode(file, group) && data == file.data)
    };
    let is_single_name = dated.file_name() == Some(dated.as_os_str());
    is_single_name
        && count_files(&target.join(&dated)) == Some(payload.len())
        && payload.iter().all(|(path, file)| has_file(path, file).unwrap_or(false))
}

/// Counts everything below a folder except folders, which can be mount points. `None` above [`ENTRIES_MAX`].
fn count_files(folder: &Path) -> Option<usize> {
    let (entries, mut files) = (Cell::new(0), 0);
    let is_over = || entries.get() > ENTRIES_MAX;
    tree::walk(folder, ENTRIES_MAX, is_over, |at, name| {
        entries.set(entries.get() + 1);
        let found = statat(at, name, AtFlags::SYMLINK_NOFOLLOW);
        files += usize::from(!found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode).is_dir()));
    });
    (!is_over()).then_some(files)
}

fn remove_link(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(files: &[(&str, &str)]) -> Payload {
        let file = |text: &str| File { data: text.as_bytes().to_vec(), mode: 0o640, owner: None };
        files.iter().map(|(path, text)| ((*path).to_owned(), file(text))).collect()
    }

    #[test]
    fn other_users_cannot_open_a_file_before_it_has_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let file = create_private(&fs::File::open(folder.path()).unwrap(), "token").unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0);
    }

    #[test]
    fn files_are_replaced_at_once_and_old_ones_disappear() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        write(root, &payload(&[("a", "1"), ("d/b", "2"), ("d/c", "3")]), None).unwrap();
        assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "1");
        assert_eq!(fs::read_to_string(root.join("d/b")).unwrap(), "2");
        assert_eq!(fs::read_link(root.join("a")).unwrap(), Path::new("..data/a"));
        assert_eq!(fs::metadata(root.join("a")).unwrap().permissions().mode() & 0o777, 0o640);
        let first = fs::read_link(root.join("..data")).unwrap();

        write(root, &payload(&[("a", "1"), ("d/b", "2"), ("d/c", "3")]), None).unwrap();
        assert_eq!(fs::read_link(root.join("..data")).unwrap(), first, "nothing changed, nothing is written");

        write(root, &payload(&[("a", "9"), ("e", "5")]), None).unwrap();
        assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "9");
        assert!(fs::symlink_metadata(root.join("d")).is_err(), "a file that is gone leaves no link");
        assert!(!root.join(first).exists(), "the old folder is removed");
        assert_eq!(fs::read_dir(root).unwrap().count(), 4, "a, e, ..data and one dated folder");
    }

    #[test]
    fn a_file_in_deeply_nested_folders_is_written_and_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let group = Some(rustix::process::getgid().as_raw());
        let path = format!("{}file", "a/".repeat(1_900));
        write(folder.path(), &payload(&[(&path, "1")]), group).unwrap();
        write(folder.path(), &payload(&[(&path, "1")]), group).unwrap();
        write(folder.path(), &payload(&[(&path, "2")]), group).unwrap();
        assert_eq!(fs::read_to_string(folder.path().join(&path)).unwrap(), "2");
    }

    #[test]
    fn a_folder_that_a_sub_path_created_does_not_prevent_updates() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &payload(&[("a", "1")]), None).unwrap();
        fs::create_dir(folder.path().join("missing")).unwrap();
        write(folder.path(), &payload(&[("b", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(folder.path().join("b")).unwrap(), "2");
        assert!(folder.path().join("missing").is_dir() && !folder.path().join("a").exists());
    }

    #[test]
    fn the_group_of_a_volume_owns_its_files_and_can_read_them() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let group = rustix::process::getgid().as_raw();
        let file = File { data: b"1".to_vec(), mode: 0o600, owner: None };
        write(root, &[("d/a".to_owned(), file)].into(), Some(group)).unwrap();
        let mode = |name: &str| fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o7777;
        assert_eq!((mode("d/a"), mode("d"), mode("..data"), mode("") & 0o2550), (0o640, 0o2755, 0o2755, 0o2550));
        assert_eq!(fs::symlink_metadata(root.join("d")).unwrap().gid(), group);
    }

    #[test]
    fn a_failed_write_leaves_no_files() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &payload(&[("a", "1")]), None).unwrap();
        write(folder.path(), &payload(&[("a", "2"), ("a/b", "3")]), None).unwrap_err();
        assert_eq!(fs::read_to_string(folder.path().join("a")).unwrap(), "1");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3, "a, ..data and one dated folder");
    }

    #[test]
    fn the_links_of_an_interrupted_write_are_created_later() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &payload(&[("a", "1")]), None).unwrap();
        fs::remove_file(folder.path().join("a")).unwrap();
        write(folder.path(), &payload(&[("a", "1")]), None).unwrap();
        assert_eq!(fs::read_to_string(folder.path().join("a")).unwrap(), "1");
    }

    #[test]
    fn new_files_have_their_group_before_they_are_visible() {
        let folder = tempfile::tempdir().unwrap();
        let group = Some(rustix::process::getgid().as_raw());
        let update = |number: u32| write(folder.path(), &payload(&[("a", &number.to_string())]), group).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..100).for_each(update));
            while !writer.is_finished() {
                let found = fs::metadata(folder.path().join(DATA));
                assert!(found.iter().all(|found| found.mode() & GROUP_ENTERS == GROUP_ENTERS));
            }
        });
    }

    #[test]
    fn the_top_folder_gets_its_group_after_an_interrupted_write() {
        let folder = tempfile::tempdir().unwrap();
        let (root, files) = (folder.path(), payload(&[("a", "1")]));
        let group = Some(fs::metadata(root).unwrap().gid());
        replace_data(root, &files, group).unwrap();
        write(root, &files, group).unwrap();
        assert_eq!(fs::metadata(root).unwrap().mode() & GROUP_ENTERS, GROUP_ENTERS);
    }

    #[test]
    fn a_link_in_place_of_the_current_folder_is_not_followed() {
        let (volume, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (root, files) = (volume.path(), payload(&[("a", "1")]));
        write(host.path(), &files, None).unwrap();
        let outside = host.path().join(DATA).canonicalize().unwrap();
        symlink(&outside, root.join("..link")).unwrap();
        for forged in [outside.as_path(), Path::new("..link"), Path::new("..link/")] {
            remove_link(&root.join(DATA)).unwrap();
            symlink(forged, root.join(DATA)).unwrap();
            write(root, &files, None).unwrap();
            assert_ne!(root.join(DATA).canonicalize().unwrap(), outside, "{forged:?}");
        }
        assert!(outside.join("a").exists());
    }

    #[test]
    fn nothing_is_written_through_links_that_replace_new_folders() {
        use rustix::fs::{RenameFlags, renameat_with};
        let names: Vec<String> = (0..200).map(|number| format!("d/{number}")).collect();
        let files = payload(&names.iter().map(|name| (name.as_str(), "1")).collect::<Vec<_>>());
        let (host, group) = (tempfile::tempdir().unwrap(), Some(rustix::process::getgid().as_raw()));
        let host_mode = fs::metadata(host.path()).unwrap().mode();
        // Returns false if the write ended before a folder was replaced.
        let attack = |is_inner: bool| {
            let volume = tempfile::tempdir().unwrap();
            let link = volume.path().join("link");
            symlink(host.path(), &link).unwrap();
            let exchange = |entry: fs::DirEntry| {
                let folder = if is_inner { entry.path().join("d") } else { entry.path() };
                entry.file_type().unwrap().is_dir()
                    && renameat_with(CWD, &link, CWD, folder, RenameFlags::EXCHANGE).is_ok()
            };
            std::thread::scope(|scope| {
                // The write may fail.
                let writer = scope.spawn(|| write(volume.path(), &files, group));
                while !writer.is_finished() && !fs::read_dir(volume.path()).unwrap().flatten().any(exchange) {}
            });
            assert_eq!(fs::read_dir(host.path()).unwrap().count(), 0);
            assert_eq!(fs::metadata(host.path()).unwrap().mode(), host_mode);
            fs::symlink_metadata(&link).is_ok_and(|found| found.is_dir())
        };
        for is_inner in [false, true].repeat(10) {
            assert!((0..1000).any(|_| attack(is_inner)), "no folder was replaced");
        }
    }

    #[test]
    fn a_removed_key_causes_an_update_and_a_new_mount_point_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        write(root, &payload(&[("d/a", "1"), ("d/b", "2")]), None).unwrap();
        write(root, &payload(&[("d/a", "1")]), None).unwrap();
        fs::create_dir(root.join("d/point")).unwrap();
        write(root, &payload(&[("d/a", "1")]), None).unwrap();
        assert_eq!(["d/a", "d/b", "d/point"].map(|path| root.join(path).exists()), [true, false, true]);
    }

    #[test]
    fn a_path_that_is_too_long_or_leaves_the_volume_is_rejected() {
        for path in ["../a", &format!("{}a", "folder/".repeat(600))] {
            let folder = tempfile::tempdir().unwrap();
            write(folder.path(), &payload(&[(path, "1")]), None).unwrap_err();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        }
    }
}
