use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated};

fn daemon_set(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "agent", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "selector": {"matchLabels": {"app": "agent"}},
            "template": {
                "metadata": {"labels": {"app": "agent"}},
                "spec": {"containers": [{"name": "a", "image": "x:1"}], "nodeSelector": {"disk": "ssd"}},
            },
        },
    });
    merged(&object, &json!({"spec": spec}))
}

fn template_generation_of(object: &Value) -> &str {
    annotation(object, TEMPLATE_GENERATION).unwrap_or("")
}

// proves: AG-02, AM-33
#[test]
fn defaults_and_generations_are_those_of_kube_apiserver() {
    let old = created(&DaemonSet, daemon_set(json!({})));
    assert_eq!(
        old["spec"]["updateStrategy"],
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}})
    );
    assert_eq!(old["spec"]["revisionHistoryLimit"], 10);
    assert_eq!((&old["metadata"]["generation"], template_generation_of(&old)), (&json!(1), "1"));
    assert_eq!(errors_of(&DaemonSet, daemon_set(json!({}))), [""; 0]);

    let change = |spec: Value| updated(&DaemonSet, merged(&old, &json!({"spec": spec})), &old);
    let limited = change(json!({"revisionHistoryLimit": 2}));
    assert_eq!((&limited["metadata"]["generation"], template_generation_of(&limited)), (&json!(2), "1"));
    let new = change(json!({"template": {"spec": {"hostNetwork": true}}}));
    assert_eq!((&new["metadata"]["generation"], template_generation_of(&new)), (&json!(2), "2"));
}

// proves: AG-02, AM-33
#[test]
fn invalid_daemon_sets_get_the_messages_of_kube_apiserver() {
    let rolling = |unavailable: Value, surge: Value| json!({"updateStrategy": {"rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}});
    for (spec, want) in [
        (
            rolling(json!(0), json!(0)),
            "spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0",
        ),
        (
            rolling(json!(1), json!("10%")),
            "spec.updateStrategy.rollingUpdate.maxSurge: Invalid value: \"10%\": may not be set when maxUnavailable is non-zero",
        ),
        (
            json!({"updateStrategy": {"type": "Recreate"}}),
            "spec.updateStrategy: Unsupported value: {\"Type\":\"Recreate\",\"RollingUpdate\":null}: supported values: \
             \"RollingUpdate\", \"OnDelete\"",
        ),
        (
            json!({"template": {"spec": {"restartPolicy": "Never"}}}),
            "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
        ),
        (
            json!({"selector": {"matchLabels": null}}),
            "spec.selector: Invalid value: {}: empty selector is invalid for daemonset",
        ),
    ] {
        assert_eq!(errors_of(&DaemonSet, daemon_set(spec)).join("; "), want);
    }
    let old = created(&DaemonSet, daemon_set(json!({})));
    let labels = json!({"matchLabels": {"app": "agent", "disk": null}, "matchExpressions": [{"key": "app", "operator": "Exists"}]});
    let new = updated(&DaemonSet, merged(&old, &json!({"spec": {"selector": labels}})), &old);
    let errors = messages(DaemonSet.validate_update(&new, &old));
    assert!(errors.len() == 1 && errors[0].ends_with("field is immutable"), "{errors:?}");
}

// proves: AG-02, AM-30, AM-35
#[test]
fn a_row_shows_scheduled_pods_and_counters_are_validated() {
    let mut object = created(&DaemonSet, daemon_set(json!({})));
    object["status"] = json!({"desiredNumberScheduled": 3, "currentNumberScheduled": 2, "numberReady": 1, "numberAvailable": 1,
        "updatedNumberScheduled": 2, "numberMisscheduled": -1});
    assert_eq!(
        row(&DaemonSet, &object, "2026-01-01T00:02:00Z"),
        "agent | 3 | 2 | 1 | 2 | 1 | disk=ssd | 2m | a | x:1 | app=agent"
    );
    assert_eq!(
        messages(DaemonSet.validate_status_update(&object, &object)),
        ["status.numberMisscheduled: Invalid value: -1: must be greater than or equal to 0"]
    );
}

#[test]
fn an_update_of_the_status_keeps_the_template_generation() {
    let old = created(&DaemonSet, daemon_set(json!({})));
    let mut new = json!({"metadata": {"name": "agent"}, "status": {"numberReady": 1}});
    crate::resources::testing::with_cx(|cx| DaemonSet.prepare_for_status_update(cx, &mut new, &old));
    assert_eq!(template_generation_of(&new), "1");
    assert_eq!(new["spec"], old["spec"]);
}

#[test]
fn a_template_generation_that_overflows_is_invalid() {
    let mut old = created(&DaemonSet, daemon_set(json!({})));
    meta::set_annotation(&mut old, TEMPLATE_GENERATION, &i64::MAX.to_string());
    let new = updated(&DaemonSet, merged(&old, &json!({"spec": {"template": {"spec": {"hostNetwork": true}}}})), &old);
    assert!(DaemonSet.validate_update(&new, &old).aggregate().unwrap().starts_with("spec.templateGeneration"));
}
