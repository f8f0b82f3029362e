//! The other members of the cluster and their addresses, as far as this member knows them.

use parking_lot::RwLock;
use std::sync::Arc;

use super::types::Node;
use crate::peer::Target;

/// Follows the membership, so that a changed address is used at once. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers {
    own: u64,
    own_urls: Arc<RwLock<Vec<String>>>,
    others: Arc<RwLock<Vec<Target>>>,
}

impl Peers {
    pub(crate) fn new(own: u64) -> Self {
        Self { own, own_urls: Arc::default(), others: Arc::default() }
    }

    /// Replaces all members. This one may be among them.
    pub(crate) fn set<'a>(&self, members: impl Iterator<Item = (&'a u64, &'a Node)>) {
        let targets = members.map(|(id, node)| Target { id: *id, urls: node.peer_urls.clone() });
        let (own, others): (Vec<_>, _) = targets.partition(|target| target.id == self.own);
        *self.own_urls.write() = own.into_iter().flat_map(|target| target.urls).collect();
        *self.others.write() = others;
    }

    pub(crate) fn set_targets(&self, others: Vec<Target>) {
        *self.others.write() = others;
    }

    /// The peer URLs of this member in the membership.
    pub(crate) fn own_urls(&self) -> Vec<String> {
        self.own_urls.read().clone()
    }

    pub(crate) fn all(&self) -> Vec<Target> {
        self.others.read().clone()
    }

    /// The current addresses of a member, or `target` if it is unknown.
    pub(crate) fn current(&self, target: &Target) -> Target {
        self.others.read().iter().find(|other| other.id == target.id).unwrap_or(target).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_changed_address_is_used_for_known_targets() {
        let peers = Peers::new(1);
        let node = |url: &str| Node::initial("x".into(), vec![url.to_owned()]);
        let old = Target { id: 2, urls: vec!["http://old".into()] };
        assert_eq!(peers.current(&old), old);
        peers.set(BTreeMap::from([(1, node("http://own")), (2, node("http://new"))]).iter());
        assert_eq!(peers.current(&old).urls, ["http://new"]);
        assert_eq!(peers.all().len(), 1);
    }
}
