//! Adds, removes, changes and promotes members, and moves the leadership. Members forward these requests to the leader.

use bytes::Bytes;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use store_client::{Code, Error};
use store_types::Operation;
use store_types::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{LEADER_POLL, REQUEST_TIMEOUT, Replica};
use crate::error::Removed;
use crate::peer::{CallError, Method, Target};
use crate::raft::codec;
use crate::raft::forward::WireError;
use crate::raft::membership::{MemberChange, Step, View, joint_membership, leave_joint_change, plan};
use crate::raft::records::VERSION_WITH_JOINED;
use crate::raft::types::{ChangeMembers, Payload};

/// How often the leader checks for learners that have caught up, and a member without a leader if it was removed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two rounds of a member that cannot register yet.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// A request to change the members.
#[derive(Serialize, Deserialize)]
pub(in crate::raft) struct ChangeRequest {
    pub(in crate::raft) change: MemberChange,
    /// True if a follower may pass the request on to the leader.
    pub(in crate::raft) may_forward: bool,
}

/// The changed member, and the index of the entry with the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct Changed {
    pub(in crate::raft) id: u64,
    pub(in crate::raft) index: u64,
}

impl Replica {
    /// Changes the members, here or at the leader. Returns the id of the changed member when this one has applied the change.
    ///
    /// # Errors
    /// See [`crate::raft::membership::plan`]; "request timed out" if the outcome is unknown.
    pub(crate) async fn change_members(&self, change: MemberChange) -> Result<u64, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        // Only added members need the new version. A lost one must be removed first, since it keeps the cluster from agreeing on a
        // version, which otherwise takes moments.
        while matches!(change, MemberChange::Add { .. }) && self.state.cluster_version() < VERSION_WITH_JOINED {
            if Instant::now() >= deadline {
                return Err(Error::NOT_CAPABLE);
            }
            sleep(LEADER_POLL).await;
        }
        let member = self.members().into_iter().find(|(id, ..)| *id == change.member());
        let was_learner = member.map(|(.., is_learner)| is_learner);
        let mut is_repeated = false;
        loop {
            let outcome = match self.leadership.leader() {
                Some(leader) => self.send_change(&leader, &change, false, deadline).await,
                None => self.change_members_here(&change, deadline).await,
            };
            match outcome {
                Ok(changed) => {
                    let applied = timeout_at(deadline, self.state.wait_applied(changed.index)).await;
                    applied.map_err(|_| Error::TIMEOUT)?;
                    return self.wait_membership_reported(changed.index, deadline).await.map(|()| changed.id);
                }
                Err(error) if is_repeated && change.was_applied(&error, was_learner) => return Ok(change.member()),
                Err(error) if error != Error::NOT_LEADER => return Err(error),
                Err(_) if Instant::now() >= deadline => return Err(Error::TIMEOUT),
                // A leader that stepped down may have begun with the change.
                Err(_) => is_repeated = true,
            }
            sleep(LEADER_POLL).await;
        }
    }

    async fn send_change(
        &self,
        target: &Target,
        change: &MemberChange,
        may_forward: bool,
        deadline: Instant,
    ) -> Result<Changed, Error> {
        let request = codec::encode(&ChangeRequest { change: change.clone(), may_forward });
        let limit = deadline.saturating_duration_since(Instant::now());
        let response = self.transport.call(target, Method::ChangeMembers, request, limit).await;
        let response = response.map_err(|error| match error {
            CallError::Rejected(reason) => Error::new(Code::Unavailable, format!("etcdserver: {reason}")),
            CallError::NotConnected(_) | CallError::Unreachable(_) | CallError::Timeout => Error::TIMEOUT,
        })?;
        let outcome: Result<Changed, WireError> = codec::decode(&response).map_err(|_| Error::TIMEOUT)?;
        outcome.map_err(Error::from)
    }

    /// Handles the request of another member.
    pub(super) async fn handle_change(&self, request: &Bytes) -> Result<Bytes, String> {
        let ChangeRequest { change, may_forward } = codec::decode(request).map_err(|error| error.to_string())?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let outcome = match self.leadership.leader() {
            Some(leader) if may_forward => self.send_change(&leader, &change, false, deadline).await,
            _ => self.change_members_here(&change, deadline).await,
        };
        Ok(codec::encode(&outcome.map_err(WireError::from)))
    }

    /// Changes the members as the leader.
    async fn change_members_here(&self, change: &MemberChange, deadline: Instant) -> Result<Changed, Error> {
        let _one_at_a_time = timeout_at(deadline, self.changing_members.lock()).await.map_err(|_| Error::TIMEOUT)?;
        let begun = Instant::now();
        let is_successor = |voter: u64| match change {
            MemberChange::Lead { id } => *id == voter,
            MemberChange::Remove { id } => *id == self.identity.member_id,
            _ => false,
        };
        if self.may_change_members() && self.has_intact_voter(is_successor).await == Some(false) {
            return Err(Error::UNHEALTHY);
        }
        loop {
            if !self.may_change_members() {
                return Err(Error::NOT_LEADER);
            }
            let confirmed = self.confirmed_since(begun);
            let (step, index) = self.view(|view| (plan(change, view, &confirmed), view.membership_index));
            match step? {
                Step::Done => return Ok(Changed { id: change.member(), index }),
                Step::Transfer => {
                    self.transfer_to(change.member(), deadline).await?;
                    return Ok(Changed { id: change.member(), index });
                }
                Step::Wait => {}
                Step::LeaveJoint => drop(self.apply_change(leave_joint_change(), deadline).await?),
                Step::Change(changes) => {
                    let id = match &changes {
                        ChangeMembers::AddNodes(nodes) => nodes.keys().next().copied().unwrap_or_default(),
                        _ => change.member(),
                    };
                    if let Some(index) = self.apply_change(changes, deadline).await? {
                        tracing::info!(member = format!("{id:x}"), ?change, "changed the members of the cluster");
                        return Ok(Changed { id, index });
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(Error::TIMEOUT);
            }
            sleep(LEADER_POLL).await;
        }
    }

    /// True if this member leads and is not suspended. The membership of a suspended member may have been read from its damaged
    /// database.
    fn may_change_members(&self) -> bool {
        self.leadership.is_leader() && !self.state.is_suspended()
    }

    /// Proposes the entries of a change and waits until they are committed. `None` if another change is under way.
    async fn apply_change(&self, changes: ChangeMembers, deadline: Instant) -> Result<Option<u64>, Error> {
        let current = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let entries = async {
            let Some(joint) = joint_membership(&changes, current.membership()) else {
                return self.raft.change_membership(changes, false).await;
            };
            let precondition = Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
            self.raft.append_membership(joint, Payload::Blank, [precondition]).await?;
            self.raft.change_membership(leave_joint_change(), false).await
        };
        match timeout_at(deadline, entries).await.map_err(|_| Error::TIMEOUT)? {
            Ok(response) => {
                // The next change is planned from the reported membership.
                self.wait_membership_reported(response.log_id.index, deadline).await?;
                Ok(Some(response.log_id.index))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(Error::NOT_LEADER),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(Error::LEADER_CHANGED),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ))) => Ok(None),
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => Ok(None),
            Err(RaftError::Fatal(_)) => Err(Error::STOPPED),
            Err(error) => Err(Error::new(Code::Internal, format!("etcdserver: {error}"))),
        }
    }

    /// Waits until openraft's metrics, from which the members are read, have the membership of the entry `index` or a later one.
    /// openraft updates them at the end of a round of its loop, which can be after it has applied the entry and responded.
    async fn wait_membership_reported(&self, index: u64, deadline: Instant) -> Result<(), Error> {
        // The server's metrics are updated before these.
        let mut metrics = self.raft.metrics();
        let reported = metrics.wait_until(|now| now.membership_config.log_id().map_or(0, |id| id.index) >= index);
        timeout_at(deadline, reported).await.map_err(|_| Error::TIMEOUT)?.map(drop).map_err(|_| Error::STOPPED)
    }

    /// The members that have acknowledged a heartbeat or entries that this one, the leader, sent after `since`.
    fn confirmed_since(&self, since: Instant) -> BTreeSet<u64> {
        let age = since.elapsed();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // openraft records when the acknowledged message was sent, not when the response arrived.
        let sent = metrics.heartbeat.iter().flatten();
        sent.filter_map(|(id, at)| ((*at)?.elapsed() < age).then_some(*id)).collect()
    }

    /// Reads the cluster as this member, the leader, sees it.
    pub(super) fn view<T>(&self, read: impl FnOnce(&View<'_>) -> T) -> T {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heard = |id: &u64| metrics.heartbeat.as_ref().and_then(|heard| *heard.get(id)?);
        let responds = |id: &u64| heard(id).is_some_and(|at| at.elapsed() < self.retention.silence_max);
        let positions = metrics.replication.iter().flatten().filter(|(id, _)| responds(id));
        read(&View {
            cluster_id: self.identity.cluster_id,
            rules: self.member_rules,
            own: self.identity.member_id,
            membership: metrics.membership_config.membership(),
            membership_index: metrics.membership_config.log_id().map_or(0, |id| id.index),
            is_committed: metrics.committed_membership_config.log_id() == metrics.membership_config.log_id(),
            is_new_leader: metrics.local_committed.is_none_or(|id| id.leader_id.term < metrics.current_term),
            last_index: metrics.last_log_index.unwrap_or(0),
            responding: positions.filter_map(|(id, matched)| Some((*id, (*matched)?.index))).collect(),
        })
    }

    /// Moves the leadership from this member to another one, as etcd does.
    ///
    /// # Errors
    /// "not leader"; "bad leader transferee" if the other one is no voter; "unhealthy cluster" if it does not respond or is
    /// suspended; a timeout if it does not take over.
    pub(crate) async fn move_leader(&self, id: u64) -> Result<(), Error> {
        self.change_members_here(&MemberChange::Lead { id }, Instant::now() + REQUEST_TIMEOUT).await.map(drop)
    }

    async fn transfer_to(&self, id: u64, deadline: Instant) -> Result<(), Error> {
        tracing::info!(to = format!("{id:x}"), "moving the leadership");
        self.raft.trigger().transfer_leader(id).await.map_err(|_| Error::STOPPED)?;
        let moved = async {
            // The new leader is reported with its first message.
            while self.leadership.leader_id() != Some(id) {
                sleep(LEADER_POLL).await;
            }
        };
        timeout_at(deadline, moved).await.map_err(|_| Error::LEADER_TRANSFER_TIMEOUT)
    }

    /// Registers the log of a member that joins a running cluster, which then takes part in consensus.
    pub(super) async fn join(&self) -> Result<(), String> {
        let id = self.identity.member_id;
        let change = MemberChange::Start { id, name: self.name.clone(), log_id: self.log.id() };
        loop {
            for target in self.peers.all() {
                let deadline = Instant::now() + REQUEST_TIMEOUT;
                match self.send_change(&target, &change, true, deadline).await {
                    Ok(_) => {
                        self.bootstrap.finish();
                        self.update_elections();
                        return Ok(());
                    }
                    // A leader that is cut off from the others does not know the members that were added since.
                    Err(error) if error == Error::MEMBER_NOT_FOUND && self.is_reported_as_removed().await => {
                        return Err(Removed.to_string());
                    }
                    Err(error) if error == Error::REQUEST_TOO_LARGE => {
                        return Err("this member cannot join the cluster: its name is too long".to_owned());
                    }
                    Err(error) if error.code == Code::FailedPrecondition && error != Error::NOT_LEADER => {
                        return Err(format!("this member cannot join the cluster: {error}"));
                    }
                    Err(error) => tracing::info!(member = %target, %error, "failed to join the cluster; retrying"),
                }
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// True if another member has applied the removal of this one.
    async fn is_reported_as_removed(&self) -> bool {
        self.greet().await.iter().flatten().any(|greeting| greeting.removed)
    }

    /// Follows the members of the cluster: their addresses, the removal of this one, and, as the leader, learners that have
    /// caught up. Fails if this member was removed.
    pub(super) async fn follow_members(&self, stop: CancellationToken) -> Result<(), Removed> {
        let (metrics, mut leadership) = (self.raft.server_metrics(), self.leadership());
        loop {
            {
                let applied = self.state.position().membership;
                let metrics = metrics.borrow_watched();
                if metrics.membership_config.nodes().next().is_some() {
                    self.peers.set(metrics.membership_config.nodes());
                    // A removal that is not applied yet can still be undone by the next leader.
                    let members = metrics.membership_config.nodes().chain(applied.nodes());
                    self.transport.retain_members(&members.map(|(id, _)| *id).collect::<Vec<_>>());
                }
            }
            let round = async {
                // `leader_id` is also `None` on a leader without a quorum, which must ask the others if it was removed.
                let is_alone = self.leadership.leader_id().is_none() && self.bootstrap.is_done();
                if is_alone && self.is_reported_as_removed().await {
                    return Err(Removed);
                }
                if self.leadership.is_leader() {
                    self.complete_member_changes().await;
                } else if self.is_self_removed() {
                    return Err(Removed);
                }
                Ok(())
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                done = round => done?,
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = leadership.changed() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Ends the NOSPACE alarms of members that were removed. Only the member itself notices that its disk has space again, so writes
    /// would be rejected for ever after the replacement of a server whose disk is full.
    async fn end_alarms_of_removed_members(&self) {
        let membership = self.state.position().membership;
        let alarms = self.state.mvcc().alarms().list(pb::AlarmType::Nospace);
        for alarm in alarms.iter().filter(|alarm| membership.get_node(&alarm.member_id).is_none()) {
            let action = pb::alarm_request::AlarmAction::Deactivate as i32;
            let request = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
            match self.propose_as_leader(Operation::Alarm(request)).await {
                Ok(_) => {
                    tracing::info!(member = format!("{:x}", alarm.member_id), "ended the alarm of a removed member")
                }
                Err(error) => tracing::info!(%error, "failed to end the alarm of a removed member; retrying"),
            }
        }
    }

    /// Promotes learners that have caught up, and completes a change whose leader was lost.
    async fn complete_member_changes(&self) {
        if !self.may_change_members() {
            return;
        }
        self.end_alarms_of_removed_members().await;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let (promotable, is_joint) = self.view(|view| (view.promotable(), view.is_joint()));
        if is_joint && let Ok(_one_at_a_time) = self.changing_members.try_lock() {
            if let Err(error) = self.apply_change(leave_joint_change(), deadline).await {
                tracing::info!(%error, "failed to complete a change of the members; retrying");
            }
        } else if let Some(id) = promotable
            && let Err(error) = self.change_members_here(&MemberChange::Promote { id }, deadline).await
        {
            tracing::info!(member = format!("{id:x}"), %error, "failed to promote a learner; retrying");
        }
    }
}
