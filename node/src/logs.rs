//! Reads log files of containers. In the runtime's format each line is `TIME STREAM TAG TEXT`; tag `P` marks a partial
//! line, which continues in the next one.
//!
//! [`Filter`] selects what a client gets of each line; [`LogFile::stream`] reads a file and can wait for more. A line may
//! have any length: it is read and sent in pieces.

pub mod folders;
pub mod rotation;
mod runtime_log;

use crate::files;
use bytes::Bytes;
use folders::LogFolders;
use futures::Stream;
use jiff::Timestamp;
use std::future::Future;
use std::io::{self, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, BufReader};

pub use runtime_log::stream_runtime_log;

/// Time between two reads of a followed log.
const POLL: Duration = Duration::from_millis(200);
/// Bytes that are read at a time from the end of a log.
const BLOCK_BYTES: u64 = 64 * 1024;
/// Longest piece of a line that is held in memory. containerd writes lines of at most 16 KiB and a prefix.
const PIECE_BYTES_MAX: usize = 32 * 1024;

/// Maximum number of lines in a termination message from a log (kubelet: `MaxContainerTerminationMessageLogLines`).
const TERMINATION_LINES_MAX: usize = 80;
/// Longest termination message from a log; the beginning of a longer one is dropped (kubelet:
/// `MaxContainerTerminationMessageLogLength`).
const TERMINATION_BYTES_MAX: usize = 2048;

/// Options of a log request, as in the `PodLogOptions` of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Wait for more lines until the container ends.
    pub follow: bool,
    /// Return only this number of lines from the end.
    pub tail_lines: Option<u64>,
    /// Omit lines that are older than this.
    pub since: Option<Timestamp>,
    /// End the response after this number of bytes.
    pub limit_bytes: Option<u64>,
    /// Begin each line with its time.
    pub timestamps: bool,
}

/// Selects what a client gets of each line.
#[derive(Debug)]
pub struct Filter {
    since: Option<Timestamp>,
    timestamps: bool,
    left_bytes: Option<u64>,
    /// True if the previous line was partial.
    in_line: bool,
    /// The current line, if only its beginning has been read.
    open: Option<OpenLine>,
}

#[derive(Clone, Copy, Debug)]
struct OpenLine {
    is_shown: bool,
    is_partial: bool,
}

impl Filter {
    pub fn new(options: &LogOptions) -> Self {
        Self {
            since: options.since,
            timestamps: options.timestamps,
            left_bytes: options.limit_bytes,
            in_line: false,
            open: None,
        }
    }

    /// Returns the output for a complete line, if any.
    pub fn line(&mut self, line: &[u8]) -> Option<Bytes> {
        self.piece(line, true)
    }

    /// Returns the output for the next piece of a line. `is_end` is true for the last piece.
    fn piece(&mut self, piece: &[u8], is_end: bool) -> Option<Bytes> {
        let mut out = Vec::with_capacity(piece.len() + 1);
        let line = match self.open.take() {
            Some(line) => {
                out.extend_from_slice(piece);
                line
            }
            None => self.begin(piece, &mut out),
        };
        if !is_end {
            self.open = Some(line);
        }
        if !line.is_shown {
            return None;
        }
        if is_end && !line.is_partial {
            out.push(b'\n');
        }
        if let Some(left) = &mut self.left_bytes {
            out.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= out.len() as u64;
        }
        (!out.is_empty()).then(|| out.into())
    }

