//! Read-only transactions that run in steps. Other commands may be applied between two steps, but all reads see one
//! revision.

use crate::apply::txn::{self, Path, PathIter};
use crate::error::{Error, Fatal};
use crate::history::Mark;
use crate::mvcc::Mvcc;
use crate::range::{FetchError, RangePlan, TXN_READ_BYTES_MAX};
use crate::revision::Revision;
use crate::values::Values;
use bytes::Bytes;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::request_op::Request;
use store_types::etcdserverpb::response_op::Response;
use store_types::{KeyRange, KeyValue};

/// Maximum number of keys examined in one step.
const STEP_KEYS_MAX: usize = 2_000;

/// Access to a state that other threads change while a transaction reads it.
pub trait Shared {
    type Values: Values;

    /// Runs `step` on the current state.
    fn step<T>(&self, step: impl FnOnce(&Mvcc) -> T) -> T;

    /// Returns access to the values. It must include all changes that an earlier step has seen.
    fn values(&self) -> Self::Values;
}

type ValuesError<S> = <<S as Shared>::Values as Values>::Error;

/// Runs a transaction without writes. The request must have passed [`crate::check::txn`] or [`crate::check::new_txn`].
///
/// # Errors
/// The outer error means that a value could not be read, the inner one that the transaction is rejected.
pub fn read_txn<S: Shared>(
    state: &S,
    request: &pb::TxnRequest,
) -> Result<Result<pb::TxnResponse, Error>, Fatal<ValuesError<S>>> {
    loop {
        let reader = Reader { state, at: state.step(Mvcc::revision) };
        match reader.txn(request) {
            Ok(response) => return Ok(Ok(response)),
            Err(Stop::Rejected(rejection)) => return Ok(Err(rejection)),
            Err(Stop::Fatal(fatal)) => return Err(fatal),
            // Start again at the current revision. If the request names a compacted revision, the next attempt rejects
            // it.
            Err(Stop::Compacted) => {}
        }
    }
}

/// Reader of the state at one revision.
struct Reader<'a, S> {
    state: &'a S,
    at: i64,
}

/// The marks of existing keys, and the key to continue at.
type Marks = (Vec<Mark>, Option<Bytes>);

/// Result of a part of the transaction.
type Part<T, S> = Result<T, Stop<ValuesError<S>>>;

enum Stop<E> {
    /// A compaction has removed the revision that the transaction reads.
    Compacted,
    Rejected(Error),
    Fatal(Fatal<E>),
}

