//! Spare files for future segments: zeroed in advance, or recycled from purged segments.
//!
//! A background thread keeps one file ready and retires purged segments, so the writer waits neither for zeroing nor
//! for directory syncs. Segments are retired oldest first, each with its own directory sync. If one cannot be retired,
//! it stays in the directory and later ones are retired all the same; recovery accepts the gap after it.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::disk::{Disk, File};
use crate::segments::Segment;

/// Number of files prepared in advance. One is enough while the next is being zeroed.
const READY_MIN: usize = 1;

pub(crate) const SPARE_SUFFIX: &str = ".spare";
const UNFINISHED_SUFFIX: &str = ".new";

/// A file that will become a segment.
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
    pub(crate) bytes: u64,
    /// True if the file may hold bytes of an earlier use.
    pub(crate) recycled: bool,
}

/// The spare files of a log.
pub(crate) struct Spares {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    recycled_max: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    ready: Vec<Spare>,
    /// Purged segments to recycle or remove. At most as many as the log had segments.
    retired: VecDeque<Segment>,
    /// Segments that could not be retired. The next call of [`Spares::retire`] queues them again.
    left_over: Vec<Segment>,
    /// True while the background thread zeroes a file.
    making: bool,
    /// True after a failed preparation: the thread prepares no files, and [`Spares::take`] creates them itself.
    failing: bool,
    made: u64,
    stopping: bool,
}

