//! Range reads in two phases: choose the rows from the index, then fetch their values without access to the index.
//!
//! Choosing can be split into steps. A read has a fixed revision, so other commands may be applied between the steps.
//! Only a compaction can remove rows of a plan, and both phases detect that.

use crate::error::Error;
use crate::history::Mark;
use crate::mvcc::Mvcc;
use crate::revision::Revision;
use crate::values::Values;
use bytes::Bytes;
use std::collections::VecDeque;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::range_request::{SortOrder, SortTarget};
use store_types::{KeyRange, KeyValue};

/// Memory of the rows that the ranges of one transaction have read, after which its further ranges are not run. Each range
/// can read the whole store, and all members run those of a transaction with writes, also again after a restart.
pub(crate) const TXN_READ_BYTES_MAX: usize = 256 << 20;

/// A range read in progress.
#[derive(Clone, Debug)]
pub struct RangePlan {
    keys: KeyRange,
    /// Key at which choosing continues.
    next: Option<Bytes>,
    /// Revision to read.
    at: i64,
    /// Revision of the store when the plan was created.
    revision: i64,
    /// Requested limit; 0 for none.
    limit: usize,
    /// Maximum number of rows to choose: one more than the limit, to detect further rows, or all if they must be sorted
    /// first.
    choose_max: usize,
    order: SortOrder,
    target: SortTarget,
    keys_only: bool,
    count_only: bool,
    create: (i64, i64),
    modified: (i64, i64),
    chosen: VecDeque<Chosen>,
    count: i64,
}

#[derive(Clone, Debug)]
struct Chosen {
    mark: Mark,
    /// Set only if the response is built without reading the value.
    key: Bytes,
}

/// Error of [`RangePlan::fetch`].
#[derive(Debug, thiserror::Error)]
pub enum FetchError<E> {
    /// The row of a chosen key is missing. Either it was compacted in the meantime, which [`Mvcc::check_revision`]
    /// reports, or the backend lost it.
    #[error("the value of revision {}.{} is missing from the backend", .0.main, .0.sub)]
    Missing(Revision),
    /// The backend failed.
    #[error("failed to read a value")]
    Values(#[source] E),
}

impl Mvcc {
    /// Checks that `revision` can be read. 0 and below stand for the current revision.
    pub fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.meta.revision {
            Err(Error::FutureRevision)
        } else if revision > 0 && revision < self.meta.compacted {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    /// Starts a read. The request must have passed [`crate::check::range`].
    pub fn plan_range(&self, request: &pb::RangeRequest) -> Result<RangePlan, Error> {
        self.check_revision(request.revision)?;
        Ok(RangePlan::new(request, self.meta.revision))
    }
}

impl RangePlan {
    pub(crate) fn new(request: &pb::RangeRequest, current: i64) -> Self {
        let order = request.sort_order();
        let target = request.sort_target();
        let create = (request.min_create_revision, request.max_create_revision);
        let modified = (request.min_mod_revision, request.max_mod_revision);
        let filtered = create != (0, 0) || modified != (0, 0);
        // Without a sort order and filters, etcd limits before it sorts. For reads in key order the result is the same.
        let limit_first =
            target == SortTarget::Key && order != SortOrder::Descend || order == SortOrder::None && !filtered;
        let limit = usize::try_from(request.limit).unwrap_or(0);
        Self {
            keys: KeyRange::new(request.key.clone(), request.range_end.clone()),
            next: None,
            at: if request.revision > 0 { request.revision } else { current },
            revision: current,
            limit,
            choose_max: if limit > 0 && limit_first { limit.saturating_add(1) } else { usize::MAX },
            order,
            target,
            keys_only: request.keys_only,
            count_only: request.count_only,
            create,
            modified,
            chosen: VecDeque::new(),
            count: 0,
        }
    }

    /// Revision to read.
    pub fn at(&self) -> i64 {
        self.at
    }

    /// Examines at most `keys_max` more keys. Returns true when all rows are chosen.
    pub fn choose(&mut self, mvcc: &Mvcc, keys_max: usize) -> Result<bool, Error> {
        if self.at < mvcc.meta.compacted {
            return Err(Error::Compacted);
        }
        let from = self.next.take();
        let with_key = self.keys_only && self.target != SortTarget::Value;
        let mut histories = mvcc.index.histories(&self.keys, from.as_ref());
        for (key, history) in histories.by_ref().take(keys_max.max(1)) {
            let Some(mark) = history.at(self.at) else { continue };
            self.count += 1;
            if !self.count_only && self.chosen.len() < self.choose_max && self.passes(mark) {
                self.chosen.push_back(Chosen {
                    mark: *mark,
                    key: if with_key { Bytes::copy_from_slice(key) } else { Bytes::new() },
                });
            }
        }
        self.next = histories.next().map(|(key, _)| Bytes::copy_from_slice(key));
        Ok(self.next.is_none())
    }

