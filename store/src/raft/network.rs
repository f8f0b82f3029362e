//! Sends openraft's messages over [`Transport`]. `codec` encodes them; a follower stores the bytes of an entry as it received
//! them.

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::checkpoints::Checkpoints;
use super::codec::{self, DecodeError};
use super::known_committed::KnownCommitted;
use super::log_store::LogStore;
use super::peers::Peers;
use super::processes::Candidate;
use super::records::{AppendHead, AppendMessage, EntryRecord, LogIdRecord, VoteRecord};
use super::snapshot::{self, SendError, Sent, Snapshot, SnapshotData};
use super::stall::StallCheck;
use super::types::{LogId, Node, SnapshotMeta, TypeConfig, Vote};
use crate::inputs::Inputs;
use crate::metrics::Metrics;
use crate::peer::{CallError, Method, Target, Transport};

/// Replication may wait longer than the timeout of a heartbeat: the response comes after the follower's sync.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Pause before a snapshot is sent again to a member that had responded; doubled with each failure.
const SNAPSHOT_PAUSE_MIN: Duration = Duration::from_secs(1);
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(60);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type Transfer = BoxFuture<'static, Result<Sent, SendError>>;

/// Creates the connections to members.
pub(crate) struct Network {
    pub(crate) member_id: u64,
    pub(crate) process_id: u64,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) log: LogStore,
    pub(crate) known_committed: KnownCommitted,
    pub(crate) peers: Peers,
    pub(crate) inputs: Inputs,
    pub(crate) stall: Arc<StallCheck>,
    pub(crate) metrics: Metrics,
}

/// Sends messages to one member.
pub(crate) struct Connection {
    member_id: u64,
    process_id: u64,
    target: Target,
    transport: Arc<dyn Transport>,
    checkpoints: Arc<Checkpoints>,
    log: LogStore,
    known_committed: KnownCommitted,
    peers: Peers,
    inputs: Inputs,
    stall: Arc<StallCheck>,
    metrics: Metrics,
    snapshot_pause: Duration,
    /// The snapshot that is being sent. openraft cancels its call whenever a leader without a quorum pauses (see `settings`), although
    /// the quorum may depend on this snapshot. The next call continues the transfer. The lock only makes the type `Sync`.
    transfer: Mutex<Option<Transfer>>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Node) -> Connection {
        Connection {
            member_id: self.member_id,
            process_id: self.process_id,
            target: Target { id: target, urls: node.peer_urls.clone() },
            transport: Arc::clone(&self.transport),
            checkpoints: Arc::clone(&self.checkpoints),
            log: self.log.clone(),
            known_committed: self.known_committed.clone(),
            peers: self.peers.clone(),
            inputs: self.inputs.clone(),
            stall: Arc::clone(&self.stall),
            metrics: self.metrics.clone(),
            snapshot_pause: Duration::ZERO,
            transfer: Mutex::default(),
        }
    }
}

