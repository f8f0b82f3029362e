//! The leader that this member reports to clients.
//!
//! openraft reports the last leader until there is another one. Here a leader is reported only while there is contact: a
//! follower receives messages from the leader, a leader receives responses from a quorum. Otherwise there is none, as in etcd,
//! where the leader steps down and the followers forget it within two election timeouts.

use openraft::Instant as _;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::failed_leader::SilentLeader;
use super::state_machine::Raft;
use super::types::{LogId, TypeConfig, Vote};
use crate::peer::Target;
use crate::state::{State, Suspension};
use crate::watch_channel as watch;

type Metrics = openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;
type DataMetrics = openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftDataMetrics<TypeConfig>>;

/// Consecutive election timeouts without a leader after which streams that require one are closed, as in etcd.
const TIMEOUTS_WITHOUT_LEADER_MAX: u32 = 3;

/// Read access to the leadership. Cheap to clone and to read.
#[derive(Clone)]
pub(crate) struct Leadership {
    metrics: Metrics,
    data_metrics: DataMetrics,
    state: Arc<State>,
    applied: watch::Receiver<Option<LogId>>,
    suspension: watch::Receiver<Option<Suspension>>,
    contact: Contact,
    election_timeout: Duration,
    lost: watch::Sender<bool>,
    role_sender: watch::Sender<Option<Role>>,
    role_receiver: watch::Receiver<Option<Role>>,
    /// [`Self::established_term`] when [`Self::changed`] last returned.
    reported_term: Option<u64>,
}

/// The part of openraft's server metrics that background tasks wait for. The metrics themselves also change with every message from the
/// leader, which would wake each of these tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Role {
    vote: Vote,
    state: ServerState,
    leader: Option<u64>,
    membership: Option<LogId>,
    committed_membership: Option<LogId>,
}

/// Time of the last message from the leader, or of the election of this member.
#[derive(Clone, Default)]
pub(super) struct Contact(Arc<Mutex<Option<Instant>>>);

impl Contact {
    pub(super) fn renew(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

impl Leadership {
    pub(crate) fn new(raft: &Raft, state: Arc<State>, election_timeout: Duration) -> Self {
        let (applied, suspension) = (state.subscribe_applied(), state.subscribe_suspension());
        let role_sender = watch::Sender::new(None);
        Self {
            metrics: raft.server_metrics(),
            data_metrics: raft.data_metrics(),
            state,
            applied,
            suspension,
            contact: Contact::default(),
            election_timeout,
            lost: watch::Sender::new(false),
            role_receiver: role_sender.subscribe(),
            role_sender,
            reported_term: None,
        }
    }

    pub(super) fn contact(&self) -> &Contact {
        &self.contact
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.metrics.borrow_watched().state == ServerState::Leader
    }

    /// Id of the leader, if one is known and there is contact.
    pub(crate) fn leader_id(&self) -> Option<u64> {
        let (leader, leads, alone) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.current_leader?, metrics.state == ServerState::Leader, is_only_voter(&metrics))
        };
        if leads && alone {
            return Some(leader);
        }
        let acknowledged = match leads {
            true => self.data_metrics.borrow_watched().last_quorum_acked.map(|at| at.elapsed()),
            false => None,
        };
        let heard = self.contact.last().map(|at| at.elapsed());
        let silence = acknowledged.into_iter().chain(heard).min()?;
        // Between one and two election timeouts, like the time that members of etcd take to notice.
        (silence < self.election_timeout * 3 / 2).then_some(leader)
    }

    /// The leader, if it is another member, known, and there is contact.
    pub(crate) fn leader(&self) -> Option<Target> {
        let id = self.leader_id()?;
        let metrics = self.metrics.borrow_watched();
        if id == metrics.id {
            return None;
        }
        let node = metrics.membership_config.get_node(&id)?;
        Some(Target { id, urls: node.peer_urls.clone() })
    }

