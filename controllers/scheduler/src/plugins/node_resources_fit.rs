//! NodeResourcesFit: rejects nodes that lack resources for the pod, and scores the others by a strategy.

mod scoring;

pub use scoring::{CurvePoint, ScoredResource, Scoring, Strategy, cpu_and_memory, interpolate};

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_info::NodeInfo;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use smallvec::SmallVec;
use std::collections::BTreeSet;

const BUILT_IN: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Maximum number of reasons in the rejection of a node; further ones are left out. A pod can request thousands of resources, and
/// the rejections of all nodes are cached.
const REASONS_MAX: usize = 16;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct NodeResourcesFit {
    pub scoring_strategy: Scoring,
    /// Extended resources that are not checked.
    pub ignored_resources: BTreeSet<String>,
    /// Domains of extended resources that are not checked.
    pub ignored_resource_groups: BTreeSet<String>,
}

impl Plugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        let mut rejection = Rejection { reasons: SmallVec::new(), is_final: false, is_error: false };
        if node.pod_count() >= node.info.pods_max {
            rejection.reasons.push("Too many pods".into());
        }
        let extended = pod.requests.extended.keys().map(String::as_str).filter(|name| !self.ignores(name));
        for name in BUILT_IN.into_iter().chain(extended) {
            let (wanted, offered) = (pod.requests.get(name), node.info.allocatable.get(name));
            if wanted > 0 && wanted > offered.saturating_sub(node.requested(name)) {
                rejection.is_final |= wanted > offered;
                if rejection.reasons.len() < REASONS_MAX {
                    rejection.reasons.push(format!("Insufficient {name}").into());
                } else if rejection.is_final {
                    break;
                }
            }
        }
        if rejection.reasons.is_empty() { Ok(()) } else { Err(rejection) }
    }

    fn pre_score(&self, _: &mut CycleState, _: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        true
    }

    fn score(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        self.scoring_strategy.score(pod, node.info)
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            // Even a pod without requests frees a slot for a pod.
            ClusterEvent::PodGone(_) | ClusterEvent::Updated => true,
            ClusterEvent::Node { old, new } => {
                let (old, new) = (old.as_deref().map(empty_node), empty_node(new));
                old.is_none_or(|old| offers_more(pod, &old, &new))
                    && self.filter(&CycleState::default(), pod, &NodeView::new(&new, 0)).is_ok()
            }
            _ => false,
        })
    }
}

impl NodeResourcesFit {
    fn ignores(&self, name: &str) -> bool {
        let Some((group, _)) = name.split_once('/') else { return false };
        self.ignored_resources.contains(name) || self.ignored_resource_groups.contains(group)
    }
}

fn empty_node(node: &Node) -> NodeInfo {
    let mut empty = NodeInfo::default();
    empty.set_resources(node);
    empty
}

/// True if the node offers more of any resource that the pod requests.
fn offers_more(pod: &PodInfo, old: &NodeInfo, new: &NodeInfo) -> bool {
    let (wanted, before, now) = (&pod.requests, &old.allocatable, &new.allocatable);
    let extended = |name: &String| now.extended.get(name).unwrap_or(&0) > before.extended.get(name).unwrap_or(&0);
    new.pods_max > old.pods_max
        || wanted.milli_cpu > 0 && now.milli_cpu > before.milli_cpu
        || wanted.memory_bytes > 0 && now.memory_bytes > before.memory_bytes
        || wanted.ephemeral_storage_bytes > 0 && now.ephemeral_storage_bytes > before.ephemeral_storage_bytes
        || wanted.extended.keys().any(extended)
}

#[cfg(test)]
mod tests {
    use super::REASONS_MAX;
    use crate::testing::Bench;

    #[test]
    fn a_rejection_lists_a_limited_number_of_resources() {
        let requests: Vec<String> = (0..1000).map(|number| format!("a.io/{number}=1")).collect();
        let message = Bench::new(&["a"], &[]).schedule(&format!("p {}", requests.join(" ")));
        assert_eq!(message.matches("Insufficient").count(), REASONS_MAX, "{message}");
    }
}
