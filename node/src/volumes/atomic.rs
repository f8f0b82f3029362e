//! Replaces all files of a volume at once (kubelet: `pkg/volume/util/atomic_writer.go`).
//!
//! The files of a volume are symbolic links through `..data`, which is itself a link to a folder with the time in its
//! name. Renaming a new `..data` over the old one replaces all files at once.

use rand::Rng;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, lchown, symlink};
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

/// Writes the payload, unless the folder already contains it. `group` gets read access to every file. Completes or removes what
/// an interrupted call has left.
pub fn write(target: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    let data = target.join(DATA);
    let is_current = data.exists() && is_current(&data, payload, group)?;
    let replaced = if is_current { Ok(()) } else { replace_data(target, payload, group) };
    let linked = replaced.and_then(|()| update_links(target, payload));
    linked.and(remove_unused_folders(target))?;
    match group {
        Some(group) if !is_current || !has_group(target, group)? => set_group(target, group),
        _ => Ok(()),
    }
}

fn has_group(folder: &Path, group: u32) -> io::Result<bool> {
    let found = fs::metadata(folder)?;
    Ok(found.gid() == group && found.mode() & GROUP_ENTERS == GROUP_ENTERS)
}

fn replace_data(target: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    let stamp = jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S");
    let folder_name = format!("{stamp}.{}", rand::rng().random_range(0..u32::MAX));
    let folder = target.join(&folder_name);
    fs::create_dir(&folder)?;
    set_mode(&folder, FOLDER_MODE)?;
    for (path, file) in payload {
        write_file(&folder, path, file, group)?;
    }
    // Before the files become visible: a token may be readable only for the group.
    group.map_or(Ok(()), |group| set_group(&folder, group))?;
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

/// Sets the group of a folder and its contents, and gives the group read access (kubelet: `SetVolumeOwnership`).
///
/// Not recursive, like [`list`]: a path in a ConfigMap can have thousands of folders, each of which would hold an open
/// file.
fn set_group(folder: &Path, group: u32) -> io::Result<()> {
    let mut paths = vec![folder.to_owned()];
    while let Some(path) = paths.pop() {
        lchown(&path, None, Some(group))?;
        let found = fs::symlink_metadata(&path)?;
        if found.is_symlink() {
            continue;
        }
        let mode = found.permissions().mode();
        if found.is_dir() {
            set_mode(&path, mode | GROUP_READS | GROUP_ENTERS)?;
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        } else {
            set_mode(&path, mode | GROUP_READS)?;
        }
    }
    Ok(())
}

fn write_file(folder: &Path, path: &str, file: &File, group: Option<u32>) -> io::Result<()> {
    let path = folder.join(path);
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
        set_mode(parent, FOLDER_MODE)?;
    }
    create_private(&path)?.write_all(&file.data)?;
    if file.owner.is_some() {
        chown(&path, file.owner, None)?;
    }
    set_mode(&path, mode(file, group))
}

/// Creates a file that only its owner can open. Running containers see it at once, and could keep it open after its final mode is set.
fn create_private(path: &Path) -> io::Result<fs::File> {
    fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

fn mode(file: &File, group: Option<u32>) -> u32 {
    if group.is_some() { file.mode | GROUP_READS } else { file.mode }
}

fn is_current(data: &Path, payload: &Payload, group: Option<u32>) -> io::Result<bool> {
    if list(data)?.iter().ne(payload.keys()) {
        return Ok(false);
    }
    for (path, file) in payload {
        let found_mode = fs::metadata(data.join(path))?.permissions().mode() & 0o7777;
        // A file on which a container has a lease cannot be read, and is replaced.
        let found = files::read_end(data, Path::new(path), file.data.len() as u64 + 1);
        if found_mode != mode(file, group) || !found.is_ok_and(|found| found == file.data) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The paths of all files in the folder.
fn list(folder: &Path) -> io::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let mut prefixes = vec![String::new()];
    while let Some(prefix) = prefixes.pop() {
        for entry in fs::read_dir(folder.join(&prefix))? {
            let entry = entry?;
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if entry.file_type()?.is_dir() {
                prefixes.push(format!("{name}/"));
            } else {
                found.insert(name);
            }
        }
    }
    Ok(found)
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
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
        let file = create_private(&folder.path().join("token")).unwrap();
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
}
