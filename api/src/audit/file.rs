//! A log file that is replaced when it is too large. Old files have the time in their names, as those of kube-apiserver:
//! `audit-2026-12-24T14-05-45.123.log`, and with compression `.gz` at the end.

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;
/// Length of the time in the name of an old file.
const TIME_BYTES: usize = "2026-12-24T14-05-45.123".len();
const COMPRESSED: &str = ".gz";

/// Limits of a log. Zero means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Length of a file. Longer lines get a file of their own.
    pub bytes: u64,
    /// Number of old files.
    pub files: usize,
    /// Age of old files.
    pub days: u32,
    /// True to compress old files.
    pub compresses: bool,
}

/// The open file, and the rules for old ones.
pub(super) struct RotatingFile {
    old: OldFiles,
    file: File,
    bytes: u64,
    limit: u64,
    /// True if the file may end within a line, after a failed write or a crash.
    is_torn: bool,
    needs_maintenance: bool,
    /// The time in the name of the last old file.
    replaced: Timestamp,
}

/// The files that were replaced.
#[derive(Clone, Debug)]
pub(super) struct OldFiles {
    path: PathBuf,
    limits: Limits,
}

impl RotatingFile {
    /// Opens a file to append to it. Creates it, and its folder, if needed.
    pub(super) fn open(path: &Path, limits: Limits) -> io::Result<Self> {
        if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(folder)?;
        }
        let file = append(path)?;
        let (bytes, limit) = (file.metadata()?.len(), limits.bytes);
        let old = OldFiles { path: path.to_owned(), limits };
        let is_torn = ends_within_line(path, bytes);
        Ok(Self { old, file, bytes, limit, is_torn, needs_maintenance: true, replaced: Timestamp::UNIX_EPOCH })
    }

    /// Appends lines, and replaces the file before a line that would make it too large.
    pub(super) fn write<'a>(&mut self, lines: impl Iterator<Item = &'a [u8]>, now: Timestamp) -> io::Result<()> {
        let mut chunk = Vec::new();
        for line in lines {
            let bytes = self.bytes + chunk.len() as u64;
            if self.limit > 0 && bytes > 0 && bytes + line.len() as u64 > self.limit {
                self.append(&mut chunk)?;
                self.replace(now)?;
            }
            chunk.extend_from_slice(line);
        }
        self.append(&mut chunk)
    }

    fn append(&mut self, chunk: &mut Vec<u8>) -> io::Result<()> {
        if std::mem::take(&mut self.is_torn) {
            chunk.insert(0, b'\n');
        }
        let written = self.file.write_all(chunk);
        self.is_torn = written.is_err();
        self.bytes += chunk.len() as u64;
        chunk.clear();
        written
    }

    fn replace(&mut self, now: Timestamp) -> io::Result<()> {
        // One batch can fill several files, which must not overwrite each other.
        self.replaced = now.max(self.replaced + SignedDuration::from_millis(1));
        // The file is missing if another program has moved it, or if the last call could not create it.
        if let Err(error) = fs::rename(&self.old.path, self.old.name(self.replaced))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.file = append(&self.old.path)?;
        (self.bytes, self.needs_maintenance) = (0, true);
        Ok(())
    }

    /// The old files, if there may be one to compress or to remove since the last call.
    pub(super) fn take_maintenance(&mut self) -> Option<OldFiles> {
        std::mem::take(&mut self.needs_maintenance).then(|| self.old.clone())
    }
}

impl OldFiles {
    /// The part of the names before the time, and that after it.
    fn around(&self) -> (String, String) {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        match name.rfind('.') {
            Some(dot) => (format!("{}-", &name[..dot]), name[dot..].to_owned()),
            None => (format!("{name}-"), String::new()),
        }
    }

    fn name(&self, time: Timestamp) -> PathBuf {
        let (before, after) = self.around();
        self.path.with_file_name(format!("{before}{}{after}", time.strftime("%Y-%m-%dT%H-%M-%S.%3f")))
    }

