//! Starts consensus and the tasks of a [`Replica`], and bootstraps a new cluster.

use daemon::{OnError, Supervisor, TaskKind};
use openraft::async_runtime::watch::WatchReceiver as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use store_client::{Code, Error};
use tokio_util::sync::CancellationToken;

use super::{PreparedReplica, Replica};
use crate::error::{Removed, StartError};
use crate::raft::read_index::ReadIndexRequester;
use crate::raft::types::{Membership, Node, TypeConfig};
use crate::raft::{cluster_version, heartbeats};

const BOOTSTRAP: TaskKind = TaskKind { name: "store-bootstrap", on_error: OnError::ShutDown };
const CLUSTER_VERSION: TaskKind = TaskKind { name: "store-cluster-version", on_error: OnError::ShutDown };
const PROPOSER: TaskKind = TaskKind { name: "store-proposer", on_error: OnError::ShutDown };
const READ_INDEX: TaskKind = TaskKind { name: "store-read-index", on_error: OnError::ShutDown };
const LEASES: TaskKind = TaskKind { name: "store-leases", on_error: OnError::ShutDown };
const CONSENSUS: TaskKind = TaskKind { name: "store-consensus", on_error: OnError::ShutDown };
const MEMBERS: TaskKind = TaskKind { name: "store-members", on_error: OnError::ShutDown };
const HEARTBEATS: TaskKind = TaskKind { name: "store-heartbeats", on_error: OnError::ShutDown };
const FAILED_LEADER: TaskKind = TaskKind { name: "store-failed-leader", on_error: OnError::ShutDown };
const LEADER_LOSS: TaskKind = TaskKind { name: "store-leader-loss", on_error: OnError::ShutDown };
const SUSPENSION: TaskKind = TaskKind { name: "store-suspension", on_error: OnError::ShutDown };

impl PreparedReplica {
    /// Starts consensus and the member's tasks. The first start bootstraps the cluster.
    pub(crate) async fn run(self, supervisor: &Supervisor) -> Result<Arc<Replica>, StartError> {
        let replica = self.replica;
        // Before it votes or acknowledges anything.
        let greetings = replica.greet().await;
        cluster_version::check(&greetings, replica.supported_version)?;
        if greetings.iter().flatten().any(|greeting| greeting.removed) {
            return Err(Removed.into());
        }
        if greetings.iter().flatten().any(|greeting| greeting.entries_lost) {
            return Err(StartError::EntriesLost);
        }
        replica.state.mark_running();
        replica.raft.run();
        let stop = || supervisor.token().clone();
        supervisor.spawn(PROPOSER, self.proposer.run(stop()));
        let requester = ReadIndexRequester {
            raft: replica.raft.clone(),
            log: replica.log.clone(),
            leadership: replica.leadership.clone(),
            transport: Arc::clone(&replica.transport),
            returning: Arc::clone(&replica.returning_readers),
        };
        supervisor.spawn(READ_INDEX, requester.run(self.reads, stop()));
        supervisor.spawn(LEASES, crate::lease::run(Arc::clone(&replica), stop()));
        supervisor.spawn(CONSENSUS, watch_consensus(Arc::clone(&replica), stop()));
        supervisor.spawn(CLUSTER_VERSION, cluster_version::run(Arc::clone(&replica), stop()));
        let interval = self.failed_leader.heartbeat_interval;
        supervisor.spawn(HEARTBEATS, heartbeats::run(replica.raft.clone(), replica.leadership(), interval, stop()));
        supervisor.spawn(FAILED_LEADER, self.failed_leader.run(Arc::clone(&replica), stop()));
        supervisor.spawn(LEADER_LOSS, replica.leadership().watch_loss(stop()));
        supervisor.spawn(SUSPENSION, Arc::clone(&replica).watch_suspension(stop()));
        let (follower, token) = (Arc::clone(&replica), stop());
        supervisor.spawn(MEMBERS, async move { follower.follow_members(token).await });
        if replica.bootstrap.is_done() {
            replica.begin(self.members).await.map_err(StartError::Raft)?;
        } else {
            let (replica, members, stop) = (Arc::clone(&replica), self.members, stop());
            supervisor.spawn(BOOTSTRAP, async move {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => Ok(()),
                    result = replica.bootstrap(members) => result,
                }
            });
        }
        Ok(replica)
    }
}

impl Replica {
    /// Bootstraps the cluster together with the other members, or joins a running one.
    async fn bootstrap(&self, members: BTreeMap<u64, Node>) -> Result<(), String> {
        if self.bootstrap.joins() {
            return self.join().await;
        }
        self.bootstrap.run(&*self.transport).await.map_err(|error| error.to_string())?;
        self.update_elections();
        self.begin(members).await?;
        // Report it to the others, so that they need not wait for their next round.
        self.bootstrap.greet(&*self.transport).await;
        Ok(())
    }

