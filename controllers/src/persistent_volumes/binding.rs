//! The objects with a binding, each `None` if it has the binding already. A binding is complete when both objects refer to each
//! other and have the phase `Bound`. Pure.

use api_client::volumes::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, annotation, belongs_to, claim_of, reference_to, volume_name,
};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use std::collections::BTreeMap;

/// Annotation of an expanded volume with the size of its file system, until that has grown too. CSI resizers write it.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";

fn annotate(meta: &mut ObjectMeta, key: &str) {
    meta.annotations.get_or_insert_default().insert(key.to_owned(), "yes".to_owned());
}

/// The volume with a reference to the claim.
pub(super) fn bound_volume(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PersistentVolume> {
    let is_complete = claim_of(volume).is_some_and(|reference| reference.uid == claim.metadata.uid);
    if is_complete && belongs_to(volume, claim) {
        return None;
    }
    let mut bound = volume.clone();
    if !belongs_to(volume, claim) {
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER);
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
    Some(bound)
}

/// The volume without a claim. A reservation by an administrator stays.
pub(super) fn unbound_volume(volume: &PersistentVolume) -> PersistentVolume {
    let mut unbound = volume.clone();
    let spec = unbound.spec.get_or_insert_default();
    if annotation(volume, BOUND_BY_CONTROLLER).is_some() {
        spec.claim_ref = None;
        unbound.metadata.annotations.iter_mut().for_each(|own| drop(own.remove(BOUND_BY_CONTROLLER)));
    } else if let Some(reference) = &mut spec.claim_ref {
        reference.uid = None;
    }
    unbound
}

/// The volume with this phase and message.
pub(super) fn volume_with_phase(volume: &PersistentVolume, phase: &str, message: &str) -> Option<PersistentVolume> {
    if volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(phase) {
        return None;
    }
    // The server sets the time of the change.
    let message = Some(message.to_owned()).filter(|message| !message.is_empty());
    let status = PersistentVolumeStatus { phase: Some(phase.to_owned()), message, ..PersistentVolumeStatus::default() };
    Some(PersistentVolume { status: Some(status), ..volume.clone() })
}

/// The claim with the name of its volume.
pub(super) fn bound_claim(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<PersistentVolumeClaim> {
    let own = volume.metadata.name.clone().unwrap_or_default();
    let mut bound = claim.clone();
    if volume_name(claim) != own {
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER);
        bound.spec.get_or_insert_default().volume_name = Some(own);
    } else if annotation(claim, BIND_COMPLETED).is_some() {
        return None;
    }
    annotate(&mut bound.metadata, BIND_COMPLETED);
    Some(bound)
}

/// The claim with this phase, and with size and access modes of its volume if it is bound.
pub(super) fn claim_with_phase(
    claim: &PersistentVolumeClaim,
    phase: &str,
    volume: Option<&PersistentVolume>,
) -> Option<PersistentVolumeClaim> {
    let old = claim.status.clone().unwrap_or_default();
    let spec = volume.and_then(|volume| volume.spec.as_ref());
    let is_new = old.phase.as_deref() != Some(phase);
    let status = PersistentVolumeClaimStatus {
        phase: Some(phase.to_owned()),
        access_modes: spec.and_then(|spec| spec.access_modes.clone()),
        // A bound claim keeps its size until the file system has grown.
        capacity: if is_new { volume.and_then(usable_capacity) } else { old.capacity.clone() },
        current_volume_attributes_class_name: if is_new {
            spec.and_then(|spec| spec.volume_attributes_class_name.clone())
        } else {
            old.current_volume_attributes_class_name.clone()
        },
        ..old.clone()
    };
    (status != old).then(|| PersistentVolumeClaim { status: Some(status), ..claim.clone() })
}

/// The capacity of a newly bound claim. The file system is expanded only while this is less than the volume's.
fn usable_capacity(volume: &PersistentVolume) -> Option<BTreeMap<String, Text>> {
    let mut capacity = volume.spec.as_ref()?.capacity.clone()?;
    if let Some(size) = annotation(volume, PRE_RESIZE_CAPACITY).filter(|size| size.parse::<Quantity>().is_ok()) {
        capacity.insert("storage".to_owned(), Text(size.to_owned()));
    }
    Some(capacity)
}