    /// All old files with their times, newest first.
    fn list(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (before, after) = self.around();
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut found = Vec::new();
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let time = name.strip_suffix(COMPRESSED).unwrap_or(&name).strip_prefix(&before);
            let time = time.and_then(|rest| rest.strip_suffix(&after)).filter(|time| time.len() == TIME_BYTES);
            let time = time.and_then(|time| DateTime::strptime("%Y-%m-%dT%H-%M-%S.%f", time).ok());
            if let Some(time) = time.and_then(|time| time.to_zoned(TimeZone::UTC).ok()) {
                found.push((time.timestamp(), path));
            }
        }
        found.sort_by(|one, other| other.cmp(one));
        Ok(found)
    }

    /// Removes files that are too many or too old, and then compresses the others. Compression is slow, and fails on a full disk.
    pub(super) fn maintain(&self, now: Timestamp) -> io::Result<()> {
        let Limits { files, days, compresses, .. } = self.limits;
        let oldest = now - SignedDuration::from_hours(24 * i64::from(days));
        let (mut kept, mut uncompressed) = (Vec::new(), Vec::new());
        for (time, path) in self.list()? {
            // A crash can leave a file beside its incomplete compressed form.
            let is_new = !kept.contains(&time);
            if (files > 0 && is_new && kept.len() == files) || (days > 0 && time < oldest) {
                fs::remove_file(path)?;
                continue;
            }
            if is_new {
                kept.push(time);
            }
            if compresses && path.extension().is_none_or(|extension| extension != &COMPRESSED[1..]) {
                uncompressed.push(path);
            }
        }
        uncompressed.iter().try_for_each(|path| compress(path))
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(FILE_MODE).open(path)
}

/// True if a file of this length has an incomplete last line. False if it cannot be read.
fn ends_within_line(path: &Path, bytes: u64) -> bool {
    let Some(offset) = bytes.checked_sub(1) else { return false };
    let mut last = [0_u8];
    File::open(path).and_then(|file| file.read_exact_at(&mut last, offset)).is_ok() && last[0] != b'\n'
}

fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED);
    let target = OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(&name)?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    let copied = File::open(path).and_then(|mut log| io::copy(&mut log, &mut encoder));
    if let Err(error) = copied.and_then(|_| encoder.finish()?.sync_all()) {
        // The incomplete file may have taken the last free space, which the current log needs.
        let _ = fs::remove_file(name);
        return Err(error);
    }
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    // proves: SE-14
    #[test]
    fn a_full_file_is_replaced_and_the_oldest_ones_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("logs/audit.log");
        let limits = Limits { bytes: 10, files: 2, ..Limits::default() };
        let mut log = RotatingFile::open(&path, limits.clone()).unwrap();
        for (second, line) in ["one\n", "two\n", "three\n", "a long line\n", "four\n"].into_iter().enumerate() {
            let now = time(&format!("2026-01-01T00:00:0{second}.5Z"));
            log.write([line.as_bytes()].into_iter(), now).unwrap();
        }
        let old = |second| format!("audit-2026-01-01T00-00-0{second}.500.log");
        assert_eq!(names(path.parent().unwrap()), [old(2), old(3), old(4), "audit.log".to_owned()]);
        log.take_maintenance().unwrap().maintain(time("2026-01-01T00:00:09Z")).unwrap();
        assert!(log.take_maintenance().is_none());
        assert_eq!(names(path.parent().unwrap()), [old(3), old(4), "audit.log".to_owned()]);
        assert_eq!(fs::read_to_string(path.with_file_name(old(4))).unwrap(), "a long line\n");
        // After a restart the file is continued.
        let mut log = RotatingFile::open(&path, limits).unwrap();
        log.write([&b"five\n"[..]].into_iter(), time("2026-01-02T00:00:00Z")).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "four\nfive\n");
    }

    #[test]
    fn the_first_event_after_a_crash_has_its_own_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        fs::write(&path, "one\ntw").unwrap();
        let mut log = RotatingFile::open(&path, Limits::default()).unwrap();
        log.write([&b"three\n"[..]].into_iter(), time("2026-01-01T00:00:00Z")).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "one\ntw\nthree\n");
    }

    #[test]
    fn the_files_of_one_batch_do_not_overwrite_each_other() {
        let folder = tempfile::tempdir().unwrap();
        let limits = Limits { bytes: 4, ..Limits::default() };
        let mut log = RotatingFile::open(&folder.path().join("audit.log"), limits).unwrap();
        let lines = ["one\n", "two\n", "six\n"];
        log.write(lines.into_iter().map(str::as_bytes), time("2026-01-01T00:00:00Z")).unwrap();
        let read = |name: String| fs::read_to_string(folder.path().join(name)).unwrap();
        assert_eq!(names(folder.path()).into_iter().map(read).collect::<Vec<_>>(), lines);
    }

    #[test]
    fn a_missing_file_is_created_by_the_next_replacement() {
        let folder = tempfile::tempdir().unwrap();
        let (path, now) = (folder.path().join("audit.log"), time("2026-01-01T00:00:00Z"));
        let mut log = RotatingFile::open(&path, Limits { bytes: 4, ..Limits::default() }).unwrap();
        log.write([&b"one\n"[..]].into_iter(), now).unwrap();
        fs::remove_file(&path).unwrap();
        log.write([&b"two\n"[..]].into_iter(), now).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "two\n");
    }

    #[test]
    fn old_files_are_compressed_and_removed_by_age() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        let limits = Limits { bytes: 4, days: 7, compresses: true, ..Limits::default() };
        let mut log = RotatingFile::open(&path, limits).unwrap();
        for day in ["01", "05", "09"] {
            log.write([&b"day\n"[..]].into_iter(), time(&format!("2026-01-{day}T00:00:00Z"))).unwrap();
        }
        fs::write(folder.path().join("audit-notes.log"), "").unwrap();
        log.take_maintenance().unwrap().maintain(time("2026-01-13T00:00:00Z")).unwrap();
        let compressed = "audit-2026-01-09T00-00-00.000.log.gz";
        assert_eq!(names(folder.path()), [compressed, "audit-notes.log", "audit.log"]);
        let mut text = String::new();
        let file = File::open(folder.path().join(compressed)).unwrap();
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(file), &mut text).unwrap();
        assert_eq!(text, "day\n");
    }

    #[test]
    fn a_compression_that_fills_the_disk_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("old.log");
        fs::write(&path, "day\n").unwrap();
        std::os::unix::fs::symlink("/dev/full", folder.path().join("old.log.gz")).unwrap();
        assert_eq!(compress(&path).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(names(folder.path()), ["old.log"]);
    }

    #[test]
    fn old_files_are_removed_even_if_newer_ones_cannot_be_compressed() {
        let folder = tempfile::tempdir().unwrap();
        let limits = Limits { bytes: 4, files: 1, compresses: true, ..Limits::default() };
        let mut log = RotatingFile::open(&folder.path().join("audit.log"), limits).unwrap();
        for day in ["01", "02", "03"] {
            log.write([&b"day\n"[..]].into_iter(), time(&format!("2026-01-{day}T00:00:00Z"))).unwrap();
        }
        // A folder with this name makes the compression fail, as a full disk would.
        let (newest, compressed) = ("audit-2026-01-03T00-00-00.000.log", "audit-2026-01-03T00-00-00.000.log.gz");
        fs::create_dir(folder.path().join(compressed)).unwrap();
        assert!(log.take_maintenance().unwrap().maintain(time("2026-01-04T00:00:00Z")).is_err());
        assert_eq!(names(folder.path()), [newest, compressed, "audit.log"]);
    }
}
