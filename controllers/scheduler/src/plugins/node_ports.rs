//! NodePorts: two pods cannot use the same port of a node.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::host_ports::HostPorts;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;

pub struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn filter(&self, _: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        // A trial collects the ports of its node at their first use.
        if !pod.host_ports.is_empty() && node.host_ports().conflict_with_any(&pod.host_ports) {
            return Err(Rejection::resolvable("node(s) didn't have free ports for the requested pod ports"));
        }
        Ok(())
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        match event {
            ClusterEvent::PodGone(gone) => {
                Hint::queue_if(HostPorts::of(&gone.host_ports).conflict_with_any(&pod.host_ports))
            }
            ClusterEvent::Node { old: None, .. } | ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}
