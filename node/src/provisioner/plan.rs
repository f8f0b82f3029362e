//! Decides which volumes to create and to delete. Pure.

use api_client::Key;
use api_client::volumes::{
    BIND_COMPLETED, FINALIZER, HOSTNAME, PROVISIONED_BY, PROVISIONER, SELECTED_NODE, annotation, claim_of,
    class_of_claim, reference_to, volume_name,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Name of the provisioner in StorageClasses.
pub const NAME: &str = "raftsman.io/local-path";

/// The node on which a claim needs a volume of this provisioner.
pub(super) fn node_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let is_ours = PROVISIONER.iter().any(|key| annotation(claim, key) == Some(NAME));
    let is_waiting = volume_name(claim).is_empty() && claim.metadata.deletion_timestamp.is_none();
    // The binder never binds a claim that already has this annotation. Its owner could leave a folder on one node after another.
    let is_lost = annotation(claim, BIND_COMPLETED).is_some();
    annotation(claim, SELECTED_NODE).filter(|_| is_ours && is_waiting && !is_lost)
}

/// The claim of a volume that was not bound yet. It needs a new volume if this one is deleted.
///
/// In later phases the folder can have data that a user wants to keep. If the informer still shows the claim as unbound, a new volume
/// would take over the folder, and the policy `Delete` of the class would remove it.
pub(super) fn waiting_claim(volume: &PersistentVolume) -> Option<Key> {
    let phase = volume.status.as_ref()?.phase.as_deref();
    let claim = claim_of(volume).filter(|_| phase == Some("Pending"))?;
    Some(Key::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

/// Name of the volume for a claim.
pub(super) fn name_for(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The volume for a claim.
///
/// # Errors
/// The claim needs something that a folder does not offer. This is the message of the event.
pub(super) fn volume(
    claim: &PersistentVolumeClaim,
    reclaim_policy: &str,
    node: &str,
    path: &Path,
) -> Result<Value, String> {
    let spec = claim.spec.clone().unwrap_or_default();
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err("only volumes with a file system are supported".to_owned());
    }
    // Repeated modes could fill the volume object to the size limit of the store, where it cannot be marked for deletion.
    let modes: BTreeSet<String> = spec.access_modes.into_iter().flatten().collect();
    if modes.iter().any(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod")) {
        return Err("only the access modes ReadWriteOnce and ReadWriteOncePod are supported".to_owned());
    }
    if spec.selector.is_some() || spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Err("claims with a selector or a data source are not supported".to_owned());
    }
    if spec.volume_attributes_class_name.is_some_and(|name| !name.is_empty()) {
        return Err("claims with a VolumeAttributesClass are not supported".to_owned());
    }
    let finalizers: &[&str] = if reclaim_policy == "Delete" { &[FINALIZER] } else { &[] };
    let requirement = json!({"key": HOSTNAME, "operator": "In", "values": [node]});
    Ok(json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": name_for(claim), "finalizers": finalizers,
            "annotations": { PROVISIONED_BY: NAME },
        },
        "spec": {
            "accessModes": modes,
            "capacity": { "storage": spec.resources.and_then(|resources| resources.requests?.remove("storage")) },
            "claimRef": reference_to(claim),
            "local": { "path": path },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [requirement] }] } },
            "persistentVolumeReclaimPolicy": reclaim_policy,
            "storageClassName": class_of_claim(claim),
            "volumeMode": "Filesystem",
        },
    }))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Keep,
    /// Deletes the folder and the volume object.
    Delete,
    /// Deletes only the object, which a user has deleted, and keeps the folder.
    Release,
}