    /// The leader, if this member is a voter that follows it and has not heard from it for at least `silence_min`.
    pub(super) fn silent_leader(&self, silence_min: Duration) -> Option<SilentLeader> {
        let metrics = self.metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != metrics.id && metrics.vote.is_committed())?;
        self.contact.last().filter(|last| last.elapsed() >= silence_min)?;
        let others: Vec<u64> = metrics.membership_config.voter_ids().filter(|voter| *voter != leader).collect();
        let position = others.iter().position(|voter| *voter == metrics.id)?;
        let node = metrics.membership_config.get_node(&leader)?;
        Some(SilentLeader {
            target: Target { id: leader, urls: node.peer_urls.clone() },
            vote: metrics.vote,
            position: (position, others.len()),
        })
    }

    /// Waits until `leader`, which may be this member, is no longer the known leader, or until consensus has stopped.
    pub(super) async fn replaced(&self, leader: u64) {
        let mut metrics = self.metrics.clone();
        while metrics.borrow_watched().current_leader == Some(leader) {
            if metrics.changed().await.is_err() {
                // Consensus has stopped.
                return;
            }
        }
    }

    /// Waits until there has been no leader for so long that streams that require one must end.
    pub(crate) fn leader_lost(&self) -> impl Future<Output = ()> + use<> {
        let mut lost = self.lost.subscribe();
        // An error means that the member is gone, and with it its streams.
        async move { drop(lost.wait_for(|lost| *lost).await) }
    }

    /// True from the time at which [`Self::leader_lost`] returns until there is a leader again.
    pub(crate) fn has_lost_leader(&self) -> bool {
        // `watch_loss` resets the flag up to one election timeout after there is a leader again.
        let is_lost = *self.lost.borrow();
        is_lost && self.leader_id().is_none()
    }

    /// The task behind [`Self::leader_lost`]. Runs until `stop`.
    pub(super) async fn watch_loss(self, stop: CancellationToken) -> Result<(), std::convert::Infallible> {
        let mut ticks = interval(self.election_timeout);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut without_leader = 0;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = ticks.tick() => {}
            }
            without_leader = if self.leader_id().is_some() { 0 } else { without_leader + 1 };
            let lost = without_leader >= TIMEOUTS_WITHOUT_LEADER_MAX;
            self.lost.send_if_modified(|known| std::mem::replace(known, lost) != lost);
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.vote().leader_id().term
    }

    pub(super) fn vote(&self) -> Vote {
        self.metrics.borrow_watched().vote
    }

    /// The term in which this member leads and may make decisions from its state. `None` while it is suspended.
    pub(crate) fn ready_term(&self) -> Option<u64> {
        self.established_term().filter(|_| !self.state.is_suspended())
    }

    /// The term in which this member leads and has applied everything committed before.
    pub(super) fn established_term(&self) -> Option<u64> {
        let term = {
            let metrics = self.metrics.borrow_watched();
            (metrics.state == ServerState::Leader).then(|| metrics.vote.leader_id().term)?
        };
        (self.state.applied()?.leader_id.term == term).then_some(term)
    }

    /// True if this member can serve linearizable reads without a read index.
    pub(crate) fn is_alone_and_ready(&self) -> bool {
        self.state.applied().is_some_and(|applied| has_newest_state(&self.metrics.borrow_watched(), applied))
    }

    /// Wakes the callers of [`Self::changed`] if the [`Role`] has changed. Must be called after each change of the server metrics.
    pub(super) fn announce_role(&self) {
        let role = {
            let metrics = self.metrics.borrow_watched();
            Some(Role {
                vote: metrics.vote,
                state: metrics.state,
                leader: metrics.current_leader,
                membership: *metrics.membership_config.log_id(),
                committed_membership: *metrics.committed_membership_config.log_id(),
            })
        };
        self.role_sender.send_if_modified(|known| std::mem::replace(known, role) != role);
    }

    /// Waits until the leader, the members, the suspension or [`Self::ready_term`] changes. Can also return without a change.
    pub(crate) async fn changed(&mut self) {
        // A new leader waits for the first entry of its term. This uses `reported_term`, not the current state: another thread may
        // have applied that entry just after the caller read `ready_term`.
        let waits_for_apply = self.is_leader() && self.reported_term != Some(self.term());
        tokio::select! {
            biased;
            // The senders live in self and in the state: these waits cannot fail.
            _ = self.role_receiver.changed() => {}
            _ = self.suspension.changed() => {}
            result = self.applied.changed(), if waits_for_apply => if result.is_err() {
                std::future::pending::<()>().await;
            },
        }
        self.reported_term = self.established_term();
    }
}

/// True if no client can have seen an entry after `applied`: this member is the only one, leads, and has applied the current
/// membership and an entry of its term. Learners count as members: they serve reads and can apply an entry before the leader does.
fn has_newest_state(metrics: &openraft::metrics::RaftServerMetrics<TypeConfig>, applied: LogId) -> bool {
    metrics.state == ServerState::Leader
        && metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id)
        && *metrics.membership_config.log_id() <= Some(applied)
        && applied.leader_id.term == metrics.vote.leader_id().term
}

