//! A file that is renamed into place when it is complete.

use anyhow::{Context, Result, bail};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Bytes between two syncs. A large file that is synced at once holds up the store's log, which shares the disk.
const SYNC_BYTES: usize = 8 << 20;

/// A file being written as `FILE.part`, with mode 0600. It is removed unless it is committed.
pub(crate) struct Target {
    file: File,
    part: PathBuf,
    path: PathBuf,
    unsynced_bytes: usize,
    pace: Option<Pace>,
    is_committed: bool,
}

/// Limits the speed of writing.
struct Pace {
    bytes_per_second: u64,
    begun: Instant,
    bytes: u64,
}

impl Target {
    /// Begins a file. It may replace only a regular file: the commit would also replace `/dev/null` or the link `/dev/stdout`.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            bail!("{} exists and is not a regular file: choose another name for the backup", path.display());
        }
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        remove_leftover(&part)?;
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(crate::files::PRIVATE_FILE_MODE);
        let file = options.open(&part).with_context(|| format!("cannot write {}", part.display()))?;
        lock(&file, &part)?;
        Ok(Self { file, part, path: path.to_owned(), unsynced_bytes: 0, pace: None, is_committed: false })
    }

    /// Writes no faster than this.
    pub(crate) fn paced(mut self, bytes_per_second: u64) -> Self {
        self.pace = Some(Pace { bytes_per_second, begun: Instant::now(), bytes: 0 });
        self
    }

    /// The temporary file that holds the content until the commit.
    pub(crate) fn part(&self) -> &Path {
        &self.part
    }

    /// Makes the content durable and gives the file its name.
    pub(crate) fn commit(mut self) -> Result<()> {
        let committed = (|| {
            self.file.sync_all()?;
            fs::rename(&self.part, &self.path)?;
            self.is_committed = true;
            let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
            File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
        })();
        committed.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Like [`Self::commit`], with another path in the same folder.
    pub(super) fn commit_as(mut self, path: PathBuf) -> Result<()> {
        self.path = path;
        self.commit()
    }
}

/// Removes the part that an interrupted backup has left. Other files may have the same name, for example in `/tmp`, where other users
/// can create them. They are not touched.
fn remove_leftover(part: &Path) -> Result<()> {
    let metadata = match fs::symlink_metadata(part) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata.with_context(|| format!("cannot read {}", part.display()))?,
    };
    if !metadata.is_file() || metadata.uid() != rustix::process::geteuid().as_raw() {
        bail!("{} exists and is not yours: remove it, or choose another name for the backup", part.display());
    }
    // NFS grants an exclusive lock only on a file that is open for writing.
    let leftover = File::options().write(true).open(part).with_context(|| format!("cannot open {}", part.display()))?;
    lock(&leftover, part)?;
    fs::remove_file(part).with_context(|| format!("cannot remove {}", part.display()))
}

/// Locks a part until it is closed, so that no other backup removes it.
fn lock(file: &File, part: &Path) -> Result<()> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => bail!("another backup is being written to {}", part.display()),
        locked => locked.with_context(|| format!("cannot lock {}", part.display())),
    }
}

impl Write for Target {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let failed =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot write {}: {error}", self.path.display()));
        let written = self.file.write(bytes).map_err(failed)?;
        self.unsynced_bytes += written;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data().map_err(failed)?;
            self.unsynced_bytes = 0;
        }
        if let Some(pace) = &mut self.pace {
            pace.bytes += written as u64;
            std::thread::sleep(pace.wait(pace.begun.elapsed()));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if !self.is_committed {
            // The next backup removes what is left.
            let _ = fs::remove_file(&self.part);
        }
    }
}

impl Pace {
    /// Time to wait, given the time since the first byte.
    fn wait(&self, elapsed: Duration) -> Duration {
        let due = Duration::from_secs_f64(self.bytes as f64 / self.bytes_per_second as f64);
        due.saturating_sub(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_appears_complete_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup");
        let mut target = Target::create(&path).unwrap();
        target.write_all(b"half").unwrap();
        drop(target);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        let mut target = Target::create(&path).unwrap();
        target.write_all(b"whole").unwrap();
        assert!(!path.exists());
        target.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_the_part_of_an_interrupted_backup_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (path, part) = (folder.path().join("backup"), folder.path().join("backup.part"));
        fs::write(&part, "half").unwrap();
        let running = Target::create(&path).unwrap();
        assert_eq!(fs::read(&part).unwrap(), b"");
        let error = Target::create(&path).err().expect("the name is in use").to_string();
        assert!(error.starts_with("another backup is being written to"), "{error}");
        drop(running);
        let other = folder.path().join("other");
        fs::write(&other, "of another program").unwrap();
        std::os::unix::fs::symlink(&other, &part).unwrap();
        assert!(Target::create(&path).is_err());
        assert_eq!(fs::read(&other).unwrap(), b"of another program");
    }

    #[test]
    fn a_backup_replaces_only_a_regular_file() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, socket] = ["file", "link", "socket"].map(|name| folder.path().join(name));
        fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        for path in [&link, &socket] {
            assert!(Target::create(path).is_err(), "{}", path.display());
        }
        Target::create(&file).unwrap().commit().unwrap();
    }

    #[test]
    fn the_error_for_a_full_disk_names_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut target = Target::create(&folder.path().join("nightly")).unwrap();
        target.file = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let error = target.write_all(b"state").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().contains("nightly"), "{error}");
    }

    #[test]
    fn the_pace_spreads_the_bytes_over_time() {
        let pace = Pace { bytes_per_second: 100, begun: Instant::now(), bytes: 300 };
        assert_eq!(pace.wait(Duration::from_secs(1)), Duration::from_secs(2));
        assert_eq!(pace.wait(Duration::from_secs(4)), Duration::ZERO);
    }
}
