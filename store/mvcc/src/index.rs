//! Index of all keys in order, each with its [`KeyHistory`]. It alone determines which rows a read returns.

mod load;

pub(crate) use load::Loader;
pub use load::SortedHistories;

use crate::history::{KeyHistory, Mark};
use crate::revision::Revision;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;
use store_types::KeyRange;

#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    keys: BTreeMap<Box<[u8]>, KeyHistory>,
}

impl Index {
    /// Number of keys, including deleted ones that are not yet compacted.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn history(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.keys.get(key)
    }

    /// Returns the change of `key` in effect at revision `main`.
    pub(crate) fn at(&self, key: &[u8], main: i64) -> Option<&Mark> {
        self.keys.get(key)?.at(main)
    }

    /// Records a put. Returns its mark and the previous mark, if the key existed.
    pub(crate) fn put(&mut self, key: &Bytes, revision: Revision, lease: i64) -> (Mark, Option<Mark>) {
        if let Some(history) = self.keys.get_mut(key.as_ref()) {
            let previous = history.live().copied();
            let mark = Mark::put(previous.as_ref(), revision, lease);
            history.push(mark);
            return (mark, previous);
        }
        let mark = Mark::put(None, revision, lease);
        self.keys.insert(key.as_ref().into(), KeyHistory::new(mark));
        (mark, None)
    }

    /// Records a deletion. Returns the previous mark, or `None` if the key does not exist.
    pub(crate) fn delete(&mut self, key: &[u8], revision: Revision) -> Option<Mark> {
        let history = self.keys.get_mut(key)?;
        let live = history.live().copied()?;
        history.push(Mark::tombstone(revision));
        Some(live)
    }

    /// Returns the keys of `range` that exist at revision `main`, in order.
    pub(crate) fn live<'a>(
        &'a self,
        range: &KeyRange,
        main: i64,
    ) -> impl Iterator<Item = (&'a [u8], &'a Mark)> + use<'a> {
        self.histories(range, None).filter_map(move |(key, history)| Some((key, history.at(main)?)))
    }

    /// Returns the histories of `range` in key order, starting at `from` if given.
    pub(crate) fn histories<'a>(
        &'a self,
        range: &KeyRange,
        from: Option<&Bytes>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyHistory)> + use<'a> {
        let start = from.unwrap_or(range.start()).as_ref();
        let (one, many) = match range {
            KeyRange::One(key) => (from.is_none().then(|| self.keys.get_key_value(key.as_ref())).flatten(), None),
            KeyRange::From(_) => (None, Some((Bound::Included(start), Bound::Unbounded))),
            KeyRange::HalfOpen { end, .. } if start < end.as_ref() => {
                (None, Some((Bound::Included(start), Bound::Excluded(end.as_ref()))))
            }
            KeyRange::HalfOpen { .. } => (None, None),
        };
        let many = many.map(|bounds| self.keys.range::<[u8], _>(bounds));
        one.into_iter().chain(many.into_iter().flatten()).map(|(key, history)| (&**key, history))
    }

    /// Compacts at most `keys_max` histories, starting at `from`. Returns the next key, or `None` at the end.
    pub(crate) fn compact(
        &mut self,
        from: Bytes,
        main: i64,
        keys_max: usize,
        mut forgotten: impl FnMut(Revision),
    ) -> Option<Bytes> {
        let mut emptied = Vec::new();
        let mut rest = self.keys.range_mut::<[u8], _>((Bound::Included(from.as_ref()), Bound::Unbounded));
        for (key, history) in rest.by_ref().take(keys_max) {
            if !history.compact(main, &mut forgotten) {
                emptied.push(key.clone());
            }
        }
        let next = rest.next().map(|(key, _)| Bytes::copy_from_slice(key));
        for key in emptied {
            self.keys.remove(&key);
        }
        next
    }
}
