//! Unusual requests that Go clients send, compared with kube-apiserver 1.36.

use super::{MAPS, Server, deployment, map, pod};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";

fn probe(header: &Value) -> Value {
    json!({"httpGet": {"port": 80, "httpHeaders": [header]}})
}

#[tokio::test]
async fn a_zero_that_go_always_writes_does_not_change_a_pod() {
    let server = Server::start().await;
    let mut object = pod("a");
    object["spec"]["containers"][0]["livenessProbe"] = probe(&json!({"name": "Accept"}));
    let mut object = server.post(PODS, &object).await.expect(201);
    object["metadata"]["resourceVersion"] = Value::Null;
    for (value, code) in [(json!(""), 200), (Value::Null, 200), (json!("a"), 422)] {
        object["spec"]["containers"][0]["livenessProbe"] = probe(&json!({"name": "Accept", "value": value}));
        server.put(&format!("{PODS}/a"), &object).await.expect(code);
    }
}

#[tokio::test]
async fn only_the_zero_of_a_pointer_starts_a_new_generation() {
    let (server, path) = (Server::start().await, "/apis/apps/v1/namespaces/default/deployments");
    let mut object = deployment("a");
    object["spec"]["template"]["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {}}});
    server.post(path, &object).await.expect(201);
    object["spec"]["template"]["spec"]["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"] = 0.into();
    assert_eq!(server.put(&format!("{path}/a"), &object).await.expect(200)["metadata"]["generation"], 1);
    object["spec"]["template"]["spec"]["securityContext"]["runAsUser"] = 0.into();
    assert_eq!(server.put(&format!("{path}/a"), &object).await.expect(200)["metadata"]["generation"], 2);
}

#[tokio::test]
async fn the_version_of_the_core_group_may_begin_with_a_slash() {
    let mut object = map("a");
    object["apiVersion"] = "/v1".into();
    assert_eq!(Server::start().await.post(MAPS, &object).await.expect(201)["apiVersion"], "v1");
}

#[tokio::test]
async fn the_export_of_an_object_is_rejected() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    server.get(&format!("{MAPS}/a?export=true")).await.expect(400);
    server.get(&format!("{MAPS}/a?export=false")).await.expect(200);
}

#[tokio::test]
async fn a_view_without_a_kind_is_not_acceptable() {
    Server::start().await.get_as(MAPS, "application/json;g=meta.k8s.io;v=v1").await.expect(406);
}

#[tokio::test]
async fn errors_do_not_use_the_encoding_of_a_view() {
    let reply =
        Server::start().await.get_as(&format!("{MAPS}/a"), "application/yaml;as=Table;g=meta.k8s.io;v=v1").await;
    assert_eq!(reply.headers["content-type"], "application/json");
}

#[tokio::test]
async fn the_creator_of_a_daemon_set_owns_its_template_generation() {
    let (mut object, key) = (deployment("a"), "deprecated.daemonset.template.generation");
    object["kind"] = "DaemonSet".into();
    let created = Server::start().await.post("/apis/apps/v1/namespaces/default/daemonsets", &object).await.expect(201);
    assert_eq!(created["metadata"]["annotations"][key], "1");
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"]["f:metadata"]["f:annotations"];
    assert_eq!(owned[format!("f:{key}")], json!({}));
}
