//! Strategies that score a node by the use of its resources.

use crate::framework::SCORE_MAX;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Scoring {
    #[serde(rename = "type")]
    pub strategy: Strategy,
    pub resources: Vec<ScoredResource>,
    pub requested_to_capacity_ratio: Curve,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Strategy {
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScoredResource {
    pub name: String,
    /// 0 counts as 1.
    #[serde(default)]
    pub weight: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Curve {
    /// Points in order of utilization. Scores between them are interpolated.
    pub shape: Vec<CurvePoint>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CurvePoint {
    /// Percent.
    pub utilization: i64,
    /// From 0 to 10.
    pub score: i64,
}

pub fn cpu_and_memory() -> Vec<ScoredResource> {
    ["cpu", "memory"].map(|name| ScoredResource { name: name.to_owned(), weight: 1 }).into()
}

impl Default for Scoring {
    fn default() -> Self {
        Self {
            strategy: Strategy::LeastAllocated,
            resources: cpu_and_memory(),
            requested_to_capacity_ratio: Curve::default(),
        }
    }
}

impl Scoring {
    pub(super) fn score(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        // As in kube-scheduler, only this strategy ignores resources with the score 0 and rounds to the nearest number.
        let is_curve = self.strategy == Strategy::RequestedToCapacityRatio;
        let (mut sum, mut weights) = (0, 0);
        for resource in &self.resources {
            let Some(capacity) = resource.capacity(pod, node) else { continue };
            let used =
                node.scored.get(&resource.name).saturating_add(pod.scored.get(&resource.name)).clamp(0, capacity);
            let score = match self.strategy {
                Strategy::LeastAllocated => (capacity - used) * SCORE_MAX / capacity,
                Strategy::MostAllocated => used * SCORE_MAX / capacity,
                Strategy::RequestedToCapacityRatio => {
                    interpolate(&self.requested_to_capacity_ratio.shape, used * 100 / capacity)
                }
            };
            if score > 0 || !is_curve {
                sum += score * resource.weight.max(1);
                weights += resource.weight.max(1);
            }
        }
        let rounding = if is_curve { weights / 2 } else { 0 };
        (sum + rounding) / weights.max(1)
    }
}

impl ScoredResource {
    /// `None` if the resource does not count: the node lacks it, or it is an extended one that the pod does not request.
    pub(crate) fn capacity(&self, pod: &PodInfo, node: &NodeInfo) -> Option<i64> {
        let counts = super::BUILT_IN.contains(&self.name.as_str()) || pod.requests.get(&self.name) > 0;
        Some(node.allocatable.get(&self.name)).filter(|capacity| counts && *capacity > 0)
    }
}

/// The score of a curve at a utilization in percent.
pub fn interpolate(shape: &[CurvePoint], utilization: i64) -> i64 {
    let scaled = |point: &CurvePoint| point.score * (SCORE_MAX / 10);
    let (below, above) = shape.split_at(shape.partition_point(|point| point.utilization < utilization));
    match (below.last(), above.first()) {
        (Some(from), Some(to)) => {
            scaled(from)
                + (scaled(to) - scaled(from)) * (utilization - from.utilization) / (to.utilization - from.utilization)
        }
        (from, to) => from.or(to).map_or(0, scaled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, object, pod};
    use serde_json::json;

    #[test]
    fn a_curve_ignores_resources_without_a_score_and_rounds_the_mean() {
        let shape = json!([{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]);
        let scoring: Scoring =
            object(json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": {"shape": shape}}));
        let mut info = NodeInfo::default();
        info.set_resources(&node("a"));
        assert_eq!(scoring.score(&pod("p cpu=2 memory=1Mi"), &info), 50);
        assert_eq!(scoring.score(&pod("p cpu=2 memory=2Gi"), &info), 38);
    }
}
