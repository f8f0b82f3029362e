//! etcd's Cluster service: the members and their changes.
//!
//! A member that is added as a voter is a learner until it has caught up, unlike in etcd: the cluster does not need it for a
//! quorum before it has started.

use store_client::Store;
use store_types::etcdserverpb as pb;
use tonic::{Request, Response};

use super::proto::cluster_server;
use super::services::{GrpcResult, Services};
use super::status::status;
use crate::raft::MemberChange;

#[tonic::async_trait]
impl cluster_server::Cluster for Services {
    async fn member_add(&self, request: Request<pb::MemberAddRequest>) -> GrpcResult<pb::MemberAddResponse> {
        let pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner } = request.into_inner();
        // The member reports its name when it starts.
        let change = MemberChange::Add { name: String::new(), peer_urls, promote: !is_learner };
        let id = self.store.replica().change_members(change).await.map_err(status)?;
        let members = self.store.members().await;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: Some(self.store.header(0)), member, members }))
    }

    async fn member_remove(&self, request: Request<pb::MemberRemoveRequest>) -> GrpcResult<pb::MemberRemoveResponse> {
        let members = self.change(MemberChange::Remove { id: request.into_inner().id }).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: Some(self.store.header(0)), members }))
    }

    async fn member_update(&self, request: Request<pb::MemberUpdateRequest>) -> GrpcResult<pb::MemberUpdateResponse> {
        let pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls } = request.into_inner();
        let members = self.change(MemberChange::Update { id, peer_urls }).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: Some(self.store.header(0)), members }))
    }

    async fn member_list(&self, request: Request<pb::MemberListRequest>) -> GrpcResult<pb::MemberListResponse> {
        self.store.member_list(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        let members = self.change(MemberChange::Promote { id: request.into_inner().id }).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: Some(self.store.header(0)), members }))
    }
}

impl Services {
    /// Changes the members and returns all of them.
    async fn change(&self, change: MemberChange) -> Result<Vec<pb::Member>, tonic::Status> {
        self.store.replica().change_members(change).await.map_err(status)?;
        Ok(self.store.members().await)
    }
}
