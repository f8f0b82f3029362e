//! GangScheduling: a profile with this plugin places the pods of a gang together.
//!
//! That takes several cycles, so the decisions are in `run/gang.rs`. The plugin only selects the events for a retry.

use crate::framework::{ClusterEvent, Hint, Plugin};
use crate::pod_info::PodInfo;
use api_client::Key;
use k8s_openapi::api::core::v1::Pod;

pub(crate) const NAME: &str = "GangScheduling";

pub struct GangScheduling;

impl Plugin for GangScheduling {
    fn name(&self) -> &'static str {
        NAME
    }

    /// A new waiting member needs no event: its own attempt includes the others.
    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            ClusterEvent::PodGroup(key) => group_of(&pod.pod).as_ref() == Some(key),
            ClusterEvent::Updated | ClusterEvent::Node { old: None, .. } => true,
            // A member that fitted may now choose another node, and leave its last one to the others.
            ClusterEvent::Node { old: Some(old), new } => event.changes_node_labels() || old.spec != new.spec,
            _ => false,
        })
    }
}

/// The PodGroup that a pod names.
pub(crate) fn group_of(pod: &Pod) -> Option<Key> {
    let name = pod.spec.as_ref()?.scheduling_group.as_ref()?.pod_group_name.as_deref()?;
    Some(Key::new(pod.metadata.namespace.as_deref().unwrap_or_default(), name))
}
