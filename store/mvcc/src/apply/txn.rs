//! Applies transactions: evaluates the compares, chooses the branches, checks them, then runs them.
//!
//! All compares, including nested ones, see the state before the first change. Reads in the chosen branches see the
//! changes before them. Every member checks the whole path, including its reads: in etcd, members that skipped the
//! reads of other members' clients diverged (etcd bug 18667).

use super::write::Write;
use crate::error::{Error, Fatal};
use crate::history::Mark;
use crate::values::Values;
use smallvec::SmallVec;
use std::cmp::Ordering;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_types::etcdserverpb::request_op::Request;
use store_types::etcdserverpb::response_op::Response;
use store_types::{KeyRange, KeyValue};

/// Outcome of each transaction on the chosen path, outermost first, in the order of the operations. True if its
/// compares succeeded.
pub(crate) type Path = SmallVec<bool, 4>;

pub(crate) type PathIter<'p> = std::iter::Copied<std::slice::Iter<'p, bool>>;

/// Appends the outcome of every transaction on the chosen path to `path`. `holds` evaluates a compare.
pub(crate) fn decide<E>(
    request: &pb::TxnRequest,
    holds: &impl Fn(&pb::Compare) -> Result<bool, E>,
    path: &mut Path,
) -> Result<(), E> {
    let mut succeeded = true;
    for compare in &request.compare {
        if !holds(compare)? {
            succeeded = false;
            break;
        }
    }
    path.push(succeeded);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            decide(nested, holds, path)?;
        }
    }
    Ok(())
}

/// Runs `check` on every operation on the chosen path, except on the nested transactions themselves.
pub(crate) fn check_path(
    request: &pb::TxnRequest,
    path: &mut PathIter<'_>,
    check: &impl Fn(&Request) -> Result<(), Error>,
) -> Result<(), Error> {
    for op in branch(request, next(path)) {
        match &op.request {
            Some(Request::RequestTxn(nested)) => check_path(nested, path, check)?,
            Some(request) => check(request)?,
            None => {}
        }
    }
    Ok(())
}

impl<V: Values> Write<'_, V> {
    pub(super) fn txn(&mut self, request: &pb::TxnRequest) -> Result<Result<pb::TxnResponse, Error>, Fatal<V::Error>> {
        let mut path = Path::new();
        decide(request, &|compare| self.holds(compare), &mut path)?;
        // Like etcd, check all puts before all reads.
        let checked = check_path(request, &mut path.iter().copied(), &|operation| self.check_put(operation))
            .and_then(|()| check_path(request, &mut path.iter().copied(), &|operation| self.check_read(operation)));
        if let Err(rejection) = checked {
            return Ok(Err(rejection));
        }
        let mut response = self.run(request, &mut path.iter().copied())?;
        if self.has_skipped_range {
            return Ok(Err(Error::ReadsTooLarge));
        }
        response.header = self.header();
        Ok(Ok(response))
    }

    fn check_put(&self, request: &Request) -> Result<(), Error> {
        let Request::RequestPut(put) = request else { return Ok(()) };
        if (put.ignore_value || put.ignore_lease) && self.mvcc.live(&put.key).is_none() {
            return Err(Error::KeyNotFound);
        }
        if put.lease != 0 && !self.mvcc.leases.contains(put.lease) {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    fn check_read(&self, request: &Request) -> Result<(), Error> {
        let Request::RequestRange(range) = request else { return Ok(()) };
        self.mvcc.check_revision(range.revision)
    }

    fn run(&mut self, request: &pb::TxnRequest, path: &mut PathIter<'_>) -> Result<pb::TxnResponse, Fatal<V::Error>> {
        let succeeded = next(path);
        let operations = branch(request, succeeded);
        let mut responses = Vec::with_capacity(operations.len());
        for op in operations {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => self.range(range)?.map(Response::ResponseRange),
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.put(put)?)),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.delete_range(delete)?))
                }
                Some(Request::RequestTxn(nested)) => Some(Response::ResponseTxn(self.run(nested, path)?)),
                None => None,
            };
            responses.push(pb::ResponseOp { response });
        }
        // As in etcd, only the header of the outermost transaction contains the revision.
        Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    /// True if the compare holds for every key in its range, or for a missing key if the range is empty.
    fn holds(&self, compare: &pb::Compare) -> Result<bool, Fatal<V::Error>> {
        let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
        let mut any = false;
        for (_, mark) in self.mvcc.index.live(&range, i64::MAX) {
            any = true;
            if !holds_for(compare, mark, || self.value(mark.revision))? {
                return Ok(false);
            }
        }
        Ok(any || holds_without_keys(compare))
    }
}

/// True if the compare holds for one key.
pub(crate) fn holds_for<E>(
    compare: &pb::Compare,
    mark: &Mark,
    value: impl FnOnce() -> Result<KeyValue, E>,
) -> Result<bool, E> {
    let ordering = if compare.target == CompareTarget::Value as i32 {
        let wanted = match &compare.target_union {
            Some(TargetUnion::Value(value)) => value.as_ref(),
            _ => b"",
        };
        value()?.value.as_ref().cmp(wanted)
    } else {
        compare_mark(compare, mark)
    };
    Ok(outcome(compare, ordering))
}

/// True if the compare holds for a missing key. A value compare never does: the protocol has no value for "missing".
pub(crate) fn holds_without_keys(compare: &pb::Compare) -> bool {
    let absent = Mark::tombstone(Default::default());
    compare.target != CompareTarget::Value as i32 && outcome(compare, compare_mark(compare, &absent))
}

pub(crate) fn branch(request: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

pub(crate) fn next(path: &mut PathIter<'_>) -> bool {
    path.next().expect("decide noted one outcome for every transaction on the path")
}

/// Compares a field of the mark with the expected number. As in etcd, an expected value of the wrong kind counts as 0.
fn compare_mark(compare: &pb::Compare, mark: &Mark) -> Ordering {
    let wanted = &compare.target_union;
    let (actual, wanted) = match (CompareTarget::try_from(compare.target), wanted) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(wanted))) => (mark.version, *wanted),
        (Ok(CompareTarget::Version), _) => (mark.version, 0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(wanted))) => (mark.create, *wanted),
        (Ok(CompareTarget::Create), _) => (mark.create, 0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(wanted))) => (mark.revision.main, *wanted),
        (Ok(CompareTarget::Mod), _) => (mark.revision.main, 0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(wanted))) => (mark.lease, *wanted),
        (Ok(CompareTarget::Lease), _) => (mark.lease, 0),
        (Ok(CompareTarget::Value) | Err(_), _) => (0, 0),
    };
    actual.cmp(&wanted)
}

fn outcome(compare: &pb::Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
