//! Limits the threads that work on the same disk or volume. If it hangs, further pods get an error and keep no thread.

use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Pods do not wait for work that began longer ago than this. Their workers try again later.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The turns for one kind of work.
pub(super) struct Turns {
    threads_max: usize,
    /// The number of turns and the start of the latest, by name.
    taken: Mutex<BTreeMap<String, (usize, Instant)>>,
    ended: Condvar,
}

/// The right of a thread to work on a disk or volume. Unlike a file lock, it needs no access to the disk.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    name: &'a str,
}

impl Turns {
    pub(super) const fn new(threads_max: usize) -> Self {
        Self { threads_max, taken: Mutex::new(BTreeMap::new()), ended: Condvar::new() }
    }

    /// `None` if all turns for this name are taken and older than [`WAIT_MAX`].
    pub(super) fn take<'a>(&'a self, name: &'a str) -> Option<Turn<'a>> {
        let mut taken = self.taken.lock();
        while let Some((_, start)) = taken.get(name).filter(|(count, _)| *count >= self.threads_max) {
            let left = WAIT_MAX.checked_sub(start.elapsed())?;
            self.ended.wait_for(&mut taken, left);
        }
        let count = taken.get(name).map_or(0, |(count, _)| *count);
        taken.insert(name.to_owned(), (count + 1, Instant::now()));
        Some(Turn { turns: self, name })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut taken = self.turns.taken.lock();
        match taken.get_mut(self.name) {
            Some((count, _)) if *count > 1 => *count -= 1,
            _ => {
                taken.remove(self.name);
            }
        }
        self.turns.ended.notify_all();
    }
}
