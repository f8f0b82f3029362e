//! Requests to the store, in terms of etcd's API.

use crate::encryption::Reader;
use crate::envelope::read_cost_bytes;
use crate::error::StorageError;
use crate::resource_store::Companion;
use crate::store_lists::StoreList;
use crate::stored::Stored;
use bytes::Bytes;
use std::ops::Bound;
use std::sync::Arc;
use store_client::Store;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_types::etcdserverpb::request_op::Request;
use store_types::etcdserverpb::response_op::Response;
use store_types::{KeyRange, KeyValue};
use tracing::Instrument;

/// Page size when a whole range is read.
const PAGE_OBJECTS: i64 = 500;
/// The list of a client yields after this many [`read_cost_bytes`].
const TURN_BYTES: usize = 256 * 1024;

/// A range read at `revision` (0: the current one) with a `limit` (0: none).
pub(crate) fn range_request(range: KeyRange, limit: i64, revision: i64) -> pb::RangeRequest {
    let (key, range_end) = range.into_pair();
    pb::RangeRequest { key, range_end, limit, revision, ..Default::default() }
}

/// A watch that begins at revision `start`; 0 for new events only.
pub(crate) fn watch_request(range: KeyRange, start: i64, prev_kv: bool) -> pb::WatchCreateRequest {
    let (key, range_end) = range.into_pair();
    pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: start,
        progress_notify: true,
        prev_kv,
        ..Default::default()
    }
}

/// Reads all objects of a range at one revision, page by page. Returns the revision too.
///
/// A list for a client has `limits`: it takes turns for its pages, counts their memory and yields.
pub(crate) async fn list_all(
    store: &Arc<dyn Store>,
    reader: &Reader<'_>,
    range: &KeyRange,
    mut limits: Option<StoreList<'_>>,
) -> Result<(Vec<Arc<Stored>>, i64), StorageError> {
    let mut objects = Vec::new();
    let mut next = range.clone();
    let (mut revision, mut cost_bytes) = (0, 0);
    loop {
        let request = range_request(next.clone(), PAGE_OBJECTS, revision);
        let page = match &mut limits {
            Some(limits) => {
                let page = limits.read(Arc::clone(store), request).await?;
                limits.add(page.kvs.iter().map(|kv| kv.value.len()).sum())?;
                page
            }
            None => store.range(request).await?,
        };
        if revision == 0 {
            revision = header_revision(page.header.as_ref());
        }
        for kv in &page.kvs {
            cost_bytes += read_cost_bytes(&kv.value);
            if limits.is_some() && cost_bytes >= TURN_BYTES {
                cost_bytes = 0;
                tokio::task::yield_now().await;
            }
            objects.push(reader.read(kv)?);
        }
        match page.kvs.last() {
            Some(last) if page.more => next = after(&next, &last.key),
            _ => return Ok((objects, revision)),
        }
    }
}

/// The part of a range after a key.
pub(crate) fn after(range: &KeyRange, key: &[u8]) -> KeyRange {
    starting_at(range, successor(key))
}

/// The part of a range that begins with a key.
pub(crate) fn starting_at(range: &KeyRange, start: Bytes) -> KeyRange {
    match range {
        KeyRange::HalfOpen { end, .. } => KeyRange::HalfOpen { start, end: end.clone() },
        KeyRange::One(_) | KeyRange::From(_) => KeyRange::From(start),
    }
}

/// The smallest key greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

/// Result of a conditional write.
pub(crate) enum Conditional {
    /// The write succeeded at this revision.
    Done(i64),
    /// A key did not have the expected revision. Contains the current value of the first one, if any; for a create, only its key.
    Lost(Option<KeyValue>),
}

impl Conditional {
    /// Maps the revision of a successful write. The error is the value that was found instead.
    pub(crate) fn map<T>(self, done: impl FnOnce(i64) -> T) -> Result<T, Option<KeyValue>> {
        match self {
            Self::Done(revision) => Ok(done(revision)),
            Self::Lost(found) => Err(found),
        }
    }
}

/// Puts a value if the key's mod revision is `expected` (0: the key does not exist). The companions are written in the same
/// transaction, if they have their expected revisions too.
pub(crate) async fn put_if(
    store: &dyn Store,
    key: &Bytes,
    expected: i64,
    value: Bytes,
    lease: i64,
    companions: &mut [Companion],
) -> Result<Conditional, StorageError> {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    conditional(store, key, expected, Request::RequestPut(put), companions).await
}

/// Deletes a key if its mod revision is `expected`.
pub(crate) async fn delete_if(store: &dyn Store, key: &Bytes, expected: i64) -> Result<Conditional, StorageError> {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    conditional(store, key, expected, Request::RequestDeleteRange(delete), &mut []).await
}

async fn conditional(
    store: &dyn Store,
    key: &Bytes,
    expected: i64,
    write: Request,
    companions: &mut [Companion],
) -> Result<Conditional, StorageError> {
    let mut transaction = pb::TxnRequest {
        compare: vec![has_revision(key, expected)],
        success: vec![pb::RequestOp { request: Some(write) }],
        // All members run this read while they apply the log, and one entry can have hundreds of short creates for a large object.
        failure: vec![read(key, expected == 0)],
    };
    for companion in companions.iter() {
        let key = companion.key();
        transaction.compare.push(has_revision(key, companion.revision()));
        let put = pb::PutRequest { key: key.clone(), value: companion.value(), ..Default::default() };
        transaction.success.push(pb::RequestOp { request: Some(Request::RequestPut(put)) });
        transaction.failure.push(read(key, false));
    }
    let response = store.txn(transaction).instrument(tracing::debug_span!("store_call")).await?;
    if response.succeeded {
        let revision = header_revision(response.header.as_ref());
        companions.iter_mut().try_for_each(|companion| companion.set_written(revision))?;
        return Ok(Conditional::Done(revision));
    }
    let mut found = response.responses.into_iter().map(|each| match each.response {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    });
    let first = found.next().flatten();
    companions.iter_mut().zip(found).try_for_each(|(companion, found)| companion.set_found(found))?;
    Ok(Conditional::Lost(first))
}

fn has_revision(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

fn read(key: &Bytes, keys_only: bool) -> pb::RequestOp {
    let read = pb::RangeRequest { keys_only, ..range_request(KeyRange::One(key.clone()), 0, 0) };
    pb::RequestOp { request: Some(Request::RequestRange(read)) }
}

pub(crate) fn header_revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Converts a range to the bounds of an ordered map.
pub(crate) fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    match range {
        KeyRange::One(key) => (Bound::Included(key), Bound::Included(key)),
        KeyRange::HalfOpen { start, end } => (Bound::Included(start), Bound::Excluded(end)),
        KeyRange::From(start) => (Bound::Included(start), Bound::Unbounded),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_client::MemoryStore;

    #[tokio::test]
    async fn a_failed_create_does_not_read_the_existing_value() {
        let (store, key) = (MemoryStore::new(), Bytes::from_static(b"key"));
        let created = put_if(&store, &key, 0, "old".into(), 0, &mut []).await.unwrap();
        let Conditional::Done(revision) = created else { panic!("the key is new") };
        for (expected, value) in [(0, ""), (revision + 1, "old")] {
            let put = put_if(&store, &key, expected, "new".into(), 0, &mut []).await.unwrap();
            let Conditional::Lost(Some(found)) = put else { panic!("the key has another revision") };
            assert_eq!(found.value, value);
        }
    }
}
