//! An in-memory store for tests and experiments: the state machine of the replicated store, without log and disk.
//!
//! Revisions, errors, leases and watches behave as in the replicated store, because both use [`store_mvcc`].

mod expiry;
mod state;
mod watch;

use crate::Store;
use crate::error::{Error, Result};
use crate::watch::WatchHandle;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use state::Shared;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use store_mvcc::check;
use store_types::command::{CommandResponse, Operation};
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::alarm_request::AlarmAction;
use store_types::etcdserverpb::request_op::Request;
use tokio::task::JoinSet;

/// Version in [`Store::status`]. Clients check it: this is the first etcd release with reliable progress requests.
const VERSION: &str = "3.5.13";

/// An in-memory store. Dropping it ends its watches.
#[derive(Debug)]
pub struct MemoryStore {
    shared: Arc<Shared>,
    /// The task that revokes expired leases. It starts with the first lease.
    expiry: Mutex<JoinSet<()>>,
    lost: Mutex<Option<LostResponse>>,
    unreadable: Mutex<Option<&'static str>>,
    delays_requests: AtomicBool,
}

/// A transaction whose caller must get [`Error::TIMEOUT`] instead of its response.
#[derive(Debug)]
struct LostResponse {
    prefix: Bytes,
    is_applied: bool,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// Creates an empty store at revision 1.
    pub fn new() -> Self {
        Self {
            shared: Arc::new(Shared::new()),
            expiry: Mutex::new(JoinSet::new()),
            lost: Mutex::default(),
            unreadable: Mutex::default(),
            delays_requests: AtomicBool::new(false),
        }
    }

    /// Makes the next transaction that would write a key with this prefix return [`Error::TIMEOUT`], as if its response
    /// was lost. The transaction is still applied if `is_applied` is true.
    pub fn lose_reply(&self, prefix: impl Into<Bytes>, is_applied: bool) {
        *self.lost.lock() = Some(LostResponse { prefix: prefix.into(), is_applied });
    }

    /// Makes ranges that begin with this prefix return [`Error::NO_LEADER`]. `None` ends that.
    pub fn fail_ranges(&self, prefix: Option<&'static str>) {
        *self.unreadable.lock() = prefix;
    }

    /// Makes all further ranges and transactions yield to other tasks, as those of a store with several members do.
    pub fn delay_requests(&self) {
        self.delays_requests.store(true, Ordering::Relaxed);
    }

    async fn delay(&self) {
        if self.delays_requests.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
    }

    /// If [`Self::lose_reply`] selected this transaction, returns whether to apply it.
    fn take_lost(&self, request: &pb::TxnRequest) -> Option<bool> {
        let mut lost = self.lost.lock();
        let prefix = &lost.as_ref()?.prefix;
        let writes = |operation: &pb::RequestOp| match &operation.request {
            Some(Request::RequestPut(put)) => put.key.starts_with(prefix),
            Some(Request::RequestDeleteRange(delete)) => delete.key.starts_with(prefix),
            _ => false,
        };
        let is_it = request.success.iter().any(writes);
        if is_it { lost.take().map(|lost| lost.is_applied) } else { None }
    }

    /// Raises or ends the NOSPACE alarm, with which writes that add data get [`Error::NO_SPACE`].
    pub fn set_full(&self, is_full: bool) {
        let action = if is_full { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let alarm = pb::AlarmType::Nospace as i32;
        let request = pb::AlarmRequest { action: action as i32, member_id: state::MEMBER_ID, alarm };
        self.shared.commit(Operation::Alarm(request)).expect("alarms are never rejected");
    }

    pub fn revision(&self) -> i64 {
        self.shared.state.lock().mvcc.revision()
    }

    fn end_leases_in_time(&self) {
        let mut expiry = self.expiry.lock();
        if expiry.is_empty() {
            expiry.spawn(expiry::run(Arc::downgrade(&self.shared)));
        }
    }
}

/// Commits an operation and returns the response of the matching type.
macro_rules! commit {
    ($store:expr, $kind:ident, $request:expr) => {
        match $store.shared.commit(Operation::$kind($request))? {
            CommandResponse::$kind(mut response) => {
                state::complete(&mut response.header);
                Ok(response)
            }
            other => Err(Error::new(crate::Code::Internal, format!("unexpected response {other:?}"))),
        }
    };
}

#[async_trait]
impl Store for MemoryStore {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        check::range(&request)?;
        if self.unreadable.lock().is_some_and(|prefix| request.key.starts_with(prefix.as_bytes())) {
            return Err(Error::NO_LEADER);
        }
        self.delay().await;
        self.shared.range(&request)
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        check::put(&request)?;
        limit_bytes(&request)?;
        commit!(self, Put, request)
    }

    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        check::delete_range(&request)?;
        commit!(self, DeleteRange, request)
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        check::txn(&request)?;
        limit_bytes(&request)?;
        self.delay().await;
        let lost = self.take_lost(&request);
        if lost == Some(false) {
            return Err(Error::TIMEOUT);
        }
        let applied = commit!(self, Txn, request);
        if lost.is_some() { Err(Error::TIMEOUT) } else { applied }
    }

    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        commit!(self, Compact, request)
    }

    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
        Ok(watch::open(&self.shared, request))
    }

    async fn lease_grant(&self, mut request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        if request.id == 0 {
            request.id = self.shared.state.lock().free_lease_id();
        }
        let granted = commit!(self, LeaseGrant, request)?;
        self.end_leases_in_time();
        Ok(granted)
    }

    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        commit!(self, LeaseRevoke, request)
    }

    async fn lease_keep_alive(&self, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse> {
        Ok(self.shared.keep_alive(request.id))
    }

    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse> {
        Ok(self.shared.time_to_live(&request))
    }

    async fn lease_leases(&self, _: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse> {
        Ok(self.shared.leases())
    }

    async fn member_list(&self, _: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        let member = pb::Member { id: state::MEMBER_ID, name: "memory".to_owned(), ..Default::default() };
        Ok(pb::MemberListResponse { header: self.shared.header(), members: vec![member] })
    }

    async fn status(&self, _: pb::StatusRequest) -> Result<pb::StatusResponse> {
        let bytes = self.shared.state.lock().row_bytes();
        Ok(pb::StatusResponse {
            header: self.shared.header(),
            version: VERSION.to_owned(),
            db_size: bytes,
            db_size_in_use: bytes,
            leader: state::MEMBER_ID,
            raft_term: state::TERM,
            ..Default::default()
        })
    }
}

fn limit_bytes(request: &impl Message) -> Result<()> {
    if request.encoded_len() > check::REQUEST_BYTES_MAX { Err(Error::REQUEST_TOO_LARGE) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
