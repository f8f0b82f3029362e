//! Builds the index from the stored changes.
//!
//! They are stored in revision order, so inserting them one by one would miss the processor's caches at every level of the tree,
//! and leave a third of its nodes empty. They are sorted first instead, by a few bytes of their keys at a time: these are copied
//! beside each change, so that comparisons do not follow pointers.

use super::Index;
use crate::history::{KeyHistory, Mark};

/// Bytes of a key that are compared at a time.
const PART_BYTES: usize = size_of::<u64>();
/// Changes that are this few, or whose keys share this many bytes, are sorted by their whole keys. The latter limits the recursion.
const FEW_CHANGES: usize = 8;
const SHARED_BYTES_MAX: usize = 256;

/// Collects changes in any order.
#[derive(Debug, Default)]
pub(crate) struct Loader {
    changes: Vec<Stored>,
}

#[derive(Debug)]
struct Stored {
    /// The part of the key that is being compared.
    part: u64,
    key: Box<[u8]>,
    mark: Mark,
}

impl Loader {
    pub(crate) fn add(&mut self, key: &[u8], mark: Mark) {
        self.changes.push(Stored { part: 0, key: key.into(), mark });
    }

    pub(crate) fn finish(mut self) -> Index {
        sort(&mut self.changes, 0);
        let mut keys: Vec<(Box<[u8]>, KeyHistory)> = Vec::with_capacity(self.changes.len());
        for Stored { key, mark, .. } in self.changes {
            match keys.last_mut() {
                Some((last, history)) if *last == key => history.push(mark),
                _ => keys.push((key, KeyHistory::new(mark))),
            }
        }
        Index { keys: keys.into_iter().collect() }
    }
}

/// Sorts by key and revision. All keys have the same parts before `offset`.
fn sort(changes: &mut [Stored], offset: usize) {
    if changes.len() <= FEW_CHANGES || offset >= SHARED_BYTES_MAX || changes[0].key.len() <= offset {
        changes.sort_unstable_by(|one, other| (&one.key, one.mark.revision).cmp(&(&other.key, other.mark.revision)));
        return;
    }
    for change in changes.iter_mut() {
        change.part = part(&change.key, offset);
    }
    changes.sort_unstable_by_key(|change| change.part);
    for equal in changes.chunk_by_mut(|one, other| one.part == other.part) {
        sort(equal, offset + PART_BYTES);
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
        for puts in [0, keys.len(), 2 * FEW_CHANGES * keys.len()] {
            let (mut written, mut loader) = (Index::default(), Loader::default());
            for put in 0..puts {
                // A prime, so that all keys are visited out of order.
                let key = &keys[put * 37 % keys.len()];
                loader.add(key, written.put(key, Revision::new(put as i64 + 2, 0), 0).0);
            }
            assert_eq!(loader.finish().keys, written.keys);
        }
    }
}
