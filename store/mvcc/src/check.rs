//! Validation of requests that needs no state. API servers call it before they propose a command.
//!
//! The order of the checks is that of etcd, so a request with several errors gets the same response.

use crate::error::Error;
use std::collections::HashSet;
use store_types::command::Operation;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::request_op::Request;

/// Default limit of operations or compares on one path through a transaction. More fail with [`Error::TooManyOps`].
pub const TXN_OPERATIONS_MAX: usize = 128;

/// Maximum number of operations and compares in all branches of a transaction. etcd has no such limit. Here an operation can
/// take eleven times more bytes in the log than in the request, and the search for keys that are written twice is quadratic.
const TXN_TOTAL_OPERATIONS_MAX: usize = 10_000;

/// Maximum encoded length of a write request. Larger ones are rejected before they are proposed.
pub const REQUEST_BYTES_MAX: usize = 1_536 * 1024;

/// Checks any operation. Members also call this when they apply it, so it must not depend on their settings.
pub fn operation(operation: &Operation) -> Result<(), Error> {
    match operation {
        Operation::Put(request) => put(request),
        Operation::DeleteRange(request) => delete_range(request),
        Operation::Txn(request) => txn_within(request, TXN_TOTAL_OPERATIONS_MAX),
        Operation::Compact(_)
        | Operation::LeaseGrant(_)
        | Operation::LeaseRevoke(_)
        | Operation::LeaseCheckpoint(_)
        | Operation::Noop
        | Operation::Alarm(_)
        | Operation::ClusterVersion(_) => Ok(()),
    }
}

/// Checks a range request.
pub fn range(request: &pb::RangeRequest) -> Result<(), Error> {
    require(&request.key)?;
    let order = pb::range_request::SortOrder::try_from(request.sort_order);
    let target = pb::range_request::SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() { Err(Error::InvalidSortOption) } else { Ok(()) }
}

pub fn put(request: &pb::PutRequest) -> Result<(), Error> {
    require(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Error> {
    require(&request.key)
}

/// Checks a transaction with everything nested in it: first each operation, then that no path writes a key twice.
pub fn txn(request: &pb::TxnRequest) -> Result<(), Error> {
    txn_within(request, TXN_OPERATIONS_MAX)
}

fn txn_within(request: &pb::TxnRequest, operations_max: usize) -> Result<(), Error> {
    shape(request, operations_max)?;
    // Kubernetes sends one operation per branch, which cannot write a key twice.
    for branch in [&request.success, &request.failure] {
        if branch.len() > 1 || matches!(branch.first(), Some(pb::RequestOp { request: Some(Request::RequestTxn(_)) })) {
            Writes::of(branch)?;
        }
    }
    Ok(())
}

/// Checks the size and each operation of a new transaction. [`operation`] does not have these limits, because it also checks log
/// entries of other members and earlier releases.
pub fn new_txn(request: &pb::TxnRequest, operations_max: usize) -> Result<(), Error> {
    if total_operations(request) > TXN_TOTAL_OPERATIONS_MAX {
        Err(Error::TooManyOps)
    } else {
        shape(request, operations_max)
    }
}

fn total_operations(request: &pb::TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + total_operations(nested),
        _ => 1,
    });
    request.compare.len() + operations.sum::<usize>()
}

fn require(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

fn shape(request: &pb::TxnRequest, operations_max: usize) -> Result<(), Error> {
    let operations = request.compare.len().max(request.success.len()).max(request.failure.len());
    let rest = operations_max.checked_sub(operations).ok_or(Error::TooManyOps)?;
    request.compare.iter().try_for_each(|compare| require(&compare.key))?;
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => shape(request, rest),
        None => Err(Error::KeyNotFound),
    })
}

/// Keys and ranges that a branch may write.
///
/// The two branches of a nested transaction may overlap, because only one of them runs; nothing else may. One rule is
/// stricter than etcd's: a put in one nested transaction also conflicts with a deletion of its key in a *later* one,
/// because both changes would have the same revision.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Writes<'a> {
    fn of(branch: &'a [pb::RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        for op in branch {
            if let Some(Request::RequestDeleteRange(request)) = &op.request {
                writes.deletes.push((&request.key, &request.range_end));
            }
        }
        for op in branch {
            if let Some(Request::RequestTxn(request)) = &op.request {
                let either = [Self::of(&request.success)?, Self::of(&request.failure)?];
                if either.iter().any(|nested| writes.collides(nested)) {
                    return Err(Error::DuplicateKey);
                }
                for nested in either {
                    writes.puts.extend(nested.puts);
                    writes.deletes.extend(nested.deletes);
                }
            }
        }
        for op in branch {
            if let Some(Request::RequestPut(request)) = &op.request
                && (writes.deleted(&request.key) || !writes.puts.insert(&request.key))
            {
                return Err(Error::DuplicateKey);
            }
        }
        Ok(writes)
    }

    fn collides(&self, other: &Self) -> bool {
        other.puts.iter().any(|key| self.puts.contains(key) || self.deleted(key))
            || self.puts.iter().any(|key| other.deleted(key))
    }

    fn deleted(&self, key: &[u8]) -> bool {
        self.deletes.iter().any(|(start, end)| match *end {
            [] => *start == key,
            [0] => *start <= key,
            end => *start <= key && key < end,
        })
    }
}

#[cfg(test)]
mod tests;
