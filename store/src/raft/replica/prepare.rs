//! Opens the log and the state of a member and connects the parts of its [`Replica`].

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;

use super::pause::Pause;
use super::storage::open;
use super::{REQUEST_TIMEOUT, Replica};
use crate::config::Config;
use crate::data_dir::{IdentityFile, StorageStatus};
use crate::error::{Removed, StartError, TooOld};
use crate::identity;
use crate::lease::Lessor;
use crate::metrics::{MeteredTransport, Metrics};
use crate::peer::{Target, Transport};
use crate::raft::RESTORED_POSITION;
use crate::raft::bootstrap::{Bootstrap, Described};
use crate::raft::budget::Budget;
use crate::raft::checkpoints::Checkpoints;
use crate::raft::failed_leader::FailedLeaderWatch;
use crate::raft::known_committed::KnownCommitted;
use crate::raft::leadership::Leadership;
use crate::raft::message_id::{MessageIds, Received};
use crate::raft::network::Network;
use crate::raft::peers::Peers;
use crate::raft::processes::Processes;
use crate::raft::proposer::{Proposer, QUEUE_BYTES_MAX, QUEUE_COMMANDS_MAX};
use crate::raft::read_index::{WAITING_READS_MAX, WaitingRead};
use crate::raft::receiver::SnapshotReceiver;
use crate::raft::records::LogIdRecord;
use crate::raft::retention::Retention;
use crate::raft::returning::ReturningClients;
use crate::raft::settings;
use crate::raft::stall::StallCheck;
use crate::raft::state_machine::{Raft, StateMachine};
use crate::raft::types::Node;
use crate::state::State;

/// A replica whose tasks do not run yet.
pub(crate) struct PreparedReplica {
    pub(crate) replica: Arc<Replica>,
    pub(super) proposer: Proposer,
    pub(super) failed_leader: FailedLeaderWatch,
    pub(super) reads: mpsc::Receiver<WaitingRead>,
    pub(super) members: BTreeMap<u64, Node>,
}

