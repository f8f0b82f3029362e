//! The members of a running cluster, as one of them reports them to a member that wants to join.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::codec;
use super::types::{Joined, StoredMembership};
use crate::data_dir::JoinedCluster;
use crate::identity::Identity;

/// Response to [`crate::peer::Method::Members`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownCluster {
    cluster_id: u64,
    membership_index: u64,
    members: Vec<KnownMember>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KnownMember {
    id: u64,
    peer_urls: Vec<String>,
    joined: Option<Joined>,
}

impl KnownCluster {
    pub(super) fn new(cluster_id: u64, membership: &StoredMembership) -> Self {
        let member = |(id, node): (&u64, &super::types::Node)| KnownMember {
            id: *id,
            peer_urls: node.peer_urls.clone(),
            joined: node.joined,
        };
        Self {
            cluster_id,
            membership_index: membership.log_id().map_or(0, |id| id.index),
            members: membership.nodes().map(member).collect(),
        }
    }

    pub(crate) fn decode(encoded: &Bytes) -> Result<Self, String> {
        codec::decode(encoded).map_err(|error| error.to_string())
    }

    /// Index of the entry with these members.
    pub(crate) fn membership_index(&self) -> u64 {
        self.membership_index
    }

    /// Finds the member with these URLs, which must not have started yet. `None` if there is none.
    pub(crate) fn find(&self, peer_urls: &[String]) -> Option<Result<(Identity, JoinedCluster), String>> {
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort();
            urls
        };
        let own = self.members.iter().find(|member| sorted(&member.peer_urls) == sorted(peer_urls))?;
        if own.joined.is_none_or(|joined| joined.log_id != 0) {
            return Some(Err(format!(
                "member {:x} with these peer URLs has started before, with another data directory; a member that lost its \
                 data cannot come back: remove it, and add a new one",
                own.id
            )));
        }
        let others = self.members.iter().filter(|member| member.id != own.id);
        let joined = JoinedCluster {
            membership_index: self.membership_index,
            others: others.map(|member| (member.id, member.peer_urls.clone())).collect(),
        };
        Some(Ok((Identity { cluster_id: self.cluster_id, member_id: own.id }, joined)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_added_member_that_never_started_may_join() {
        let member = |id: u64, joined| KnownMember { id, peer_urls: vec![format!("http://m{id}:1")], joined };
        let joined = |log_id| Some(Joined { log_id, promote: true });
        let members = vec![member(1, None), member(2, joined(0)), member(3, joined(9))];
        let cluster = KnownCluster { cluster_id: 7, membership_index: 4, members };
        let find = |id| cluster.find(&[format!("http://m{id}:1")]);
        assert_eq!(find(8), None);
        let (identity, known) = find(2).unwrap().unwrap();
        assert_eq!((identity.cluster_id, identity.member_id, known.others.len()), (7, 2, 2));
        for id in [1, 3] {
            assert!(find(id).unwrap().unwrap_err().contains("has started before"), "{id}");
        }
    }
}
