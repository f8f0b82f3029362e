//! NodeResourcesBalancedAllocation: prefers nodes on which the pod brings the used shares of the resources closer together.

use super::node_resources_fit::{ScoredResource, cpu_and_memory};
use crate::framework::{CycleState, Plugin, SCORE_MAX};
use crate::node_view::NodeView;
use crate::pod_info::{PodInfo, Resources};
use crate::snapshot::Snapshot;
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BalancedAllocation {
    pub resources: Vec<ScoredResource>,
}

impl Default for BalancedAllocation {
    fn default() -> Self {
        Self { resources: cpu_and_memory() }
    }
}

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn pre_score(&self, _: &mut CycleState, pod: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        self.resources.iter().any(|resource| pod.requests.get(&resource.name) > 0)
    }

    /// 75 if the balance stays the same, up to 100 if it improves, down to 50 if it gets worse.
    fn score(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        let gain = self.balance(pod, node, &pod.requests) - self.balance(pod, node, &Resources::default());
        (SCORE_MAX * 3 / 2 + gain) / 2
    }
}

impl BalancedAllocation {
    /// 100 minus the standard deviation of the used shares in percent.
    fn balance(&self, pod: &PodInfo, node: &NodeView, added: &Resources) -> i64 {
        let shares = self.resources.iter().filter_map(|resource| {
            let used = node.requested(&resource.name).saturating_add(added.get(&resource.name));
            Some((used as f64 / resource.capacity(pod, node.info)? as f64).min(1.0))
        });
        let count = shares.clone().count().max(1) as f64;
        let mean = shares.clone().sum::<f64>() / count;
        let variance = shares.map(|share| (share - mean).powi(2)).sum::<f64>() / count;
        ((1.0 - variance.sqrt()) * SCORE_MAX as f64) as i64
    }
}
