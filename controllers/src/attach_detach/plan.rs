//! Names of attached volumes, and the conditions for detaching one. Pure.

use crate::node_lifecycle::plan::has_out_of_service_taint;
use crate::objects::name;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::Duration;

/// Longest wait for a node that is not ready to unmount a volume (kube-controller-manager: `ReconcilerMaxWaitForUnmountDuration`).
pub(super) const UNMOUNT_WAIT_MAX: Duration = Duration::from_secs(6 * 60);

#[derive(Clone)]
pub(super) struct Volume {
    /// Name of the PersistentVolume.
    pub(super) name: String,
    pub(super) driver: String,
    handle: String,
    /// True if it may be attached to several nodes.
    pub(super) is_shared: bool,
}

impl Volume {
    /// `None` for a volume without a CSI driver.
    pub(super) fn of(volume: &PersistentVolume) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let csi = spec.csi.as_ref()?;
        Some(Self {
            name: name(&volume.metadata).to_owned(),
            driver: csi.driver.clone(),
            handle: csi.volume_handle.clone(),
            is_shared: spec.access_modes.iter().flatten().any(|mode| mode.ends_with("Many")),
        })
    }

    /// The name in the status of nodes.
    pub(super) fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }

    /// True if this is the volume's attachment to any node.
    pub(super) fn has(&self, attachment: &VolumeAttachment) -> bool {
        attachment.spec.attacher == self.driver
            && name(&attachment.metadata) == self.attachment_name(&attachment.spec.node_name)
    }

    pub(super) fn attachment(&self, node: &str) -> VolumeAttachment {
        let mut attachment = VolumeAttachment::default();
        attachment.metadata.name = Some(self.attachment_name(node));
        attachment.spec.attacher.clone_from(&self.driver);
        attachment.spec.node_name = node.to_owned();
        attachment.spec.source.persistent_volume_name = Some(self.name.clone());
        attachment
    }

    /// The kubelet computes the same name.
    fn attachment_name(&self, node: &str) -> String {
        format!("csi-{}", hex::encode(Sha256::digest(format!("{}{}{node}", self.handle, self.driver))))
    }

    /// True if the volume, which no pod has needed for `unneeded`, is unmounted or its node is given up.
    pub(super) fn may_detach(&self, node: &Node, unneeded: Duration) -> bool {
        let Some(status) = &node.status else { return true };
        let is_mounted = status.volumes_in_use.as_ref().is_some_and(|used| used.contains(&self.unique_name()));
        let is_ready = status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
        !is_mounted || has_out_of_service_taint(node) || !is_ready && unneeded >= UNMOUNT_WAIT_MAX
    }
}

/// The reason why a pod does not get an exclusive volume. `users` need it on the node to which it is attached. Pods of other
/// namespaces are not named.
pub(super) fn conflict(pod: &Pod, users: &[Arc<Pod>]) -> String {
    let near = users.iter().filter(|user| user.metadata.namespace == pod.metadata.namespace);
    let names: Vec<&str> = near.map(|user| name(&user.metadata)).collect();
    match (names.join(", ").as_str(), users.len() - names.len()) {
        ("", 0) => "Volume is already exclusively attached to one node and can't be attached to another".to_owned(),
        ("", others) => format!("Volume is already used by {others} pod(s) in different namespaces"),
        (names, 0) => format!("Volume is already used by pod(s) {names}"),
        (names, others) => {
            format!("Volume is already used by pod(s) {names} and {others} pod(s) in different namespaces")
        }
    }
}