impl Connection {
    async fn call(&self, action: RPCTypes, method: Method, request: Bytes, limit: Duration) -> RpcResult<Bytes> {
        // A stalled leader may still hand over its leadership.
        if method != Method::TransferLeader {
            // openraft retries other kinds of errors at once.
            self.stall.check(Instant::now()).map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))?;
        }
        let target = self.peers.current(&self.target);
        self.transport.call(&target, method, request, limit).await.map_err(|error| match error {
            CallError::NotConnected(_) | CallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            CallError::Timeout => {
                RPCError::Timeout(Timeout { action, id: self.member_id, target: self.target.id, timeout: limit })
            }
            CallError::Rejected(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }

    /// Sends a snapshot that covers `position`, or continues that of a cancelled call. Returns the receiver's vote.
    async fn send_snapshot(&mut self, vote: Vote, position: SnapshotMeta) -> Result<Vote, SendError> {
        let (is_resumed, wanted) = (self.transfer.get_mut().is_some(), position.last_log_id);
        if !is_resumed {
            self.transfer = Mutex::new(Some(self.begin_transfer(vote, position)));
        }
        let sent = self.transfer.get_mut().as_mut().expect("set above").await;
        self.transfer = Mutex::default();
        let sent = sent?;
        if !is_resumed {
            return Ok(sent.vote.into());
        }
        // After a success, openraft assumes that the receiver has the position of this call.
        if sent.covered < wanted {
            return Err(SendError::Superseded);
        }
        // It also takes the success as a confirmation of the leadership for reads. The response can be older than this call, so a
        // heartbeat must confirm it. The result is kept until then, so that a failed heartbeat does not repeat the transfer.
        self.transfer = Mutex::new(Some(Box::pin(std::future::ready(Ok(sent)))));
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let response = self.append_entries(heartbeat, RPCOption::new(APPEND_TIMEOUT_MIN)).await;
        let response = response.map_err(|error| SendError::NoReceiver(CallError::Unreachable(error.to_string())))?;
        self.transfer = Mutex::default();
        Ok(if let Err(AppendError::HigherVote(higher)) = response { higher } else { vote })
    }

    fn begin_transfer(&self, vote: Vote, position: SnapshotMeta) -> Transfer {
        let (transport, checkpoints) = (Arc::clone(&self.transport), Arc::clone(&self.checkpoints));
        let (target, pause, id) = (self.peers.current(&self.target), self.snapshot_pause, self.inputs.random());
        Box::pin(async move {
            tokio::time::sleep(pause).await;
            snapshot::send(&*transport, &target, id, VoteRecord::from(&vote), &checkpoints, &position).await
        })
    }

    async fn request_vote(
        &self,
        method: Method,
        request: &VoteRequest<TypeConfig>,
        limit: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let may_lead = self.known_committed.check(request.last_log_id);
        may_lead.map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let candidate = Candidate { process_id: self.process_id, peer_urls: self.peers.own_urls() };
        let message = codec::encode(&(VoteMessage::from(request), candidate));
        let reply = self.call(RPCTypes::Vote, method, message, limit).await?;
        Ok(codec::decode::<VoteReply>(&reply).map_err(malformed)?.into())
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if !request.entries.is_empty() && self.log.will_purge_after(request.prev_log_id) {
            // openraft purges no entry that it is sending. After this error it checks the log again, and sends a snapshot.
            return Err(RPCError::Network(NetworkError::new(&TooFarBehind(self.target.id))));
        }
        let message = encode_append(&request);
        let limit = match request.entries.is_empty() {
            true => option.hard_ttl(),
            // After a timeout openraft sends the same entries again, so a slow link must get enough time for them.
            false => option.hard_ttl().max(APPEND_TIMEOUT_MIN) + snapshot::transfer_time_max(message.len()),
        };
        let sent = Instant::now();
        let reply = self.call(RPCTypes::AppendEntries, Method::Append, message, limit).await?;
        if request.entries.is_empty() {
            let seconds = sent.elapsed().as_secs_f64();
            self.metrics.network().update_peer(self.target.id, |series| series.round_trip_seconds.observe(seconds));
        }
        let reply: AppendReply = codec::decode(&reply).map_err(malformed)?;
        reply.into_result(&request).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(Method::Vote, &request, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(Method::PreVote, &request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot.meta) => sent,
        };
        self.snapshot_pause = match &sent {
            // Cheap to try again, and openraft pauses too.
            Ok(_) | Err(SendError::NoReceiver(_)) => Duration::ZERO,
            Err(_) => (self.snapshot_pause * 2).clamp(SNAPSHOT_PAUSE_MIN, SNAPSHOT_PAUSE_MAX),
        };
        match sent {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            // openraft retries other kinds of errors at once.
            Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let message = TransferMessage {
            from: request.from_leader().into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        };
        let request = codec::encode(&message);
        let reply = self.call(RPCTypes::TransferLeader, Method::TransferLeader, request, option.hard_ttl()).await?;
        Ok(codec::decode::<TransferReply>(&reply).map_err(malformed)?.into())
    }
}

/// A live follower that is slower than the clients.
#[derive(Debug, thiserror::Error)]
#[error("member {0:x} is so far behind that it gets a snapshot")]
struct TooFarBehind(u64);

fn malformed(error: DecodeError) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

pub(super) fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
    let entries: Vec<EntryRecord> = request.entries.iter().map(EntryRecord::from).collect();
    let head = AppendHead {
        vote: (&request.vote).into(),
        previous: request.prev_log_id.map(Into::into),
        committed: request.leader_commit.map(Into::into),
        entries: entries.iter().map(|entry| (entry.id.term, entry.id.index, entry.payload.len() as u32)).collect(),
    };
    AppendMessage { head, entries }.encode()
}

/// Reads an append whose entries have versions up to `supported`.
pub(crate) fn decode_append(message: &Bytes, supported: u8) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let AppendMessage { head, entries } = AppendMessage::decode(message)?;
    Ok(AppendEntriesRequest {
        vote: head.vote.into(),
        prev_log_id: head.previous.map(Into::into),
        entries: entries.into_iter().map(|entry| entry.into_entry(supported)).collect::<Result<_, _>>()?,
        leader_commit: head.committed.map(Into::into),
    })
}