impl PreparedReplica {
    /// Opens log and state and recovers what they hold.
    pub(crate) async fn new(
        config: &Config,
        identity_file: IdentityFile,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        let identity = identity_file.identity();
        let metrics = Metrics::new();
        metrics.register_quota(config.quota_bytes);
        let transport: Arc<dyn Transport> =
            Arc::new(MeteredTransport { inner: transport, metrics: metrics.clone(), own_id: identity.member_id });
        let (log, state) = open(config, &metrics).await?;
        let voted_term = log.vote().map_or(0, |vote| vote.leader_id().term);
        identity_file.check(StorageStatus {
            log_id: log.id(),
            log_is_empty: log.is_empty(),
            purged_index: log.purged().map(|id| id.index),
            applied_index: state.applied().map(|id| id.index),
            is_vote_behind_state: state.applied().is_some_and(|id| LogIdRecord::from(id).term > voted_term),
        })?;
        TooOld::check(state.cluster_version(), config.supported_version)?;
        let is_new = log.is_empty() && state.applied().is_none();
        // A restore sets the position, but stores no vote. A member stores one before it votes or accepts an entry.
        let is_just_restored =
            log.vote().is_none() && log.last().max(state.applied()) == Some(RESTORED_POSITION.into());
        let took_part = !is_new && !is_just_restored;
        let (members, peers) = members(config, &identity_file, &state, is_new)?;
        let state = Arc::new(state);
        let known_committed = KnownCommitted::default();
        let processes = Arc::new(Processes::new(config.inputs.random()));
        let is_alone = members.len() == 1 && identity_file.joined().is_none();
        let described = Described {
            file: identity_file,
            log: log.clone(),
            state: Arc::clone(&state),
            supported_version: config.supported_version,
            known_committed: known_committed.clone(),
            peers: peers.clone(),
            processes: Arc::clone(&processes),
        };
        let bootstrap = Bootstrap::new(described, &members, took_part || is_alone);
        if bootstrap.is_self_removed() {
            return Err(Removed.into());
        }
        let lessor = Arc::new(Lessor::new(Arc::clone(&state)));
        let checkpoints = Arc::new(Checkpoints::new(Arc::clone(&state), log.clone()));
        let machine = StateMachine::new(Arc::clone(&state), Arc::clone(&lessor), Arc::clone(&checkpoints), log.clone());
        let stall = Arc::new(StallCheck::new(log.writes(), machine.applies(), config.disk_stall_timeout));
        let network = Network {
            member_id: identity.member_id,
            process_id: processes.own(),
            transport: Arc::clone(&transport),
            checkpoints: Arc::clone(&checkpoints),
            log: log.clone(),
            known_committed: known_committed.clone(),
            peers: peers.clone(),
            inputs: config.inputs.clone(),
            stall: Arc::clone(&stall),
            metrics: metrics.clone(),
        };
        let settings = settings::settings(config, identity.cluster_id)?;
        let raft = Raft::build(identity.member_id, settings, network, log.clone(), machine)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
        // Raft has applied the committed entries by now, but does not run yet.
        crate::raft::moved::check(&state, &log, identity.member_id, &config.expected_peer_urls).await?;
        let leadership = Leadership::new(&raft, Arc::clone(&state), config.election_timeout);
        let (proposals, queue) = mpsc::channel(QUEUE_COMMANDS_MAX);
        let (read_queue, reads) = mpsc::channel(WAITING_READS_MAX);
        let proposer = Proposer {
            returning: Arc::new(ReturningClients::new(config.has_slow_writers)),
            raft: raft.clone(),
            state: Arc::clone(&state),
            leadership: leadership.clone(),
            transport: Arc::clone(&transport),
            queue,
            forward_timeout: REQUEST_TIMEOUT,
            message_ids: MessageIds::new(processes.own()),
            inputs: config.inputs.clone(),
        };
        let failed_leader = FailedLeaderWatch {
            raft: raft.clone(),
            leadership: leadership.clone(),
            transport: Arc::clone(&transport),
            heartbeat_interval: config.heartbeat_interval,
        };
        let replica = Replica {
            identity,
            name: config.name.clone(),
            bootstrap,
            peers,
            processes,
            changing_members: tokio::sync::Mutex::default(),
            member_rules: config.member_rules,
            known_committed,
            pause: Pause::default(),
            updating_elections: Mutex::default(),
            stall,
            raft,
            state,
            lessor,
            log,
            leadership,
            transport,
            proposals,
            waiting_bytes: Budget::new(QUEUE_BYTES_MAX),
            reads: read_queue,
            returning_writers: Arc::clone(&proposer.returning),
            returning_readers: Arc::default(),
            receiver: SnapshotReceiver::default(),
            checkpoints,
            received: Received::default(),
            supported_version: config.supported_version,
            inputs: config.inputs.clone(),
            retention: Retention {
                away_entries: config.catch_up_entries,
                follower_bytes: config.follower_log_bytes,
                silence_max: config.election_timeout * 2,
            },
            client_urls: match config.advertise_client_urls.is_empty() {
                true => config.listen_client_urls.clone(),
                false => config.advertise_client_urls.clone(),
            },
            metrics,
            known_client_urls: Mutex::default(),
        };
        replica.update_elections();
        let replica = Arc::new(replica);
        replica.metrics.observe(Arc::downgrade(&replica));
        Ok(Self { replica, proposer, failed_leader, reads, members })
    }
}

/// The members that this one begins with, by id, and their addresses. Once it was restored or has taken part in consensus, they
/// are those that it has stored, and not those of the configuration.
fn members(
    config: &Config,
    file: &IdentityFile,
    state: &State,
    is_new: bool,
) -> Result<(BTreeMap<u64, Node>, Peers), StartError> {
    let peers = Peers::new(file.identity().member_id);
    let stored = state.position().membership;
    if let Some(joined) = file.joined() {
        peers.set_targets(joined.others.into_iter().map(|(id, urls)| Target { id, urls }).collect());
    } else if is_new {
        file.check_new(config)?;
    }
    let members: BTreeMap<u64, Node> = match stored.nodes().next() {
        Some(_) => stored.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        None if file.joined().is_some() => BTreeMap::new(),
        None => identity::initial_members(config, file.restore_id())
            .into_iter()
            .map(|member| (member.id, Node::initial(member.name, member.peer_urls)))
            .collect(),
    };
    if !members.is_empty() {
        peers.set(members.iter());
    }
    Ok((members, peers))
}
