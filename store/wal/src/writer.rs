//! The log writer: takes all queued appends, writes them with one synchronous write, and runs their callbacks in order.
//!
//! One batch is in flight at a time, and durable blocks are never written again. Recovery relies on both: corrupt bytes
//! after the last valid batch were never acknowledged, and corrupt bytes before it are damage.
//!
//! Order of a rotation: write the header of the new segment, give the file its name, seal the old segment, write the
//! first batch of the new one. Each step is durable before the next. Every segment starts with vote, committed and
//! purge position, so any suffix of the segments is a complete log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::Record;
use crate::buffer::BlockBuffer;
use crate::disk::{Disk, File};
use crate::error::WriteFailure;
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK_BYTES, BatchEncoder, RECORD_HEADER_BYTES, RecordKind, SegmentHeader, record_seed,
};
use crate::options::Failure;
use crate::segments::{Segment, Slot};
use crate::shared::{Append, Shared};
use crate::spares::{Spare, Spares};
use crate::view::Bounds;

/// Time that the writer thread waits for disk space for a new segment, and the interval of its attempts. Waiting is
/// safe because nothing of the batch has been written.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(30);
const SPACE_POLL: Duration = Duration::from_millis(100);

/// Values repeated at the start of every segment.
#[derive(Debug, Default, Clone)]
pub(crate) struct Carried {
    pub(crate) purged: Option<(u64, Bytes)>,
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<(u64, Bytes)>,
}

/// The segment being written.
pub(crate) struct Active {
    pub(crate) file: Arc<dyn File>,
    pub(crate) sequence: u64,
    pub(crate) salt: u64,
    pub(crate) bytes: u64,
    /// Offset of the next batch.
    pub(crate) offset: u64,
}

pub(crate) struct Writer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) spares: Arc<Spares>,
    pub(crate) dir: PathBuf,
    pub(crate) log_id: u64,
    pub(crate) active: Active,
    pub(crate) next_batch: u64,
    /// [`crate::BATCH_BYTES_MAX`], or less if segments are small.
    pub(crate) batch_bytes_max: usize,
    pub(crate) carried: Carried,
    /// Bounds of the log after the last durable batch.
    pub(crate) bounds: Bounds,
    pub(crate) failure: Failure,
    pub(crate) buffer: BlockBuffer,
    pub(crate) failed: bool,
    /// True if the writer waits for space on a full disk instead of failing at once.
    pub(crate) waits_for_space: bool,
}

impl Writer {
    /// Writes queued appends until the log closes.
    pub(crate) fn run(mut self) {
        self.waits_for_space = true;
        while self.shared.wait_for_work() {
            while self.write_queued() {}
        }
        self.close();
    }

    /// Writes one batch. Returns false if nothing was queued.
    pub(crate) fn write_queued(&mut self) -> bool {
        let appends = self.shared.take_queued(self.batch_bytes_max);
        let Some(last) = appends.last().map(|append| append.number) else { return false };
        let written = if self.failed { Err(already_failed()) } else { self.write(&appends) };
        match written {
            Ok(()) => {
                self.shared.durable(last);
                for append in appends {
                    (append.done)(Ok(()));
                }
            }
            Err(error) => self.fail(appends, error),
        }
        true
    }

    /// Writes everything queued, then an empty batch. That marks a clean close: it proves that the batch before it was
    /// synced.
    pub(crate) fn close(&mut self) {
        while self.write_queued() {}
        if self.failed || self.is_fresh() || self.free_bytes() < BLOCK_BYTES as u64 {
            return;
        }
        BatchEncoder::new(&mut self.buffer, self.active.salt, self.next_batch, 0).finish();
        if let Err(error) = self.flush() {
            self.fail(Vec::new(), error);
        }
    }

    fn write(&mut self, appends: &[Append]) -> io::Result<()> {
        let mut body: usize = appends.iter().map(|append| append.bytes).sum();
        let mut carried = Vec::new();
        if self.is_fresh() || batch_bytes(body) > self.free_bytes() {
            carried = self.carried.records();
            body += carried.iter().map(Record::bytes).sum::<usize>();
        }
        if batch_bytes(body) > self.free_bytes() {
            self.rotate(batch_bytes(body))?;
        }

        let mut batch = BatchEncoder::new(&mut self.buffer, self.active.salt, self.next_batch, body);
        let mut places = Vec::new();
        for record in carried.iter().chain(appends.iter().flat_map(|append| &append.records)) {
            let (kind, index, term, payload) = record.parts();
            let at = batch.record(kind, index, term, payload);
            if kind == RecordKind::Entry {
                places.push(Slot {
                    offset: u32::try_from(self.active.offset as usize + at).expect("segments are at most 2 GiB"),
                    bytes: (RECORD_HEADER_BYTES + payload.len()) as u32,
                });
            }
        }
        batch.finish();
        self.flush()?;
        self.update_index(appends, &places);
        Ok(())
    }

