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
        if pod.host_ports.iter().any(|wanted| node.host_ports().conflict(wanted)) {
            return Err(Rejection::resolvable("node(s) didn't have free ports for the requested pod ports"));
        }
        Ok(())
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        match event {
            ClusterEvent::PodGone(gone) => {
                let freed = HostPorts::of(&gone.host_ports);
                if pod.host_ports.iter().any(|wanted| freed.conflict(wanted)) { Hint::Queue } else { Hint::Skip }
            }
            ClusterEvent::Node { old: None, .. } | ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}