/// True if this member is the only voter, so that it needs no other vote. A leader that was removed may see a cluster whose only
/// voter is another member.
fn is_only_voter(metrics: &openraft::metrics::RaftServerMetrics<TypeConfig>) -> bool {
    let voters = metrics.membership_config.membership().get_joint_config();
    voters.len() == 1 && voters[0].len() == 1 && voters[0].contains(&metrics.id)
}

#[cfg(test)]
mod tests {
    use super::super::types::{Membership, Node, StoredMembership};
    use super::*;
    use futures::FutureExt;
    use openraft::type_config::TypeConfigExt;
    use std::collections::{BTreeMap, BTreeSet};

    #[tokio::test]
    async fn a_leader_that_becomes_ready_just_before_the_wait_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1])], 1..=1);
        let membership = Arc::new(StoredMembership::new(None, membership));
        let (_metrics, metrics) = TypeConfig::watch_channel(openraft::metrics::RaftServerMetrics::<TypeConfig> {
            id: 1,
            vote: Vote::new_committed(2, 1),
            state: ServerState::Leader,
            current_leader: Some(1),
            last_leader_contact: None,
            membership_config: Arc::clone(&membership),
            committed_membership_config: membership,
        });
        let (_data_metrics, data_metrics) =
            TypeConfig::watch_channel(openraft::metrics::RaftDataMetrics::<TypeConfig>::default());
        let role_sender = watch::Sender::new(None);
        let mut leadership = Leadership {
            metrics,
            data_metrics,
            state: Arc::clone(&state),
            applied: state.subscribe_applied(),
            suspension: state.subscribe_suspension(),
            contact: Contact::default(),
            election_timeout: Duration::from_secs(1),
            lost: watch::Sender::new(false),
            role_receiver: role_sender.subscribe(),
            role_sender,
            reported_term: None,
        };
        let apply = |term: u64, index: u64| {
            state.apply_without_commands(LogId::new_term_index(term, index), None).unwrap();
            state.publish_applied();
        };
        apply(1, 1);
        assert!(leadership.changed().now_or_never().is_some());
        assert_eq!(leadership.ready_term(), None);
        apply(2, 2);
        assert!(leadership.changed().now_or_never().is_some(), "the caller has not seen that the leader is ready");
        assert_eq!(leadership.ready_term(), Some(2));
        apply(2, 3);
        assert!(leadership.changed().now_or_never().is_none(), "further entries are no change");
    }

    #[test]
    fn the_only_voter_needs_a_read_index_while_another_member_can_be_ahead() {
        let is_newest = |members: u64, applied_term: u64, applied_index: u64| {
            let membership = Membership::new_with_defaults(vec![BTreeSet::from([1])], 1..=members);
            let membership = Arc::new(StoredMembership::new(Some(LogId::new_term_index(2, 10)), membership));
            let metrics = openraft::metrics::RaftServerMetrics::<TypeConfig> {
                id: 1,
                vote: Vote::new_committed(2, 1),
                state: ServerState::Leader,
                current_leader: Some(1),
                last_leader_contact: None,
                membership_config: Arc::clone(&membership),
                committed_membership_config: membership,
            };
            has_newest_state(&metrics, LogId::new_term_index(applied_term, applied_index))
        };
        assert!(is_newest(1, 2, 10));
        assert!(!is_newest(2, 2, 10), "there is a learner");
        assert!(!is_newest(1, 2, 9), "the removal of the other member is not applied");
        assert!(!is_newest(1, 1, 5), "no entry of this term is applied");
    }

    #[test]
    fn a_removed_leader_is_not_the_only_voter() {
        let is_only_voter_as = |id: u64| {
            let node = Node { name: "a".into(), peer_urls: Vec::new(), joined: None };
            let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, node)])).unwrap();
            let membership = Arc::new(StoredMembership::new(None, membership));
            is_only_voter(&openraft::metrics::RaftServerMetrics {
                id,
                vote: Vote::new_committed(1, id),
                state: ServerState::Leader,
                current_leader: Some(id),
                last_leader_contact: None,
                membership_config: Arc::clone(&membership),
                committed_membership_config: membership,
            })
        };
        assert!(is_only_voter_as(1));
        assert!(!is_only_voter_as(2));
    }
}
