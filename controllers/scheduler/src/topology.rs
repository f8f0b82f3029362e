//! Counts of pods per topology domain, which is the set of nodes with the same value of a label.
//!
//! Inter-pod affinity and spreading describe what they count as a [`Query`]. The first use of a query reads all pods. Later
//! uses, also for other pods, read only the pods of the nodes that have changed.

mod label_bits;
mod query;
mod terms;

pub use label_bits::LabelBits;
pub use query::{Nodes, Pods, Query, Subject};
pub use terms::{Effect, Term, with_label_keys};

use crate::node_info::NodeInfo;
use crate::node_view::NodeView;
use crate::snapshot::Snapshot;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Queries whose counts are kept; the least recently used one is dropped. Each takes up to 37 bytes per node.
const QUERIES_MAX: usize = 128;
/// Largest [`Query::bytes`] that is kept. A query has copies of parts of a pod, and would outlive it.
const KEPT_BYTES_MAX: usize = 512 * 1024;
/// Limit for the [`api_client::selector::selector_size`] of all terms and constraints of a pod, which are matched against all other pods.
pub(crate) const SELECTOR_SIZE_MAX: usize = 1000;

/// The counts of recent queries, the most recent first.
#[derive(Debug, Default)]
pub(crate) struct Registry(VecDeque<Arc<Counts>>);

impl Registry {
    pub(crate) fn get(&mut self, query: Query, snapshot: &Snapshot) -> Arc<Counts> {
        let known = self.0.iter().position(|counts| counts.query == query).and_then(|at| self.0.remove(at));
        let is_kept = known.is_some() || query.bytes() <= KEPT_BYTES_MAX;
        let mut counts = known.unwrap_or_else(|| {
            let same_key = self.0.iter().find(|counts| counts.query.key == query.key);
            let domains = same_key.map(|counts| Arc::clone(&counts.domains));
            let domains = domains.unwrap_or_else(|| number_domains(query.key.as_deref(), snapshot));
            Arc::new(Counts::new(query, domains))
        });
        // Cycles release their counts before the snapshot changes, so this does not copy.
        Arc::make_mut(&mut counts).update(snapshot);
        if !is_kept {
            return counts;
        }
        self.0.push_front(Arc::clone(&counts));
        // Every cycle makes two queries for each of these keys, which must not displace each other.
        self.0.truncate(QUERIES_MAX + 2 * snapshot.term_keys().count());
        counts
    }

    /// Drops the counts of the topologies in which a node has moved to another domain.
    pub(crate) fn discard_moved(&mut self, old: &NodeInfo, new: &NodeInfo) {
        self.0.retain(|counts| counts.query.key.as_deref().is_none_or(|key| old.label(key) == new.label(key)));
    }
}

/// Result of a query.
#[derive(Clone, Debug)]
pub struct Counts {
    query: Query,
    /// See [`Query::label_bits`].
    label_bits: LabelBits,
    /// Number of each node's domain; `None` if the node lacks the label.
    domains: Arc<[Option<usize>]>,
    is_node_counted: Vec<bool>,
    /// Number of counted nodes in each domain.
    counted_nodes: Vec<i32>,
    by_node: Vec<i64>,
    by_domain: Vec<i64>,
    total: i64,
    /// Changes of nodes up to this generation are counted.
    generation: u64,
}

impl Counts {
    #[cfg(test)]
    pub(crate) fn nodes(&self) -> &Arc<Nodes> {
        &self.query.nodes
    }

    #[cfg(test)]
    pub(crate) fn pods(&self) -> &Pods {
        &self.query.pods
    }

    /// Number of the node's domain, which is less than the number of nodes.
    pub fn domain(&self, position: usize) -> Option<usize> {
        self.domains[position]
    }

    /// Count in the domain of the node; `None` if the node is in no domain.
    pub fn around(&self, node: &NodeView) -> Option<i64> {
        Some(self.by_domain[self.domain(node.position)?] + self.difference(node))
    }

    /// Count in all domains, with the differences of this view.
    pub fn total(&self, node: &NodeView) -> i64 {
        self.total + self.difference(node)
    }

    pub fn is_zero(&self) -> bool {
        self.by_domain.iter().all(|count| *count == 0)
    }

    /// Numbers and counts of the domains that have a counted node.
    pub fn by_domain(&self) -> impl Iterator<Item = (usize, i64)> {
        self.by_domain.iter().copied().enumerate().filter(|(domain, _)| self.counted_nodes[*domain] > 0)
    }

    fn difference(&self, node: &NodeView) -> i64 {
        if !node.is_trial() || !self.is_node_counted[node.position] {
            return 0;
        }
        node.weigh_differences(std::ptr::from_ref(self).addr(), |pod| self.query.weight(pod))
    }

    fn new(query: Query, domains: Arc<[Option<usize>]>) -> Self {
        let domain_count = domains.iter().flatten().max().map_or(0, |last| last + 1);
        let (is_node_counted, counted_nodes) = (vec![false; domains.len()], vec![0; domain_count]);
        let (by_node, by_domain) = (vec![0; domains.len()], vec![0; domain_count]);
        Self {
            label_bits: query.label_bits(),
            query,
            domains,
            is_node_counted,
            counted_nodes,
            by_node,
            by_domain,
            total: 0,
            generation: 0,
        }
    }

    fn update(&mut self, snapshot: &Snapshot) {
        let seen = self.generation;
        // Only a change of labels or taints can change which nodes the query includes.
        let selects_nodes = seen == 0 || snapshot.is_relabelled_since(seen);
        for (position, generation) in snapshot.generations().iter().enumerate().filter(|(_, at)| **at > seen) {
            self.generation = self.generation.max(*generation);
            let Some(domain) = self.domains[position] else { continue };
            let (node, was_counted) = (&snapshot.nodes()[position], self.is_node_counted[position]);
            let is_counted = if selects_nodes { self.query.nodes.include(node) } else { was_counted };
            self.is_node_counted[position] = is_counted;
            self.counted_nodes[domain] += i32::from(is_counted) - i32::from(was_counted);
            let count = if is_counted { self.query.count(node, self.label_bits) } else { 0 };
            let change = count - self.by_node[position];
            self.by_node[position] += change;
            self.by_domain[domain] += change;
            self.total += change;
        }
    }
}

fn number_domains(key: Option<&str>, snapshot: &Snapshot) -> Arc<[Option<usize>]> {
    let mut numbers = HashMap::new();
    let domains = snapshot.nodes().iter().map(|node| {
        let (value, next) = (key.map_or(Some(""), |key| node.label(key))?, numbers.len());
        Some(*numbers.entry(value).or_insert(next))
    });
    domains.collect()
}
