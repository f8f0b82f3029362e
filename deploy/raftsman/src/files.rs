//! Writes files atomically and durably, and protects secret ones from other users.

use anyhow::{Context, Result, anyhow, bail};
use serde::de::DeserializeOwned;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// Readable and writable by the owner alone.
pub(crate) const PRIVATE_FILE_MODE: u32 = 0o600;
const PUBLIC_FILE_MODE: u32 = 0o644;
const PRIVATE_FOLDER_MODE: u32 = 0o700;
/// In a directory with this bit, users can only remove their own files.
const STICKY: u32 = 0o1000;
const WRITABLE_BY_ALL: u32 = 0o002;

/// Creates a folder, and those above it, that only the owner may enter.
///
/// # Errors
/// It cannot be created, or fails [`check_owner`].
pub(crate) fn create_private_folder(path: &Path) -> Result<()> {
    create_folder_of_any_owner(path)?;
    check_owner(path)
}

/// Like [`create_private_folder`], but also for file systems that give folders another owner, such as NFS with `root_squash`.
pub(crate) fn create_folder_of_any_owner(path: &Path) -> Result<()> {
    let missing = path.ancestors().take_while(|folder| !folder.as_os_str().is_empty() && !folder.exists()).count();
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_FOLDER_MODE)
        .create(path)
        .with_context(|| format!("cannot create {}", path.display()))?;
    for folder in path.ancestors().take(missing) {
        // Makes the new name durable. A parent that this user may write but not read must not prevent a start.
        let _ = File::open(folder.join("..")).and_then(|parent| parent.sync_all());
    }
    Ok(())
}

/// Checks that no other user has prepared an existing path in a shared directory such as `/tmp`. That user could read and replace
/// the files below it. Root and the user who called sudo are trusted. The scripts have the same rule in `deploy/lib.sh`.
pub(crate) fn check_owner(path: &Path) -> Result<()> {
    let failed = || format!("cannot read {}", path.display());
    let caller: Option<u32> = std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok());
    let trusted = [0, rustix::process::geteuid().as_raw(), caller.unwrap_or(0)];
    // Without a final slash, which would hide a link.
    let absolute: PathBuf = std::path::absolute(path).with_context(failed)?.components().collect();
    for (entry, parent) in absolute.ancestors().zip(absolute.ancestors().skip(1)) {
        let owner = fs::symlink_metadata(entry).with_context(failed)?.uid();
        if !trusted.contains(&owner) && fs::metadata(parent).with_context(failed)?.mode() & WRITABLE_BY_ALL != 0 {
            bail!("{} is in a shared directory and belongs to the user {owner}: choose another place", entry.display());
        }
    }
    Ok(())
}

/// Applies [`check_owner`] to the targets of all links in an existing path, and to those of their links.
fn check_owner_of_links(path: &Path) -> Result<()> {
    let failed = || format!("cannot read {}", path.display());
    // Fails for a loop of links, which would make this recursion endless.
    fs::metadata(path).with_context(failed)?;
    let absolute: PathBuf = std::path::absolute(path).with_context(failed)?.components().collect();
    for (entry, parent) in absolute.ancestors().zip(absolute.ancestors().skip(1)) {
        if let Ok(target) = fs::read_link(entry).map(|target| parent.join(target)) {
            check_owner(&target)?;
            check_owner_of_links(&target)?;
        }
    }
    Ok(())
}

/// As [`check_owner`], for a data directory that the caller does not create. It may be missing, unless another user could create it
/// after the check.
pub(crate) fn check_data_dir(path: &Path) -> Result<()> {
    let failed = || format!("cannot read {}", path.display());
    let absolute: PathBuf = std::path::absolute(path).with_context(failed)?.components().collect();
    let present = absolute.ancestors().find(|entry| entry.symlink_metadata().is_ok()).with_context(failed)?;
    check_owner(present)?;
    check_owner_of_links(present)?;
    let mode = fs::metadata(present).with_context(failed)?.mode() & 0o7777;
    if present != absolute.as_path() && mode & WRITABLE_BY_ALL != 0 {
        bail!("{} does not exist", path.display());
    }
    check_not_shared(present, mode)
}

/// Creates the data directory, or closes an existing one to other users: below it are the keys of the cluster, and the files that
/// containers get, which include Secrets.
///
/// # Errors
/// The directory belongs to all users, as `/tmp` does; or as for [`create_private_folder`].
pub(crate) fn claim_data_dir(path: &Path) -> Result<()> {
    create_private_folder(path)?;
    check_owner_of_links(path)?;
    let permissions = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?.permissions();
    let mode = permissions.mode() & 0o7777;
    check_not_shared(path, mode)?;
    if mode & 0o077 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(PRIVATE_FOLDER_MODE))
            .with_context(|| format!("cannot change the mode of {}", path.display()))?;
    }
    Ok(())
}

/// Locks a file or folder until the result is dropped. `in_use` is the message if another process has the lock.
pub(crate) fn lock(path: &Path, in_use: impl Fn() -> String) -> Result<File> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => bail!(in_use()),
        Err(error) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// Writes a secret: complete or not at all, mode 0600, durable.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    write(path, content, PRIVATE_FILE_MODE, None)
}

/// Like [`write_private`], but keeps the owner, group and mode that an operator has given to an existing file.
pub(crate) fn rewrite_private(path: &Path, content: &[u8]) -> Result<()> {
    write(path, content, PRIVATE_FILE_MODE, fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file))
}

