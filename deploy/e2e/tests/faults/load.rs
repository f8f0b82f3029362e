//! Clients that write keys of their own once, delete most of them, and increment a shared counter.
//!
//! Every request is sent once. A client records the outcome: done, not done, or unknown.

use super::fault::MEMBERS;
use anyhow::{Context, Result, ensure};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use store_client::{RemoteStore, Store};
use store_types::etcdserverpb as pb;

pub(crate) const PREFIX: &str = "faults/";
pub(crate) const COUNTER: &str = "faults/counter";
/// Longer than the 7 s after which a member gives up by itself: a member repeats no command for a client that has left, so
/// that a shorter time would hide commands that are wrongly repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const PAUSE_BETWEEN_TURNS: Duration = Duration::from_millis(2);
/// A member that is down refuses connections at once.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);
const VALUE_BYTES: usize = 200;
/// One turn in this many also increments the counter.
const INCREMENT_EVERY: u64 = 5;
/// A key is deleted this many turns after it was written, except for one in [`KEEP_EVERY`].
const DELETE_AFTER_TURNS: u64 = 20;
const KEEP_EVERY: u64 = 16;

/// The promised outcome of one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// Done, at this revision.
    Done(i64),
    /// Rejected; it must never take effect.
    NotDone,
    Unknown,
}

/// Everything that one client was promised.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) puts: HashMap<String, Promise>,
    pub(crate) deletes: HashMap<String, Promise>,
    pub(crate) increments: Vec<Promise>,
}

/// Shared by clients and faults.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) stop: AtomicBool,
    /// Acknowledged writes, by the member that acknowledged them.
    pub(crate) acknowledged: [AtomicU64; MEMBERS],
    /// The highest number that an acknowledged increment wrote: no later read may find a lower one.
    counter: AtomicU64,
}

/// One client: it writes to one member and reads at another one, which must show every acknowledged write.
pub(crate) struct Client {
    pub(crate) name: String,
    pub(crate) member: usize,
    pub(crate) writer: RemoteStore,
    pub(crate) reader: RemoteStore,
}

pub(crate) fn value(key: &str) -> Vec<u8> {
    key.bytes().cycle().take(VALUE_BYTES).collect()
}

impl Client {
    /// Writes until `progress.stop` is set.
    ///
    /// # Errors
    /// A read did not show what had been acknowledged before, or a request was rejected as invalid.
    pub(crate) async fn run(self, progress: &Progress) -> Result<Record> {
        let mut record = Record::default();
        for turn in 0_u64.. {
            if progress.stop.load(Ordering::Relaxed) {
                break;
            }
            let key = self.key(turn);
            let request =
                pb::PutRequest { key: key.clone().into(), value: value(&key).into(), ..pb::PutRequest::default() };
            let put = self.promise(progress, async { Ok(self.writer.put(request).await?.header) }).await?;
            if let Promise::Done(revision) = put {
                self.check_read(&key, Some(revision)).await?;
            }
            record.puts.insert(key, put);
            if let Some(old) = turn.checked_sub(DELETE_AFTER_TURNS).filter(|old| old % KEEP_EVERY != 0) {
                let key = self.key(old);
                let request = pb::DeleteRangeRequest { key: key.clone().into(), ..pb::DeleteRangeRequest::default() };
                let delete =
                    self.promise(progress, async { Ok(self.writer.delete_range(request).await?.header) }).await?;
                // A put with unknown outcome may still happen after the delete.
                if matches!((record.puts.get(&key), delete), (Some(Promise::Done(_)), Promise::Done(_))) {
                    self.check_read(&key, None).await?;
                }
                record.deletes.insert(key, delete);
            }
            if turn % INCREMENT_EVERY == 0 {
                record.increments.extend(self.increment(progress).await?);
            }
            tokio::time::sleep(PAUSE_BETWEEN_TURNS).await;
        }
        Ok(record)
    }

    fn key(&self, turn: u64) -> String {
        format!("{PREFIX}{}/{turn}", self.name)
    }

    async fn promise(
        &self,
        progress: &Progress,
        request: impl Future<Output = store_client::Result<Option<pb::ResponseHeader>>>,
    ) -> Result<Promise> {
        let promise = match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
            Ok(Ok(header)) => {
                progress.acknowledged[self.member].fetch_add(1, Ordering::Relaxed);
                return Ok(Promise::Done(header.context("a response without a header")?.revision));
            }
            Ok(Err(error)) if error.outcome_unknown() => Promise::Unknown,
            Ok(Err(error)) if error.retryable() => Promise::NotDone,
            Ok(Err(error)) => return Err(error).context("a write was rejected"),
            Err(_) => Promise::Unknown,
        };
        tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        Ok(promise)
    }

    /// `None` if the read failed.
    async fn read(&self, key: &str) -> Option<pb::RangeResponse> {
        let request = pb::RangeRequest { key: key.to_owned().into(), ..pb::RangeRequest::default() };
        tokio::time::timeout(REQUEST_TIMEOUT, self.reader.range(request)).await.ok()?.ok()
    }

    /// Checks that a linearizable read finds the key at this revision, or does not find it.
    async fn check_read(&self, key: &str, revision: Option<i64>) -> Result<()> {
        let Some(response) = self.read(key).await else { return Ok(()) };
        let found = response.kvs.first().map(|kv| kv.mod_revision);
        ensure!(found == revision, "stale read of {key}: found revision {found:?}, acknowledged was {revision:?}");
        Ok(())
    }

    /// Reads the counter and writes the next number if the counter is unchanged. `None` if another client was faster.
    async fn increment(&self, progress: &Progress) -> Result<Option<Promise>> {
        let acknowledged = progress.counter.load(Ordering::Relaxed);
        let Some(response) = self.read(COUNTER).await else { return Ok(None) };
        let (revision, number) = match response.kvs.first() {
            Some(kv) => (kv.mod_revision, std::str::from_utf8(&kv.value)?.parse::<u64>()?),
            None => (0, 0),
        };
        ensure!(number >= acknowledged, "stale read of the counter: found {number}, acknowledged was {acknowledged}");
        let unchanged = pb::Compare {
            key: COUNTER.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            result: pb::compare::CompareResult::Equal.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
            ..pb::Compare::default()
        };
        let next = number + 1;
        let put = pb::PutRequest { key: COUNTER.into(), value: next.to_string().into(), ..pb::PutRequest::default() };
        let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let request = pb::TxnRequest { compare: vec![unchanged], success: vec![put], ..pb::TxnRequest::default() };
        let mut succeeded = true;
        let promise = self
            .promise(progress, async {
                let response = self.writer.txn(request).await?;
                succeeded = response.succeeded;
                Ok(response.header)
            })
            .await?;
        if succeeded && matches!(promise, Promise::Done(_)) {
            progress.counter.fetch_max(next, Ordering::Relaxed);
        }
        Ok(succeeded.then_some(promise))
    }
}
