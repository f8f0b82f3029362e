//! A memory store whose watches can be interrupted, as when a member of the cluster fails.

use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use store_client::{Error, MemoryStore, Result, Store, WatchEvent, WatchHandle};
use store_types::etcdserverpb as pb;
use tokio::sync::watch;

pub(crate) struct Flaky {
    inner: MemoryStore,
    /// Watches that were opened in an earlier generation end.
    generation: watch::Sender<u64>,
    /// The last event of the next watch that ends.
    last_event: Arc<Mutex<Option<WatchEvent>>>,
    reject_watches: AtomicBool,
    ranges: AtomicU64,
    is_slow: AtomicBool,
    is_paused: AtomicBool,
    fails_next_status: AtomicBool,
    etcd_version: Mutex<Option<&'static str>>,
}

impl Default for Flaky {
    fn default() -> Self {
        Self {
            inner: MemoryStore::new(),
            generation: watch::Sender::new(0),
            last_event: Arc::default(),
            reject_watches: AtomicBool::new(false),
            ranges: AtomicU64::new(0),
            is_paused: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
            fails_next_status: AtomicBool::new(false),
            etcd_version: Mutex::default(),
        }
    }
}

impl Flaky {
    pub(crate) fn cut_watches(&self) {
        self.generation.send_modify(|generation| *generation += 1);
    }

    /// Cancels the only watch as compacted, but keeps the history, as a member with a damaged database does.
    pub(crate) fn cancel_watch(&self, compact_revision: i64) {
        *self.last_event.lock() = Some(WatchEvent::Canceled { compact_revision, reason: Default::default() });
        self.cut_watches();
    }

    /// Makes new watches fail, or work again.
    pub(crate) fn reject_watches(&self, reject: bool) {
        self.reject_watches.store(reject, Ordering::SeqCst);
    }

    /// Makes ranges and watches fail as on a member with a full disk, or work again.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::SeqCst);
        self.cut_watches();
    }

    fn check_serving(&self) -> Result<()> {
        if self.is_paused.load(Ordering::SeqCst) { Err(Error::UNHEALTHY) } else { Ok(()) }
    }

    /// Ends the watches, and appears as a remote etcd of this version from now on.
    pub(crate) fn fail_over_to_etcd(&self, version: &'static str) {
        *self.etcd_version.lock() = Some(version);
        self.cut_watches();
    }

    pub(crate) fn fail_next_status(&self) {
        self.fails_next_status.store(true, Ordering::SeqCst);
    }

    /// Yields to other tasks during each range read and each grant of a lease.
    pub(crate) fn slow_down(&self) {
        self.is_slow.store(true, Ordering::SeqCst);
    }

    async fn delay(&self) {
        if self.is_slow.load(Ordering::SeqCst) {
            tokio::task::yield_now().await;
        }
    }

    /// Number of range reads so far.
    pub(crate) fn ranges(&self) -> u64 {
        self.ranges.load(Ordering::SeqCst)
    }
}

#[async_trait]
impl Store for Flaky {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        self.check_serving()?;
        self.ranges.fetch_add(1, Ordering::SeqCst);
        self.delay().await;
        self.inner.range(request).await
    }
    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        self.inner.put(request).await
    }
    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        self.inner.delete_range(request).await
    }
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        self.inner.txn(request).await
    }
    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        self.inner.compact(request).await
    }
    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
        self.check_serving()?;
        if self.reject_watches.load(Ordering::SeqCst) {
            return Err(Error::NO_LEADER);
        }
        let mut generation = self.generation.subscribe();
        generation.borrow_and_update();
        let handle = self.inner.watch(request).await?;
        let progress = handle.progress_requester();
        let cut = async move {
            let _ = generation.changed().await;
        };
        let last_event = Arc::clone(&self.last_event);
        let last = futures::stream::poll_fn(move |_| last_event.lock().take().into());
        Ok(WatchHandle::new(handle.take_until(Box::pin(cut)).chain(last), move || progress()))
    }
    async fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        self.delay().await;
        self.inner.lease_grant(request).await
    }
    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        self.inner.lease_revoke(request).await
    }
    async fn lease_keep_alive(&self, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse> {
        self.inner.lease_keep_alive(request).await
    }
    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse> {
        self.inner.lease_time_to_live(request).await
    }
    async fn lease_leases(&self, request: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse> {
        self.inner.lease_leases(request).await
    }
    async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        self.inner.member_list(request).await
    }
    async fn status(&self, request: pb::StatusRequest) -> Result<pb::StatusResponse> {
        if self.fails_next_status.swap(false, Ordering::SeqCst) {
            return Err(Error::TIMEOUT);
        }
        let status = self.inner.status(request).await?;
        let version = self.etcd_version.lock().map_or(status.version, str::to_owned);
        Ok(pb::StatusResponse { version, ..status })
    }
    fn is_remote(&self) -> bool {
        self.etcd_version.lock().is_some()
    }
}
