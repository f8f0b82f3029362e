//! Computes the arguments of CSI calls from a pod, its volume and the CSIDriver object. Pure.

use super::driver::{Ability, Driver};
use super::messages::{Choice, Map, MountVolume, VolumeCapability};
use super::record::hash;
use crate::pods::observed::uid;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolumeClaim, PersistentVolumeSpec, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::CSIDriverSpec;

/// Prefix of the attributes that the node sets.
pub(super) const CONTEXT: &str = "csi.storage.k8s.io/";

/// Values of `VolumeCapability.AccessMode`.
enum Access {
    SingleNodeWriter = 1,
    MultiNodeReaderOnly = 3,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

/// A PersistentVolume or an inline volume of a pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Volume {
    pub(crate) source: CSIPersistentVolumeSource,
    /// Empty for an inline volume.
    pub(crate) spec: PersistentVolumeSpec,
    /// Only name, namespace, resourceVersion and the state of its expansion. `None` for an inline volume.
    pub(crate) claim: Option<PersistentVolumeClaim>,
}

impl Volume {
    pub(crate) fn inline(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let CSIVolumeSource { driver, fs_type, node_publish_secret_ref: secret, read_only, volume_attributes } =
            source.clone();
        let namespace = pod.metadata.namespace.clone();
        let source = CSIPersistentVolumeSource {
            volume_handle: format!("csi-{}", hash(&[uid(pod), name])),
            node_publish_secret_ref: secret.map(|secret| SecretReference { name: Some(secret.name), namespace }),
            driver,
            fs_type,
            read_only,
            volume_attributes,
            ..CSIPersistentVolumeSource::default()
        };
        Self { source, ..Self::default() }
    }

    /// Fails unless the driver allows this kind of volume. Any user can set the attributes of an inline volume.
    pub(super) fn check_mode(&self, rules: &CSIDriverSpec) -> Result<(), String> {
        let mode = if self.claim.is_some() { "Persistent" } else { "Ephemeral" };
        let modes = rules.volume_lifecycle_modes.clone().unwrap_or_else(|| vec!["Persistent".to_owned()]);
        if modes.iter().any(|allowed| allowed == mode) {
            return Ok(());
        }
        Err(format!("volume mode {mode:?} not supported by driver {} (only supports {modes:?})", self.source.driver))
    }

    pub(super) fn capability(&self, driver: &Driver, group: Option<u32>) -> VolumeCapability {
        let access = match self.spec.access_modes.iter().flatten().next().map(String::as_str) {
            Some("ReadOnlyMany") => Access::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Access::MultiNodeMultiWriter,
            _ if !driver.can(Ability::SingleNodeWriters) => Access::SingleNodeWriter,
            Some("ReadWriteOncePod") => Access::SingleNodeSingleWriter,
            _ => Access::SingleNodeMultiWriter,
        };
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: self.spec.mount_options.clone().unwrap_or_default(),
            volume_mount_group: group
                .filter(|_| driver.can(Ability::MountGroup))
                .map(|group| group.to_string())
                .unwrap_or_default(),
        };
        let (block, mount) = if self.is_block() { (Some(()), None) } else { (None, Some(mount)) };
        VolumeCapability { block, mount, access_mode: Some(Choice { value: access as i32 }) }
    }

    /// The volume's attributes, and the identity of the pod if the driver wants it.
    pub(super) fn context(&self, pod: &Pod, rules: &CSIDriverSpec) -> Map {
        let mut context = self.source.volume_attributes.clone().unwrap_or_default();
        if rules.pod_info_on_mount == Some(true) {
            let facts = [
                ("pod.name", pod.metadata.name.clone()),
                ("pod.namespace", pod.metadata.namespace.clone()),
                ("pod.uid", pod.metadata.uid.clone()),
                ("serviceAccount.name", pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone())),
                ("ephemeral", Some(self.claim.is_none().to_string())),
            ];
            context.extend(facts.map(|(key, value)| (format!("{CONTEXT}{key}"), value.unwrap_or_default())));
        }
        context
    }

    /// True if the agent gives the files to the pod's `fsGroup`.
    pub(super) fn takes_group(&self, driver: &Driver, rules: &CSIDriverSpec) -> bool {
        let is_exclusive = self.claim.is_none()
            || self.spec.access_modes.iter().flatten().any(|mode| mode.starts_with("ReadWriteOnce"));
        match rules.fs_group_policy.as_deref() {
            _ if self.is_block() || self.source.read_only == Some(true) || driver.can(Ability::MountGroup) => false,
            Some("None") => false,
            Some("File") => true,
            _ => is_exclusive && self.source.fs_type.as_ref().is_some_and(|name| !name.is_empty()),
        }
    }

    fn is_block(&self) -> bool {
        self.spec.volume_mode.as_deref() == Some("Block")
    }
}
