//! NodePorts: two pods cannot use the same port of a node.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::host_ports::HostPorts;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

pub struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        pod.host_ports.iter().for_each(|port| state.host_ports.add(port));
        Ok(())
    }

    fn filter(&self, state: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        // The first check avoids `host_ports`, which in a trial reads all pods of the node.
        if !pod.host_ports.is_empty() && node.host_ports().conflict(&state.host_ports) {
            return Err(Rejection::resolvable("node(s) didn't have free ports for the requested pod ports"));
        }
        Ok(())
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        match event {
            ClusterEvent::PodGone(gone) if !gone.host_ports.is_empty() => {
                Hint::queue_if(HostPorts::of(&gone.host_ports).conflict(&HostPorts::of(&pod.host_ports)))
            }
            ClusterEvent::Node { old: None, .. } | ClusterEvent::Updated => Hint::Queue,
            _ => Hint::Skip,
        }
    }
}