    /// Takes part in consensus, and writes the initial members to a new log.
    async fn begin(&self, members: BTreeMap<u64, Node>) -> Result<(), String> {
        let failed = |error: &dyn std::error::Error| error.to_string();
        let alone = self.is_alone().await.map_err(|error| failed(&error))?.unwrap_or(members.len() == 1);
        if !self.raft.is_initialized().await.map_err(|error| failed(&error))? {
            match self.raft.initialize(members).await {
                Ok(()) => {}
                // A leader among the others was faster.
                Err(error) if !alone => tracing::debug!(%error, "the cluster is already initialized"),
                Err(error) => return Err(failed(&error)),
            }
        } else if alone && !self.leadership.is_leader() {
            // No other member can lead: there is nothing to wait for. A suspended member campaigns too, or its start would fail.
            self.raft.trigger().elect(false).await.map_err(|error| failed(&error))?;
        }
        Ok(())
    }

    /// True if this member is the only voter; `None` if it has no membership yet.
    async fn is_alone(&self) -> Result<Option<bool>, openraft::errors::Fatal<TypeConfig>> {
        let own = self.identity.member_id;
        let voters =
            self.raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect::<Vec<u64>>());
        let voters = voters.await?;
        Ok((!voters.is_empty()).then(|| voters == [own]))
    }

    /// The URLs at which the others reach this member; none if it is alone.
    pub(crate) async fn own_peer_urls(&self) -> Vec<String> {
        let own = self.identity.member_id;
        let urls = self.raft.with_raft_state(move |state| {
            let memberships = &state.membership_state;
            urls_to_serve(own, memberships.effective().membership(), memberships.committed().membership())
        });
        urls.await.ok().flatten().unwrap_or_default()
    }

    /// Waits until this member serves requests, if it can do so without others.
    pub(crate) async fn ready_alone(&self, limit: Duration) -> Result<(), String> {
        if self.is_alone().await.map_err(|error| error.to_string())? != Some(true) {
            return Ok(());
        }
        let ready = tokio::time::timeout(limit, async {
            loop {
                match self.linearize().await {
                    // One attempt has only the time of a request.
                    Err(error) if error == Error::TIMEOUT => {}
                    outcome => return outcome,
                }
            }
        })
        .await;
        ready
            .map_err(|_| "the member did not become ready".to_owned())?
            .map_err(|error| format!("the member did not become ready: {error}"))
    }
}

/// The peer URLs at which the member `own` must listen; `None` if it is alone or removed.
///
/// A leader whose removal is not committed must still be reachable: it may be the only member that can be elected to complete it.
fn urls_to_serve(own: u64, effective: &Membership, committed: &Membership) -> Option<Vec<String>> {
    let membership = if effective.get_node(&own).is_some() { effective } else { committed };
    let has_others = membership.nodes().count() > 1;
    membership.get_node(&own).filter(|_| has_others).map(|node| node.peer_urls.clone())
}

/// Announces changes of the leadership to the other tasks. Fails when consensus fails: the process must not go on without it.
async fn watch_consensus(replica: Arc<Replica>, stop: CancellationToken) -> Result<(), Error> {
    // The channel of these metrics closes when consensus ends.
    let mut metrics = replica.raft.server_metrics();
    let mut leader = None;
    loop {
        let now = metrics.borrow_watched().current_leader;
        if now.is_some() && now != leader {
            leader = now;
            if replica.leadership.is_leader() {
                // A member is elected by a quorum, so it was in contact with one.
                replica.leadership.contact().renew();
            }
            replica.metrics.leader_changed();
        }
        replica.leadership.announce_role();
        let ended = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = replica.state().wait_abandoned() => {
                return Err(Error::new(Code::Internal, "failed to replace the damaged database"));
            }
            changed = metrics.changed() => changed.is_err(),
        };
        if ended && !stop.is_cancelled() {
            let state = replica.raft.metrics().borrow_watched().running_state.clone();
            let reason = state.err().map_or_else(|| "consensus has ended".to_owned(), |fatal| fatal.to_string());
            return Err(Error::new(Code::Internal, reason));
        }
        if ended {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_serves_the_others_until_its_removal_is_committed() {
        let of = |ids: &[u64]| {
            let nodes = ids.iter().map(|id| (*id, Node::initial(id.to_string(), vec![format!("http://{id}")])));
            Membership::new(vec![ids.iter().copied().collect()], BTreeMap::from_iter(nodes)).unwrap()
        };
        let own = Some(vec!["http://1".to_owned()]);
        assert_eq!(urls_to_serve(1, &of(&[1, 2]), &of(&[1])), own);
        assert_eq!(urls_to_serve(1, &of(&[2]), &of(&[1, 2])), own);
        assert_eq!(urls_to_serve(1, &of(&[2]), &of(&[2])), None);
        assert_eq!(urls_to_serve(1, &of(&[1]), &of(&[1, 2])), None, "it is alone");
    }
}
