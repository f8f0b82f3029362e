//! Orders the pods of a ReplicaSet that has too many, to select those to delete (kube-controller-manager:
//! `ActivePodsWithRanks`).

use crate::objects::{created, node_name, phase, ready_condition, sidecar_statuses};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// Annotation with the cost of a pod's deletion. Pods with lower costs are deleted first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Sorts pods so that those to delete come first. `related` contains the pods of all ReplicaSets with the same owner: nodes
/// that run more of them lose a pod first.
pub fn sort_for_deletion(pods: &mut [Arc<Pod>], related: &[Arc<Pod>], now: Timestamp) {
    let mut per_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| crate::objects::is_active(pod)) {
        *per_node.entry(node_name(pod)).or_default() += 1;
    }
    let pods_on_node = |pod: &Pod| per_node.get(node_name(pod)).copied().unwrap_or(0);
    pods.sort_by_cached_key(|pod| {
        (
            assigned(pod),
            phase_rank(pod),
            ready_condition(pod).is_some(),
            deletion_cost(pod),
            Reverse(pods_on_node(pod)),
            age_rank(ready_since(pod), now),
            Reverse(restarts(pod)),
            age_rank(Some(created(&pod.metadata)), now),
        )
    });
}

fn assigned(pod: &Pod) -> bool {
    !node_name(pod).is_empty()
}

pub(crate) fn phase_rank(pod: &Pod) -> u8 {
    match phase(pod) {
        "Pending" => 0,
        "Unknown" => 1,
        "Running" => 2,
        _ => 0,
    }
}

fn deletion_cost(pod: &Pod) -> i32 {
    crate::objects::number_annotation(&pod.metadata, DELETION_COST).unwrap_or(0)
}

pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    ready_condition(pod)?.last_transition_time.as_ref().map(|time| time.0)
}

/// Puts younger pods first. Ages are compared by order of magnitude, so that a few seconds make no difference.
fn age_rank(since: Option<Timestamp>, now: Timestamp) -> u32 {
    since.map_or(0, |time| (now.as_second() - time.as_second()).max(0).checked_ilog2().map_or(0, |log| log + 1))
}

/// The highest number of restarts of a regular container, and that of a sidecar.
pub(crate) fn restarts(pod: &Pod) -> (i32, i32) {
    let Some(status) = &pod.status else { return (0, 0) };
    let regular = status.container_statuses.iter().flatten().map(|container| container.restart_count).max();
    let sidecar = sidecar_statuses(pod).map(|container| container.restart_count).max();
    (regular.unwrap_or(0), sidecar.unwrap_or(0))
}