    /// Parses the prefix of a line and writes the output for its first piece to `out`.
    fn begin(&mut self, piece: &[u8], out: &mut Vec<u8>) -> OpenLine {
        let Some((time, is_partial, text)) = parse(piece) else {
            return OpenLine { is_shown: false, is_partial: false };
        };
        let began = !std::mem::replace(&mut self.in_line, is_partial);
        let is_old = self.since.is_some_and(|since| time.parse::<Timestamp>().is_ok_and(|time| time < since));
        if self.timestamps && began {
            out.extend_from_slice(with_nanoseconds(time).as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(text);
        OpenLine { is_shown: !is_old, is_partial }
    }

    /// True if the byte limit is reached.
    pub fn is_full(&self) -> bool {
        self.left_bytes == Some(0)
    }
}

/// The log of one container.
#[derive(Clone, Debug)]
pub struct LogFile {
    /// The parent of the pod's folder.
    folder: PathBuf,
    /// `NAMESPACE_NAME_UID/CONTAINER/ATTEMPT.log` in `folder`. No symbolic link in this path is followed.
    path: PathBuf,
}

impl LogFile {
    /// The log at `path`, as the runtime reports it.
    pub fn new(folders: &LogFolders, path: &str) -> Self {
        let parts: Vec<_> = Path::new(path).components().collect();
        let path: PathBuf = parts[parts.len().saturating_sub(3)..].iter().collect();
        let mut folder = folders.path(&path.iter().next().unwrap_or_default().to_string_lossy());
        folder.pop();
        Self { folder, path }
    }

    /// Reads the file. With `follow` it waits for more as long as `is_running` returns true, and continues with the new file
    /// after a rotation.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub async fn stream<F, R>(
        self,
        options: LogOptions,
        is_running: F,
    ) -> io::Result<impl Stream<Item = io::Result<Bytes>>>
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = bool> + Send,
    {
        let mut file = self.open().await?;
        if let Some(lines) = options.tail_lines {
            let start = tail(&mut file, lines).await?;
            file.seek(SeekFrom::Start(start)).await?;
        }
        let reader = Reader {
            file: BufReader::new(file),
            log: self,
            piece: Vec::new(),
            filter: Filter::new(&options),
            follow: options.follow,
            left_lines: options.tail_lines.filter(|_| !options.follow),
            is_last_read: false,
            is_moved: false,
        };
        let start = (reader, is_running);
        Ok(futures::stream::try_unfold(start, |(mut reader, is_running)| async move {
            let shown = reader.next(&is_running).await?;
            Ok(shown.map(|shown| (shown, (reader, is_running))))
        }))
    }

    /// Reads the end of the log, which serves as termination message if a container failed without writing one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn termination_message(self) -> io::Result<String> {
        let read = tokio::task::spawn_blocking(move || files::read_end(&self.folder, &self.path, BLOCK_BYTES));
        Ok(termination_message(&read.await.map_err(io::Error::other)??))
    }

    async fn open(&self) -> io::Result<File> {
        let Self { folder, path } = self.clone();
        let opened = tokio::task::spawn_blocking(move || files::open(&folder, &path));
        Ok(File::from_std(opened.await.map_err(io::Error::other)??))
    }

    async fn inode(&self) -> io::Result<u64> {
        Ok(tokio::fs::symlink_metadata(self.folder.join(&self.path)).await?.ino())
    }
}

/// Extracts the text of the last lines from the end of a log. If the first line is cut off, its rest counts as text.
fn termination_message(end: &[u8]) -> String {
    let lines: Vec<&[u8]> = end.split_inclusive(|byte| *byte == b'\n').collect();
    let mut filter = Filter::new(&LogOptions::default());
    if end.len() as u64 == BLOCK_BYTES {
        filter.open = Some(OpenLine { is_shown: true, is_partial: false });
    }
    let shown = lines.iter().map(|line| filter.line(line.strip_suffix(b"\n").unwrap_or(line)).unwrap_or_default());
    let shown: Vec<Bytes> = shown.collect();
    let text = shown[shown.len().saturating_sub(TERMINATION_LINES_MAX)..].concat();
    String::from_utf8_lossy(&text[text.len().saturating_sub(TERMINATION_BYTES_MAX)..]).into_owned()
}

