//! Nodes at the start of a scheduling cycle. The cost of an update depends on the changes since the last one.
//!
//! Results that outlive a cycle are stored by the position of a node. They stay valid while the node's generation and the
//! snapshot's epoch are the same.

use crate::node_info::{NodeInfo, count};
use crate::node_view::NodeView;
use crate::topology::{Counts, Query, Registry};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Nodes in a fixed order. They are shared with the cache until one side changes.
#[derive(Debug, Default)]
pub struct Snapshot {
    nodes: Vec<Arc<NodeInfo>>,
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
    pub fn nodes(&self) -> &[Arc<NodeInfo>] {
        &self.nodes
    }

    pub fn node(&self, name: &str) -> Option<&Arc<NodeInfo>> {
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

    /// Replaces a node, or adds it at the end.
    pub(crate) fn put(&mut self, name: &str, node: &Arc<NodeInfo>) {
        let position = self.position(name).unwrap_or_else(|| {
            self.positions.insert(name.to_owned(), self.nodes.len());
            self.nodes.push(Arc::default());
            self.generations.push(0);
            self.has_nominated.push(false);
            self.discard_results();
            self.nodes.len() - 1
        });
        self.generation += 1;
        self.generations[position] = self.generation;
        self.has_nominated[position] = !node.nominated.is_empty();
        let old = std::mem::replace(&mut self.nodes[position], Arc::clone(node));
        let is_same_object = old.node.as_ref().map(Arc::as_ptr) == node.node.as_ref().map(Arc::as_ptr);
        if !is_same_object && (old.labels() != node.labels() || old.taints() != node.taints()) {
            self.relabelled = self.generation;
            self.counts.get_mut().discard_moved(&old, node);
        }
        self.update_sums(&old, node);
    }

    /// Like [`Self::put`], but the node keeps its generation, so that its cached results stay valid.
    pub(crate) fn put_equivalent(&mut self, name: &str, node: &Arc<NodeInfo>) {
        match self.position(name) {
            Some(position) => self.nodes[position] = Arc::clone(node),
            None => self.put(name, node),
        }
    }

    /// Removes a node. The last node moves to its position.
    pub(crate) fn remove(&mut self, name: &str) {
        let Some(position) = self.positions.remove(name) else { return };
        let old = self.nodes.swap_remove(position);
        self.generations.swap_remove(position);
        self.has_nominated.swap_remove(position);
        if let Some(moved) = self.nodes.get(position) {
            self.positions.insert(moved.name().to_owned(), position);
        }
        self.update_sums(&old, &NodeInfo::default());
        self.discard_results();
    }

    fn update_sums(&mut self, old: &NodeInfo, new: &NodeInfo) {
        let has_other_images = old.images != new.images;
        self.epoch += u64::from(has_other_images);
        for (node, sign) in [(new, 1), (old, -1)] {
            node.term_keys().for_each(|key| count(&mut self.term_keys, key, sign));
            if has_other_images {
                node.images.keys().for_each(|image| count(&mut self.images, image, sign));
            }
        }
    }

    fn discard_results(&mut self) {
        self.epoch += 1;
        *self.counts.get_mut() = Registry::default();
    }
}
