//! Opens a log: reads all segments, decides by the table in [`table`], replays the records, then repairs the end of the
//! log.
//!
//! Nothing on disk changes until every segment was read and accepted.

mod scan;
pub mod table;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use self::scan::{End, Scanner};
use self::table::{Chain, Decision, Facts, Following, Header, Length, decide};
use crate::buffer::BlockBuffer;
use crate::disk::{Disk, File};
use crate::error::{Damage, OpenError, io_error};
use crate::format::{BLOCK_BYTES, HeaderError, RECORD_HEADER_BYTES, RawRecord, RecordKind, SegmentHeader, record_seed};
use crate::options::{
    BATCH_BYTES_MAX, Environment, FIRST_SEGMENT_BYTES_MAX, Options, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
};
use crate::segments::{Segment, Segments, Slot};
use crate::shared::Shared;
use crate::spares::{SPARE_SUFFIX, Spares};
use crate::view::{Bounds, View};
use crate::writer::{Active, Carried, Writer, begin_segment, segment_name};

const LOCK_NAME: &str = "LOCK";
const SEGMENT_SUFFIX: &str = ".wal";

/// State of the log after recovery.
#[derive(Debug, Clone, Default)]
pub struct Recovered {
    /// Random id of this log, created with it and never changed.
    pub log_id: u64,
    /// First live entry.
    pub first_index: Option<u64>,
    /// Index and term of the last live entry.
    pub last: Option<(u64, u64)>,
    /// The last vote.
    pub vote: Option<Bytes>,
    /// The last committed position.
    pub committed: Option<(u64, Bytes)>,
    /// The purge position: entries up to this index are gone.
    pub purged: Option<(u64, Bytes)>,
    pub statistics: Statistics,
}

/// Counts and repairs of a recovery.
#[derive(Debug, Clone, Default)]
pub struct Statistics {
    /// Number of segments.
    pub segments: usize,
    /// Batches replayed.
    pub batches: u64,
    /// Records replayed.
    pub records: u64,
    /// The torn batch at the end that was dropped. It had not been acknowledged.
    pub torn_tail: Option<TornTail>,
    /// True if a crash interrupted a rotation, which recovery then undid.
    pub rotation_taken_back: bool,
}

/// A batch that a crash tore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub segment: PathBuf,
    /// Offset of the batch in the file, in bytes.
    pub offset: u64,
    /// Length of the batch in bytes, as far as its header is readable.
    pub bytes: u64,
}

pub(crate) struct Opened {
    pub(crate) writer: Writer,
    pub(crate) recovered: Recovered,
    pub(crate) lock: Box<dyn Send + Sync>,
}

/// Opens the directory. Returns the writer, positioned at the end of the log, and the recovered state.
pub(crate) fn open(options: &Options, environment: Environment) -> Result<Opened, OpenError> {
    let Options { dir, segment_bytes, recycled_max } = options;
    if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(segment_bytes) || segment_bytes % BLOCK_BYTES as u64 != 0 {
        return Err(OpenError::SegmentBytes { segment_bytes: *segment_bytes });
    }
    let disk = environment.disk.clone();
    disk.create_dir_all(dir).map_err(io_error("create", dir))?;
    let lock_path = dir.join(LOCK_NAME);
    let lock = disk.lock(&lock_path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => OpenError::Locked { dir: dir.clone() },
        _ => io_error("lock", &lock_path)(error),
    })?;
    // An earlier process may have ended before its renames were durable. A reused segment could then get its old name back.
    disk.sync_dir(dir).map_err(io_error("sync", dir))?;

    let found = find_segments(disk.as_ref(), dir)?;
    let mut replay = Replay::default();
    let end = replay.run(&found)?;
    if let Some(end) = &end {
        repair(disk.as_ref(), dir, &found, end, &mut replay.statistics)?;
    }

    let names = disk.list(dir).map_err(io_error("list", dir))?;
    let spares = Spares::open(disk.clone(), dir, &names, *segment_bytes, *recycled_max)
        .map_err(io_error("prepare spare segments in", dir))?;
    let (active, log_id, next_batch) = match end {
        Some(end) => {
            let segment = &found[end.segment];
            let header = segment.header.expect("recovery ends in a segment with a good header");
            let active = Active {
                file: segment.file.clone(),
                sequence: header.sequence,
                salt: header.salt(),
                bytes: header.segment_bytes,
                offset: end.scanned.offset,
            };
            (active, header.log_id, end.scanned.next_batch)
        }
        None => {
            let (active, segment, log_id) =
                create(disk.as_ref(), dir, &spares, *segment_bytes).map_err(io_error("create a log in", dir))?;
            replay.segments.push(segment);
            (active, log_id, 1)
        }
    };

    let recovered = replay.recovered(log_id)?;
    let Bounds { first, next, pristine } = replay.bounds;
    remove_left_over(disk.as_ref(), dir, &replay.left_over);
    // A segment without a batch does not repeat vote and positions yet, so the segments before it are still needed.
    if active.offset > BLOCK_BYTES as u64 {
        spares.retire(replay.segments.purge(first));
    }
    let shared = Arc::new(Shared::new(View::recovered(first, next, pristine), replay.segments));
    let writer = Writer {
        shared,
        disk,
        spares: Arc::new(spares),
        dir: dir.clone(),
        log_id,
        active,
        next_batch,
        batch_bytes_max: BATCH_BYTES_MAX.min((segment_bytes / 4) as usize),
        carried: replay.carried,
        bounds: replay.bounds,
        failure: environment.failure,
        buffer: BlockBuffer::default(),
        failed: false,
        waits_for_space: false,
    };
    Ok(Opened { writer, recovered, lock })
}

