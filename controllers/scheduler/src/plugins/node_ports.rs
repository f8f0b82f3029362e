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
        // The first check avoids `uses_any_port`, which in a trial reads all pods of the node.
        if !pod.host_ports.is_empty() && uses_any_port(node, &state.host_ports) {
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

fn uses_any_port(node: &NodeView, wanted: &HostPorts) -> bool {
    if !node.is_trial() {
        return node.info.host_ports.conflict(wanted);
    }
    // Preemption calls this for each possible victim. The weights are kept, so the other pods are not compared again.
    let weigh = |other: &PodInfo| i64::from(HostPorts::of(&other.host_ports).conflict(wanted));
    node.weigh_pods(std::ptr::from_ref(wanted).addr(), weigh) > 0
}
