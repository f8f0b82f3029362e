//! NodeUnschedulable: cordoned nodes accept only pods that tolerate the taint `node.kubernetes.io/unschedulable`.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use api_client::taints::tolerates;
use k8s_openapi::api::core::v1::Taint;

pub struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        "NodeUnschedulable"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        if !node.info.is_unschedulable() {
            return Ok(());
        }
        let taint =
            Taint { key: "node.kubernetes.io/unschedulable".into(), effect: "NoSchedule".into(), ..Taint::default() };
        if pod.spec().tolerations.iter().flatten().any(|toleration| tolerates(toleration, &taint)) {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) were unschedulable"))
    }

    fn hint(&self, _: &PodInfo, event: &ClusterEvent) -> Hint {
        let is_cordoned = |node: &k8s_openapi::api::core::v1::Node| {
            node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false)
        };
        match event {
            ClusterEvent::Node { old, new } if !is_cordoned(new) && old.as_ref().is_none_or(|old| is_cordoned(old)) => {
                Hint::Queue
            }
            ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}