/// Decides about a volume that this provisioner created.
pub(super) fn removal(volume: &PersistentVolume) -> Removal {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let is_deleted = volume.metadata.deletion_timestamp.is_some();
    // Without a claim, a user has taken the volume back to use its data again, and its phase is about to change.
    let had_claim =
        volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).is_some_and(|claim| claim.uid.is_some());
    let is_held = volume.metadata.finalizers.iter().flatten().any(|one| one == FINALIZER);
    match (policy, phase) {
        // Without the finalizer, the folder stays: a user has removed it, or the volume was created with `Retain`.
        _ if is_deleted && !is_held => Removal::Keep,
        (Some("Delete"), Some("Released" | "Failed")) if had_claim => Removal::Delete,
        // The controller does not select a deleted volume, and a waiting claim needs the name for a new one.
        (Some("Delete"), Some("Pending" | "Available" | "Released" | "Failed")) if is_deleted => Removal::Release,
        (Some("Delete"), _) => Removal::Keep,
        _ if is_deleted => Removal::Release,
        _ => Removal::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::volumes::node_of_volume;

    fn claim(spec: Value) -> PersistentVolumeClaim {
        let annotations = json!({PROVISIONER[0]: NAME, SELECTED_NODE: "n1"});
        let metadata = json!({"name": "data", "namespace": "a", "uid": "u1", "annotations": annotations});
        let mut whole = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        serde_json::from_value(json!({"metadata": metadata, "spec": whole})).unwrap()
    }

    // proves: SV-01, SV-02
    #[test]
    fn a_claim_gets_a_volume_on_its_selected_node() {
        let claim = claim(json!({"storageClassName": "local-path"}));
        assert_eq!(node_of_claim(&claim), Some("n1"));
        let volume = volume(&claim, "Delete", "n1", Path::new("/s/pvc-u1")).unwrap();
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        assert_eq!((volume.metadata.name.as_deref(), node_of_volume(&volume)), (Some("pvc-u1"), Some("n1")));
        let spec = volume.spec.unwrap();
        assert_eq!(
            (spec.local.unwrap().path, spec.capacity.unwrap()["storage"].0.as_str()),
            ("/s/pvc-u1".into(), "1Gi")
        );
        let mut other = claim.clone();
        other.metadata.annotations.as_mut().unwrap().remove(SELECTED_NODE);
        assert_eq!(node_of_claim(&other), None, "no pod uses it yet");
    }

    #[test]
    fn a_claim_that_will_never_be_bound_gets_no_volume() {
        let mut lost = claim(json!({}));
        lost.metadata.annotations.as_mut().unwrap().insert(BIND_COMPLETED.into(), "yes".into());
        assert_eq!(node_of_claim(&lost), None);
    }

    #[test]
    fn repeated_access_modes_do_not_enlarge_a_volume() {
        let claim = claim(json!({"accessModes": ["ReadWriteOnce", "ReadWriteOnce"]}));
        let volume = volume(&claim, "Delete", "n1", Path::new("/s/pvc-u1")).unwrap();
        assert_eq!(volume["spec"]["accessModes"], json!(["ReadWriteOnce"]));
    }

    #[test]
    fn claims_with_features_that_a_folder_lacks_are_rejected() {
        for spec in [
            json!({"volumeMode": "Block"}),
            json!({"accessModes": ["ReadWriteMany"]}),
            json!({"volumeAttributesClassName": "fast"}),
            json!({"selector": {"matchLabels": {"a": "b"}}}),
            json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "x"}}),
        ] {
            assert!(volume(&claim(spec.clone()), "Delete", "n1", Path::new("/s")).is_err(), "{spec}");
        }
    }

    // proves: SV-01
    #[test]
    fn a_folder_is_deleted_only_with_the_policy_delete_and_after_its_claim() {
        let decide = |policy: &str, phase: &str, is_deleted: bool| {
            let metadata =
                json!({"finalizers": [FINALIZER], "deletionTimestamp": is_deleted.then_some("2026-01-01T00:00:00Z")});
            let spec = json!({"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "u1"}});
            let volume = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
            removal(&serde_json::from_value(volume).unwrap())
        };
        assert_eq!(decide("Delete", "Bound", false), Removal::Keep);
        assert_eq!(decide("Delete", "Bound", true), Removal::Keep);
        assert_eq!(decide("Delete", "Pending", false), Removal::Keep);
        assert_eq!(decide("Delete", "Pending", true), Removal::Release);
        assert_eq!(decide("Delete", "Released", false), Removal::Delete);
        assert_eq!(decide("Retain", "Released", false), Removal::Keep);
        assert_eq!(decide("Retain", "Released", true), Removal::Release);
    }

    #[test]
    fn a_deleted_volume_that_can_have_data_is_not_created_again() {
        let mut object = volume(&claim(json!({})), "Retain", "n1", Path::new("/s/pvc-u1")).unwrap();
        for (phase, expected) in [("Pending", Some(Key::new("a", "data"))), ("Bound", None), ("Released", None)] {
            object["status"] = json!({"phase": phase});
            assert_eq!(waiting_claim(&serde_json::from_value(object.clone()).unwrap()), expected, "{phase}");
        }
    }

    #[test]
    fn a_volume_that_a_user_took_back_keeps_its_data() {
        let spec = json!({"persistentVolumeReclaimPolicy": "Delete"});
        let volume = json!({"metadata": {}, "spec": spec, "status": {"phase": "Released"}});
        assert_eq!(removal(&serde_json::from_value(volume).unwrap()), Removal::Keep);
    }

    #[test]
    fn deleting_a_volume_erases_its_folder_only_if_its_claim_has_released_it() {
        for (phase, claim_uid, finalizer, expected) in [
            ("Available", None, FINALIZER, Removal::Release),
            ("Available", None, "other", Removal::Keep),
            ("Released", None, FINALIZER, Removal::Release),
            ("Released", Some("u1"), "other", Removal::Keep),
            ("Released", Some("u1"), FINALIZER, Removal::Delete),
        ] {
            let metadata = json!({"finalizers": [finalizer], "deletionTimestamp": "2026-01-01T00:00:00Z"});
            let spec = json!({"persistentVolumeReclaimPolicy": "Delete", "claimRef": {"uid": claim_uid}});
            let volume = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
            assert_eq!(
                removal(&serde_json::from_value(volume).unwrap()),
                expected,
                "{phase} {claim_uid:?} {finalizer}"
            );
        }
    }
}
