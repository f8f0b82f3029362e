//! HorizontalPodAutoscalers: one stored object in two versions of its group.

use super::Server;
use serde_json::{Value, json};

const V1: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
const V2: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";

fn autoscaler(version: &str, spec: Value) -> Value {
    let mut object = json!({"kind": "HorizontalPodAutoscaler", "apiVersion": format!("autoscaling/{version}"),
        "metadata": {"name": "web"},
        "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"}, "maxReplicas": 3}});
    object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    object
}

// proves: AG-04, AM-34
#[tokio::test]
async fn an_autoscaler_is_one_object_in_both_versions() {
    let server = Server::start().await;
    let created = server.post(V1, &autoscaler("v1", json!({"targetCPUUtilizationPercentage": 60}))).await.expect(201);
    assert_eq!(
        (&created["apiVersion"], &created["spec"]["targetCPUUtilizationPercentage"]),
        (&json!("autoscaling/v1"), &json!(60))
    );
    let new = server.get(&format!("{V2}/web")).await.expect(200);
    assert_eq!(new["apiVersion"], "autoscaling/v2");
    assert_eq!(new["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 60);
    assert_eq!(new["metadata"], created["metadata"]);

    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
    let patch = json!({"spec": {"metrics": [pods]}});
    let changed = server.patch(&format!("{V2}/web"), "merge-patch", &patch).await.expect(200);
    assert_eq!((&changed["spec"]["metrics"], &changed["metadata"]["generation"]), (&json!([pods]), &json!(2)));
    let old = server.get(&format!("{V1}/web")).await.expect(200);
    assert_eq!(old["spec"].get("targetCPUUtilizationPercentage"), None);
    assert_eq!(
        old["metadata"]["annotations"][METRICS],
        "[{\"type\":\"Pods\",\"pods\":{\"metricName\":\"q\",\"targetAverageValue\":\"5\"}}]"
    );

    // A patch of the older version keeps what only the newer one has fields for.
    let patch = json!({"spec": {"maxReplicas": 7}});
    let patched = server.patch(&format!("{V1}/web"), "merge-patch", &patch).await.expect(200);
    assert_eq!(patched["spec"]["maxReplicas"], 7);
    let new = server.get(&format!("{V2}/web")).await.expect(200);
    assert_eq!((&new["spec"]["metrics"], &new["spec"]["maxReplicas"]), (&json!([pods]), &json!(7)));
    assert_eq!(new["metadata"].get("annotations"), None);
}

// proves: AG-04, AM-34
#[tokio::test]
async fn lists_and_watches_have_the_version_of_their_path() {
    let server = Server::start().await;
    server.post(V2, &autoscaler("v2", json!({}))).await.expect(201);
    let list = server.get(V1).await.expect(200);
    assert_eq!(
        (&list["apiVersion"], &list["items"][0]["spec"]["targetCPUUtilizationPercentage"]),
        (&json!("autoscaling/v1"), &json!(80))
    );
    assert_eq!(list["items"][0].get("apiVersion"), None, "items of built-in lists have no type");
    for (path, version) in [(V1, "autoscaling/v1"), (V2, "autoscaling/v2")] {
        let watched = server.get(&format!("{path}?watch=true&timeoutSeconds=1&resourceVersion=0")).await.bytes;
        let first: Value =
            serde_json::Deserializer::from_slice(&watched).into_iter().next().expect("an event").expect("JSON");
        assert_eq!(first["object"]["apiVersion"], version);
        assert_eq!(first["object"], server.get(&format!("{path}/web")).await.expect(200));
    }
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let table = server.get_as(V1, accept).await.expect(200);
    assert_eq!(table["rows"][0]["cells"][2], "cpu: <unknown>/80%");
}

// proves: AM-35
#[tokio::test]
async fn the_status_of_the_older_version_can_be_written() {
    let server = Server::start().await;
    let mut object = server.post(V1, &autoscaler("v1", json!({}))).await.expect(201);
    object["status"] = json!({"currentReplicas": 2, "desiredReplicas": 3, "currentCPUUtilizationPercentage": 12});
    let written = server.put(&format!("{V1}/web/status"), &object).await.expect(200);
    assert_eq!(written["status"]["currentCPUUtilizationPercentage"], 12);
    let new = server.get(&format!("{V2}/web")).await.expect(200);
    assert_eq!(new["status"]["currentMetrics"][0]["resource"]["current"]["averageUtilization"], 12);
}

// proves: AG-04, AM-08
#[tokio::test]
async fn both_versions_can_be_applied() {
    let server = Server::start().await;
    let (old, new) = (format!("{V1}/web"), format!("{V2}/web"));
    let with_cpu = |percent: u32| autoscaler("v1", json!({"targetCPUUtilizationPercentage": percent}));
    let created = server.apply(&old, "fieldManager=one", &with_cpu(60)).await.expect(201);
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"];
    assert_eq!((owned.get("f:targetCPUUtilizationPercentage"), owned.get("f:metrics")), (Some(&json!({})), None));
    let stored = server.get(&new).await.expect(200);
    assert_eq!(stored["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 60);
    assert_eq!(server.apply(&old, "fieldManager=one", &with_cpu(60)).await.expect(200), created, "nothing is written");

    // A metric that the older version has no field for remains.
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
    let metrics = json!([stored["spec"]["metrics"][0], pods]);
    server.patch(&new, "merge-patch", &json!({"spec": {"metrics": metrics}})).await.expect(200);
    let conflict = server.apply(&old, "fieldManager=one", &with_cpu(70)).await.rejection();
    assert_eq!((conflict.0, &*conflict.1), (409, "Conflict"));
    server.apply(&old, "fieldManager=one&force=true", &with_cpu(70)).await.expect(200);
    let changed = server.get(&new).await.expect(200)["spec"]["metrics"].clone();
    assert_eq!((&changed[0]["resource"]["target"]["averageUtilization"], &changed[1]), (&json!(70), &pods));

    let wrong = autoscaler("v1", json!({"targetCPUUtilizationPercentage": "x"}));
    let (code, _, message) = server.apply(&old, "fieldManager=one", &wrong).await.rejection();
    let text = "failed to create typed patch object (/web; autoscaling/v1, Kind=HorizontalPodAutoscaler): \
                .spec.targetCPUUtilizationPercentage: expected numeric (int or float), got string";
    assert_eq!((code, &*message), (500, text));
}

#[tokio::test]
async fn an_apply_of_v1_that_drops_the_cpu_target_keeps_other_metrics() {
    let server = Server::start().await;
    let (old, new) = (format!("{V1}/web"), format!("{V2}/web"));
    let target = json!({"type": "Utilization", "averageUtilization": 80});
    let metric = |name: &str| json!({"type": "Resource", "resource": {"name": name, "target": target}});
    let with_cpu = autoscaler("v1", json!({"targetCPUUtilizationPercentage": 70}));
    let without_cpu = autoscaler("v1", json!({}));
    let mut without_any = without_cpu.clone();
    without_any["metadata"]["annotations"] = json!({ METRICS: "[]" });
    server.apply(&old, "fieldManager=one", &with_cpu).await.expect(201);
    // An autoscaler without metrics gets the default target for CPU.
    for (patched, config, left) in
        [("memory", &without_cpu, "memory"), ("cpu", &without_cpu, "cpu"), ("memory", &without_any, "cpu")]
    {
        server.patch(&new, "merge-patch", &json!({"spec": {"metrics": [metric(patched)]}})).await.expect(200);
        server.apply(&old, "fieldManager=one&force=true", &with_cpu).await.expect(200);
        server.apply(&old, "fieldManager=one", config).await.expect(200);
        assert_eq!(server.get(&new).await.expect(200)["spec"]["metrics"], json!([metric(left)]), "{patched}: {config}");
    }
}

#[tokio::test]
async fn an_empty_list_of_scaling_policies_is_rejected() {
    let server = Server::start().await;
    let with = |policies: Value| autoscaler("v2", json!({"behavior": {"scaleDown": {"policies": policies}}}));
    let (path, empty) = (format!("{V2}/web"), with(json!([])));
    let (_, _, message) = server.post(V2, &empty).await.rejection();
    assert!(message.ends_with("scaleDown.policies: Required value: must specify at least one Policy"), "{message}");
    server.post(V2, &with(Value::Null)).await.expect(201);
    server.patch(&path, "merge-patch", &empty).await.expect(422);
    server.apply(&path, "fieldManager=one&force=true", &empty).await.expect(422);
}

#[tokio::test]
async fn a_write_of_v1_does_not_own_unchanged_metrics() {
    let server = Server::start().await;
    let (old, new) = (format!("{V1}/web"), format!("{V2}/web"));
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    let metric = |name: &str| json!({"type": "Resource", "resource": {"name": name, "target": target}});
    let config = autoscaler("v2", json!({"metrics": [metric("cpu"), metric("memory")]}));
    server.apply(&new, "fieldManager=one", &config).await.expect(201);
    let patched = server.patch(&old, "merge-patch", &json!({"spec": {"minReplicas": 2}})).await.expect(200);
    server.put(&old, &patched).await.expect(200);
    server.apply(&new, "fieldManager=one", &config).await.expect(200);
}

#[tokio::test]
async fn a_write_of_v1_does_not_own_unchanged_current_replicas() {
    let server = Server::start().await;
    server.post(V2, &autoscaler("v2", json!({}))).await.expect(201);
    server.patch(&format!("{V1}/web/status"), "merge-patch", &json!({"status": {}})).await.expect(200);
    let mut config = autoscaler("v2", json!({}));
    config["status"] = json!({"currentReplicas": 2});
    server.apply(&format!("{V2}/web/status"), "fieldManager=one", &config).await.expect(200);
}

#[tokio::test]
async fn a_response_that_shrinks_by_its_conversion_keeps_no_large_buffer() {
    let server = Server::start().await;
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 1}}});
    server.post(V2, &autoscaler("v2", json!({"metrics": vec![cpu; 500]}))).await.expect(201);
    for path in [format!("{V1}/web"), V1.to_owned()] {
        let (response, _) = server.open(::http::Method::GET, &path, &[], bytes::Bytes::new()).await;
        let bytes = response.into_body().whole().unwrap();
        let capacity = bytes.try_into_mut().unwrap().capacity();
        assert!(capacity < 8192, "{path}: {capacity}");
    }
}
