use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated};

fn stateful_set(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "db", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "selector": {"matchLabels": {"app": "db"}},
            "template": {
                "metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [{"name": "a", "image": "x:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]},
            },
            "volumeClaimTemplates": [claim("1Gi")],
        },
    });
    merged(&object, &json!({"spec": spec}))
}

fn claim(size: &str) -> Value {
    json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

// proves: AG-02, AM-33
#[test]
fn defaults_include_those_of_claims() {
    let object = created(&StatefulSet, stateful_set(json!({"ordinals": {}})));
    let spec = &object["spec"];
    assert_eq!(object["status"], json!({"replicas": 0, "availableReplicas": 0}));
    assert_eq!(object["metadata"]["generation"], 1);
    assert_eq!([&spec["replicas"], &spec["revisionHistoryLimit"], &spec["ordinals"]["start"]], [1, 10, 0]);
    assert_eq!([&spec["serviceName"], &spec["podManagementPolicy"]], ["", "OrderedReady"]);
    assert_eq!(
        spec["updateStrategy"],
        json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0, "maxUnavailable": 1}})
    );
    assert_eq!(spec["persistentVolumeClaimRetentionPolicy"], json!({"whenDeleted": "Retain", "whenScaled": "Retain"}));
    let claim = &spec["volumeClaimTemplates"][0];
    assert_eq!([&claim["kind"], &claim["apiVersion"]], ["PersistentVolumeClaim", "v1"]);
    assert_eq!([&claim["spec"]["volumeMode"], &claim["status"]["phase"]], ["Filesystem", "Pending"]);
    assert_eq!(errors_of(&StatefulSet, stateful_set(json!({}))), [""; 0], "the volume `data` comes from the claim");
}

// proves: AG-02, AM-33
#[test]
fn invalid_stateful_sets_get_the_messages_of_kube_apiserver() {
    for (spec, want) in [
        (
            json!({"podManagementPolicy": "Any"}),
            "spec.podManagementPolicy: Invalid value: \"Any\": must be 'OrderedReady' or 'Parallel'",
        ),
        (
            json!({"updateStrategy": {"type": "Recreate"}}),
            "spec.updateStrategy: Invalid value: {\"Type\":\"Recreate\",\"RollingUpdate\":null}: must be 'RollingUpdate' or \
             'OnDelete'",
        ),
        (
            json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {"partition": 1}}}),
            "spec.updateStrategy.rollingUpdate: Invalid value: {\"Partition\":1,\"MaxUnavailable\":null}: only allowed for \
             updateStrategy 'RollingUpdate'",
        ),
        (
            json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": -1, "maxUnavailable": "0%"}}}),
            "spec.updateStrategy.rollingUpdate.partition: Invalid value: -1: must be greater than or equal to 0; \
             spec.updateStrategy.rollingUpdate.maxUnavailable: Invalid value: \"0%\": cannot be 0",
        ),
        (
            json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Keep"}}),
            "spec.persistentVolumeClaimRetentionPolicy.whenScaled: Unsupported value: \"Keep\": supported values: \"Retain\", \
             \"Delete\"",
        ),
        (
            json!({"volumeClaimTemplates": [claim("0")]}),
            "spec.volumeClaimTemplates[0].spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
        ),
        (
            json!({"volumeClaimTemplates": []}),
            "spec.template.spec.containers[0].volumeMounts[0].name: Not found: \"data\"",
        ),
        (
            json!({"ordinals": {"start": -1}}),
            "spec.ordinals.start: Invalid value: -1: must be greater than or equal to 0",
        ),
        (json!({"selector": null}), "spec.selector: Required value"),
    ] {
        assert!(errors_of(&StatefulSet, stateful_set(spec)).join("; ").starts_with(want), "{want}");
    }
}

// proves: AG-02
#[test]
fn claims_selector_and_service_are_immutable() {
    let old = created(&StatefulSet, stateful_set(json!({"serviceName": "db"})));
    let change = |spec: Value| {
        let new = updated(&StatefulSet, merged(&old, &json!({"spec": spec})), &old);
        messages(StatefulSet.validate_update(&new, &old))
    };
    let allowed = json!({"replicas": 5, "minReadySeconds": 3, "revisionHistoryLimit": 1, "updateStrategy": {"type": "OnDelete",
        "rollingUpdate": null}});
    assert_eq!(change(allowed), [""; 0]);
    assert_eq!(change(json!({"serviceName": "x"})), ["spec.serviceName: Invalid value: \"x\": field is immutable"]);
    let errors = change(json!({"volumeClaimTemplates": [claim("2Gi")]}));
    assert_eq!(errors.len(), 1);
    assert!(errors[0].starts_with("spec.volumeClaimTemplates: Invalid value: "), "{errors:?}");
    assert!(errors[0].ends_with(": field is immutable"), "{errors:?}");
}

// proves: AG-02, AM-30, AM-35
#[test]
fn a_row_shows_ready_replicas_and_the_status_is_validated() {
    let mut object = created(&StatefulSet, stateful_set(json!({"replicas": 3})));
    object["status"] = json!({"replicas": 2, "readyReplicas": 1, "availableReplicas": 2});
    assert_eq!(row(&StatefulSet, &object, "2026-01-01T00:00:09Z"), "db | 1/3 | 9s | a | x:1");
    assert_eq!(StatefulSet.scale_selector(&object).as_deref(), Some("app=db"));
    assert_eq!(
        messages(StatefulSet.validate_status_update(&object, &object)),
        ["status.availableReplicas: Invalid value: 2: cannot be greater than status.readyReplicas"]
    );
}

#[test]
fn odd_amounts_and_history_limits_cause_warnings() {
    let object = created(
        &StatefulSet,
        stateful_set(json!({"volumeClaimTemplates": [claim("100m")], "revisionHistoryLimit": -1})),
    );
    assert_eq!(
        StatefulSet.warnings(&object, None),
        [
            "spec.volumeClaimTemplates[0].resources.requests[storage]: fractional byte value \"100m\" is invalid, must be an \
             integer",
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended",
        ]
    );
}
