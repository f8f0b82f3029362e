use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated, with_cx};

fn volume(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "disk-1", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "capacity": {"storage": "1024Mi"},
            "accessModes": ["ReadWriteMany", "ReadWriteOnce"],
            "csi": {"driver": "csi.example.com", "volumeHandle": "v1"},
        },
    });
    merged(&object, &json!({"spec": spec}))
}

fn affinity(label: &str) -> Value {
    json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": label, "operator": "In", "values": ["a"]}]}]}})
}

// proves: AG-01, AM-33
#[test]
fn defaults_are_those_of_kube_apiserver() {
    let object = created(&PersistentVolume, volume(json!({})));
    let spec = &object["spec"];
    assert_eq!([&spec["persistentVolumeReclaimPolicy"], &spec["volumeMode"]], ["Retain", "Filesystem"]);
    assert_eq!(spec["capacity"]["storage"], "1Gi");
    assert_eq!(object["status"], json!({"phase": "Pending", "lastPhaseTransitionTime": "2026-01-01T00:00:00Z"}));
    assert_eq!(errors_of(&PersistentVolume, volume(json!({}))), [""; 0]);
    let host = created(&PersistentVolume, volume(json!({"csi": null, "hostPath": {"path": "/x"}})));
    assert_eq!(host["spec"]["hostPath"], json!({"path": "/x", "type": ""}));
}

// proves: AG-01, AM-33
#[test]
fn invalid_volumes_get_the_messages_of_kube_apiserver() {
    for (spec, want) in [
        (json!({"accessModes": null}), "spec.accessModes: Required value"),
        (
            json!({"accessModes": ["ReadWriteOncePod", "ReadOnlyMany"]}),
            "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
        ),
        (
            json!({"capacity": {"storage": "0"}}),
            "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero",
        ),
        (json!({"csi": null}), "spec: Required value: must specify a volume type"),
        (json!({"hostPath": {"path": "/x"}}), "spec.csi: Forbidden: may not specify more than 1 volume type"),
        // `flexVolume` can be added only to the sources that are validated before it.
        (
            json!({"csi": null, "local": {"path": "/x"}, "flexVolume": {"driver": "a/b"}}),
            "spec.local: Forbidden: may not specify more than 1 volume type",
        ),
        (
            json!({"csi": null, "local": {"path": "/x"}}),
            "spec.nodeAffinity: Required value: Local volume requires node affinity",
        ),
        (
            json!({"csi": null, "hostPath": {"path": "//."}, "persistentVolumeReclaimPolicy": "Recycle"}),
            "spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'",
        ),
        (
            json!({"csi": null, "nfs": {"server": "a", "path": "b"}}),
            "spec.nfs.path: Invalid value: \"b\": must be an absolute path",
        ),
        (
            json!({"volumeMode": "Raw"}),
            "spec.volumeMode: Unsupported value: \"Raw\": supported values: \"Block\", \"Filesystem\"",
        ),
    ] {
        assert_eq!(errors_of(&PersistentVolume, volume(spec)).join("; "), want);
    }
}

// proves: AG-01
#[test]
fn source_and_node_affinity_are_immutable() {
    let old_label = "failure-domain.beta.kubernetes.io/zone";
    let old = created(&PersistentVolume, volume(json!({"nodeAffinity": affinity(old_label)})));
    let change = |spec: Value| {
        let new = updated(&PersistentVolume, merged(&old, &json!({"spec": spec})), &old);
        messages(PersistentVolume.validate_update(&new, &old))
    };
    assert_eq!(change(json!({"nodeAffinity": affinity("topology.kubernetes.io/zone")})), [""; 0]);
    assert_eq!(change(json!({"csi": {"controllerExpandSecretRef": {"name": "a", "namespace": "b"}}})), [""; 0]);
    let errors =
        change(json!({"nodeAffinity": affinity("zone"), "csi": {"volumeHandle": "v2"}, "volumeMode": "Block"}));
    let starts = [
        "spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation\n",
        "volumeMode: Invalid value: \"Block\": field is immutable",
        "nodeAffinity: Invalid value: ",
    ];
    assert_eq!(errors.len(), starts.len(), "{errors:?}");
    assert!(errors.iter().zip(starts).all(|(error, start)| error.starts_with(start)), "{errors:?}");
}

// proves: AG-01, AM-35
#[test]
fn a_change_of_the_phase_is_dated() {
    let mut old = created(&PersistentVolume, volume(json!({})));
    old["status"]["lastPhaseTransitionTime"] = json!("2025-01-01T00:00:00Z");
    let change = |status: Value| {
        let mut new = merged(&old, &json!({"status": status}));
        with_cx(|cx| PersistentVolume.prepare_for_status_update(cx, &mut new, &old));
        new["status"]["lastPhaseTransitionTime"].clone()
    };
    assert_eq!(change(json!({"phase": "Available"})), "2026-01-01T00:00:00Z");
    assert_eq!(change(json!({"message": "x", "lastPhaseTransitionTime": null})), "2025-01-01T00:00:00Z");
    let given = json!({"phase": "Bound", "lastPhaseTransitionTime": "2025-12-01T00:00:00Z"});
    assert_eq!(change(given), "2025-12-01T00:00:00Z");
}

// proves: AG-01, AM-30
#[test]
fn a_row_shows_claim_and_capacity() {
    let claim = json!({"namespace": "shop", "name": "data"});
    let object = created(&PersistentVolume, volume(json!({"claimRef": claim, "storageClassName": "fast"})));
    assert_eq!(
        row(&PersistentVolume, &object, "2026-01-01T00:00:07Z"),
        "disk-1 | 1Gi | RWO,RWX | Retain | Pending | shop/data | fast | <unset> |  | 7s | Filesystem"
    );
}

#[test]
fn deprecated_settings_cause_warnings() {
    let mut object = volume(json!({"csi": null, "persistentVolumeReclaimPolicy": "Recycle",
        "rbd": {"monitors": ["a"], "image": "b"}}));
    object["metadata"]["annotations"] = json!({MOUNT_OPTIONS: "ro"});
    assert_eq!(
        PersistentVolume.warnings(&created(&PersistentVolume, object), None),
        [
            "metadata.annotations[volume.beta.kubernetes.io/mount-options]: deprecated since v1.31; use \"mountOptions\" \
             attribute instead",
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach \
             is to use dynamic provisioning.",
            "spec.rbd: deprecated in v1.28, non-functional in v1.31+",
        ]
    );
}

#[test]
fn an_update_may_keep_an_invalid_value_in_the_node_affinity() {
    let mut invalid = affinity("zone");
    invalid["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"] = json!(["a b"]);
    let with_affinity = volume(json!({"nodeAffinity": invalid}));
    assert_eq!(errors_of(&PersistentVolume, with_affinity.clone()).len(), 1);
    let change = |old: Value| {
        let old = created(&PersistentVolume, old);
        let new = merged(&with_affinity, &json!({"spec": {"claimRef": {"namespace": "shop", "name": "data"}}}));
        messages(PersistentVolume.validate_update(&updated(&PersistentVolume, new, &old), &old))
    };
    assert_eq!(change(with_affinity.clone()), [""; 0]);
    assert_eq!(change(volume(json!({}))).len(), 1);
}
