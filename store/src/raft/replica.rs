//! One member of the cluster: the methods that clients, other members and background tasks call.

mod campaign;
mod change_members;
mod compare;
mod flush;
mod forwarded;
mod handler;
mod leases;
mod linearize;
mod members;
mod pause;
mod prepare;
mod propose;
mod run;
mod shut_down;
mod storage;

#[cfg(test)]
pub(super) use change_members::{ChangeRequest, Changed};
pub(crate) use compare::Finding;
pub(crate) use prepare::PreparedReplica;
pub(crate) use propose::outcome_in_term;
pub(super) use storage::open;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

use super::bootstrap::Bootstrap;
use super::budget::Budget;
use super::checkpoints::Checkpoints;
use super::known_committed::KnownCommitted;
use super::leadership::Leadership;
use super::log_store::LogStore;
use super::message_id::Received;
use super::peers::Peers;
use super::processes::Processes;
use super::proposal::Proposal;
use super::read_index::WaitingRead;
use super::receiver::SnapshotReceiver;
use super::retention::Retention;
use super::returning::ReturningClients;
use super::stall::StallCheck;
use super::state_machine::Raft;
use super::types::Node;
use crate::identity::Identity;
use crate::inputs::Inputs;
use crate::lease::Lessor;
use crate::metrics::Metrics;
use crate::peer::Transport;
use crate::peer::proto::Greeting;
use crate::state::State;

/// How long a request waits for its outcome: etcd's five seconds, and twice its election timeout of one second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a request without a leader waits before it checks for one again.
const LEADER_POLL: Duration = Duration::from_millis(20);

/// One member.
pub(crate) struct Replica {
    identity: Identity,
    /// Name from the configuration.
    name: String,
    bootstrap: Bootstrap,
    peers: Peers,
    processes: Arc<Processes>,
    /// Held while this member, as the leader, changes the members.
    changing_members: tokio::sync::Mutex<()>,
    member_rules: crate::config::MemberRules,
    known_committed: KnownCommitted,
    pause: pause::Pause,
    /// Held in [`Self::update_elections`].
    updating_elections: Mutex<()>,
    stall: Arc<StallCheck>,
    raft: Raft,
    state: Arc<State>,
    lessor: Arc<Lessor>,
    log: LogStore,
    leadership: Leadership,
    transport: Arc<dyn Transport>,
    proposals: mpsc::Sender<Proposal>,
    waiting_bytes: Budget,
    reads: mpsc::Sender<WaitingRead>,
    returning_writers: Arc<ReturningClients>,
    returning_readers: Arc<ReturningClients>,
    receiver: SnapshotReceiver,
    checkpoints: Arc<Checkpoints>,
    received: Received,
    supported_version: u8,
    inputs: Inputs,
    retention: Retention,
    client_urls: Vec<String>,
    metrics: Metrics,
    /// Client URLs of the other members, as they last reported them.
    known_client_urls: Mutex<BTreeMap<u64, Vec<String>>>,
}

impl Replica {
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// Newest cluster version that this member supports.
    pub(super) fn supported_version(&self) -> u8 {
        self.supported_version
    }

    /// Exchanges greetings with all other members.
    pub(super) async fn greet(&self) -> Vec<Option<Greeting>> {
        self.bootstrap.greet(&*self.transport).await.into_iter().map(|(_, greeting)| greeting).collect()
    }

    /// True if this member has applied its own removal.
    pub(super) fn is_self_removed(&self) -> bool {
        self.bootstrap.is_self_removed()
    }

    /// The members of the configuration. Consensus knows members only after the bootstrap.
    pub(crate) fn configured_members(&self) -> impl Iterator<Item = (u64, Node, bool)> {
        self.bootstrap.members().iter().map(|(id, node)| (*id, node.clone(), false))
    }

    /// The index of the last entry that each member holds, by member id; `None` for members that did not respond.
    pub(crate) async fn last_indexes(&self) -> Vec<(u64, Option<u64>)> {
        let greetings = self.bootstrap.greet(&*self.transport).await.into_iter();
        let mut indexes: Vec<_> =
            greetings.map(|(other, greeting)| (other.id, greeting.map(|it| it.last_index))).collect();
        let last = self.log.last().max(self.state.applied()).map_or(0, |last| last.index);
        indexes.push((self.identity.member_id, Some(last)));
        indexes
    }

    /// See [`Transport::reconnect`].
    pub(crate) fn reconnect(&self) {
        self.transport.reconnect();
    }

    pub(crate) fn state(&self) -> &Arc<State> {
        &self.state
    }

    pub(crate) fn lessor(&self) -> &Arc<Lessor> {
        &self.lessor
    }

    pub(crate) fn log(&self) -> &LogStore {
        &self.log
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Index of the last committed entry that this member knows of.
    pub(crate) fn committed_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().local_committed.map_or(0, |id| id.index)
    }

    /// See [`KnownCommitted::rejections`].
    pub(crate) fn rejected_candidates(&self) -> u64 {
        self.known_committed.rejections()
    }

    /// True while the disk of this member hangs.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stall.is_stalled(Instant::now())
    }

    pub(crate) fn leadership(&self) -> Leadership {
        self.leadership.clone()
    }

    /// The current term, as far as this member knows.
    pub(crate) fn term(&self) -> u64 {
        self.leadership.term()
    }

    /// Current term and leader id, as far as this member knows; 0 for no leader.
    pub(crate) fn term_and_leader(&self) -> (u64, u64) {
        (self.leadership.term(), self.leadership.leader_id().unwrap_or(0))
    }
}
