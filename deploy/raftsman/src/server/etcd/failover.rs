//! Sends all requests to one member of etcd, and changes to another one when it fails or loses its quorum.
//!
//! No request is repeated, because a write that has failed may have taken effect.

use super::cluster_key;
use crate::config::EtcdSettings;
use futures::future::select_ok;
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use std::time::Duration;
use store_client::remote::{RemoteOptions, RemoteStore};
use store_client::{Error, Result, Store, WatchHandle};
use store_types::etcdserverpb as pb;
use tokio_util::sync::CancellationToken;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than an election with etcd's default settings.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Failover {
    members: Vec<(String, RemoteStore)>,
    /// The index of the member in use. The token ends its requests and watches when it is replaced.
    current: Mutex<(usize, CancellationToken)>,
}

impl Failover {
    /// Waits until a member responds.
    pub(super) async fn connect(etcd: &EtcdSettings) -> anyhow::Result<Self> {
        let (tls, mut members) = (etcd.tls()?, Vec::new());
        for url in &etcd.urls {
            let options = RemoteOptions { endpoints: vec![url.clone()], tls: tls.clone() };
            members.push((url.clone(), RemoteStore::new(&options)?));
        }
        let failover = Self { members, current: Mutex::default() };
        failover.choose().await;
        Ok(failover)
    }

    /// Probes the member in use until the future is dropped.
    pub(super) async fn follow(&self) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let index = self.current.lock().0;
            if let Err(error) = self.probe(index).await {
                tracing::warn!(url = self.members[index].0, %error, "a member of etcd has failed; trying all members");
                self.choose().await;
            }
        }
    }

    async fn choose(&self) {
        let index = loop {
            match select_ok((0..self.members.len()).map(|index| Box::pin(self.probe(index).map_ok(move |_| index))))
                .await
            {
                Ok((index, _)) => break index,
                Err(error) => tracing::warn!(%error, "failed to read from any member of etcd; retrying"),
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        };
        let mut current = self.current.lock();
        if current.0 != index {
            std::mem::replace(&mut *current, (index, CancellationToken::new())).1.cancel();
        }
    }

    /// A linearizable read, which needs a quorum.
    async fn probe(&self, index: usize) -> Result<pb::RangeResponse> {
        let read = tokio::time::timeout(PROBE_TIMEOUT, self.members[index].1.range(cluster_key()));
        read.await.unwrap_or(Err(Error::TIMEOUT))
    }

    fn current(&self) -> (&RemoteStore, CancellationToken) {
        let (index, replaced) = self.current.lock().clone();
        (&self.members[index].1, replaced)
    }
}

macro_rules! forward {
    ($($method:ident($request:ident) -> $response:ident,)*) => {
        #[async_trait::async_trait]
        impl Store for Failover {
            $(async fn $method(&self, request: pb::$request) -> Result<pb::$response> {
                let (member, replaced) = self.current();
                replaced.run_until_cancelled(member.$method(request)).await.unwrap_or(Err(Error::TIMEOUT))
            })*

            async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
                let (member, replaced) = self.current();
                let watch = replaced.run_until_cancelled(member.watch(request)).await.unwrap_or(Err(Error::TIMEOUT))?;
                let progress = watch.progress_requester();
                Ok(WatchHandle::new(watch.take_until(replaced.cancelled_owned()), move || progress()))
            }
        }
    };
}

forward! {
    range(RangeRequest) -> RangeResponse,
    put(PutRequest) -> PutResponse,
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse,
    txn(TxnRequest) -> TxnResponse,
    compact(CompactionRequest) -> CompactionResponse,
    lease_grant(LeaseGrantRequest) -> LeaseGrantResponse,
    lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse,
    lease_keep_alive(LeaseKeepAliveRequest) -> LeaseKeepAliveResponse,
    lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
    lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse,
    member_list(MemberListRequest) -> MemberListResponse,
    status(StatusRequest) -> StatusResponse,
}