impl Spares {
    /// Opens the spare files in `dir` and removes unfinished ones.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        names: &[String],
        segment_bytes: u64,
        recycled_max: usize,
    ) -> io::Result<Spares> {
        let mut state = State::default();
        for name in names {
            let path = dir.join(name);
            if name.ends_with(UNFINISHED_SUFFIX) {
                disk.remove(&path)?;
            } else if let Some(stem) = name.strip_suffix(SPARE_SUFFIX) {
                if let Some(number) = stem.strip_prefix("new-").and_then(|hex| u64::from_str_radix(hex, 16).ok()) {
                    state.made = state.made.max(number);
                }
                let file = disk.open(&path)?;
                if file.bytes()? == segment_bytes && state.ready.len() < recycled_max.max(READY_MIN) {
                    state.ready.push(Spare { path, file, bytes: segment_bytes, recycled: true });
                } else {
                    disk.remove(&path)?;
                }
            }
        }
        let state = Mutex::new(state);
        let dir = dir.to_owned();
        Ok(Spares { disk, dir, segment_bytes, recycled_max, state, changed: Condvar::new() })
    }

    /// Returns a file of at least `bytes`: a spare if one is ready, otherwise a new one.
    pub(crate) fn take(&self, bytes: u64) -> io::Result<Spare> {
        if bytes > self.segment_bytes {
            return self.make(bytes.next_multiple_of(crate::format::BLOCK_BYTES as u64));
        }
        let mut state = self.state.lock();
        loop {
            if let Some(spare) = state.ready.pop() {
                state.failing = false;
                self.changed.notify_all();
                return Ok(spare);
            }
            if !state.making {
                break;
            }
            self.changed.wait(&mut state);
        }
        drop(state);
        let spare = self.make(self.segment_bytes)?;
        // There is space again, so the thread can prepare the next file.
        self.state.lock().failing = false;
        self.changed.notify_all();
        Ok(spare)
    }

    /// Creates a zeroed file of exactly `bytes`.
    pub(crate) fn make(&self, bytes: u64) -> io::Result<Spare> {
        let number = {
            let mut state = self.state.lock();
            state.made += 1;
            state.made
        };
        let unfinished = self.dir.join(format!("new-{number:016x}{UNFINISHED_SUFFIX}"));
        let path = self.dir.join(format!("new-{number:016x}{SPARE_SUFFIX}"));
        let made = self.disk.create_zeroed(&unfinished, bytes);
        let file = made.and_then(|file| self.disk.rename(&unfinished, &path).map(|()| file)).inspect_err(|_| {
            // Remove the partial file, to free space on a full disk. If this fails, the next start removes it.
            let _ = self.disk.remove(&unfinished);
        })?;
        Ok(Spare { path, file, bytes, recycled: false })
    }

    /// Queues segments that are no longer part of the log, oldest first, to be recycled or removed.
    pub(crate) fn retire(&self, segments: Vec<Segment>) {
        if !segments.is_empty() {
            let mut state = self.state.lock();
            let left_over = std::mem::take(&mut state.left_over);
            state.retired.extend(left_over.into_iter().chain(segments));
            self.changed.notify_all();
        }
    }

    /// Recycles or removes one retired segment. Returns false if there is none.
    pub(crate) fn retire_one(&self) -> io::Result<bool> {
        let (segment, keep) = {
            let mut state = self.state.lock();
            let Some(segment) = state.retired.pop_front() else { return Ok(false) };
            let keep = segment.file_bytes == self.segment_bytes && state.ready.len() < self.recycled_max;
            (segment, keep)
        };
        let spare = self.dir.join(format!("old-{:016x}{SPARE_SUFFIX}", segment.sequence));
        let retired = if keep { self.disk.rename(&segment.path, &spare) } else { self.disk.remove(&segment.path) };
        if let Err(error) = retired {
            self.state.lock().left_over.push(segment);
            return Err(error);
        }
        self.disk.sync_dir(&self.dir)?;
        if keep {
            let spare = Spare { path: spare, file: segment.file, bytes: segment.file_bytes, recycled: true };
            self.state.lock().ready.push(spare);
        }
        Ok(true)
    }

    /// Prepares files and retires segments until [`Spares::stop`].
    pub(crate) fn run(&self) {
        loop {
            match self.retire_one() {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, dir = %self.dir.display(), "failed to remove a purged log segment");
                    continue;
                }
            }
            let mut state = self.state.lock();
            while !state.stopping && state.retired.is_empty() && (state.ready.len() >= READY_MIN || state.failing) {
                self.changed.wait(&mut state);
            }
            if state.stopping && state.retired.is_empty() {
                return;
            }
            if state.stopping || !state.retired.is_empty() {
                continue;
            }
            state.making = true;
            drop(state);
            let made = self.make(self.segment_bytes);
            let mut state = self.state.lock();
            state.making = false;
            match made {
                Ok(spare) => state.ready.push(spare),
                Err(error) => {
                    state.failing = true;
                    tracing::warn!(%error, dir = %self.dir.display(), "failed to prepare a log segment");
                }
            }
            self.changed.notify_all();
        }
    }

    /// Makes [`Spares::run`] return after it has handled all retired segments.
    pub(crate) fn stop(&self) {
        self.state.lock().stopping = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::disk::MemoryDisk;

    const SEGMENT_BYTES: u64 = 64 << 10;
    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Waits until `condition` is true. Returns false after the timeout.
    fn wait_for(spares: &Spares, condition: impl Fn(&State) -> bool) -> bool {
        let mut state = spares.state.lock();
        while !condition(&state) {
            if spares.changed.wait_for(&mut state, TIMEOUT).timed_out() {
                return condition(&state);
            }
        }
        true
    }

    #[test]
    fn files_are_prepared_again_when_the_disk_has_space_again() {
        let disk = MemoryDisk::new(1);
        disk.limit(0);
        let spares = Spares::open(Arc::new(disk.clone()), Path::new("/wal"), &[], SEGMENT_BYTES, 1).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| spares.run());
            let failed = wait_for(&spares, |state| state.failing);
            disk.limit(u64::MAX);
            let taken = spares.take(SEGMENT_BYTES);
            let prepared = wait_for(&spares, |state| !state.ready.is_empty());
            spares.stop();
            assert!(failed, "there was no failed preparation");
            assert!(taken.is_ok_and(|spare| !spare.recycled));
            assert!(prepared, "no further file was prepared");
        });
    }

    #[test]
    fn a_file_that_cannot_be_renamed_is_removed() {
        let disk = MemoryDisk::new(1);
        let spares = Spares::open(Arc::new(disk.clone()), Path::new("/wal"), &[], SEGMENT_BYTES, 1).unwrap();
        let before = disk.operations();
        spares.make(SEGMENT_BYTES).unwrap();
        // The rename is the last operation.
        let (operations, allocated) = (disk.operations() - before, disk.allocated());
        disk.inject(disk.operations() + operations, crate::disk::Fault::Error);
        assert!(spares.make(SEGMENT_BYTES).is_err());
        assert_eq!(disk.allocated(), allocated);
    }
}
