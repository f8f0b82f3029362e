//! Handles the requests that other members forward to the leader, see [`crate::raft::forward`].

use bytes::Bytes;
use store_client::Error;

use super::Replica;
use super::propose::response;
use crate::probe::{Bug, planted};
use crate::raft::codec;
use crate::raft::forward::{ForwardRequest, ForwardResponse, LeaseRequest, VERSION_WITH_ID, WireError};
use crate::raft::proposal::ProposalResponse;
use crate::raft::read_index::confirmed_index;
use crate::raft::records::VoteRecord;

impl Replica {
    /// Proposes commands of another member.
    pub(super) async fn handle_forwarded(&self, request: &Bytes) -> Result<Bytes, String> {
        let message: ForwardRequest = codec::decode_in(request).map_err(|error| error.to_string())?;
        if message.id.is_some_and(|id| !self.received.is_new(id)) && !planted(Bug::ProposeRepeatedMessage) {
            return Err("the message was received before; its first copy decides".into());
        }
        if self.state.is_suspended() || message.id.is_none() && !self.accepts_messages_without_id() {
            let outcomes = message.operations.iter().map(|_| Err(Error::NOT_LEADER.into())).collect();
            let reply: ForwardResponse = (0, outcomes);
            return Ok(codec::encode_in(self.state().cluster_version(), &reply));
        }
        let queued: Vec<_> =
            message.operations.into_iter().map(|operation| self.enqueue(operation, true, None)).collect();
        let (mut last, mut outcomes) = (0, Vec::with_capacity(queued.len()));
        for pending in queued {
            outcomes.push(match response(pending).await {
                ProposalResponse::Outcome(outcome, index) => {
                    last = last.max(index);
                    outcome.map_err(WireError::from)
                }
                ProposalResponse::NotProposed(_) => Err(Error::NOT_LEADER.into()),
            });
        }
        let reply: ForwardResponse = (last, outcomes);
        Ok(codec::encode_in(self.state().cluster_version(), &reply))
    }

    /// A follower that has not applied its log yet believes in an older cluster version, and sends no id. A copy of such a message
    /// would not be recognized, so the follower must try again later. The leader knows the version once it has applied its own log.
    fn accepts_messages_without_id(&self) -> bool {
        self.leadership.ready_term().is_some() && self.state.cluster_version() < VERSION_WITH_ID
    }

    /// An index that covers everything that is committed now. The request is the follower's vote, or empty in earlier releases.
    pub(super) async fn handle_read_index(&self, follower: u64, request: &Bytes) -> Result<Bytes, String> {
        if let Ok(vote) = codec::decode::<VoteRecord>(request)
            && let Some(index) = confirmed_index(&self.raft, follower, vote.into()).await
        {
            return Ok(codec::encode(&index));
        }
        let index = self.read_index().await.map_err(|error| error.message.into_owned())?;
        Ok(codec::encode(&index))
    }

    /// Handles a question about a lease.
    pub(super) async fn handle_lease(&self, request: &Bytes) -> Result<Bytes, String> {
        let question: LeaseRequest = codec::decode(request).map_err(|error| error.to_string())?;
        let reply: Result<Option<i64>, WireError> = self.lease_here(question).await.map_err(WireError::from);
        Ok(codec::encode(&reply))
    }
}
