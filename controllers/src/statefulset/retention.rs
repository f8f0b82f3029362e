//! Owners of claims: the garbage collector deletes a claim with its pod or its StatefulSet, as
//! `persistentVolumeClaimRetentionPolicy` requires. Pure.

use super::identity::{ordinal, ordinals};
use crate::garbage_collector::FOREGROUND;
use crate::objects::{controller_reference, has_finalizer, is_terminating, name, uid};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Resource;
use std::sync::Arc;

/// The new owner references of a pod's claim, or `None` if they are right.
pub(super) fn owners(claim: &PersistentVolumeClaim, set: &StatefulSet, pod: &Pod) -> Option<Vec<OwnerReference>> {
    let references = claim.metadata.owner_references.as_deref().unwrap_or_default();
    // The garbage collector decides about claims of a deleted set or pod with the same name.
    if is_stale(claim, set) || is_stale(claim, pod) {
        return None;
    }
    let (own, mut others): (Vec<_>, Vec<_>) =
        references.iter().cloned().partition(|reference| names(reference, set) || names(reference, pod));
    let wanted = if has_conflict(claim, set, pod) { None } else { wanted_owner(set, pod) };
    // The garbage collector removes a reference to an owner in foreground deletion if the claim has another owner.
    let collector_would_remove = !others.is_empty() && waits_for_dependents(pod);
    let wanted = wanted.filter(|owner| !(collector_would_remove && names(owner, pod)));
    let is_right = match (&wanted, own.as_slice()) {
        (None, []) => true,
        (Some(wanted), [own]) => wanted.uid == own.uid && own.controller == Some(true),
        _ => false,
    };
    others.extend(wanted);
    (!is_right).then_some(others)
}

/// The uids that must not own claims: the set's, unless it has `whenDeleted: Delete`, and those of the pods whose claims are retained.
pub(super) fn retaining_owners<'a>(set: &'a StatefulSet, pods: &'a [Arc<Pod>]) -> Vec<&'a str> {
    let pods = pods.iter().filter(|pod| !deletes_with_pod(set, pod)).map(|pod| uid(&pod.metadata));
    pods.chain((!deletes_when_deleted(set)).then(|| uid(&set.metadata))).collect()
}

/// True if another object controls a claim that the set should delete.
pub(super) fn has_conflict(claim: &PersistentVolumeClaim, set: &StatefulSet, pod: &Pod) -> bool {
    let references = claim.metadata.owner_references.as_deref().unwrap_or_default();
    let is_other = |reference: &OwnerReference| {
        reference.controller == Some(true) && !names(reference, set) && !names(reference, pod)
    };
    (deletes_when_scaled(set) || deletes_when_deleted(set)) && references.iter().any(is_other)
}

/// True if a claim belongs to a deleted object that had the name of `owner`.
pub(super) fn is_stale<O: Resource<DynamicType = ()>>(claim: &PersistentVolumeClaim, owner: &O) -> bool {
    let references = claim.metadata.owner_references.as_deref().unwrap_or_default();
    references.iter().any(|reference| names(reference, owner) && reference.uid != uid(owner.meta()))
}

/// True if claims are deleted with the pods that the set no longer needs.
pub(super) fn deletes_when_scaled(set: &StatefulSet) -> bool {
    let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
    policy.and_then(|policy| policy.when_scaled.as_deref()) == Some("Delete")
}

fn deletes_when_deleted(set: &StatefulSet) -> bool {
    let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
    policy.and_then(|policy| policy.when_deleted.as_deref()) == Some("Delete")
}

/// True if the claims of a pod are deleted with it.
pub(super) fn deletes_with_pod(set: &StatefulSet, pod: &Pod) -> bool {
    let is_surplus = ordinal(set, pod).is_none_or(|ordinal| !ordinals(set).contains(&ordinal));
    is_surplus && deletes_when_scaled(set)
}

fn wanted_owner(set: &StatefulSet, pod: &Pod) -> Option<OwnerReference> {
    if deletes_with_pod(set, pod) {
        return Some(controller_reference(pod));
    }
    deletes_when_deleted(set).then(|| controller_reference(set))
}

fn waits_for_dependents(pod: &Pod) -> bool {
    is_terminating(&pod.metadata) && has_finalizer(&pod.metadata, FOREGROUND)
}

/// True if kind and name of the reference are those of the object.
fn names<O: Resource<DynamicType = ()>>(reference: &OwnerReference, object: &O) -> bool {
    reference.api_version == O::api_version(&())
        && reference.kind == O::kind(&())
        && reference.name == name(object.meta())
}