/// Writes a file that all users may read: complete or not at all, durable.
pub(crate) fn write_public(path: &Path, content: &[u8]) -> Result<()> {
    write(path, content, PUBLIC_FILE_MODE, None)
}

/// Replaces `to` by `from`, durably. Both are in the same folder.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    let renamed = fs::rename(from, to).and_then(|()| File::open(to.parent().unwrap_or(to))?.sync_all());
    renamed.with_context(|| format!("cannot replace {}", to.display()))
}

/// Makes a file durable that another program has written, with its name and that of a link to it. Does nothing for a pipe, and
/// skips file systems that cannot sync and folders that this user may not read.
pub(crate) fn sync(path: &Path) -> Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    let failed = || format!("cannot sync {}", path.display());
    let name = std::path::absolute(path).with_context(failed)?;
    // A deleted file that was passed as `/dev/fd/N` has no other name.
    let target = fs::canonicalize(path).unwrap_or_else(|_| name.clone());
    let skipped =
        [ErrorKind::InvalidInput, ErrorKind::Unsupported, ErrorKind::ReadOnlyFilesystem, ErrorKind::PermissionDenied];
    for entry in [Some(path), target.parent(), name.parent()].into_iter().flatten() {
        if let Err(error) = File::open(entry).and_then(|opened| opened.sync_all())
            && !skipped.contains(&error.kind())
        {
            return Err(error).with_context(failed);
        }
    }
    Ok(())
}

/// Reads a secret. Fails if other users can read the file.
pub(crate) fn read_private(path: &Path) -> Result<String> {
    let mode = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?.permissions().mode();
    if mode & 0o077 != 0 {
        bail!("{} can be read by others (mode {:04o}): chmod 600 it", path.display(), mode & 0o7777);
    }
    read(path)
}

/// Reads a text file.
pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Parses TOML. An error has the number of the line but not its text, which can contain a token.
pub(crate) fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T> {
    toml::from_str(text).map_err(|mut error| {
        error.set_input(None);
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        anyhow!("line {}: {}", before.split('\n').count(), error.to_string().trim_end().replace('\n', " "))
    })
}

fn check_not_shared(path: &Path, mode: u32) -> Result<()> {
    if mode & STICKY != 0 {
        bail!("{} is shared by all users (mode {mode:04o}): choose a directory below it", path.display());
    }
    Ok(())
}

fn write(path: &Path, content: &[u8], mode: u32, replaced: Option<fs::Metadata>) -> Result<()> {
    let folder = path.parent().context("a file lies in a folder")?;
    let part = path.with_extension("part");
    let has_wanted_access = replaced.is_some() || is_own_file(path, mode);
    let written = (|| -> std::io::Result<()> {
        // An unchanged file is not replaced, so that a server can start on a full disk.
        if has_wanted_access && fs::read(path).is_ok_and(|old| old == content) {
            File::open(path)?.sync_all()?;
            return File::open(folder)?.sync_all();
        }
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&part)?;
        // The file may exist already, with another mode.
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content)?;
        // Without the right to set the owner and group, the old mode could give access to other users than before.
        if let Some(replaced) = &replaced
            && fchown(&file, Some(replaced.uid()), Some(replaced.gid())).is_ok()
        {
            file.set_permissions(replaced.permissions())?;
        }
        file.sync_all()?;
        fs::rename(&part, path)?;
        File::open(folder)?.sync_all()
    })();
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// True for a regular file of this process's user with this mode.
fn is_own_file(path: &Path, mode: u32) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(path)
        .is_ok_and(|found| found.is_file() && found.uid() == user && found.mode() & 0o7777 == mode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    // proves: SE-20
    #[test]
    fn an_existing_data_directory_is_closed_to_other_users() {
        let folder = tempfile::tempdir().unwrap();
        let (path, shared) = (folder.path().join("data"), folder.path().join("tmp"));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        for (path, mode) in [(&path, 0o755), (&shared, 0o1777)] {
            fs::create_dir(path).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
        claim_data_dir(&path).unwrap();
        assert_eq!(mode(&path), 0o700);
        let error = claim_data_dir(&shared).unwrap_err().to_string();
        assert!(error.ends_with("is shared by all users (mode 1777): choose a directory below it"), "{error}");
        assert_eq!(mode(&shared), 0o1777);
        claim_data_dir(&path.join("a/b")).unwrap();
        assert_eq!(mode(&path.join("a/b")), 0o700);
    }

    // proves: SE-20
    #[test]
    fn a_secret_that_others_can_read_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        write_private(&path, b"secret").unwrap();
        assert_eq!(read_private(&path).unwrap(), "secret");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = read_private(&path).unwrap_err().to_string();
        assert!(error.ends_with("can be read by others (mode 0644): chmod 600 it"), "{error}");
    }

    #[test]
    fn a_file_that_was_passed_as_a_descriptor_can_be_synced() {
        let deleted = tempfile::tempfile().unwrap();
        sync(Path::new(&format!("/proc/self/fd/{}", deleted.as_raw_fd()))).unwrap();
    }

    #[test]
    fn an_unchanged_file_needs_no_disk_space() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("settings.toml");
        write_public(&path, b"old").unwrap();
        // As on a full disk, the new file cannot be written.
        fs::create_dir(path.with_extension("part")).unwrap();
        write_public(&path, b"old").unwrap();
        rewrite_private(&path, b"old").unwrap();
        assert!(write_public(&path, b"new").is_err());
        assert!(write_private(&path, b"old").is_err(), "the mode must change");
    }
}
