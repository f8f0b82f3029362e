//! Builds the index from the stored changes.
//!
//! They are stored in revision order, so inserting them one by one would miss the processor's caches at every level of the tree,
//! and leave a third of its nodes empty. They are sorted first instead, by a few bytes of their keys at a time: these are copied
//! beside each change, so that comparisons do not follow pointers. Several threads can each sort a range of revisions.

use super::Index;
use crate::history::{KeyHistory, Mark};
use std::ops::Range;
use std::vec;

/// Bytes of a key that are compared at a time.
const PART_BYTES: usize = size_of::<u64>();
/// Changes that are this few, or whose keys share this many bytes, are sorted by their whole keys. The latter limits the recursion.
const FEW_CHANGES: usize = 8;
const SHARED_BYTES_MAX: usize = 256;

type Entry = (Box<[u8]>, KeyHistory);

/// Collects changes in any order.
#[derive(Debug, Default)]
pub(crate) struct Loader {
    /// The keys of all changes, one after the other.
    keys: Vec<u8>,
    changes: Vec<Stored>,
}

/// The history of each key within one range of revisions, sorted by key.
#[derive(Debug)]
pub struct SortedHistories(Vec<Entry>);

#[derive(Debug)]
struct Stored {
    /// The part of the key that is being compared.
    part: u64,
    /// Position of the key in [`Loader::keys`].
    key: Range<usize>,
    mark: Mark,
}

impl Stored {
    fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        &keys[self.key.clone()]
    }
}

impl Loader {
    pub(crate) fn add(&mut self, key: &[u8], mark: Mark) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.changes.push(Stored { part: 0, key: start..self.keys.len(), mark });
    }

    /// Groups the changes by key. The keys are allocated in their order, so that neighbors in the index are neighbors in memory.
    pub(crate) fn sort(mut self) -> SortedHistories {
        sort(&mut self.changes, &self.keys, 0);
        let mut histories: Vec<Entry> = Vec::with_capacity(self.changes.len());
        for change in &self.changes {
            let key = change.key(&self.keys);
            match histories.last_mut() {
                Some((last, history)) if **last == *key => history.push(change.mark),
                _ => histories.push((key.into(), KeyHistory::new(change.mark))),
            }
        }
        SortedHistories(histories)
    }
}

impl Index {
    /// Builds the index from ranges of revisions, oldest first.
    pub(crate) fn load(ranges: Vec<SortedHistories>) -> Self {
        let mut merged: Vec<Entry> = Vec::with_capacity(ranges.iter().map(|rows| rows.0.len()).sum());
        let mut ranges: Vec<_> = ranges.into_iter().map(|rows| rows.0.into_iter()).collect();
        while let Some((key, history)) = take_first(&mut ranges) {
            match merged.last_mut() {
                Some((last, older)) if *last == key => older.append(history),
                _ => merged.push((key, history)),
            }
        }
        // Frees their memory before the tree is built.
        drop(ranges);
        Self { keys: merged.into_iter().collect() }
    }
}

/// Takes the lowest key from the oldest range that has it.
fn take_first(ranges: &mut [vec::IntoIter<Entry>]) -> Option<Entry> {
    let first_keys = ranges.iter().enumerate().filter_map(|(at, rest)| Some((&rest.as_slice().first()?.0, at)));
    let (_, at) = first_keys.min()?;
    ranges[at].next()
}

/// Sorts by key and revision. All keys have the same parts before `offset`.
fn sort(changes: &mut [Stored], keys: &[u8], offset: usize) {
    if changes.len() <= FEW_CHANGES || offset >= SHARED_BYTES_MAX || changes[0].key.len() <= offset {
        changes.sort_unstable_by_key(|change| (change.key(keys), change.mark.revision));
        return;
    }
    for change in changes.iter_mut() {
        change.part = part(change.key(keys), offset);
    }
    changes.sort_unstable_by_key(|change| change.part);
    for equal in changes.chunk_by_mut(|one, other| one.part == other.part) {
        sort(equal, keys, offset + PART_BYTES);
    }
}

/// The bytes of `key` from `offset` on, with zeroes after its end.
fn part(key: &[u8], offset: usize) -> u64 {
    let rest = key.get(offset..).unwrap_or_default();
    let padded = || std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(padded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revision::Revision;
    use bytes::Bytes;

    #[test]
    fn the_loaded_index_equals_the_one_that_the_puts_made() {
        // Keys that are prefixes of each other, differ only in zeroes at their end, or differ after the limit.
        let mut keys = Vec::new();
        for length in (1..=2 * PART_BYTES + 1).chain([SHARED_BYTES_MAX, SHARED_BYTES_MAX + PART_BYTES]) {
            for end in [&b""[..], b"\0", b"\0\0\0\0\0\0\0\0\0", b"\0a", b"z", b"\xff"] {
                keys.push(Bytes::from([&vec![b'k'; length], end].concat()));
            }
        }
        let many = 2 * FEW_CHANGES * keys.len();
        for (puts, ranges) in [(0, 1), (1, 3), (keys.len(), 1), (keys.len(), 2), (many, 1), (many, 3)] {
            let mut written = Index::default();
            let mut loaders: Vec<_> = std::iter::repeat_with(Loader::default).take(ranges).collect();
            for put in 0..puts {
                // A prime, so that all keys are visited out of order.
                let key = &keys[put * 37 % keys.len()];
                loaders[put * ranges / puts].add(key, written.put(key, Revision::new(put as i64 + 2, 0), 0).0);
            }
            assert_eq!(Index::load(loaders.into_iter().map(Loader::sort).collect()).keys, written.keys);
        }
    }
}
