//! Opens files that a container can write or replace.
//!
//! Such a path can lead to a FIFO that blocks its reader, to a device, through a symbolic link to a file of the host, or
//! to a sparse file of any length. So only regular files are opened, no link leads out of the folder, and callers limit the
//! bytes that they read. A container can also take a lease on a file (`F_SETLEASE`), which blocks each `open` without
//! `O_NONBLOCK` for 45 s.

pub(crate) mod tree;

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fchmod, fstat, openat, openat2};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// Opens the regular file at `path` beneath `folder` for reading.
///
/// # Errors
/// The file does not exist, it is not a regular file, or a component of `path` is a symbolic link.
pub(crate) fn open(folder: &Path, path: &Path) -> io::Result<File> {
    open_with(folder, path, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)
}

/// As [`open`], but follows symbolic links as if `folder` were the root of the file system.
pub(crate) fn open_in_root(folder: &Path, path: &Path) -> io::Result<File> {
    open_with(folder, path, ResolveFlags::IN_ROOT)
}

fn open_with(folder: &Path, path: &Path, resolve: ResolveFlags) -> io::Result<File> {
    let folder = openat(CWD, folder, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let resolve = resolve | ResolveFlags::NO_MAGICLINKS;
    // `O_PATH` does not open the file itself: a FIFO does not block, and a device is not touched.
    let found = openat2(&folder, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;
    if FileType::from_raw_mode(fstat(&found)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat(CWD, by_descriptor(&found), flags, Mode::empty())?.into())
}

/// Creates or overwrites a file that is mounted in containers. It is not emptied first, so they can read it meanwhile.
///
/// # Errors
/// The file cannot be written, or a container has a lease on it.
pub(crate) fn overwrite(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(openat(CWD, path, flags, Mode::from_raw_mode(mode))?);
    file.write_all(contents)?;
    file.set_len(contents.len() as u64)?;
    Ok(fchmod(&file, Mode::from_raw_mode(mode))?)
}

/// Empties a file that is mounted in containers, if it exists.
///
/// # Errors
/// As [`overwrite`].
pub(crate) fn empty(path: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match openat(CWD, path, flags, Mode::empty()) {
        Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reads the end of the regular file at `path` beneath `folder`, at most `bytes_max`.
///
/// # Errors
/// As [`open`], or the file cannot be read.
pub(crate) fn read_end(folder: &Path, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut file = open(folder, path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes_max)))?;
    let mut bytes = Vec::new();
    // The file can grow in the meantime.
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A path to an open file that stays valid when the file is renamed or replaced.
pub(crate) fn by_descriptor(open: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", open.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_regular_files_beneath_the_folder_are_opened() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("folder");
        fs::create_dir_all(folder.join("real")).unwrap();
        fs::write(folder.join("real/file"), "inside").unwrap();
        fs::write(root.path().join("secret"), "outside").unwrap();
        symlink("../secret", folder.join("link")).unwrap();
        symlink("real", folder.join("linked")).unwrap();
        rustix::fs::mkfifoat(CWD, folder.join("fifo"), Mode::from_raw_mode(0o600)).unwrap();
        let read = |path: &str| read_end(&folder, Path::new(path), 4).map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(read("real/file").unwrap(), "side");
        for path in ["link", "linked/file", "../secret", "fifo", "real", "none"] {
            assert!(read(path).is_err(), "{path}");
        }
    }

    #[test]
    fn the_end_of_a_sparse_file_is_read_without_the_rest() {
        let folder = tempfile::tempdir().unwrap();
        File::create(folder.path().join("huge")).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(read_end(folder.path(), Path::new("huge"), 4096).unwrap(), vec![0; 4096]);
    }

    #[test]
    fn a_file_with_a_lease_does_not_block_its_reader() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("file"), "").unwrap();
        let _lease = crate::testing::Lease::take(&folder.path().join("file"));
        assert_eq!(open(folder.path(), Path::new("file")).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