struct Reader {
    file: BufReader<File>,
    log: LogFile,
    /// The piece of a line that is being read.
    piece: Vec<u8>,
    filter: Filter,
    follow: bool,
    /// Lines until the end of a tail. The container may write more while it is read.
    left_lines: Option<u64>,
    /// True if the container has ended, so that the next end of the file ends the stream.
    is_last_read: bool,
    /// True if the path leads to another file now: the runtime no longer writes to the open one.
    is_moved: bool,
}

impl Reader {
    /// Returns the next piece of output; `None` at the end.
    async fn next<R: Future<Output = bool>>(&mut self, is_running: impl Fn() -> R) -> io::Result<Option<Bytes>> {
        while !self.filter.is_full() && self.left_lines != Some(0) {
            let left = (PIECE_BYTES_MAX - self.piece.len()) as u64;
            let read = (&mut self.file).take(left).read_until(b'\n', &mut self.piece).await?;
            let is_end = self.piece.ends_with(b"\n");
            self.left_lines = self.left_lines.map(|lines| lines - u64::from(is_end));
            if is_end || self.piece.len() == PIECE_BYTES_MAX {
                let shown = self.filter.piece(self.piece.strip_suffix(b"\n").unwrap_or(&self.piece), is_end);
                self.piece.clear();
                match shown {
                    Some(shown) => return Ok(Some(shown)),
                    None => continue,
                }
            }
            if read > 0 {
                continue;
            }
            if !self.follow || self.is_last_read {
                break;
            }
            if self.rotate().await? {
                continue;
            }
            // Read once more after the container has ended: it may have written since the last read.
            self.is_last_read = !is_running().await;
            if !self.is_last_read {
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(None)
    }

    /// Returns true if the log was rotated. The first call after a rotation lets the caller read the rest of the old
    /// file; the second one opens the new file.
    async fn rotate(&mut self) -> io::Result<bool> {
        let now = match self.log.inode().await {
            Ok(now) => now,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };
        if self.file.get_ref().metadata().await?.ino() == now {
            return Ok(false);
        }
        if std::mem::replace(&mut self.is_moved, false) {
            self.file = BufReader::new(self.log.open().await?);
            self.piece.clear();
            self.filter.open = None;
        } else {
            self.is_moved = true;
        }
        Ok(true)
    }
}

/// Returns the position in the file at which the last `lines` lines begin.
async fn tail(file: &mut File, lines: u64) -> io::Result<u64> {
    let length = file.metadata().await?.len();
    if lines == 0 {
        return Ok(length);
    }
    let mut end = length;
    let mut seen = 0;
    let mut block = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES);
        file.seek(SeekFrom::Start(start)).await?;
        block.clear();
        (&mut *file).take(end - start).read_to_end(&mut block).await?;
        for (at, byte) in block.iter().enumerate().rev() {
            let position = start + at as u64;
            // A line break at the very end of the file does not begin another line.
            if *byte == b'\n' && position + 1 < length {
                seen += 1;
                if seen == lines {
                    return Ok(position + 1);
                }
            }
        }
        end = start;
    }
    Ok(0)
}

/// Splits a line into its time, true for a partial line, and its text.
fn parse(line: &[u8]) -> Option<(&str, bool, &[u8])> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let (_stream, tags) = (parts.next()?, parts.next()?);
    let is_partial = tags.split(|byte| *byte == b':').next() == Some(b"P");
    Some((time, is_partial, parts.next().unwrap_or_default()))
}

/// Adds the zeros that the runtime omits at the end of a time. Clients of the kubelet sort lines and cut them at a fixed column.
fn with_nanoseconds(time: &str) -> String {
    let Some((seconds, rest)) = time.split_at_checked("2006-01-02T15:04:05".len()) else { return time.to_owned() };
    let rest = rest.trim_start_matches('.');
    let zone = rest.trim_start_matches(|one: char| one.is_ascii_digit());
    format!("{seconds}.{:0<9}{zone}", &rest[..rest.len() - zone.len()])
}

#[cfg(test)]
mod tests;
