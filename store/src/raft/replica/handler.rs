//! Dispatches the calls of other members.

use bytes::Bytes;
use openraft::raft::{AppendError, VoteRequest};
use std::time::{Duration, Instant};

use super::Replica;
use crate::peer::{Handler, Method};
use crate::probe::{Bug, planted};
use crate::raft::codec;
use crate::raft::network::{self, AppendReply, TransferMessage, TransferReply, VoteMessage, VoteReply};
use crate::raft::snapshot::Message;
use crate::raft::stall::Stalled;
use crate::raft::types::TypeConfig;

const PAUSED: &str = "this member is paused: its disk is almost full";
/// Delay before a paused member rejects entries, because the leader reads and sends them again after each rejection. Shorter than
/// the timeout of the call.
const REJECTION_DELAY: Duration = Duration::from_secs(1);

#[async_trait::async_trait]
impl Handler for Replica {
    async fn handle(&self, from: u64, method: Method, request: Bytes) -> Result<Bytes, String> {
        let request_bytes = request.len() as u64;
        let outcome = self.dispatch(from, method, request).await;
        self.metrics.network().update_peer(from, |series| {
            series.received_bytes.inc_by(request_bytes);
            series.sent_bytes.inc_by(outcome.as_ref().map_or(0, Bytes::len) as u64);
        });
        outcome
    }
}

impl Replica {
    async fn dispatch(&self, from: u64, method: Method, request: Bytes) -> Result<Bytes, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        if matches!(method, Method::Append | Method::Vote | Method::PreVote | Method::TransferLeader | Method::Snapshot)
        {
            self.bootstrap.check().await?;
        }
        match method {
            Method::Append => {
                let request = network::decode_append(&request, self.supported_version).map_err(|error| text(&error))?;
                self.known_committed.raise(request.leader_commit);
                if self.is_paused() {
                    if !request.entries.is_empty() {
                        tokio::time::sleep(REJECTION_DELAY).await;
                    }
                    return Err(PAUSED.into());
                }
                // openraft acknowledges a heartbeat without waiting for the disk, so the leader would count on this member.
                if request.entries.is_empty() && self.stall.check(Instant::now()) == Err(Stalled::Write) {
                    return Err(Stalled::Write.to_string());
                }
                let response = self.raft.append_entries(request).await.map_err(|error| text(&error))?;
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    self.leadership.contact().renew();
                }
                Ok(codec::encode(&AppendReply::from(&response)))
            }
            Method::Vote => {
                let request = self.vote_request(&request)?;
                let response = self.raft.vote(request).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&VoteReply::from(&response)))
            }
            Method::PreVote => {
                let request = self.vote_request(&request)?;
                let response = self.raft.pre_vote(request).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&VoteReply::from(&response)))
            }
            Method::TransferLeader if !self.may_campaign() => Err("this member is paused or suspended".into()),
            Method::TransferLeader => {
                let request: TransferMessage = codec::decode(&request).map_err(|error| text(&error))?;
                let response = self.raft.handle_transfer_leader(request.into()).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&TransferReply::from(response)))
            }
            // A snapshot under way may finish: that releases the space of the old database.
            Method::Snapshot if self.is_paused() && begins_snapshot(&request) => Err(PAUSED.into()),
            Method::Snapshot => {
                let reply = self.receiver.receive(&self.state, &self.raft, &request).await;
                if reply.is_ok() {
                    self.leadership.contact().renew();
                }
                reply
            }
            Method::Propose => self.handle_forwarded(&request).await,
            Method::ReadIndex if self.state.is_suspended() => Err("the database of this member is damaged".into()),
            Method::ReadIndex => self.handle_read_index(from, &request).await,
            Method::Lease => self.handle_lease(&request).await,
            Method::Describe => Ok(codec::encode(&self.client_urls)),
            Method::Compare => self.handle_compare(&request).await,
            Method::Space => self.handle_space(from, &request).await,
            Method::Members => Ok(codec::encode(&self.known_cluster())),
            Method::ChangeMembers => self.handle_change(&request).await,
            Method::Greet => self.bootstrap.handle_greeting(from, &request, self.acknowledged_by(from)),
        }
    }

    /// Reads a request for a vote. Fails if the candidate must not be elected.
    fn vote_request(&self, request: &Bytes) -> Result<VoteRequest<TypeConfig>, String> {
        let message: VoteMessage = codec::decode(request).map_err(|error| error.to_string())?;
        let mut request = message.into_request(self.leadership.vote());
        if planted(Bug::VoteForShorterLog) {
            request.last_log_id = self.log.last().max(request.last_log_id);
        }
        self.known_committed.check(request.last_log_id).map_err(|error| error.to_string())?;
        Ok(request)
    }
}

fn begins_snapshot(request: &[u8]) -> bool {
    matches!(codec::decode::<Message>(request), Ok(Message::Begin { .. }))
}