/// Response to an append.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// No release sends this. It keeps the numbers of the following variants.
    Partial(Option<LogIdRecord>),
    /// The follower lacks the entry before those of the request.
    Conflict,
    HigherVote(VoteRecord),
}

/// A response that no follower can give to the request.
#[derive(Debug, thiserror::Error)]
#[error("invalid response to an append: a partial success, or a conflict without a previous entry")]
struct UnexpectedReply;

impl From<&AppendResult<TypeConfig>> for AppendReply {
    fn from(result: &AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            // Without the hint, the leader finds the last common entry by a binary search.
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendReply {
    /// Adds the log positions, which only the request has.
    fn into_result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, UnexpectedReply> {
        match (self, request.prev_log_id) {
            (Self::Success, _) => Ok(Ok(request.last_log_id())),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote.into()))),
            (Self::Conflict, None) | (Self::Partial(_), _) => Err(UnexpectedReply),
        }
    }
}

/// Request for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct VoteMessage {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    /// True if the leader of the previous term has asked the candidate to take over.
    leadership_transfer: bool,
}

impl From<&VoteRequest<TypeConfig>> for VoteMessage {
    fn from(request: &VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: (&request.vote).into(),
            last: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteMessage {
    /// The last entry of the candidate's log.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.last.map(Into::into)
    }

    /// The request as a member with the vote `own` sees it.
    ///
    /// A transfer ends the lease only of the leader that began it. The message does not name that leader, but a successor campaigns in
    /// the next term, and a term has only one leader.
    pub(crate) fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let follows_previous_leader = own.is_committed() && self.vote.term.checked_sub(1) == Some(own.leader_id().term);
        VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last_log_id(),
            leadership_transfer_from: (self.leadership_transfer && follows_previous_leader).then_some(own),
        }
    }
}

/// Response to a request for a vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct VoteReply {
    vote: VoteRecord,
    granted: bool,
    last: Option<LogIdRecord>,
}

impl From<&VoteResponse<TypeConfig>> for VoteReply {
    fn from(response: &VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteReply> for VoteResponse<TypeConfig> {
    fn from(reply: VoteReply) -> Self {
        Self { vote: reply.vote.into(), vote_granted: reply.granted, last_log_id: reply.last.map(Into::into) }
    }
}

/// Request to take over.
#[derive(Serialize, Deserialize)]
pub(crate) struct TransferMessage {
    pub(super) from: VoteRecord,
    pub(super) to: u64,
    pub(super) last: Option<LogIdRecord>,
}

impl From<TransferMessage> for TransferLeaderRequest<TypeConfig> {
    fn from(message: TransferMessage) -> Self {
        Self::new(message.from.into(), message.to, message.last.map(Into::into))
    }
}

/// Response to a request to take over.
#[derive(Serialize, Deserialize)]
pub(crate) enum TransferReply {
    Accepted,
    VoteChanged { expected: VoteRecord, actual: VoteRecord },
    LogNotFlushed { expected: Option<LogIdRecord>, actual: Option<LogIdRecord> },
}

impl From<TransferLeaderResponse<TypeConfig>> for TransferReply {
    fn from(response: TransferLeaderResponse<TypeConfig>) -> Self {
        match response {
            Ok(()) => Self::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                Self::VoteChanged { expected: (&expected).into(), actual: (&actual).into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<TransferReply> for TransferLeaderResponse<TypeConfig> {
    fn from(reply: TransferReply) -> Self {
        match reply {
            TransferReply::Accepted => Ok(()),
            TransferReply::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            TransferReply::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_ends_the_lease_only_of_the_leader_that_began_it() {
        let leader = Vote::new_committed(3, 1);
        let authorized_by = |from: Option<Vote>, own: Vote| {
            let sent = VoteRequest { vote: Vote::new(4, 2), last_log_id: None, leadership_transfer_from: from };
            VoteMessage::from(&sent).into_request(own).leadership_transfer_from
        };
        assert_eq!(authorized_by(Some(leader), leader), Some(leader));
        assert_eq!(authorized_by(None, leader), None, "a regular election");
        assert_eq!(authorized_by(Some(leader), Vote::new_committed(2, 3)), None, "it follows an older leader");
        assert_eq!(authorized_by(Some(leader), Vote::new_committed(4, 3)), None, "it follows a newer leader");
        assert_eq!(authorized_by(Some(leader), Vote::new(3, 3)), None, "it follows no leader");
    }
}
