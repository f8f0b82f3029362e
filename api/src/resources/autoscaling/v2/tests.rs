use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated};

fn autoscaler(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "web", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 5},
    });
    merged(&object, &json!({"spec": spec}))
}

// proves: AG-04, AM-33
#[test]
fn the_default_metric_is_the_use_of_cpu() {
    let object = created(&HorizontalPodAutoscaler, autoscaler(json!({"behavior": {"scaleDown": {}}})));
    let spec = &object["spec"];
    assert_eq!((&spec["minReplicas"], &spec["metrics"]), (&json!(1), &json!([cpu_metric(80)])));
    assert_eq!(
        spec["behavior"]["scaleDown"],
        json!({"selectPolicy": "Max", "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]})
    );
    assert_eq!(spec["behavior"]["scaleUp"]["stabilizationWindowSeconds"], 0);
    assert_eq!(object["metadata"]["generation"], 1);
    assert_eq!(errors_of(&HorizontalPodAutoscaler, autoscaler(json!({}))), [""; 0]);
}

// proves: AG-04, AM-33
#[test]
fn invalid_autoscalers_get_the_messages_of_kube_apiserver() {
    let metric = |metric: Value| json!({"metrics": [metric]});
    for (spec, want) in [
        (
            json!({"maxReplicas": null, "minReplicas": 1}),
            "spec.maxReplicas: Invalid value: 0: must be greater than or equal to \
             `minReplicas`; spec.maxReplicas: Required value",
        ),
        (
            json!({"minReplicas": 0}),
            "spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas",
        ),
        (
            json!({"scaleTargetRef": {"apiVersion": "v1"}}),
            "spec.scaleTargetRef.apiVersion: Invalid value: \"v1\": apiVersion must specify API group",
        ),
        (
            metric(json!({"type": "Pods"})),
            "spec.metrics[0].pods: Required value: must populate information for the given metric source",
        ),
        (
            metric(json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization"}}})),
            "spec.metrics[0].resource.target.averageUtilization: Required value: must set either a target raw value or a target \
             utilization",
        ),
        (
            json!({"behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": 0, "periodSeconds": 1801}]}}}),
            "spec.behavior.scaleUp.policies[0].value: Invalid value: 0: must be greater than zero; \
             spec.behavior.scaleUp.policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800",
        ),
    ] {
        assert_eq!(errors_of(&HorizontalPodAutoscaler, autoscaler(spec)).join("; "), want);
    }
}

// proves: AG-04
#[test]
fn an_unchanged_target_without_a_group_remains_valid() {
    let target = json!({"scaleTargetRef": {"apiVersion": "v1"}});
    let old = created(&HorizontalPodAutoscaler, autoscaler(target));
    let change = |spec: Value| {
        let new = updated(&HorizontalPodAutoscaler, merged(&old, &json!({"spec": spec})), &old);
        messages(HorizontalPodAutoscaler.validate_update(&new, &old)).len()
    };
    assert_eq!([change(json!({"maxReplicas": 9})), change(json!({"scaleTargetRef": {"kind": "StatefulSet"}}))], [0, 1]);
}

// proves: AG-04, AM-30
#[test]
fn a_row_shows_current_and_wanted_values() {
    let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue",
        "averageValue": "1Gi"}}});
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
    let mut object =
        created(&HorizontalPodAutoscaler, autoscaler(json!({"metrics": [cpu_metric(80), memory, pods.clone(), pods]})));
    object["status"]["currentMetrics"] =
        json!([{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 12}}}]);
    object["status"]["currentReplicas"] = json!(2);
    assert_eq!(
        row(&HorizontalPodAutoscaler, &object, "2026-01-01T00:00:07Z"),
        "web | Deployment/web | cpu: 12%/80%, memory: <unknown>/1Gi + 2 more... | 1 | 5 | 2 | 7s"
    );
}

#[test]
fn a_row_shows_nil_for_a_status_with_another_kind_of_value() {
    let metric = |target: Value| json!({"type": "External", "external": {"target": target}});
    let status = json!({"type": "External", "external": {"current": {}}});
    let object = json!({"spec": {"metrics": [metric(json!({"value": "5"})), metric(json!({"averageValue": "5"}))]},
        "status": {"currentMetrics": [status, status]}});
    let shown = row(&HorizontalPodAutoscaler, &object, "2026-01-01T00:00:07Z");
    assert!(shown.contains("<nil>/5, <unknown>/5 (avg)"), "{shown}");
}

#[test]
fn the_annotations_of_v1_are_not_stored() {
    let mut object = autoscaler(json!({}));
    object["metadata"]["annotations"] = json!({"autoscaling.alpha.kubernetes.io/conditions": "[]", "a": "b"});
    assert_eq!(created(&HorizontalPodAutoscaler, object)["metadata"]["annotations"], json!({"a": "b"}));
}