    /// Updates index and bounds after the batch is on disk, and retires purged segments.
    fn update_index(&mut self, appends: &[Append], places: &[Slot]) {
        let mut places = places.iter();
        let mut segments = self.shared.segments.lock();
        let mut purged = false;
        for record in appends.iter().flat_map(|append| &append.records) {
            self.bounds.apply(record).expect("records are checked before they are queued");
            self.carried.note(record);
            match record {
                Record::Entry { index, .. } => {
                    segments.entry(*index, *places.next().expect("one place for each entry"));
                }
                Record::Truncate { .. } => segments.truncate(self.bounds.next),
                Record::Purge { .. } => purged = true,
                Record::Vote { .. } | Record::Committed { .. } => {}
            }
        }
        if purged {
            let retired = segments.purge(self.bounds.first);
            drop(segments);
            self.spares.retire(retired);
        }
    }

    /// Writes the buffer after the last batch.
    fn flush(&mut self) -> io::Result<()> {
        self.active.file.write_durable(self.buffer.bytes(), self.active.offset)?;
        self.active.offset += self.buffer.len() as u64;
        self.next_batch += 1;
        Ok(())
    }

    /// Bytes left for batches, without the block reserved for the seal.
    fn free_bytes(&self) -> u64 {
        (self.active.bytes - self.active.offset).saturating_sub(BLOCK_BYTES as u64)
    }

    /// True if the segment has no batch yet, so that the next one must begin with vote and positions.
    fn is_fresh(&self) -> bool {
        self.active.offset == BLOCK_BYTES as u64
    }

    /// Starts a new segment with space for `need` bytes.
    fn rotate(&mut self, need: u64) -> io::Result<()> {
        let spare = self.take_spare(need + 2 * BLOCK_BYTES as u64)?;
        let header = SegmentHeader {
            log_id: self.log_id,
            sequence: self.active.sequence + 1,
            segment_bytes: spare.bytes,
            // The seal of this segment is a batch too.
            first_batch: self.next_batch + 1,
            next_index: if self.bounds.pristine { 0 } else { self.bounds.next },
            recycled: spare.recycled,
        };
        let (active, segment) = begin_segment(self.disk.as_ref(), &self.dir, header, spare)?;
        let mut seal = BatchEncoder::new(&mut self.buffer, self.active.salt, self.next_batch, RECORD_HEADER_BYTES);
        seal.record(RecordKind::Seal, header.sequence, 0, &[]);
        seal.finish();
        self.flush()?;
        self.active = active;
        self.shared.segments.lock().push(segment);
        Ok(())
    }

    fn take_spare(&self, bytes: u64) -> io::Result<Spare> {
        let begun = Instant::now();
        loop {
            match self.spares.take(bytes) {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull
                        && self.waits_for_space
                        && begun.elapsed() < SPACE_WAIT_MAX =>
                {
                    std::thread::sleep(SPACE_POLL);
                }
                taken => return taken,
            }
        }
    }

    fn fail(&mut self, appends: Vec<Append>, error: io::Error) {
        let text = error.to_string();
        if !self.failed {
            self.failed = true;
            (self.failure)(&WriteFailure { dir: self.dir.clone(), source: error });
        }
        self.shared.fail(&text);
        for append in appends {
            (append.done)(Err(io::Error::other(text.clone())));
        }
    }
}

impl Carried {
    pub(crate) fn note(&mut self, record: &Record) {
        match record {
            Record::Vote { payload } => self.vote = Some(payload.clone()),
            Record::Committed { index, payload } => self.committed = Some((*index, payload.clone())),
            Record::Purge { upto, payload } => {
                if self.purged.as_ref().is_none_or(|(purged, _)| purged <= upto) {
                    self.purged = Some((*upto, payload.clone()));
                }
            }
            Record::Entry { .. } | Record::Truncate { .. } => {}
        }
    }

    fn records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        if let Some((upto, payload)) = self.purged.clone() {
            records.push(Record::Purge { upto, payload });
        }
        if let Some(payload) = self.vote.clone() {
            records.push(Record::Vote { payload });
        }
        if let Some((index, payload)) = self.committed.clone() {
            records.push(Record::Committed { index, payload });
        }
        records
    }
}

/// Turns a spare file into the segment that `header` describes: writes the header first, then renames the file.
pub(crate) fn begin_segment(
    disk: &dyn Disk,
    dir: &std::path::Path,
    header: SegmentHeader,
    spare: Spare,
) -> io::Result<(Active, Segment)> {
    let path = dir.join(segment_name(header.sequence));
    let mut block = BlockBuffer::default();
    block.reset(BLOCK_BYTES);
    block.put(&header.encode());
    spare.file.write_durable(block.bytes(), 0)?;
    disk.rename(&spare.path, &path)?;
    disk.sync_dir(dir)?;
    let salt = header.salt();
    let segment = Segment::new(header.sequence, path, Arc::clone(&spare.file), spare.bytes, record_seed(salt));
    let offset = BLOCK_BYTES as u64;
    Ok((Active { file: spare.file, sequence: header.sequence, salt, bytes: spare.bytes, offset }, segment))
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

fn batch_bytes(body: usize) -> u64 {
    (BATCH_HEADER_BYTES + body).next_multiple_of(BLOCK_BYTES) as u64
}

fn already_failed() -> io::Error {
    io::Error::other("the log failed earlier")
}
