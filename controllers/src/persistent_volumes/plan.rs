//! Decides the next step for a claim or a volume. Pure.

use crate::objects::has_finalizer;
use api_client::events::Level;
use api_client::volumes::{
    self, BIND_COMPLETED, FINALIZER, PROVISIONED_BY, REQUIREMENTS_MAX, SELECTED_NODE, annotation, belongs_to, claim_of,
    has_same_mode, waits_for_consumer,
};
use api_machinery::machines;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use std::sync::Arc;

/// Prefix of the provisioners that were once built into Kubernetes.
const BUILT_IN: &str = "kubernetes.io/";

/// Type, reason and message of an event.
pub(super) type Note = (Level, &'static str, String);

/// State on which the decision about a claim depends.
pub(super) struct ClaimState<'a> {
    pub claim: &'a PersistentVolumeClaim,
    pub volumes: &'a [Arc<PersistentVolume>],
    /// The volume with the name in the claim.
    pub named: Option<&'a Arc<PersistentVolume>>,
    /// The class with the name in the claim.
    pub class: Option<&'a StorageClass>,
    pub default_class: Option<&'a str>,
    /// The claim names a node for its volume that does not exist.
    pub is_node_gone: bool,
}

#[derive(Clone, Debug)]
pub(super) enum ClaimStep {
    /// Completes the binding to this volume.
    Bind(Arc<PersistentVolume>),
    /// The claim waits.
    Pending,
    /// The claim has no volume any more. The reason and the message of the event.
    Lost(&'static str, &'static str),
    SetClass(String),
    /// Requests a volume from this provisioner.
    Provision(String),
    /// Removes the node from the claim, so that the scheduler selects another one.
    ForgetNode,
}

/// Decides about a claim. The event explains why it waits.
pub(super) fn claim_step(state: &ClaimState<'_>) -> (ClaimStep, Option<Note>) {
    let (claim, named) = (state.claim, volumes::volume_name(state.claim));
    if annotation(claim, BIND_COMPLETED).is_some() {
        return (bound_claim_step(state, named), None);
    }
    if named.is_empty() {
        return unbound_claim_step(state);
    }
    let Some(volume) = state.named else { return (ClaimStep::Pending, None) };
    if belongs_to(volume, claim) {
        return (ClaimStep::Bind(Arc::clone(volume)), None);
    }
    let warning = |reason, message| (ClaimStep::Pending, Some((Level::Warning, reason, message)));
    if claim_of(volume).is_some() {
        return warning("FailedBinding", format!("volume {named:?} already bound to a different claim."));
    }
    match volumes::check(volume, claim) {
        Ok(()) => (ClaimStep::Bind(Arc::clone(volume)), None),
        Err(error) => warning("VolumeMismatch", format!("Cannot bind to requested volume {named:?}: {error}")),
    }
}

fn bound_claim_step(state: &ClaimState<'_>, named: &str) -> ClaimStep {
    let Some(volume) = state.named else {
        return ClaimStep::Lost(
            "ClaimLost",
            match named {
                "" => "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
                _ => "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
            },
        );
    };
    if may_keep(state.claim, volume) {
        return ClaimStep::Bind(Arc::clone(volume));
    }
    let message = match claim_of(volume) {
        Some(_) => "Two claims are bound to the same volume, this one is bound incorrectly",
        None => "The volume does not refer to this claim and has another storage class or attributes class",
    };
    ClaimStep::Lost("ClaimMisbound", message)
}

/// True if a claim that is marked as bound gets the volume that it names.
///
/// The owner of a claim can set that mark, and quotas charge only the classes of the claim. So if a free volume has a storage class or an
/// attributes class, the claim must have the same one. kube-controller-manager does not check this.
pub(super) fn may_keep(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    if let Some(reference) = claim_of(volume) {
        return reference.uid == claim.metadata.uid;
    }
    let attributes = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref());
    let charged = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref());
    ["", volumes::class_of_claim(claim)].contains(&volumes::class_of_volume(volume))
        && [None, charged].contains(&attributes)
}

