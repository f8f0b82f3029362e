//! The members of the cluster as one of them sees them: the leader, and the lag of the others.

use std::sync::Arc;

use crate::raft::{Node, Replica};

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberOverview {
    /// Member id.
    pub id: u64,
    /// Name from the configuration.
    pub name: String,
    /// URLs at which the others reach it.
    pub peer_urls: Vec<String>,
    /// True if it has no vote yet.
    pub is_learner: bool,
    /// False for all if no leader is known.
    pub is_leader: bool,
    /// Entries of the log that it lacks in comparison with the leader, or with the newest member if there is no leader. `None` if it
    /// did not respond.
    pub lag_entries: Option<u64>,
}

/// Reads the state of all members. Cheap to clone.
#[derive(Clone)]
pub struct Overview {
    replica: Arc<Replica>,
}

impl Overview {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    /// The version whose formats the members use, see [`store_types::version`].
    pub fn cluster_version(&self) -> u8 {
        self.replica.state().cluster_version()
    }

    /// All members. Those that are unreachable delay the result by half a second.
    pub async fn members(&self) -> Vec<MemberOverview> {
        let last_indexes = self.replica.last_indexes().await;
        let last_index = |id: u64| last_indexes.iter().find(|(other, _)| *other == id).and_then(|(_, index)| *index);
        let leader = self.replica.term_and_leader().1;
        let newest = last_index(leader).or(last_indexes.iter().filter_map(|(_, index)| *index).max()).unwrap_or(0);
        let overview = |(id, node, is_learner): (u64, Node, bool)| MemberOverview {
            id,
            name: node.name,
            peer_urls: node.peer_urls,
            is_learner,
            is_leader: id == leader,
            lag_entries: last_index(id).map(|index| newest.saturating_sub(index)),
        };
        match self.replica.members() {
            members if members.is_empty() => self.replica.configured_members().map(overview).collect(),
            members => members.into_iter().map(overview).collect(),
        }
    }
}
