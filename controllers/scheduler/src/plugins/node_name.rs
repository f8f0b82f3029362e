//! NodeName: a pod with a `nodeName` fits only that node.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;

pub struct NodeName;

impl Plugin for NodeName {
    fn name(&self) -> &'static str {
        "NodeName"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        if pod.node_name().is_empty() || pod.node_name() == node.info.name() {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) didn't match the requested node name"))
    }

    fn hint(&self, _: &PodInfo, event: &ClusterEvent) -> Hint {
        if matches!(event, ClusterEvent::Node { old: None, .. }) { Hint::Queue } else { Hint::Skip }
    }
}
