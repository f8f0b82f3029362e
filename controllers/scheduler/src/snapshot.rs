//! Nodes at the start of a scheduling cycle. The cost of an update depends on the changes since the last one.
//!
//! Results that outlive a cycle are stored by the position of a node. They stay valid while the node's generation and the
//! snapshot's epoch are the same.

use crate::node_info::{NodeInfo, count};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::topology::{Counts, Query, Registry};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Nodes in a fixed order.
#[derive(Debug, Default)]
pub struct Snapshot {
    nodes: Vec<NodeInfo>,
    /// Nodes that do not exist, but have pods. They are kept only while pods name them, since any user can create such pods.
    absent: HashMap<String, NodeInfo>,
    positions: HashMap<String, usize>,
    /// Number of the last change of each node, from 1 on.
    generations: Vec<u64>,
    /// True for each node with nominated pods. A search would otherwise have to read every node.
    has_nominated: Vec<bool>,
    generation: u64,
    /// Generation of the last change of any node's labels or taints.
    relabelled: u64,
    epoch: u64,
    /// Number of nodes by the images that they have.
    images: BTreeMap<String, i64>,
    /// Number of nodes by the topology keys in the affinity terms of their pods.
    term_keys: BTreeMap<String, i64>,
    counts: Mutex<Registry>,
}

impl Snapshot {
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.position(name).map(|position| &self.nodes[position])
    }

    pub fn position(&self, name: &str) -> Option<usize> {
        self.positions.get(name).copied()
    }

    pub fn view(&self, position: usize) -> NodeView<'_> {
        NodeView::new(&self.nodes[position], position)
    }

    /// Counts pods per topology domain. If the query was made before, only nodes that have changed since are counted again.
    pub fn counts(&self, query: Query) -> Arc<Counts> {
        self.counts.lock().get(query, self)
    }

    pub fn nodes_with_image(&self, image: &str) -> i64 {
        self.images.get(image).copied().unwrap_or(0)
    }

    /// Topology keys by which existing pods attract or repel other pods.
    pub fn term_keys(&self) -> impl Iterator<Item = &str> {
        self.term_keys.keys().map(String::as_str)
    }

    pub(crate) fn generations(&self) -> &[u64] {
        &self.generations
    }

    pub(crate) fn is_relabelled_since(&self, generation: u64) -> bool {
        self.relabelled > generation
    }

    pub(crate) fn has_nominated(&self, position: usize) -> bool {
        self.has_nominated[position]
    }

    /// Changes when positions change, or when the change of one node affects the scores of others.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Replaces the object of a node, or adds the node at the end.
    pub(crate) fn set_node(&mut self, name: &str, node: Arc<Node>) {
        let position = self.position(name).unwrap_or_else(|| {
            self.positions.insert(name.to_owned(), self.nodes.len());
            self.nodes.push(self.absent.remove(name).unwrap_or_default());
            self.generations.push(0);
            self.has_nominated.push(false);
            self.discard_results();
            self.nodes.len() - 1
        });
        let old = self.change(position, |info| info.set_node(node));
        let new = &self.nodes[position];
        if old.labels() != new.labels() || old.taints() != new.taints() {
            self.relabelled = self.generation;
            self.counts.get_mut().discard_moved(&old, new);
        }
        if old.images != new.images {
            self.epoch += 1;
            new.images.keys().for_each(|image| count(&mut self.images, image, 1));
            old.images.keys().for_each(|image| count(&mut self.images, image, -1));
        }
    }

    /// Removes a node. The last node moves to its position.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(position) = self.positions.remove(name) else { return };
        let mut old = self.nodes.swap_remove(position);
        self.generations.swap_remove(position);
        self.has_nominated.swap_remove(position);
        if let Some(moved) = self.nodes.get(position) {
            self.positions.insert(moved.name().to_owned(), position);
        }
        old.term_keys().for_each(|key| count(&mut self.term_keys, key, -1));
        std::mem::take(&mut old.images).keys().for_each(|image| count(&mut self.images, image, -1));
        old.node = None;
        if old.has_pods() {
            self.absent.insert(name.to_owned(), old);
        }
        self.discard_results();
    }

    /// Adds or replaces a pod. If it counts like its previous state, the results for its node stay valid.
    pub(crate) fn put_pod(&mut self, node: &str, pod: &Arc<PodInfo>) {
        match self.position(node).and_then(|position| self.nodes[position].pods.get_mut(pod.uid())) {
            Some(old) if old.counts_like(pod) => *old = Arc::clone(pod),
            _ => self.change_pods(node, |info| info.add_pod(Arc::clone(pod))),
        }
    }

    /// Changes the pods or the nominated pods of a node.
    pub(crate) fn change_pods(&mut self, node: &str, change: impl FnOnce(&mut NodeInfo)) {
        if let Some(position) = self.position(node) {
            return self.change(position, change);
        }
        let info = self.absent.entry(node.to_owned()).or_default();
        change(info);
        if !info.has_pods() {
            self.absent.remove(node);
        }
    }

    #[cfg(test)]
    pub(crate) fn absent_nodes(&self) -> usize {
        self.absent.len()
    }

    fn change<T>(&mut self, position: usize, change: impl FnOnce(&mut NodeInfo) -> T) -> T {
        let info = &mut self.nodes[position];
        info.term_keys().for_each(|key| count(&mut self.term_keys, key, -1));
        let result = change(info);
        info.term_keys().for_each(|key| count(&mut self.term_keys, key, 1));
        self.generation += 1;
        self.generations[position] = self.generation;
        self.has_nominated[position] = !info.nominated.is_empty();
        result
    }

    fn discard_results(&mut self) {
        self.epoch += 1;
        *self.counts.get_mut() = Registry::default();
    }
}
