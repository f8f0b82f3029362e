//! NodeAffinity: applies node selector, required terms and preferred terms of a pod.

use super::normalize;
use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use api_client::selector::{NODE_NAME, matches_node, matches_term};
use k8s_openapi::api::core::v1::{self, Node, NodeSelector, NodeSelectorTerm, PreferredSchedulingTerm};
use serde::Deserialize;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct NodeAffinity {
    /// Applies to all pods of the profile, in addition to their own affinity.
    added_affinity: Option<v1::NodeAffinity>,
}

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn is_shared(&self) -> bool {
        true
    }

    /// If every term names nodes, no other nodes are filtered.
    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        let Some(required) = required(pod.node_affinity()) else { return Ok(()) };
        let named: Option<Vec<BTreeSet<&str>>> = required.node_selector_terms.iter().map(named_nodes).collect();
        let Some(named) = named.filter(|named| !named.is_empty()) else { return Ok(()) };
        let nodes: BTreeSet<String> = named.into_iter().flatten().map(str::to_owned).collect();
        if nodes.is_empty() {
            return Err(Rejection::unresolvable("pod affinity terms conflict"));
        }
        state.only_nodes = Some((self.name(), nodes));
        Ok(())
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        if node.info.node.as_ref().is_some_and(|node| !self.allows(node)) {
            return Err(Rejection::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
        }
        if node.info.node.as_ref().is_some_and(|node| matches_node(pod.spec(), node)) {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) didn't match Pod's node affinity/selector"))
    }

    fn pre_score(&self, _: &mut CycleState, pod: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        self.preferred(pod).next().is_some()
    }

    fn score(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        let matching = self
            .preferred(pod)
            .filter(|term| node.info.node.as_ref().is_some_and(|node| matches_term(&term.preference, node)));
        matching.map(|term| i64::from(term.weight)).sum()
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize(scores, false);
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        match event {
            ClusterEvent::Node { old, new } => {
                let fits = |node: &Node| self.allows(node) && matches_node(pod.spec(), node);
                Hint::queue_if(fits(new) && !old.as_deref().is_some_and(fits))
            }
            ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}

impl NodeAffinity {
    fn allows(&self, node: &Node) -> bool {
        let added = required(self.added_affinity.as_ref());
        added.is_none_or(|added| added.node_selector_terms.iter().any(|term| matches_term(term, node)))
    }

    fn preferred<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a PreferredSchedulingTerm> {
        let affinities = self.added_affinity.iter().chain(pod.node_affinity());
        affinities.flat_map(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten())
    }
}

pub(crate) fn required(affinity: Option<&v1::NodeAffinity>) -> Option<&NodeSelector> {
    affinity?.required_during_scheduling_ignored_during_execution.as_ref()
}

/// The nodes that a term names, or `None` if it does not select by name.
fn named_nodes(term: &NodeSelectorTerm) -> Option<BTreeSet<&str>> {
    let names = term.match_fields.iter().flatten().filter(|field| field.key == NODE_NAME && field.operator == "In");
    let names = names.map(|field| field.values.iter().flatten().map(String::as_str).collect::<BTreeSet<&str>>());
    names.reduce(|left, right| left.intersection(&right).copied().collect())
}