impl<S: Shared> Reader<'_, S> {
    fn txn(&self, request: &pb::TxnRequest) -> Part<pb::TxnResponse, S> {
        self.state.step(|mvcc| mvcc.alarms().check_corrupt()).map_err(Stop::Rejected)?;
        let mut path = Path::new();
        txn::decide(request, &|compare| self.holds(compare), &mut path)?;
        let check = |operation: &Request| match operation {
            Request::RequestRange(range) if range.revision > self.at => Err(Error::FutureRevision),
            Request::RequestRange(range) => self.state.step(|mvcc| mvcc.check_revision(range.revision)),
            _ => Ok(()),
        };
        txn::check_path(request, &mut path.iter().copied(), &check).map_err(Stop::Rejected)?;
        let mut response = self.run(request, &mut path.iter().copied(), &mut 0)?;
        response.header = Some(pb::ResponseHeader { revision: self.at, ..Default::default() });
        Ok(response)
    }

    fn run(
        &self,
        request: &pb::TxnRequest,
        path: &mut PathIter<'_>,
        read_bytes: &mut usize,
    ) -> Part<pb::TxnResponse, S> {
        let succeeded = txn::next(path);
        let mut responses = Vec::new();
        for op in txn::branch(request, succeeded) {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => Some(Response::ResponseRange(self.range(range, read_bytes)?)),
                Some(Request::RequestTxn(nested)) => Some(Response::ResponseTxn(self.run(nested, path, read_bytes)?)),
                Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => None,
            };
            responses.push(pb::ResponseOp { response });
        }
        Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    /// True if the compare holds for every key in its range, or for a missing key if the range is empty.
    fn holds(&self, compare: &pb::Compare) -> Part<bool, S> {
        let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
        let (mut any, mut from) = (false, None);
        loop {
            let (marks, next) = self.marks(&range, from.as_ref())?;
            for mark in &marks {
                any = true;
                if !txn::holds_for(compare, mark, || self.value(mark.revision))? {
                    return Ok(false);
                }
            }
            match next {
                Some(_) => from = next,
                None => return Ok(any || txn::holds_without_keys(compare)),
            }
        }
    }

    /// Returns the marks of the next existing keys of a range, and the key to continue at.
    fn marks(&self, range: &KeyRange, from: Option<&Bytes>) -> Part<Marks, S> {
        self.state.step(|mvcc| {
            if self.at < mvcc.compacted_revision() {
                return Err(Stop::Compacted);
            }
            let mut histories = mvcc.index.histories(range, from);
            let marks = histories.by_ref().take(STEP_KEYS_MAX).filter_map(|(_, history)| history.at(self.at).copied());
            let marks = marks.collect();
            Ok((marks, histories.next().map(|(key, _)| Bytes::copy_from_slice(key))))
        })
    }

    fn value(&self, revision: Revision) -> Part<KeyValue, S> {
        let value = self.state.values().get(revision).map_err(|error| Stop::Fatal(Fatal::Values(error)))?;
        value.ok_or_else(|| self.missing(revision, self.at))
    }

    fn range(&self, request: &pb::RangeRequest, read_bytes: &mut usize) -> Part<pb::RangeResponse, S> {
        if *read_bytes > TXN_READ_BYTES_MAX {
            return Err(Stop::Rejected(Error::ReadsTooLarge));
        }
        let mut plan = RangePlan::new(request, self.at);
        // The revision was checked before, so an error means that it was compacted in the meantime.
        while !self.state.step(|mvcc| plan.choose(mvcc, STEP_KEYS_MAX)).map_err(|_| Stop::Compacted)? {}
        let at = plan.at();
        plan.fetch_counting(&self.state.values(), read_bytes).map_err(|error| match error {
            FetchError::Missing(revision) => self.missing(revision, at),
            FetchError::Values(error) => Stop::Fatal(Fatal::Values(error)),
        })
    }

    /// Returns the reason for a missing row that was in effect at revision `at`: compaction or data loss.
    fn missing(&self, revision: Revision, at: i64) -> Stop<ValuesError<S>> {
        match self.state.step(|mvcc| at < mvcc.compacted_revision()) {
            true => Stop::Compacted,
            false => Stop::Fatal(Fatal::Missing(revision)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use store_types::command::{Command, Operation};
    use store_types::etcdserverpb::compare::{CompareTarget, TargetUnion};

    /// A store that changes during the first steps of a transaction: after each, its key gets a new value and all older
    /// ones are compacted.
    struct Busy {
        mvcc: RefCell<Mvcc>,
        rows: RefCell<BTreeMap<Revision, Record>>,
        disturbances: RefCell<usize>,
    }

    impl Busy {
        fn put(&self) {
            let (mut mvcc, mut rows) = (self.mvcc.borrow_mut(), self.rows.borrow_mut());
            let value = (mvcc.revision() + 1).to_string();
            let request = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
            let command = Command { time_unix_ms: 0, operation: Operation::Put(request) };
            for change in mvcc.apply(&*rows, &command).expect("memory does not fail").changes {
                rows.insert(change.revision, Record::Put(change.kv().clone()));
            }
            let revision = mvcc.revision();
            let operation = Operation::Compact(pb::CompactionRequest { revision, physical: false });
            mvcc.apply(&*rows, &Command { time_unix_ms: 0, operation }).expect("memory does not fail");
            for revision in mvcc.sweep(usize::MAX).forgotten {
                rows.remove(&revision);
            }
        }
    }

    impl Shared for Busy {
        type Values = BTreeMap<Revision, Record>;

        fn step<T>(&self, step: impl FnOnce(&Mvcc) -> T) -> T {
            let result = step(&self.mvcc.borrow());
            let disturbed = self.disturbances.replace_with(|left| left.saturating_sub(1)) > 0;
            if disturbed {
                self.put();
            }
            result
        }

        fn values(&self) -> Self::Values {
            self.rows.borrow().clone()
        }
    }

    #[test]
    fn compares_and_reads_see_one_revision_during_writes_and_compactions() {
        for disturbances in 0..20 {
            let store = Busy { mvcc: RefCell::default(), rows: RefCell::default(), disturbances: RefCell::new(0) };
            store.put();
            store.disturbances.replace(disturbances);
            let read = || {
                let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
                pb::RequestOp { request: Some(Request::RequestRange(range)) }
            };
            let compare = pb::Compare {
                key: "k".into(),
                target: CompareTarget::Version as i32,
                target_union: Some(TargetUnion::Version(99)),
                ..Default::default()
            };
            let request = pb::TxnRequest { compare: vec![compare], success: Vec::new(), failure: vec![read(), read()] };
            let response = read_txn(&store, &request).expect("no value is missing").expect("the transaction is valid");
            let revision = response.header.expect("there is a header").revision;
            assert_eq!(response.responses.len(), 2);
            for response in response.responses {
                let Some(Response::ResponseRange(range)) = response.response else { panic!("another response") };
                assert_eq!(range.kvs[0].mod_revision, revision);
                assert_eq!(range.kvs[0].value, revision.to_string());
            }
        }
    }
}
