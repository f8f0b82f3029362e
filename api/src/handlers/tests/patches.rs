//! PATCH of every type.

use super::{MAPS, Server, count_polls, deployment, map};
use ::http::Method;
use api_machinery::codec::DECODED_BYTES_MAX;
use serde_json::{Value, json};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

// proves: AM-07
#[tokio::test]
async fn every_type_of_patch_changes_the_object() {
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let path = format!("{DEPLOYMENTS}/d");
    let json_patch = json!([{"op": "replace", "path": "/spec/replicas", "value": 5}]);
    assert_eq!(server.patch(&path, "json-patch", &json_patch).await.expect(200)["spec"]["replicas"], 5);
    let merge = json!({"spec": {"replicas": 6}, "metadata": {"labels": {"x": "y"}}});
    assert_eq!(server.patch(&path, "merge-patch", &merge).await.expect(200)["metadata"]["labels"]["x"], "y");
    let strategic = json!({"spec": {"template": {"spec": {"containers": [{"name": "d", "image": "j"}]}}}});
    let patched = server.patch(&path, "strategic-merge-patch", &strategic).await.expect(200);
    let names: Vec<&str> = patched["spec"]["template"]["spec"]["containers"]
        .as_array()
        .expect("containers")
        .iter()
        .filter_map(|container| container["name"].as_str())
        .collect();
    assert_eq!(names, ["d", "c"]);
}

// proves: AM-07
#[tokio::test]
async fn invalid_patches_get_the_messages_of_kube_apiserver() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    let stale = json!({"metadata": {"resourceVersion": "1"}});
    assert_eq!(server.patch(&path, "merge-patch", &stale).await.code, 409);
    let renamed = json!({"metadata": {"name": "b"}});
    let (code, _, message) = server.patch(&path, "merge-patch", &renamed).await.rejection();
    assert_eq!(code, 400);
    assert_eq!(message, "the name of the object (b) does not match the name on the URL (a)");
    let failing = json!([{"op": "test", "path": "/data/k", "value": "other"}]);
    assert_eq!(server.patch(&path, "json-patch", &failing).await.code, 422);
    let many: Vec<_> = (0..10_001).map(|_| json!({"op": "remove", "path": "/data/k"})).collect();
    assert_eq!(server.patch(&path, "json-patch", &json!(many)).await.code, 413);
    assert_eq!(server.patch(&format!("{MAPS}/none"), "merge-patch", &json!({})).await.code, 404);
}

// proves: AM-07
#[tokio::test]
async fn a_patch_that_changes_nothing_writes_nothing() {
    let server = Server::start().await;
    let created = server.post(MAPS, &map("a")).await.expect(201);
    let patch = json!({"data": {"k": "v"}});
    assert_eq!(server.patch(&format!("{MAPS}/a"), "merge-patch", &patch).await.expect(200), created);
}

#[tokio::test]
async fn patches_are_applied_again_after_a_write_conflict() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    let patches = (0..20).map(|number| {
        let patch = json!({"data": {format!("key{number}"): "v"}});
        let (server, path) = (&server, &path);
        async move { server.patch(path, "merge-patch", &patch).await.expect(200) }
    });
    futures::future::join_all(patches).await;
    let data = server.get(&path).await.expect(200);
    assert_eq!(data["data"].as_object().map(serde_json::Map::len), Some(21));
}

#[tokio::test]
async fn the_copies_of_a_json_patch_count_toward_the_memory_of_requests() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    let add = json!({"op": "add", "path": "/data", "value": {"0": "x".repeat(10_000)}});
    let copies = (1..=50).map(|key| json!({"op": "copy", "from": "/data/0", "path": format!("/data/{key}")}));
    let patch: Value = std::iter::once(add.clone()).chain(copies).collect();

    let memory = server.handlers.registry.memory();
    let all = memory.reserve(server.user.owner(), 4 * DECODED_BYTES_MAX).expect("no request is in flight");
    server.patch(&path, "json-patch", &patch).await.expect(429);
    server.patch(&path, "json-patch", &json!([add])).await.expect(200);
    drop(all);
    server.patch(&path, "json-patch", &patch).await.expect(200);
}

#[tokio::test]
async fn expensive_bodies_and_patches_of_small_objects_take_turns() {
    // The memory for copies allows at most 15.
    const REQUESTS: usize = 14;
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let (create, patch) = (format!("{MAPS}?dryRun=All"), format!("{DEPLOYMENTS}/d?dryRun=All"));
    let large = json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(40_000)}});
    let aliased = "metadata:\n  name: &name a\ndata:\n  k: *name\n";
    let copy = json!([{"op": "copy", "from": "/spec/replicas", "path": "/spec/minReadySeconds"}]);
    let containers = vec![json!({"name": "c", "args": ["a"]}); 200];
    let repeated = json!({"spec": {"template": {"spec": {"containers": containers}}}});
    for (method, path, media_type, body) in [
        (Method::POST, &create, "application/json", large.to_string()),
        (Method::POST, &create, "application/yaml", aliased.to_owned()),
        (Method::PATCH, &patch, "application/json-patch+json", copy.to_string()),
        (Method::PATCH, &patch, "application/strategic-merge-patch+json", repeated.to_string()),
    ] {
        let headers = [("content-type", media_type)];
        let requests = (0..REQUESTS).map(|_| server.send(method.clone(), path, &headers, body.clone()));
        let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(replies.iter().all(|reply| reply.code < 300), "{media_type}");
        assert!(polls >= REQUESTS, "{media_type}: {polls} polls");
    }
}

