//! Nodes and their pods, including decisions that the API server does not show yet (kube-scheduler: assume and forget).
//!
//! A pod is *assumed* on a node as soon as the scheduler selects the node, so that the next decision counts the pod. The
//! watch then confirms it; if binding fails, it is forgotten. Assumed pods do not expire, since every binding ends in one of
//! the two.

use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use k8s_openapi::api::core::v1::Node;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// The state from which snapshots are made.
#[derive(Debug, Default)]
pub struct Cache {
    nodes: HashMap<String, Arc<NodeInfo>>,
    /// Name of the node of each pod, by uid of the pod.
    node_by_pod: HashMap<String, String>,
    assumed: BTreeSet<String>,
    /// Name of the nominated node, by uid of the pod.
    nominations: HashMap<String, String>,
    /// Nodes that differ from the snapshot. The value is true if their cached filter results, scores and counts are outdated; it is
    /// false if only pods have changed, in fields that [`PodInfo::counts_like`] ignores.
    dirty: BTreeMap<String, bool>,
}

impl Cache {
    pub fn set_node(&mut self, node: Arc<Node>) {
        let Some(name) = node.metadata.name.clone() else { return };
        self.change(&name, |info| info.set_node(node));
    }

    /// Removes a node. Its pods stay counted in case it comes back.
    pub fn remove_node(&mut self, name: &str) {
        self.change(name, |info| info.node = None);
    }

    /// Counts a pod on a node before the API server shows it there.
    pub fn assume(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.assumed.insert(pod.uid().to_owned());
        self.put_on_node(pod, node);
    }

    /// Removes an assumed pod, unless it was confirmed meanwhile.
    pub fn forget(&mut self, uid: &str) {
        if self.assumed.remove(uid) {
            self.remove_from_node(uid);
        }
    }

    /// Records a pod on the node that the API server shows. Returns its previous state.
    pub fn confirm(&mut self, pod: Arc<PodInfo>) -> Option<Arc<PodInfo>> {
        self.assumed.remove(pod.uid());
        let node = pod.node_name().to_owned();
        if let Some(info) = self.nodes.get_mut(&node)
            && info.pods.get(pod.uid()).is_some_and(|old| old.counts_like(&pod))
        {
            self.dirty.entry(node).or_insert(false);
            let old = Arc::make_mut(info).pods.get_mut(pod.uid())?;
            return Some(std::mem::replace(old, pod));
        }
        self.put_on_node(pod, &node)
    }

    /// Removes a pod that is gone or finished.
    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        self.assumed.remove(uid);
        self.remove_from_node(uid)
    }

    /// Sets or removes the nominated node of a waiting pod. Returns the previous one.
    pub fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) -> Option<String> {
        let old = self.nominations.remove(pod.uid());
        if let Some(old) = &old {
            self.change(old, |info| info.set_nominated(pod.uid(), None));
        }
        if let Some(node) = node {
            self.nominations.insert(pod.uid().to_owned(), node.to_owned());
            self.change(node, |info| info.set_nominated(pod.uid(), Some(pod)));
        }
        old
    }

    pub fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominations.get(uid).map(String::as_str)
    }

    pub fn nominated_for(&self, node: &str) -> Vec<Arc<PodInfo>> {
        self.nodes.get(node).into_iter().flat_map(|info| info.nominated.values().cloned()).collect()
    }

    /// True if the pod is assumed on a node and not confirmed.
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains(uid)
    }

    /// Numbers of nodes, pods and assumed pods.
    pub fn lengths(&self) -> (usize, usize, usize) {
        (self.nodes.len(), self.node_by_pod.len(), self.assumed.len())
    }

    /// Number of nodes that have changed since the last [`Self::refresh`].
    pub fn changed_nodes(&self) -> usize {
        self.dirty.len()
    }

    /// Updates a snapshot with the changes since the last call.
    pub fn refresh(&mut self, snapshot: &mut Snapshot) {
        for (name, affects_results) in std::mem::take(&mut self.dirty) {
            match self.nodes.get(&name).filter(|info| info.node.is_some()) {
                Some(info) if affects_results => snapshot.put(&name, info),
                Some(info) => snapshot.put_equivalent(&name, info),
                None => snapshot.remove(&name),
            }
        }
    }

    fn put_on_node(&mut self, pod: Arc<PodInfo>, node: &str) -> Option<Arc<PodInfo>> {
        let old = self.remove_from_node(pod.uid());
        self.node_by_pod.insert(pod.uid().to_owned(), node.to_owned());
        self.change(node, |info| info.add_pod(pod));
        old
    }

    fn remove_from_node(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let node = self.node_by_pod.remove(uid)?;
        self.change(&node, |info| info.remove_pod(uid))
    }

    /// Changes a node. A node that does not exist is kept only while pods name it, since any user can create such pods.
    fn change<T>(&mut self, node: &str, change: impl FnOnce(&mut NodeInfo) -> T) -> T {
        let info = Arc::make_mut(self.nodes.entry(node.to_owned()).or_default());
        let result = change(info);
        if info.node.is_none() && info.pods.is_empty() && info.nominated.is_empty() {
            self.nodes.remove(node);
        }
        self.dirty.insert(node.to_owned(), true);
        result
    }
}
