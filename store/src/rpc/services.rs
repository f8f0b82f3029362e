//! etcd's gRPC services, except the watch stream.

use futures::{Stream, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use store_client::{Error, Store};
use store_types::etcdserverpb as pb;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::headers::REQUIRE_LEADER;
use super::proto::{kv_server, lease_server, maintenance_server};
use super::status::{proposal_status, status, too_large};
use super::stream_end::{until, until_stopped};
use super::{range_stream, snapshot};
use crate::local_store::LocalStore;

/// Concurrent renewals of one stream. Each waits for a quorum, and etcd's client sends those of all its leases over one stream.
const STREAM_RENEWALS_MAX: usize = 128;

/// All services of one member.
#[derive(Clone)]
pub(super) struct Services {
    pub(super) store: Arc<LocalStore>,
    /// Cancelled when the member stops.
    pub(super) stop: CancellationToken,
}

pub(super) type GrpcResult<T> = Result<Response<T>, Status>;

/// Fails if a leader is required and there is none.
pub(super) fn check_leader(store: &LocalStore, is_required: bool) -> Result<(), Status> {
    if is_required && store.replica().term_and_leader().1 == 0 {
        return Err(status(Error::NO_LEADER));
    }
    Ok(())
}

/// True if the client requires a leader.
pub(super) fn requires_leader<T>(request: &Request<T>) -> bool {
    request.metadata().get(REQUIRE_LEADER).is_some_and(|value| value == "true")
}

#[tonic::async_trait]
impl kv_server::Kv for Services {
    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> GrpcResult<Self::RangeStreamStream> {
        let request = request.into_inner();
        range_stream::check(&request)?;
        let chunks = range_stream::chunks(Arc::clone(&self.store), request).await?;
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn range(&self, request: Request<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        self.store.range(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        self.store.put(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn delete_range(&self, request: Request<pb::DeleteRangeRequest>) -> GrpcResult<pb::DeleteRangeResponse> {
        self.store.delete_range(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        self.store.txn(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn compact(&self, request: Request<pb::CompactionRequest>) -> GrpcResult<pb::CompactionResponse> {
        self.store.compact(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }
}

#[tonic::async_trait]
impl lease_server::Lease for Services {
    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_grant(&self, request: Request<pb::LeaseGrantRequest>) -> GrpcResult<pb::LeaseGrantResponse> {
        self.store.lease_grant(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn lease_revoke(&self, request: Request<pb::LeaseRevokeRequest>) -> GrpcResult<pb::LeaseRevokeResponse> {
        self.store.lease_revoke(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> GrpcResult<Self::LeaseKeepAliveStream> {
        let lost = requires_leader(&request).then(|| self.store.replica().leadership().leader_lost());
        let store = Arc::clone(&self.store);
        let replies = request.into_inner().map(move |request| {
            let store = Arc::clone(&store);
            async move { store.lease_keep_alive(request.map_err(too_large)?).await.map_err(status) }
        });
        let replies = until_stopped(replies.buffered(STREAM_RENEWALS_MAX), &self.stop);
        Ok(Response::new(match lost {
            Some(lost) => until(replies, lost, Error::NO_LEADER),
            None => replies,
        }))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> GrpcResult<pb::LeaseTimeToLiveResponse> {
        self.store.lease_time_to_live(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn lease_leases(&self, request: Request<pb::LeaseLeasesRequest>) -> GrpcResult<pb::LeaseLeasesResponse> {
        self.store.lease_leases(request.into_inner()).await.map(Response::new).map_err(status)
    }
}

#[tonic::async_trait]
impl maintenance_server::Maintenance for Services {
    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(&self, _request: Request<pb::SnapshotRequest>) -> GrpcResult<Self::SnapshotStream> {
        let pieces = snapshot::pieces(&self.store).await?;
        Ok(Response::new(Box::pin(pieces)))
    }

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> GrpcResult<pb::AlarmResponse> {
        self.store.alarm(request.into_inner()).await.map(Response::new).map_err(proposal_status)
    }

    async fn move_leader(&self, request: Request<pb::MoveLeaderRequest>) -> GrpcResult<pb::MoveLeaderResponse> {
        self.store.replica().move_leader(request.into_inner().target_id).await.map_err(status)?;
        // etcd leaves the header out.
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn defragment(&self, _request: Request<pb::DefragmentRequest>) -> GrpcResult<pb::DefragmentResponse> {
        self.store.defragment().await.map(Response::new).map_err(status)
    }

    async fn hash(&self, _request: Request<pb::HashRequest>) -> GrpcResult<pb::HashResponse> {
        self.store.hash().await.map(Response::new).map_err(status)
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> GrpcResult<pb::HashKvResponse> {
        self.store.hash_kv(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> GrpcResult<pb::StatusResponse> {
        self.store.status(request.into_inner()).await.map(Response::new).map_err(status)
    }
}