fn unbound_claim_step(state: &ClaimState<'_>) -> (ClaimStep, Option<Note>) {
    let claim = state.claim;
    let waits = state.class.is_some_and(waits_for_consumer);
    let is_too_large = volumes::requirements(claim) > REQUIREMENTS_MAX;
    if let Some(volume) = volumes::best_match(claim, state.volumes, None, waits || is_too_large) {
        return (ClaimStep::Bind(Arc::clone(volume)), None);
    }
    if let Some(class) = state.default_class.filter(|_| !volumes::has_class(claim)) {
        return (ClaimStep::SetClass(class.to_owned()), None);
    }
    let note = |level, reason, message: String| (ClaimStep::Pending, Some((level, reason, message)));
    if is_too_large {
        let message = format!("the claim has {REQUIREMENTS_MAX} or more access modes and selector entries");
        return note(Level::Warning, "FailedBinding", message);
    }
    if waits && annotation(claim, SELECTED_NODE).is_none() {
        let message = "waiting for first consumer to be created before binding".to_owned();
        return note(Level::Normal, "WaitForFirstConsumer", message);
    }
    let failed = |message| note(Level::Warning, "ProvisioningFailed", message);
    match (volumes::class_of_claim(claim), state.class) {
        ("", _) => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            note(Level::Normal, "FailedBinding", message.to_owned())
        }
        (name, None) => failed(format!("storageclass.storage.k8s.io {name:?} not found")),
        (_, Some(class)) if class.provisioner.starts_with(BUILT_IN) => {
            failed(format!("no volume plugin matched name: {}", class.provisioner))
        }
        // External provisioners do this. The built-in one runs on the node itself.
        (_, Some(_)) if state.is_node_gone => (ClaimStep::ForgetNode, None),
        (_, Some(class)) => {
            let provisioner = class.provisioner.clone();
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
                 system administrator. If volume creation is delayed, please verify that the provisioner is running and \
                 correctly registered."
            );
            (ClaimStep::Provision(provisioner), Some((Level::Normal, "ExternalProvisioning", message)))
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum VolumeStep {
    SetPhase(&'static str),
    /// The volume cannot be deleted or recycled. Reason and message of the event.
    Fail(&'static str, String),
    /// Removes the claim, which is bound to another volume.
    Unbind,
    /// The claim's own step binds the two, unless the claim is deleted first.
    AwaitBinding,
    Nothing,
}

/// Decides about a volume. `claim` is the one that the volume refers to, if it exists.
pub(super) fn volume_step(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> VolumeStep {
    let uid = claim_of(volume).and_then(|reference| reference.uid.as_deref()).unwrap_or_default();
    if uid.is_empty() {
        return VolumeStep::SetPhase("Available");
    }
    let Some(claim) = claim.filter(|claim| claim.metadata.uid.as_deref() == Some(uid)) else {
        return release(volume);
    };
    let named = volumes::volume_name(claim);
    if named.is_empty() {
        return VolumeStep::AwaitBinding;
    }
    if volume.metadata.name.as_deref() == Some(named) {
        return VolumeStep::SetPhase("Bound");
    }
    // A machine writes its local volumes itself. If they became available, it could attract the pods of any namespace.
    let provisioner = annotation(volume, PROVISIONED_BY);
    if provisioner == Some(machines::PROVISIONER) || provisioner.is_some() && reclaim_policy(volume) == "Delete" {
        return release(volume);
    }
    VolumeStep::Unbind
}

/// True if a local volume is due for removal and still has the finalizer of its provisioner.
pub(super) fn awaits_removal(volume: &PersistentVolume) -> bool {
    let is_held = has_finalizer(&volume.metadata, FINALIZER);
    let is_deleted = volume.metadata.deletion_timestamp.is_some();
    is_held
        && match volume.status.as_ref().and_then(|status| status.phase.as_deref()) {
            Some("Released" | "Failed") => is_deleted || reclaim_policy(volume) == "Delete",
            Some("Available") => is_deleted,
            _ => false,
        }
}

/// The messages for a volume and for the claim that it is reserved for, if their modes differ so that they cannot be bound.
pub(super) fn mode_mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<[String; 2]> {
    (volumes::volume_name(claim).is_empty() && !has_same_mode(volume, claim)).then(|| {
        let [volume, claim] = [&volume.metadata, &claim.metadata].map(crate::objects::name);
        let cause = "due to incompatible volumeMode.";
        [
            format!("Cannot bind PersistentVolume to requested PersistentVolumeClaim {claim:?} {cause}"),
            format!("Cannot bind PersistentVolume {volume:?} to requested PersistentVolumeClaim {cause}"),
        ]
    })
}

/// The provisioner deletes a released volume if its policy requires that. Volumes without one cannot be deleted.
fn release(volume: &PersistentVolume) -> VolumeStep {
    let has_provisioner = annotation(volume, PROVISIONED_BY).is_some_and(|name| !name.starts_with(BUILT_IN))
        || volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    match reclaim_policy(volume) {
        "Delete" if !has_provisioner => {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let message =
                format!("error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched");
            VolumeStep::Fail("VolumeFailedDelete", message)
        }
        "Recycle" => VolumeStep::Fail("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned()),
        _ => match volume.status.as_ref().and_then(|status| status.phase.as_deref()) {
            // Its provisioner failed to delete it.
            Some("Failed") => VolumeStep::Nothing,
            _ => VolumeStep::SetPhase("Released"),
        },
    }
}

fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}