#[tokio::test]
async fn short_bodies_with_many_maps_or_in_yaml_take_turns() {
    const REQUESTS: usize = 14;
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let dense = |name: &str| {
        let mut object = deployment(name);
        object["spec"]["template"]["spec"]["tolerations"] = vec![json!({"operator": "Exists"}); 1000].into();
        object.to_string()
    };
    let (maps, create) = (format!("{MAPS}?dryRun=All"), format!("{DEPLOYMENTS}?dryRun=All"));
    let patch = format!("{DEPLOYMENTS}/d?dryRun=All&fieldManager=m");
    for (method, path, media_type, body) in [
        (Method::POST, &create, "application/json", dense("e")),
        (Method::PATCH, &patch, "application/merge-patch+json", dense("d")),
        (Method::PATCH, &patch, "application/apply-patch+yaml", dense("d")),
        (Method::POST, &maps, "application/yaml", "{metadata: {name: a}, data: {1: v}}".to_owned()),
    ] {
        let headers = [("content-type", media_type)];
        let requests = (0..REQUESTS).map(|_| server.send(method.clone(), path, &headers, body.clone()));
        let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(replies.iter().all(|reply| reply.code < 300), "{media_type}");
        assert!(polls >= REQUESTS, "{media_type}: {polls} polls");
    }
}

#[tokio::test]
async fn short_json_takes_turns_if_the_yaml_parser_decodes_it() {
    const REQUESTS: usize = 14;
    let server = Server::start().await;
    let (path, mut without_turns) = (format!("{MAPS}/a?fieldManager=m"), Vec::new());
    for (method, media_type, body) in [
        (Method::PUT, "application/yaml", "[0]"),
        (Method::DELETE, "application/yaml", "[0]"),
        (Method::PATCH, "application/apply-patch+yaml", "[0]"),
        (Method::PATCH, "application/apply-patch+yaml", r#"{"a": 0, "a": 0}"#),
        (Method::PATCH, "application/apply-patch+yaml", r#"{"a": 0}"#),
    ] {
        let headers = [("content-type", media_type)];
        let requests = (0..REQUESTS).map(|_| server.send(method.clone(), &path, &headers, body));
        let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(replies.iter().all(|reply| reply.code == 400), "{method} {body}");
        if polls < REQUESTS {
            without_turns.push(format!("{method} {body}"));
        }
    }
    assert_eq!(without_turns, [r#"PATCH {"a": 0}"#]);
}

#[tokio::test]
async fn the_error_for_a_copied_long_value_is_limited() {
    let server = Server::start().await;
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let container = json!({"name": "c", "image": "i", "args": ["<".repeat(200_000)]});
    let spec = json!({"suspend": true, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}});
    server.post(jobs, &json!({"metadata": {"name": "j"}, "spec": spec})).await.expect(201);
    let args = "/spec/template/spec/containers/0/args";
    let copy = json!([{"op": "copy", "from": format!("{args}/0"), "path": format!("{args}/-")}]);
    let reply = server.patch(&format!("{jobs}/j"), "json-patch", &copy).await;
    assert!(reply.bytes.len() < 1 << 20, "{} bytes", reply.bytes.len());
    let (code, _, message) = reply.rejection();
    assert_eq!(code, 422);
    assert!(message.contains("...TRUNCATED: field is immutable"));
}

#[tokio::test]
async fn repeated_patches_cannot_store_more_empty_items_than_a_body_may_have() {
    let server = Server::start().await;
    let mut object = map("a");
    object["metadata"]["managedFields"] = json!([
        {"manager": "x", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": {"x": []}},
    ]);
    server.post(MAPS, &object).await.expect(201);
    let (path, lists) = (format!("{MAPS}/a"), "/metadata/managedFields/0/fieldsV1/x");
    let patch = json!([{"op": "add", "path": format!("{lists}/-"), "value": vec![json!({}); 20_000]}]);
    let mut stored = Vec::new();
    for _ in 0..3 {
        let object = server.patch(&path, "json-patch", &patch).await.expect(200);
        stored.push(object.pointer(lists).and_then(Value::as_array).map_or(0, Vec::len));
    }
    assert_eq!(stored, [1, 2, 0], "managedFields is left out of an object that is too large");
}
