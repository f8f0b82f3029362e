//! The plugins, one per file, named as in kube-scheduler.

pub mod balanced_allocation;
pub mod default_binder;
pub mod default_preemption;
pub mod dynamic_resources;
pub mod gang_scheduling;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_declared_features;
pub mod node_name;
pub mod node_ports;
pub mod node_resources_fit;
pub mod node_unschedulable;
pub mod node_volume_limits;
pub mod pod_topology_spread;
pub mod priority_sort;
pub mod scheduling_gates;
pub mod taint_toleration;
pub mod unsupported;
pub mod volume_binding;
pub mod volume_restrictions;
pub mod volume_zone;

use crate::framework::SCORE_MAX;

/// Scales scores so that the highest becomes [`SCORE_MAX`]; with `reverse`, the highest becomes 0 (kube-scheduler:
/// `DefaultNormalizeScore`).
pub(crate) fn normalize(scores: &mut [i64], reverse: bool) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    if highest == 0 {
        if reverse {
            scores.fill(SCORE_MAX);
        }
        return;
    }
    for score in scores {
        *score = SCORE_MAX * *score / highest;
        if reverse {
            *score = SCORE_MAX - *score;
        }
    }
}