    /// Removes the rows above the limit. Returns true if there were any. Only for reads in key order whose choice is
    /// complete.
    pub fn keep_to_limit(&mut self) -> bool {
        let more = self.limit > 0 && self.chosen.len() > self.limit;
        if more {
            self.chosen.truncate(self.limit);
        }
        self.limit = 0;
        more
    }

    /// Splits off the first rows as a separate read. Only for reads in key order after [`Self::keep_to_limit`].
    pub fn split_first(&mut self, rows: usize) -> Self {
        let first = self.chosen.drain(..rows.min(self.chosen.len())).collect();
        Self { chosen: first, keys: self.keys.clone(), next: None, ..*self }
    }

    /// Number of chosen rows that are not split off.
    pub fn rows(&self) -> usize {
        self.chosen.len()
    }

    /// Number of keys in the range, regardless of the limit.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// Revision of the store when the read started.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Fetches the chosen rows and returns the response. Its header contains only the revision.
    pub fn fetch<V: Values>(self, values: &V) -> Result<pb::RangeResponse, FetchError<V::Error>> {
        self.fetch_counting(values, &mut 0)
    }

    /// Like [`Self::fetch`], and adds the memory of the rows to `read_bytes`, also of those that are only read to be sorted.
    pub(crate) fn fetch_counting<V: Values>(
        mut self,
        values: &V,
        read_bytes: &mut usize,
    ) -> Result<pb::RangeResponse, FetchError<V::Error>> {
        let by_value = self.target == SortTarget::Value;
        if !by_value {
            self.sort_chosen();
            self.chosen.truncate(self.limit_with_more());
        }
        let mut kvs: Vec<KeyValue> = Vec::new();
        if self.keys_only && !by_value {
            kvs.extend(self.chosen.iter().map(|chosen| key_without_value(chosen.key.clone(), &chosen.mark)));
        } else {
            let revisions: Vec<Revision> = self.chosen.iter().map(|chosen| chosen.mark.revision).collect();
            values.get_many(&revisions, &mut kvs).map_err(FetchError::Values)?;
            if let Some(missing) = revisions.get(kvs.len()) {
                return Err(FetchError::Missing(*missing));
            }
        }
        *read_bytes += kvs.iter().map(|kv| size_of::<KeyValue>() + kv.key.len() + kv.value.len()).sum::<usize>();
        if by_value {
            match self.order {
                SortOrder::None | SortOrder::Ascend => kvs.sort_by(|one, two| one.value.cmp(&two.value)),
                SortOrder::Descend => kvs.sort_by(|one, two| two.value.cmp(&one.value)),
            }
        }
        let more = self.limit > 0 && kvs.len() > self.limit;
        if more {
            kvs.truncate(self.limit);
        }
        if self.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let header = Some(pb::ResponseHeader { revision: self.revision, ..Default::default() });
        Ok(pb::RangeResponse { header, kvs, more, count: self.count })
    }

    fn limit_with_more(&self) -> usize {
        if self.limit > 0 { self.limit.saturating_add(1) } else { usize::MAX }
    }

    fn passes(&self, mark: &Mark) -> bool {
        let within =
            |(min, max): (i64, i64), revision: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        within(self.create, mark.create) && within(self.modified, mark.revision.main)
    }

    /// Sorts by fields of the marks. Rows are chosen in key order, and equal rows stay in that order.
    fn sort_chosen(&mut self) {
        let field = |mark: &Mark| match self.target {
            SortTarget::Version => mark.version,
            SortTarget::Create => mark.create,
            SortTarget::Mod => mark.revision.main,
            SortTarget::Key | SortTarget::Value => 0,
        };
        let rows = self.chosen.make_contiguous();
        match (self.target, self.order) {
            (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => {}
            (SortTarget::Key, SortOrder::Descend) => rows.reverse(),
            (_, SortOrder::None | SortOrder::Ascend) => rows.sort_by_key(|chosen| field(&chosen.mark)),
            (_, SortOrder::Descend) => {
                rows.sort_by_key(|chosen| std::cmp::Reverse(field(&chosen.mark)));
            }
        }
    }
}

fn key_without_value(key: Bytes, mark: &Mark) -> KeyValue {
    KeyValue {
        key,
        create_revision: mark.create,
        mod_revision: mark.revision.main,
        version: mark.version,
        value: Bytes::new(),
        lease: mark.lease,
    }
}
