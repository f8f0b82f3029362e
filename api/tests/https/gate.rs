//! A store for tests that can delay writes of objects named `gated` and reads of `gated-read`. It counts reads of `counted`.

use async_trait::async_trait;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use store_client::{MemoryStore, Result, Store, WatchHandle};
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::request_op::Request;
use tokio::sync::watch;

pub(crate) struct Gate {
    store: MemoryStore,
    is_open: watch::Sender<bool>,
    reads: AtomicUsize,
    pub(crate) is_cut_off: AtomicBool,
    pub(crate) is_remote: AtomicBool,
}

impl Gate {
    pub(crate) fn open() -> Self {
        Self {
            store: MemoryStore::new(),
            is_open: watch::Sender::new(true),
            reads: AtomicUsize::new(0),
            is_cut_off: AtomicBool::new(false),
            is_remote: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.send_replace(is_open);
    }

    /// Number of requests that wait until the gate opens.
    pub(crate) fn waiting(&self) -> usize {
        self.is_open.receiver_count()
    }

    /// Number of reads of objects named `counted`.
    pub(crate) fn reads(&self) -> usize {
        self.reads.load(Ordering::SeqCst)
    }

    /// Waits until the gate is open if the transaction is for an object named `gated`, or removes one named `gated-removal`.
    async fn pass(&self, txn: &pb::TxnRequest) {
        let is_for = |suffix: &[u8]| txn.compare.iter().any(|one| one.key.ends_with(suffix));
        let removes = txn.success.iter().any(|one| matches!(one.request, Some(Request::RequestDeleteRange(_))));
        if is_for(b"/gated") || (removes && is_for(b"/gated-removal")) {
            self.wait_until_open().await;
        }
    }

    async fn wait_until_open(&self) {
        let _ = self.is_open.subscribe().wait_for(|is_open| *is_open).await;
    }
}

macro_rules! delegate {
    ($($name:ident($request:ident) -> $response:ty;)*) => {
        #[async_trait]
        impl Store for Gate {
            async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
                self.pass(&request).await;
                self.store.txn(request).await
            }

            async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
                if request.key.ends_with(b"/counted") {
                    self.reads.fetch_add(1, Ordering::SeqCst);
                }
                if request.key.ends_with(b"/gated-read") {
                    self.wait_until_open().await;
                }
                self.store.range(request).await
            }

            fn is_remote(&self) -> bool {
                self.is_remote.load(Ordering::SeqCst)
            }

            fn is_cut_off(&self) -> bool {
                self.is_cut_off.load(Ordering::SeqCst)
            }

            $(async fn $name(&self, request: pb::$request) -> Result<$response> {
                self.store.$name(request).await
            })*
        }
    };
}

delegate! {
    put(PutRequest) -> pb::PutResponse;
    delete_range(DeleteRangeRequest) -> pb::DeleteRangeResponse;
    compact(CompactionRequest) -> pb::CompactionResponse;
    watch(WatchCreateRequest) -> WatchHandle;
    lease_grant(LeaseGrantRequest) -> pb::LeaseGrantResponse;
    lease_revoke(LeaseRevokeRequest) -> pb::LeaseRevokeResponse;
    lease_keep_alive(LeaseKeepAliveRequest) -> pb::LeaseKeepAliveResponse;
    lease_time_to_live(LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse;
    lease_leases(LeaseLeasesRequest) -> pb::LeaseLeasesResponse;
    member_list(MemberListRequest) -> pb::MemberListResponse;
    status(StatusRequest) -> pb::StatusResponse;
}
