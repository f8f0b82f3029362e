//! openraft's types for this store: one leader per term, members with 64-bit ids, and entries that contain a batch of client
//! commands.

use bytes::Bytes;
use openraft::alias;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::{Arc, OnceLock};
use store_client::Error;
use store_types::{Command, CommandResponse, Operation};

use super::codec;

/// The types that openraft works with here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Batch;
    type R = Outcomes;
    type NodeId = u64;
    type Node = Node;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers;
    type Payload = Payload;
    type Entry = openraft::Entry<alias::CommittedLeaderIdOf<Self>, Payload>;
    type AsyncRuntime = super::runtime::Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<Batch, Membership>;
pub(crate) type Membership = openraft::Membership<u64, Node>;
pub(crate) type ChangeMembers = openraft::impls::ChangeMembers<u64, Node>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// Outcome of one command.
pub(crate) type Outcome = Result<CommandResponse, Error>;

/// The outcomes of one entry, in the order of its commands.
#[derive(Debug)]
pub(crate) struct Outcomes {
    /// One for each command.
    pub(crate) outcomes: Vec<Outcome>,
}

/// Name and peer URLs of a member; part of the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    /// Name from the configuration.
    pub(crate) name: String,
    /// URLs at which the other members reach it.
    pub(crate) peer_urls: Vec<String>,
    /// Set if it was added to a running cluster. `records.rs` encodes it apart from the node.
    #[serde(skip)]
    pub(crate) joined: Option<Joined>,
}

/// State of a member that was added to a running cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Joined {
    /// Id of the only log with which it may take part in consensus; 0 until its first start.
    pub(crate) log_id: u64,
    /// True if it becomes a voter as soon as it has caught up.
    pub(crate) promote: bool,
}

impl Node {
    /// A member of the initial cluster.
    pub(crate) fn initial(name: String, peer_urls: Vec<String>) -> Self {
        Self { name, peer_urls, joined: None }
    }
}

/// The commands of one entry. The leader encodes them once; followers write the same bytes to their logs. Every member decodes
/// them when it applies the entry. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Batch {
    inner: Arc<Inner>,
}

struct Inner {
    encoded: Bytes,
    commands: OnceLock<Vec<Command>>,
}

impl Batch {
    /// Encodes the commands of a leader in the cluster version, or in the one that they raise it to.
    ///
    /// The commands themselves are dropped. Each is a slice of the buffer of a request, which has at least 8 KiB in gRPC, and
    /// the newest entries stay in memory. Decoded commands are slices of the entry.
    pub(crate) fn new(commands: Vec<Command>, cluster_version: u8) -> Self {
        let raised = commands.iter().filter_map(|command| match command.operation {
            Operation::ClusterVersion(version) => Some(version),
            _ => None,
        });
        let version = raised.fold(cluster_version, u8::max);
        Self::from_encoded(codec::encode_commands(&commands, version))
    }

    /// From the log or from the leader; decoded when needed.
    pub(crate) fn from_encoded(encoded: Bytes) -> Self {
        Self { inner: Arc::new(Inner { encoded, commands: OnceLock::new() }) }
    }

    pub(crate) fn encoded(&self) -> &Bytes {
        &self.inner.encoded
    }

    /// The commands.
    ///
    /// # Errors
    /// The bytes are not a batch that this version can read.
    pub(crate) fn commands(&self) -> Result<&[Command], codec::DecodeError> {
        if let Some(commands) = self.inner.commands.get() {
            return Ok(commands);
        }
        let decoded = codec::decode_commands(&self.inner.encoded)?;
        Ok(self.inner.commands.get_or_init(|| decoded))
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Batch({} bytes)", self.inner.encoded.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

/// A responder that calls a closure with the result, in the state machine's task: responses to clients need no further task.
pub(crate) struct Callback<T> {
    run: Box<dyn FnOnce(T) + Send>,
}

impl<T> Callback<T> {
    pub(crate) fn new(run: impl FnOnce(T) + Send + 'static) -> Self {
        Self { run: Box::new(run) }
    }
}

impl<T> openraft::raft::responder::Responder<TypeConfig, T> for Callback<T>
where
    T: Send + 'static,
{
    fn on_complete(self, result: T) {
        (self.run)(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_types::etcdserverpb::PutRequest;

    #[test]
    fn an_entry_does_not_keep_the_buffers_of_its_requests() {
        let buffer: Arc<[u8]> = vec![7; 8 << 10].into();
        let request = Bytes::from_owner(Arc::clone(&buffer));
        let put = PutRequest { key: request.slice(..1), value: request.slice(1..9), ..Default::default() };
        drop(request);
        let batch = Batch::new(vec![Command { time_unix_ms: 0, operation: Operation::Put(put.clone()) }], 1);
        assert_eq!(batch.commands().unwrap()[0].operation, Operation::Put(put));
        assert_eq!(Arc::strong_count(&buffer), 1);
    }
}
