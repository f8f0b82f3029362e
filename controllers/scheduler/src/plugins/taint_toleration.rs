//! TaintToleration: rejects nodes with taints that the pod does not tolerate. `PreferNoSchedule` taints lower the score.

use super::normalize;
use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use api_client::taints::tolerates;
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};

pub struct TaintToleration;

impl Plugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        if tolerates_all(pod.tolerations(), node.info.taints()) {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) had untolerated taint(s)"))
    }

    fn pre_score(&self, _: &mut CycleState, _: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        true
    }

    fn score(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        let soft = node.info.taints().iter().filter(|taint| taint.effect == "PreferNoSchedule");
        let untolerated = soft.filter(|taint| !is_tolerated(pod.tolerations(), taint));
        i64::try_from(untolerated.count()).unwrap_or(i64::MAX)
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize(scores, true);
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        let accepts = |node: &Node| {
            tolerates_all(
                pod.tolerations(),
                node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default(),
            )
        };
        match event {
            ClusterEvent::Node { old, new } if old.as_ref().is_some_and(|old| accepts(old)) || !accepts(new) => {
                Hint::Skip
            }
            ClusterEvent::Node { .. } | ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}

/// True if no taint rejects the pod.
pub(crate) fn tolerates_all(tolerations: &[Toleration], taints: &[Taint]) -> bool {
    let hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
    taints.iter().filter(hard).all(|taint| is_tolerated(tolerations, taint))
}

fn is_tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| tolerates(toleration, taint))
}
