use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated};

fn claim(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "data", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1024Mi"}}},
    });
    merged(&object, &json!({"spec": spec}))
}

// proves: AG-01, AM-33
#[test]
fn data_sources_are_copied_between_both_fields() {
    let object = created(&PersistentVolumeClaim, claim(json!({})));
    assert_eq!(
        (&object["status"], &object["spec"]["volumeMode"]),
        (&json!({"phase": "Pending"}), &json!("Filesystem"))
    );
    assert_eq!(object["spec"]["resources"]["requests"]["storage"], "1Gi");
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    for key in ["dataSource", "dataSourceRef"] {
        let copied = created(&PersistentVolumeClaim, claim(json!({ key: source })));
        assert_eq!([&copied["spec"]["dataSource"], &copied["spec"]["dataSourceRef"]], [&source, &source]);
    }
    let unknown = json!({"apiGroup": "example.com", "kind": "Populator", "name": "s"});
    let dropped = created(&PersistentVolumeClaim, claim(json!({"dataSource": unknown})));
    assert_eq!(dropped["spec"].get("dataSource"), None, "only dataSourceRef supports any kind");
    let kept = created(&PersistentVolumeClaim, claim(json!({"dataSourceRef": unknown})));
    assert_eq!(kept["spec"]["dataSourceRef"], unknown);
}

#[test]
fn a_claim_whose_data_source_has_an_empty_namespace_can_be_bound() {
    let reference = json!({"kind": "PersistentVolumeClaim", "name": "a", "namespace": ""});
    let stored = created(&PersistentVolumeClaim, claim(json!({"dataSourceRef": reference})));
    assert_eq!(stored["spec"]["dataSource"].get("namespace"), None);
    let new = updated(&PersistentVolumeClaim, merged(&stored, &json!({"spec": {"volumeName": "pv"}})), &stored);
    let of_older_server = merged(&stored, &json!({"spec": {"dataSource": {"namespace": ""}}}));
    for old in [&stored, &of_older_server] {
        assert_eq!(messages(PersistentVolumeClaim.validate_update(&new, old)), [""; 0]);
    }
}

// proves: AG-01, AM-33
#[test]
fn invalid_claims_get_the_messages_of_kube_apiserver() {
    for (spec, want) in [
        (json!({"accessModes": null}), "spec.accessModes: Required value: at least 1 access mode is required"),
        (json!({"resources": null}), "spec.resources[storage]: Required value"),
        (
            json!({"resources": {"requests": {"storage": "-1"}}}),
            "spec.resources[storage]: Invalid value: \"-1\": must be greater than zero",
        ),
        (
            json!({"dataSourceRef": {"kind": "Other", "name": "a"}}),
            "spec.dataSource: Invalid value: \"Other\": must be 'PersistentVolumeClaim' when referencing the default apiGroup; \
             spec.dataSourceRef: Invalid value: \"Other\": must be 'PersistentVolumeClaim' when referencing the default apiGroup",
        ),
    ] {
        assert_eq!(errors_of(&PersistentVolumeClaim, claim(spec)).join("; "), want);
    }
}

// proves: AG-01
#[test]
fn only_a_bound_claim_can_grow() {
    let mut pending = created(&PersistentVolumeClaim, claim(json!({})));
    let check = |old: &Value, spec: Value| {
        let new = updated(&PersistentVolumeClaim, merged(old, &json!({"spec": spec})), old);
        messages(PersistentVolumeClaim.validate_update(&new, old))
    };
    let size = |size: &str| json!({"resources": {"requests": {"storage": size}}});
    assert_eq!(check(&pending, json!({"volumeName": "pv", "storageClassName": "fast"})), [""; 0]);
    let errors = check(&pending, size("2Gi"));
    assert!(
        errors.len() == 1 && errors[0].starts_with("spec: Forbidden: spec is immutable after creation"),
        "{errors:?}"
    );

    pending["spec"]["volumeName"] = json!("pv");
    pending["status"] = json!({"phase": "Bound", "capacity": {"storage": "512Mi"}});
    let bound = pending;
    assert_eq!(check(&bound, size("2Gi")), [""; 0]);
    assert_eq!(check(&bound, size("768Mi")), [""; 0], "a failed expansion can be repeated with a smaller size");
    assert_eq!(
        check(&bound, size("256Mi")),
        ["spec.resources.requests.storage: Forbidden: field can not be less than status.capacity"]
    );
    let errors = check(&bound, json!({"volumeName": "other"}));
    assert!(errors[0].contains("\n"), "the message shows the difference: {errors:?}");
}

// proves: AG-01, AM-35
#[test]
fn states_of_an_expansion_are_validated() {
    let mut object = created(&PersistentVolumeClaim, claim(json!({})));
    object["status"] = json!({"allocatedResourceStatuses": {"storage": "Growing"}, "allocatedResources": {"cpu": "1"}});
    assert_eq!(
        messages(PersistentVolumeClaim.validate_status_update(&object, &object)),
        [
            "status.allocatedResourceStatuses: Unsupported value: \"storage\": supported values: \"ControllerResizeInProgress\", \
             \"ControllerResizeInfeasible\", \"NodeResizeInProgress\", \"NodeResizeInfeasible\", \"NodeResizePending\"",
            "status.allocatedResources: Unsupported value: \"cpu\": supported values: \"storage\"",
        ]
    );
}

// proves: AG-01, AM-30
#[test]
fn a_row_shows_the_volume_of_a_bound_claim() {
    let mut object = created(&PersistentVolumeClaim, claim(json!({"storageClassName": "fast"})));
    let now = "2026-01-01T00:00:07Z";
    let strategy = &PersistentVolumeClaim;
    assert_eq!(row(strategy, &object, now), "data | Pending |  |  |  | fast | <unset> | 7s | Filesystem");
    object["spec"]["volumeName"] = json!("pv");
    object["status"] = json!({"phase": "Bound", "capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"]});
    assert_eq!(row(strategy, &object, now), "data | Bound | pv | 2Gi | RWO | fast | <unset> | 7s | Filesystem");
}
