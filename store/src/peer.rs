//! Calls between members: opaque bytes as request and response. Consensus, forwarding and snapshots use [`Transport`] and do
//! not depend on gRPC; tests and the simulation have their own network.

#[cfg(not(simulation))]
mod grpc;
mod listener;
#[cfg(not(simulation))]
mod server;

use async_trait::async_trait;
use bytes::Bytes;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(simulation)]
pub(crate) use crate::simulation::rpc::GrpcTransport;
#[cfg(not(simulation))]
pub(crate) use grpc::GrpcTransport;
pub(crate) use listener::PeerListener;
#[cfg(not(simulation))]
pub(crate) use server::PeerService;

#[allow(unreachable_pub, clippy::all)]
pub(crate) mod proto {
    include!(concat!(env!("OUT_DIR"), "/raftsman.peer.v1.rs"));
}

/// Largest message between members, except responses to commands of clients: a snapshot chunk or [`crate::raft`]'s largest
/// append, and framing.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// Method of a call. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Method {
    /// Entries, or none as a heartbeat.
    Append = 1,
    /// Request for a vote.
    Vote = 2,
    /// Request for a pre-vote, which shows if an election could succeed, without starting one.
    PreVote = 3,
    /// Request to take over the leadership.
    TransferLeader = 4,
    /// Start, piece or end of a snapshot.
    Snapshot = 5,
    /// Commands of clients, for the leader to propose.
    Propose = 6,
    /// Request for the index that the caller must have applied before it serves a linearizable read.
    ReadIndex = 7,
    /// Renewals and remaining times of leases, which only the leader knows.
    Lease = 8,
    /// Returns the client URLs of the member.
    Describe = 9,
    /// Exchange of log ids, versions and log positions, before two members take part in consensus.
    Greet = 10,
    /// Returns the members of the cluster to one that wants to join. The caller does not know the ids of cluster and receiver.
    Members = 11,
    /// Requests a change of the members from the leader.
    ChangeMembers = 12,
    /// Hash of a part of the database, which the leader compares with its own.
    Compare = 20,
    /// Request of a member with a full disk, to find out which of the others are healthy.
    Space = 21,
}

impl Method {
    /// The method with this number.
    pub fn from_number(number: u32) -> Option<Self> {
        [
            Self::Append,
            Self::Vote,
            Self::PreVote,
            Self::TransferLeader,
            Self::Snapshot,
            Self::Propose,
            Self::ReadIndex,
            Self::Lease,
            Self::Describe,
            Self::Greet,
            Self::Members,
            Self::ChangeMembers,
            Self::Compare,
            Self::Space,
        ]
        .into_iter()
        .find(|method| *method as u32 == number)
    }
}

/// The member to call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Member id; 0 for whichever member has these URLs, for [`Method::Members`] only.
    pub id: u64,
    /// Its peer URLs, tried in order.
    pub urls: Vec<String>,
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:x} at {}", self.id, self.urls.join(", "))
    }
}

/// The start of the message with which a member rejects a call from another cluster.
pub(crate) const CLUSTER_MISMATCH: &str = "cluster ID mismatch";

/// A call without a response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// No connection could be made. The request was not sent.
    #[error("not connected: {0}")]
    NotConnected(String),
    /// The connection broke, or the cause is not known. The request may have been delivered.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No response in time. The request may have been delivered.
    #[error("no response in time")]
    Timeout,
    /// The member responded with an error.
    #[error("rejected: {0}")]
    Rejected(String),
}

/// The network between members, seen from one of them.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Calls `target` and waits for the response, at most `limit`.
    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError>;

    /// True if the member's machine reports within `limit` that nothing accepts connections there: its process has ended.
    async fn is_refused(&self, target: &Target, limit: Duration) -> bool;

    /// Sets the handler of calls to this member. gRPC has its own listener and ignores it.
    fn serve(&self, _member_id: u64, _handler: std::sync::Weak<dyn Handler>) {}

    /// Makes new connections for further calls. Calls under way end on the old ones.
    fn reconnect(&self) {}

    /// Sets the current members: creates their metrics, and forgets the URLs and metrics of all others. Open connections stay.
    fn retain_members(&self, _ids: &[u64]) {}
}

/// Handler of the calls of other members.
pub(crate) type SharedHandler = Arc<dyn Handler>;

/// Handles the calls that a member receives.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one call. The caller gets an error as [`CallError::Rejected`].
    async fn handle(&self, from: u64, method: Method, request: Bytes) -> Result<Bytes, String>;
}