/// A segment file in the directory, with its decoded header.
struct Found {
    path: PathBuf,
    file: Arc<dyn File>,
    file_bytes: u64,
    length: Length,
    header_fact: Header,
    header: Option<SegmentHeader>,
}

/// End of the log, with the decision of the table.
struct LogEnd {
    segment: usize,
    decision: Decision,
    scanned: End,
}

fn find_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Found>, OpenError> {
    let mut names = disk.list(dir).map_err(io_error("list", dir))?;
    names.retain(|name| name.ends_with(SEGMENT_SUFFIX));
    names.sort();
    let mut found: Vec<Found> = Vec::with_capacity(names.len());
    for name in names {
        let path = dir.join(&name);
        let file = disk.open(&path).map_err(io_error("open", &path))?;
        let file_bytes = file.bytes().map_err(io_error("measure", &path))?;
        let mut block = vec![0; BLOCK_BYTES.min(file_bytes as usize)];
        file.read_exact_at(&mut block, 0).map_err(io_error("read", &path))?;
        let log_id = found.first().and_then(|first| first.header).map(|header| header.log_id);
        let (header_fact, header) = match SegmentHeader::decode(&block) {
            Err(HeaderError::Damaged) => (Header::Bad, None),
            Err(HeaderError::Version(_)) => (Header::OtherVersion, None),
            Ok(header) if log_id.is_some_and(|id| id != header.log_id) || segment_name(header.sequence) != name => {
                (Header::Foreign, None)
            }
            Ok(header) => (Header::Good, Some(header)),
        };
        let length = match header {
            Some(header) if file_bytes < header.segment_bytes => Length::Short,
            None if file_bytes < BLOCK_BYTES as u64 => Length::Short,
            _ => Length::Full,
        };
        found.push(Found { path, file, file_bytes, length, header_fact, header });
    }
    Ok(found)
}

/// State built by replaying the records.
struct Replay {
    bounds: Bounds,
    carried: Carried,
    /// Index in the found segments of the one that the log begins with.
    begins_at: usize,
    /// Entries below this index are in segments before that one, except those that a truncation deleted.
    absent_below: u64,
    segments: Segments,
    /// Segments that were purged but not removed.
    left_over: Vec<PathBuf>,
    statistics: Statistics,
}

impl Default for Replay {
    fn default() -> Replay {
        Replay {
            bounds: Bounds { first: 0, next: 0, pristine: true },
            carried: Carried::default(),
            begins_at: 0,
            absent_below: 0,
            segments: Segments::default(),
            left_over: Vec::new(),
            statistics: Statistics::default(),
        }
    }
}

