//! History of one key in the index: its changes that are not compacted, oldest first, without the values.
//!
//! A mark with version 0 is a tombstone. Every other mark contains the create revision and version of the key, so the
//! times between two tombstones need no structure of their own.

use crate::revision::Revision;
use smallvec::SmallVec;

/// One change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub revision: Revision,
    /// Revision that created the key; 0 for a tombstone.
    pub create: i64,
    /// Number of changes since the key was created, from 1; 0 for a tombstone.
    pub version: i64,
    /// Lease of the key; 0 for none.
    pub lease: i64,
}

impl Mark {
    pub const fn tombstone(revision: Revision) -> Self {
        Self { revision, create: 0, version: 0, lease: 0 }
    }

    pub const fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// Returns the mark of a put at `revision`, given the newest earlier change of the key.
    pub fn put(newest: Option<&Mark>, revision: Revision, lease: i64) -> Self {
        match newest.filter(|mark| !mark.is_tombstone()) {
            Some(live) => Self { revision, create: live.create, version: live.version + 1, lease },
            None => Self { revision, create: revision.main, version: 1, lease },
        }
    }
}

/// The changes of one key that are not compacted, in ascending order. Most keys have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyHistory {
    marks: SmallVec<Mark, 1>,
}

impl KeyHistory {
    pub fn new(first: Mark) -> Self {
        Self { marks: SmallVec::from([first]) }
    }

    /// Appends a change; it must be newer than all others.
    pub fn push(&mut self, mark: Mark) {
        debug_assert!(self.newest().is_none_or(|newest| newest.revision < mark.revision));
        self.marks.push(mark);
    }

    /// Appends all changes of `newer`.
    pub(crate) fn append(&mut self, newer: Self) {
        newer.marks.into_iter().for_each(|mark| self.push(mark));
    }

    pub fn newest(&self) -> Option<&Mark> {
        self.marks.last()
    }

    pub fn live(&self) -> Option<&Mark> {
        self.newest().filter(|mark| !mark.is_tombstone())
    }

    /// Returns the change in effect at the end of revision `main`; `None` if the key did not exist then.
    pub fn at(&self, main: i64) -> Option<&Mark> {
        // Reads of the newest state are by far the most frequent.
        if self.newest().is_some_and(|newest| newest.revision.main <= main) {
            return self.live();
        }
        let after = self.marks.partition_point(|mark| mark.revision.main <= main);
        self.marks.get(after.checked_sub(1)?).filter(|mark| !mark.is_tombstone())
    }

    /// Removes changes that neither a read at `main` or later nor a watch from `main` on can see. Passes their
    /// revisions to `forgotten`, oldest first. Returns false if no change is left.
    ///
    /// Keeps the change in effect at `main`, and also a tombstone made exactly at `main`, because a watch may start
    /// there (etcd bugs 18089 and 19179).
    pub fn compact(&mut self, main: i64, mut forgotten: impl FnMut(Revision)) -> bool {
        let upto = self.marks.partition_point(|mark| mark.revision.main <= main);
        if let Some(last) = upto.checked_sub(1) {
            let mark = &self.marks[last];
            let drop = if mark.is_tombstone() && mark.revision.main < main { upto } else { last };
            if drop > 0 {
                self.marks.drain(..drop).for_each(|mark| forgotten(mark.revision));
                self.marks.shrink_to_fit();
            }
        }
        !self.marks.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A history with puts at revisions 2 and 3, a deletion at 5 and a put at 7.
    fn two_lives() -> KeyHistory {
        let mut history = KeyHistory::default();
        for main in [2, 3] {
            history.push(Mark::put(history.newest(), Revision::new(main, 0), 0));
        }
        history.push(Mark::tombstone(Revision::new(5, 0)));
        history.push(Mark::put(history.newest(), Revision::new(7, 0), 0));
        history
    }

    fn compacted(main: i64) -> (Vec<i64>, Vec<i64>) {
        let mut history = two_lives();
        let mut forgotten = Vec::new();
        history.compact(main, |revision| forgotten.push(revision.main));
        (forgotten, history.marks.iter().map(|mark| mark.revision.main).collect())
    }

    #[test]
    fn the_change_in_effect_is_found_at_every_revision() {
        let history = two_lives();
        let found: Vec<_> =
            (1..=8).map(|main| history.at(main).map(|mark| (mark.revision.main, mark.create, mark.version))).collect();
        let (first, second, third) = (Some((2, 2, 1)), Some((3, 2, 2)), Some((7, 7, 1)));
        assert_eq!(found, [None, first, second, second, None, None, third, third]);
    }

    #[test]
    fn compaction_keeps_the_change_in_effect_and_a_tombstone_at_its_revision() {
        assert_eq!(compacted(1), (vec![], vec![2, 3, 5, 7]));
        assert_eq!(compacted(2), (vec![], vec![2, 3, 5, 7]));
        assert_eq!(compacted(3), (vec![2], vec![3, 5, 7]));
        assert_eq!(compacted(4), (vec![2], vec![3, 5, 7]));
        assert_eq!(compacted(5), (vec![2, 3], vec![5, 7]));
        assert_eq!(compacted(6), (vec![2, 3, 5], vec![7]));
        assert_eq!(compacted(7), (vec![2, 3, 5], vec![7]));
        assert_eq!(compacted(8), (vec![2, 3, 5], vec![7]));
    }

    #[test]
    fn a_key_deleted_before_the_compacted_revision_is_removed() {
        let mut history = KeyHistory::default();
        history.push(Mark::put(None, Revision::new(2, 0), 0));
        history.push(Mark::tombstone(Revision::new(3, 0)));
        assert!(history.compact(3, |_| {}));
        assert!(!history.compact(4, |_| {}));
    }
}
