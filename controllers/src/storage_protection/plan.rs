//! Decides about the finalizers that keep claims, volumes and VolumeAttributesClasses while they are in use. Pure.

use crate::objects::{has_finalizer, is_terminating, name, uid};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(super) const CLAIM: &str = api_client::volumes::CLAIM_PROTECTION;
pub(super) const VOLUME: &str = "kubernetes.io/pv-protection";
pub(super) const CLASS: &str = "kubernetes.io/vac-protection";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    /// Add the finalizer to an object that was created without it.
    Protect,
    /// Remove the finalizer unless the object is used.
    Release,
}

pub(super) fn step(meta: &ObjectMeta, finalizer: &str) -> Step {
    match (is_terminating(meta), has_finalizer(meta, finalizer)) {
        (true, true) => Step::Release,
        (false, false) => Step::Protect,
        _ => Step::Nothing,
    }
}

/// The name of the claim that a volume of a pod uses.
pub(super) fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(claim) = &volume.persistent_volume_claim {
        return Some(claim.claim_name.clone());
    }
    volume.ephemeral.as_ref().map(|_| format!("{}-{}", name(&pod.metadata), volume.name))
}

/// True if a pod uses a claim. Pods without a node do not: the kubelet does not start them once the claim is being deleted.
pub(super) fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.node_name.as_deref().is_some_and(|node| !node.is_empty()))
    else {
        return false;
    };
    spec.volumes.iter().flatten().any(|volume| {
        // The claim of an ephemeral volume belongs to its pod, and is not used after the pod has ended.
        let is_in_use = || volume.persistent_volume_claim.is_some() || (!is_shut_down(pod) && is_owned(claim, pod));
        claim_of(pod, volume).as_deref() == Some(name(&claim.metadata)) && is_in_use()
    })
}

/// True if the kubelet has released everything that the pod used.
pub(super) fn is_shut_down(pod: &Pod) -> bool {
    is_terminating(&pod.metadata) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

fn is_owned(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.uid == uid(&pod.metadata))
}

pub(super) fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// The VolumeAttributesClasses that a claim has or is being changed to.
pub(super) fn classes_of_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let status = claim.status.as_ref();
    let names = [
        claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone()),
        status.and_then(|status| status.current_volume_attributes_class_name.clone()),
        status.and_then(|status| status.modify_volume_status.as_ref()?.target_volume_attributes_class_name.clone()),
    ];
    names.into_iter().flatten().filter(|name| !name.is_empty()).collect()
}

pub(super) fn class_of_volume(volume: &PersistentVolume) -> Option<String> {
    volume.spec.as_ref()?.volume_attributes_class_name.clone().filter(|name| !name.is_empty())
}