impl Replay {
    fn run(&mut self, found: &[Found]) -> Result<Option<LogEnd>, OpenError> {
        let mut previous: Option<(u64, u64)> = None;
        for (number, segment) in found.iter().enumerate() {
            let Some(header) = segment.header.filter(|_| segment.length == Length::Full) else {
                return Err(self.reject(segment, found, number));
            };
            if previous.is_some_and(|expected| expected != (header.sequence, header.first_batch)) {
                self.start_at(segment, found, number)?;
            }
            let scanned = self.replay_segment(segment, &header, number == self.begins_at)?;
            let facts = Facts {
                length: segment.length,
                header: segment.header_fact,
                chain: Chain::Follows,
                stop: scanned.stop,
                later: scanned.later,
                following: following(&found[number + 1..]).map_err(io_error("read", &segment.path))?,
            };
            match decide(&facts) {
                Decision::Next => previous = Some((header.sequence + 1, scanned.next_batch)),
                Decision::Reject(damage) => return Err(damaged(segment, scanned.offset, damage)),
                decision => {
                    // Segments are removed only after a later one has a batch, which repeats vote and positions.
                    let is_alone = number == self.begins_at && header.sequence > 1;
                    let has_batch = scanned.next_batch > header.first_batch;
                    if self.bounds.first < self.absent_below || is_alone && !has_batch {
                        return Err(damaged(&found[self.begins_at], 0, Damage::MissingSegment));
                    }
                    return Ok(Some(LogEnd { segment: number, decision, scanned }));
                }
            }
        }
        Ok(None)
    }

    /// Restarts the replay at a segment that does not follow the ones before it, which are left over from a purge.
    fn start_at(&mut self, segment: &Found, found: &[Found], number: usize) -> Result<(), OpenError> {
        match decide(&unread(segment, found, number, Chain::Gap)) {
            Decision::StartHere => {}
            Decision::Reject(damage) => return Err(damaged(segment, 0, damage)),
            other => unreachable!("a segment behind a gap was accepted as {other:?}"),
        }
        let left_over = found[..number].iter().map(|found| found.path.clone()).collect();
        *self = Replay { begins_at: number, left_over, ..Replay::default() };
        Ok(())
    }

    /// Returns the error for a segment whose batches cannot be read.
    fn reject(&self, segment: &Found, found: &[Found], number: usize) -> OpenError {
        match decide(&unread(segment, found, number, Chain::Follows)) {
            Decision::Reject(damage) => damaged(segment, 0, damage),
            other => unreachable!("a segment without a readable header was accepted as {other:?}"),
        }
    }

    fn replay_segment(&mut self, found: &Found, header: &SegmentHeader, first: bool) -> Result<End, OpenError> {
        if first && header.next_index > 0 {
            self.absent_below = header.next_index;
            self.bounds = Bounds { first: 0, next: header.next_index, pristine: false };
        }
        let salt = header.salt();
        self.segments.push(Segment::new(
            header.sequence,
            found.path.clone(),
            found.file.clone(),
            found.file_bytes,
            record_seed(salt),
        ));
        let mut scanner = Scanner::new(found.file.clone(), header.segment_bytes, salt);
        let end = scanner.run(header, |offset, record| {
            self.record(offset, &record).map_err(|damage| Stopped::Damaged(offset, damage))
        });
        let end = end.map_err(|stopped| match stopped {
            Stopped::Io(error) => io_error("read", &found.path)(error),
            Stopped::Damaged(offset, damage) => damaged(found, offset, damage),
        })?;
        self.statistics.segments += 1;
        self.statistics.batches += end.next_batch - header.first_batch;
        Ok(end)
    }

    fn record(&mut self, offset: u64, record: &RawRecord<'_>) -> Result<(), Damage> {
        self.statistics.records += 1;
        let payload = || Bytes::copy_from_slice(record.payload);
        match RecordKind::of(record.kind).ok_or(Damage::UnknownRecord)? {
            RecordKind::Entry => {
                self.bounds.entry(record.index).map_err(|_| Damage::EntryOrder)?;
                let bytes = (RECORD_HEADER_BYTES + record.payload.len()) as u32;
                self.segments.entry(record.index, Slot { offset: offset as u32, bytes });
            }
            RecordKind::Vote => self.carried.vote = Some(payload()),
            RecordKind::Committed => self.carried.committed = Some((record.index, payload())),
            RecordKind::Truncate => {
                self.bounds.truncate(record.index.checked_sub(1)).map_err(|_| Damage::EntryOrder)?;
                self.absent_below = self.absent_below.min(record.index);
                self.segments.truncate(self.bounds.next);
            }
            RecordKind::Purge => {
                self.bounds.purge(record.index);
                if self.carried.purged.as_ref().is_none_or(|(purged, _)| *purged <= record.index) {
                    self.carried.purged = Some((record.index, payload()));
                }
            }
            RecordKind::Seal => {}
        }
        Ok(())
    }

