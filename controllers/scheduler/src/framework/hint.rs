//! Events that may make a rejected pod schedulable (kube-scheduler: QueueingHints).

use crate::pod_info::{PodInfo, json_bytes};
use api_client::Key;
use api_client::volumes::claims_of_pod;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;

/// A change in the cluster that may make waiting pods schedulable.
#[derive(Clone, Debug)]
pub enum ClusterEvent {
    /// A node was added or changed.
    Node {
        /// Previous state; `None` for a new node.
        old: Option<Arc<Node>>,
        new: Arc<Node>,
    },
    NodeGone,
    /// The labels of a namespace have changed.
    NamespaceLabels,
    /// A pod was bound to a node, or has changed there.
    PodAdded(Arc<PodInfo>),
    /// A pod no longer counts on a node in this form: it has ended or changed, or lost its nomination.
    PodGone(Arc<PodInfo>),
    /// A claim has changed, or, without a key, another object that concerns volumes.
    Storage(Option<Key>),
    /// A ResourceClaim, ResourceSlice, DeviceClass or DeviceTaintRule has changed, or an unconfirmed allocation has expired.
    Devices,
    /// A PodGroup was created, or has another spec, one more running member or one less waiting member.
    PodGroup(Key),
    /// The waiting pod itself changed.
    Updated,
}

impl ClusterEvent {
    /// True for a new node, and for a node with other labels.
    pub fn changes_node_labels(&self) -> bool {
        let Self::Node { old, new } = self else { return false };
        old.as_ref().is_none_or(|old| old.metadata.labels != new.metadata.labels)
    }

    /// True if the event may concern the volumes of the pod.
    pub fn changes_storage_of(&self, pod: &PodInfo) -> bool {
        let is_own = |claim: &Key| {
            pod.namespace() == claim.namespace && claims_of_pod(&pod.pod).any(|own| own.claim == claim.name)
        };
        matches!(self, Self::Storage(claim) if claim.as_ref().is_none_or(is_own))
    }

    /// Length as JSON of the pod or the nodes that the event keeps in memory.
    pub(crate) fn object_bytes(&self) -> usize {
        match self {
            Self::Node { old, new } => json_bytes(&old.as_deref()) + json_bytes(&**new),
            Self::PodAdded(info) | Self::PodGone(info) => json_bytes(&*info.pod),
            Self::NodeGone
            | Self::NamespaceLabels
            | Self::Storage(_)
            | Self::Devices
            | Self::PodGroup(_)
            | Self::Updated => 0,
        }
    }

    /// Name of the event in kube-scheduler, for metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Node { old: None, .. } => "NodeAdd",
            Self::Node { old: Some(_), .. } => "NodeUpdate",
            Self::NodeGone => "NodeDelete",
            Self::NamespaceLabels => "NamespaceUpdate",
            Self::PodAdded(_) => "AssignedPodAdd",
            Self::PodGone(_) => "AssignedPodDelete",
            Self::Storage(Some(_)) => "PersistentVolumeClaimUpdate",
            Self::Storage(None) => "PersistentVolumeUpdate",
            Self::Devices => "ResourceClaimUpdate",
            Self::PodGroup(_) => "PodGroupUpdate",
            Self::Updated => "PodUpdate",
        }
    }
}

/// Effect of an event on a pod that the plugin rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// It may help: retry the pod.
    Queue,
    /// It cannot help.
    Skip,
}

impl Hint {
    pub fn queue_if(helps: bool) -> Self {
        if helps { Self::Queue } else { Self::Skip }
    }
}
