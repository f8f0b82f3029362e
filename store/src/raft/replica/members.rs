//! The members of the cluster, with the URLs at which they serve clients.

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::time::Duration;

use super::Replica;
use crate::peer::{Method, Target};
use crate::raft::codec;
use crate::raft::known_cluster::KnownCluster;
use crate::raft::types::{LogId, Node};

/// How long another member may take to return its client URLs.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Replica {
    /// The members of the cluster, by id, with true for learners. A member counts as a learner until its promotion is committed
    /// completely: before that, the old voters need a quorum among themselves.
    pub(crate) fn members(&self) -> Vec<(u64, Node, bool)> {
        let applied = self.state.position().membership;
        let old_voters = applied.membership().get_joint_config().first();
        let was_learner = |id: &u64| applied.get_node(id).is_some() && !old_voters.is_some_and(|old| old.contains(id));
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        membership.nodes().map(|(id, node)| (*id, node.clone(), !voters.contains(id) || was_learner(id))).collect()
    }

    /// The cluster as a member that wants to join it needs it. Only committed changes count: the id of a member whose addition is
    /// undone is given out again.
    pub(super) fn known_cluster(&self) -> KnownCluster {
        KnownCluster::new(self.identity.cluster_id, &self.state.position().membership)
    }

    /// Requests the client URLs of a member. Empty if it was never reached; clients show such a member as not started.
    pub(crate) async fn client_urls_of(&self, id: u64, node: &Node) -> Vec<String> {
        if id == self.identity.member_id {
            return self.client_urls.clone();
        }
        let target = Target { id, urls: node.peer_urls.clone() };
        let reply = self.transport.call(&target, Method::Describe, Bytes::new(), DESCRIBE_TIMEOUT).await;
        let urls: Option<Vec<String>> = reply.ok().and_then(|reply| codec::decode(&reply).ok());
        let mut known = self.known_client_urls.lock();
        match urls {
            Some(urls) => {
                known.insert(id, urls.clone());
                urls
            }
            None => known.get(&id).cloned().unwrap_or_default(),
        }
    }

    /// The last entry that the member `id` has acknowledged, if this one leads.
    pub(super) fn acknowledged_by(&self, id: u64) -> Option<LogId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        *metrics.replication.as_ref()?.get(&id)?
    }
}