    fn recovered(&self, log_id: u64) -> Result<Recovered, OpenError> {
        let Bounds { first, next, .. } = self.bounds;
        let mut last = None;
        if first < next {
            let mut entries = Vec::new();
            if let Some(span) = self.segments.locate(next - 1, next, 0) {
                span.read(&mut entries).map_err(io_error("read the last entry in", Path::new("the log")))?;
            }
            last = entries.pop().map(|(index, term, _)| (index, term));
        }
        Ok(Recovered {
            log_id,
            first_index: (first < next).then_some(first),
            last,
            vote: self.carried.vote.clone(),
            committed: self.carried.committed.clone(),
            purged: self.carried.purged.clone(),
            statistics: self.statistics.clone(),
        })
    }
}

enum Stopped {
    Io(io::Error),
    Damaged(u64, Damage),
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Stopped {
        Stopped::Io(error)
    }
}

/// Facts about a segment before its batches are read.
fn unread(segment: &Found, found: &[Found], number: usize, chain: Chain) -> Facts {
    Facts {
        length: segment.length,
        header: segment.header_fact,
        chain,
        stop: table::Stop::Zero,
        later: table::Later::No,
        following: if number + 1 < found.len() { Following::Batches } else { Following::None },
    }
}

fn following(rest: &[Found]) -> io::Result<Following> {
    match rest {
        [] => Ok(Following::None),
        [only] => match only.header {
            Some(header) if only.length == Length::Full => {
                let empty = Scanner::new(only.file.clone(), header.segment_bytes, header.salt()).is_empty()?;
                Ok(if empty { Following::Empty } else { Following::Batches })
            }
            _ => Ok(Following::Batches),
        },
        _ => Ok(Following::Batches),
    }
}

/// Repairs the end of the log as the table decided.
fn repair(
    disk: &dyn Disk,
    dir: &Path,
    found: &[Found],
    end: &LogEnd,
    statistics: &mut Statistics,
) -> Result<(), OpenError> {
    let segment = &found[end.segment];
    if matches!(end.decision, Decision::EndAndUnrotate | Decision::CutAndUnrotate) {
        for empty in &found[end.segment + 1..] {
            let spare = dir.join(format!("old-taken-back{SPARE_SUFFIX}"));
            disk.rename(&empty.path, &spare).map_err(io_error("set aside", &empty.path))?;
        }
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        statistics.rotation_taken_back = true;
    }
    if matches!(end.decision, Decision::Cut | Decision::CutAndUnrotate) {
        let torn =
            TornTail { segment: segment.path.clone(), offset: end.scanned.offset, bytes: end.scanned.torn_bytes };
        tracing::warn!(
            segment = %torn.segment.display(), offset = torn.offset, bytes = torn.bytes,
            "dropped the invalid end of the log; this is normal after a crash, and loses no acknowledged write unless the disk is damaged"
        );
        let zeroes = BlockBuffer::zeroed(BLOCK_BYTES);
        segment.file.write_durable(zeroes.bytes(), torn.offset).map_err(io_error("write", &segment.path))?;
        statistics.torn_tail = Some(torn);
    }
    Ok(())
}

/// Removes segments that the purge position covers. They do no harm, so a failure is only logged.
fn remove_left_over(disk: &dyn Disk, dir: &Path, paths: &[PathBuf]) {
    if paths.is_empty() {
        return;
    }
    let removed = paths.iter().try_for_each(|path| disk.remove(path)).and_then(|()| disk.sync_dir(dir));
    if let Err(error) = removed {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove a purged log segment");
    }
}

/// Creates the first segment of a new log.
fn create(disk: &dyn Disk, dir: &Path, spares: &Spares, segment_bytes: u64) -> io::Result<(Active, Segment, u64)> {
    let log_id = disk.entropy();
    let spare = spares.make(segment_bytes.min(FIRST_SEGMENT_BYTES_MAX))?;
    let header = SegmentHeader {
        log_id,
        sequence: 1,
        segment_bytes: spare.bytes,
        first_batch: 1,
        next_index: 0,
        recycled: spare.recycled,
    };
    let (active, segment) = begin_segment(disk, dir, header, spare)?;
    Ok((active, segment, log_id))
}

fn damaged(found: &Found, offset: u64, damage: Damage) -> OpenError {
    OpenError::Damaged { segment: found.path.clone(), offset, damage }
}
