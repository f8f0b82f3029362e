use super::*;
use crate::resources::testing::merged;

fn stored(mut object: Value) -> Value {
    store(&mut object);
    object
}

fn shown(mut object: Value) -> Value {
    show(&mut object);
    object
}

fn autoscaler(rest: Value) -> Value {
    let target = json!({"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"});
    merged(&json!({"metadata": {"name": "web"}, "spec": {"scaleTargetRef": target, "maxReplicas": 5}}), &rest)
}

// proves: AG-04, AM-34
#[test]
fn the_target_for_cpu_is_a_metric_of_v2() {
    let old = autoscaler(json!({"spec": {CPU_TARGET: 60}}));
    let new = autoscaler(json!({"spec": {"metrics": [cpu_metric(60)]}}));
    assert_eq!(stored(old.clone()), new);
    assert_eq!(shown(new), old);
}

// proves: AG-04, AM-34
#[test]
fn annotations_keep_what_v1_has_no_fields_for() {
    let rules = json!({"policies": [{"type": "Pods", "value": 4, "periodSeconds": 15}], "selectPolicy": "Max",
        "stabilizationWindowSeconds": 0});
    let external = json!({"type": "External", "external": {"metric": {"name": "queue", "selector": {"matchLabels": {"a": "b"}}},
        "target": {"type": "Value", "value": "30"}}});
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
    let new = autoscaler(json!({"spec": {"behavior": {"scaleUp": rules}, "metrics": [external, pods, cpu_metric(60)]},
        "status": {"currentReplicas": 1, "desiredReplicas": 2,
            "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 7,
                "averageValue": "0"}}}],
            "conditions": [{"type": "AbleToScale", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}));
    let old = shown(new.clone());
    assert_eq!(old["spec"][CPU_TARGET], 60);
    assert_eq!(old["status"], json!({"currentReplicas": 1, "desiredReplicas": 2, CPU_CURRENT: 7}));
    let annotations = &old["metadata"]["annotations"];
    assert_eq!(
        annotations[METRICS],
        "[{\"type\":\"External\",\"external\":{\"metricName\":\"queue\",\"metricSelector\":{\"matchLabels\":{\"a\":\"b\"}},\
         \"targetValue\":\"30\"}},{\"type\":\"Pods\",\"pods\":{\"metricName\":\"q\",\"targetAverageValue\":\"5\"}}]"
    );
    assert_eq!(stored(old), new);
}

#[test]
fn annotations_that_are_not_json_have_no_effect() {
    let old =
        autoscaler(json!({"metadata": {"annotations": {METRICS: "[", BEHAVIOR: "5", CONDITIONS: "{}", "a": "b"}}}));
    assert_eq!(stored(old), autoscaler(json!({"metadata": {"annotations": {"a": "b"}}})));
}

/// Regression test: an annotation of 256 KiB was converted to 90 MB, which no limit counted.
#[test]
fn annotations_that_need_much_memory_have_no_effect() {
    let converted = |item: Value, count: usize| {
        let metrics = Value::Array(vec![item; count]).to_string();
        let object = stored(autoscaler(json!({"metadata": {"annotations": {METRICS: metrics}}})));
        list(&object["spec"], "metrics").len()
    };
    assert_eq!(converted(json!(0), 10_000), 0);
    assert_eq!(converted(json!({}), 10_000), 0);
    let usual = json!({"type": "Pods", "pods": {"metricName": "q", "targetAverageValue": "5"}});
    assert_eq!(converted(usual, 200), 200);
}

#[test]
fn an_applied_status_gets_no_defaults() {
    let mut config = json!({"status": {"currentReplicas": 1}});
    configure(&mut config, None);
    assert_eq!(config["status"], json!({"currentReplicas": 1}));
}
