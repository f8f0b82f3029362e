//! The node of each pod, including decisions that the API server does not show yet (kube-scheduler: assume and forget).
//!
//! A pod is *assumed* on a node as soon as the scheduler selects the node, so that the next decision counts the pod. The
//! watch then confirms it; if binding fails, it is forgotten. Assumed pods do not expire, since every binding ends in one of
//! the two.
//!
//! Watches change the cache at any time. It remembers what has changed, and [`Cache::refresh`] applies that to the snapshot between
//! two cycles. Only the snapshot has the sums per node, so no node is ever copied.

mod placements;

use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use k8s_openapi::api::core::v1::Node;
use placements::Placements;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

/// The state from which one snapshot is kept up to date.
#[derive(Debug, Default)]
pub struct Cache {
    node_names: HashSet<String>,
    /// Nodes that differ from the snapshot; `None` if the node was deleted.
    changed_nodes: BTreeMap<String, Option<Arc<Node>>>,
    /// Bound and assumed pods.
    pods: Placements,
    /// Uids of the assumed pods.
    assumed: BTreeSet<Arc<str>>,
    /// Waiting pods with their nominated nodes.
    nominations: Placements,
}

impl Cache {
    pub fn set_node(&mut self, node: Arc<Node>) {
        let Some(name) = node.metadata.name.clone() else { return };
        self.node_names.insert(name.clone());
        self.changed_nodes.insert(name, Some(node));
    }

    /// Removes a node. Its pods stay counted in case it comes back.
    pub fn remove_node(&mut self, name: &str) {
        self.node_names.remove(name);
        self.changed_nodes.insert(name.to_owned(), None);
    }

    /// Counts a pod on a node before the API server shows it there.
    pub fn assume(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.assumed.insert(Arc::clone(pod.shared_uid()));
        self.pods.put(pod, node);
    }

    /// Removes an assumed pod, unless it was confirmed meanwhile.
    pub fn forget(&mut self, uid: &str) {
        if self.assumed.remove(uid) {
            self.pods.remove(uid);
        }
    }

    /// Records a pod on the node that the API server shows. Returns its previous state.
    pub fn confirm(&mut self, pod: &Arc<PodInfo>) -> Option<Arc<PodInfo>> {
        self.assumed.remove(pod.uid());
        self.pods.put(Arc::clone(pod), pod.node_name()).map(|old| old.pod)
    }

    /// Removes a pod that is gone or finished.
    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        self.assumed.remove(uid);
        self.pods.remove(uid).map(|old| old.pod)
    }

    /// Sets or removes the nominated node of a waiting pod. Returns the previous one.
    pub fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) -> Option<Arc<str>> {
        let old = match node {
            Some(node) => self.nominations.put(Arc::clone(pod), node),
            None => self.nominations.remove(pod.uid()),
        };
        old.map(|old| old.node)
    }

    /// The node on which a pod is bound or assumed.
    pub fn node_of(&self, uid: &str) -> Option<&str> {
        self.pods.node_of(uid)
    }

    pub fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominations.node_of(uid)
    }

    pub fn nominated_for(&self, node: &str) -> Vec<Arc<PodInfo>> {
        self.nominations.on_node(node).cloned().collect()
    }

    /// True if the pod is assumed on a node and not confirmed.
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains(uid)
    }

    /// Numbers of nodes, pods and assumed pods.
    pub fn lengths(&self) -> (usize, usize, usize) {
        (self.node_names.len(), self.pods.len(), self.assumed.len())
    }

    /// Number of nodes and pods that have changed since the last [`Self::refresh`].
    pub fn changes(&self) -> usize {
        self.changed_nodes.len() + self.pods.changes() + self.nominations.changes()
    }

    /// Updates the snapshot with the changes since the last call.
    pub fn refresh(&mut self, snapshot: &mut Snapshot) {
        for (name, node) in std::mem::take(&mut self.changed_nodes) {
            match node {
                Some(node) => snapshot.set_node(&name, node),
                None => snapshot.remove_node(&name),
            }
        }
        for (uid, left, now) in self.pods.take_changes() {
            if let Some(node) = left {
                snapshot.change_pods(&node, |info| info.remove_pod(&uid));
            }
            if let Some(now) = now {
                snapshot.put_pod(&now.node, &now.pod);
            }
        }
        for (uid, left, now) in self.nominations.take_changes() {
            if let Some(node) = left {
                snapshot.change_pods(&node, |info| info.set_nominated(&uid, None));
            }
            if let Some(now) = now {
                snapshot.change_pods(&now.node, |info| info.set_nominated(&uid, Some(&now.pod)));
            }
        }
    }
}
