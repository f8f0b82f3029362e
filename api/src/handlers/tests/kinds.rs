//! Behaviour of single kinds that takes more than one layer.

use super::{Server, deployment, pod};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// A StatefulSet or ReplicationController, made from the Deployment of the other tests.
fn replicated(kind: &str, version: &str, selector: Value) -> Value {
    let mut object = deployment("x");
    object["kind"] = kind.into();
    object["apiVersion"] = version.into();
    object["spec"]["selector"] = selector;
    object
}

// proves: AG-01, AG-02, AM-35
#[tokio::test]
async fn workloads_of_several_groups_have_a_scale() {
    let server = Server::start().await;
    for (path, object) in [
        (
            "/apis/apps/v1/namespaces/default/statefulsets",
            replicated("StatefulSet", "apps/v1", json!({"matchLabels": {"a": "b"}})),
        ),
        (
            "/api/v1/namespaces/default/replicationcontrollers",
            replicated("ReplicationController", "v1", json!({"a": "b"})),
        ),
    ] {
        server.post(path, &object).await.expect(201);
        let scale = format!("{path}/x/scale");
        let changed = server.patch(&scale, "merge-patch", &json!({"spec": {"replicas": 4}})).await.expect(200);
        assert_eq!((&changed["spec"]["replicas"], &changed["status"]["selector"]), (&json!(4), &json!("a=b")));
        let object = server.get(&format!("{path}/x")).await.expect(200);
        assert_eq!((&object["spec"]["replicas"], &object["metadata"]["generation"]), (&json!(4), &json!(2)));
    }
}

// proves: AG-03
#[tokio::test]
async fn pods_of_a_deleted_job_are_orphaned_by_default() {
    let server = Server::start().await;
    let path = "/apis/batch/v1/namespaces/default/jobs";
    let mut job = json!({"kind": "Job", "apiVersion": "batch/v1", "metadata": {"name": "j"},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    server.post(path, &job).await.expect(201);
    let deleted = server.delete(&format!("{path}/j")).await;
    assert!(deleted.warnings[0].starts_with("child pods are preserved by default"), "{:?}", deleted.warnings);
    deleted.expect(200);
    let waiting = server.get(&format!("{path}/j")).await.expect(200);
    assert_eq!(waiting["metadata"]["finalizers"], json!(["orphan"]));
    job["metadata"]["name"] = json!("k");
    server.post(path, &job).await.expect(201);
    server.delete(&format!("{path}/k?propagationPolicy=Background")).await.expect(200);
    assert_eq!(server.get(&format!("{path}/k")).await.code, 404);
    let found = server.get(&format!("{path}?fieldSelector=status.successful%3D0")).await.expect(200);
    assert_eq!(found["items"].as_array().map(Vec::len), Some(1));
}

// proves: AG-01
#[tokio::test]
async fn a_limit_range_can_be_created_by_an_update() {
    let server = Server::start().await;
    let path = "/api/v1/namespaces/default/limitranges/l";
    let limits = json!({"kind": "LimitRange", "apiVersion": "v1", "metadata": {"name": "l"},
        "spec": {"limits": [{"type": "Container", "default": {"cpu": "1"}}]}});
    let created = server.put(path, &limits).await.expect(201);
    assert_eq!(created["spec"]["limits"][0]["defaultRequest"], json!({"cpu": "1"}));
}

// proves: AM-36
#[tokio::test]
async fn containers_of_a_pod_change_by_its_subresources() {
    let server = Server::start().await;
    let mut object = pod("p");
    object["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    server.post(PODS, &object).await.expect(201);
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "i", "targetContainerName": "c"}]}});
    let path = format!("{PODS}/p/ephemeralcontainers");
    let changed = server.patch(&path, "strategic-merge-patch", &debug).await.expect(200);
    assert_eq!(changed["spec"]["ephemeralContainers"][0]["targetContainerName"], "c");
    let more = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}});
    let resized = server.patch(&format!("{PODS}/p/resize"), "strategic-merge-patch", &more).await.expect(200);
    assert_eq!(resized["spec"]["containers"][0]["resources"]["requests"]["cpu"], "2");
    assert_eq!(resized["metadata"]["generation"], 3);
    let less = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}});
    assert_eq!(server.patch(&format!("{PODS}/p"), "strategic-merge-patch", &less).await.code, 422);
}

// proves: AG-01
#[tokio::test]
async fn component_statuses_are_computed() {
    let server = Server::start().await;
    let path = "/api/v1/componentstatuses";
    let reply = server.get(path).await;
    assert_eq!(reply.warnings, ["v1 ComponentStatus is deprecated in v1.19+"]);
    let list = reply.expect(200);
    let names: Vec<&Value> = list["items"].as_array().unwrap().iter().map(|item| &item["metadata"]["name"]).collect();
    assert_eq!(list["kind"], "ComponentStatusList");
    assert_eq!(names, ["controller-manager", "etcd-0", "scheduler"]);
    let store = server.get(&format!("{path}/etcd-0")).await.expect(200);
    assert_eq!(store["conditions"], json!([{"type": "Healthy", "status": "True", "message": "ok"}]));
    let missing = server.get(&format!("{path}/etcd-1")).await.rejection();
    assert_eq!(missing.2, "componentstatus \"etcd-1\" not found");
    assert_eq!(server.post(path, &json!({})).await.code, 405);
    let table = server.get_as(path, "application/json;as=Table;v=v1;g=meta.k8s.io").await.expect(200);
    assert_eq!(table["rows"][1]["cells"], json!(["etcd-0", "Healthy", "ok", ""]));
}

#[tokio::test]
async fn kinds_that_are_switched_off_are_not_served() {
    let off = ["batch/v1/cronjobs=false", "autoscaling/v2=false"].map(String::from);
    let config = crate::runtime_config::RuntimeConfig::parse(&off).unwrap();
    let server = Server::with(|registry| registry.serving(&config)).await;
    server.get("/apis/batch/v1/jobs").await.expect(200);
    server.get("/apis/batch/v1/cronjobs").await.expect(404);
    server.get("/apis/autoscaling/v2/horizontalpodautoscalers").await.expect(404);
    server.get("/apis/autoscaling/v1/horizontalpodautoscalers").await.expect(200);
}
