//! The subresources `status` and `scale`.

use super::*;

// proves: EX-05
#[tokio::test]
async fn status_and_scale_change_only_their_part() {
    let server = Server::with_hats().await;
    let sized = |size: i64| {
        let mut hat = hat("a", json!({"size": size}));
        hat["status"] = json!({"size": size});
        hat
    };
    let state = |hat: Value| json!([hat["spec"]["size"], hat["status"]["size"], hat["metadata"]["generation"]]);
    assert_eq!(state(server.post(HATS, &sized(0)).await.expect(201)), json!([0, null, 1]));
    assert_eq!(
        state(server.patch(&format!("{HAT}/status"), "merge-patch", &sized(2)).await.expect(200)),
        json!([0, 2, 1])
    );
    assert_eq!(state(server.patch(HAT, "merge-patch", &sized(3)).await.expect(200)), json!([3, 2, 2]));
    let scale = json!({"metadata": {"name": "a"}, "spec": {"replicas": 4}});
    let scale = server.put(&format!("{HAT}/scale"), &scale).await.expect(200);
    assert_eq!(scale["status"]["replicas"], 2);
    assert_eq!(state(server.get(HAT).await.expect(200)), json!([4, 2, 3]));
    server.patch(HAT, "merge-patch", &sized(-1)).await.expect(422);
    server.patch(HAT, "strategic-merge-patch", &sized(1)).await.expect(415);
    let list = server.get_as(HATS, "application/vnd.kubernetes.protobuf,application/json").await.expect(200);
    assert_eq!([&list["kind"], &list["items"][0]["kind"]], ["HatList", "Hat"]);
}

#[tokio::test]
async fn patches_of_status_and_scale_ignore_the_uid() {
    let (server, status) = (Server::with_hats().await, format!("{HAT}/status"));
    let created = server.post(HATS, &hat("a", json!({"size": 1}))).await.expect(201);
    let patch = json!({"kind": "Hat", "apiVersion": "example.com/v1",
        "metadata": {"name": "a", "uid": "other"}, "status": {"size": 2}});
    server.apply(&status, "fieldManager=one", &patch).await.expect(200);
    server.patch(&status, "merge-patch", &patch).await.expect(200);
    server.put(&status, &patch).await.expect(409);
    server.patch(HAT, "merge-patch", &patch).await.expect(422);
    let scale = json!({"metadata": {"uid": "other"}, "spec": {"replicas": 3}});
    server.patch(&format!("{HAT}/scale"), "merge-patch", &scale).await.expect(200);
    assert_eq!(server.get(HAT).await.expect(200)["metadata"]["uid"], created["metadata"]["uid"]);
}

#[tokio::test]
async fn an_applied_scale_keeps_the_rest_of_an_atomic_spec() {
    let server = Server::with_hats().await;
    let map_type = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/x-kubernetes-map-type";
    server.redefine(map_type, json!("atomic")).await.expect(200);
    server.post(HATS, &hat("a", json!({"color": "red", "size": 1}))).await.expect(201);
    let scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "spec": {"replicas": 5}});
    server.apply(&format!("{HAT}/scale"), "fieldManager=one&force=true", &scale).await.expect(200);
    assert_eq!(server.get(HAT).await.expect(200)["spec"], json!({"color": "red", "size": 5}));
}

#[tokio::test]
async fn a_subresource_that_the_definition_lacks_is_reported_as_a_missing_object() {
    let server = Server::with_hats().await;
    server.redefine("/spec/versions/0/subresources", json!({})).await.expect(200);
    let created = server.post(HATS, &hat("a", json!({}))).await.expect(201);
    let rejected = server.put(&format!("{HAT}/status"), &created).await.expect(404);
    assert_eq!(rejected["message"], r#"hats.example.com "a" not found"#);
}

#[tokio::test]
async fn a_negative_scale_is_reported_as_an_error_of_the_custom_object() {
    let (server, path) = (Server::with_hats().await, format!("{HAT}/scale"));
    server.post(HATS, &hat("a", json!({"size": 1}))).await.expect(201);
    let scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "spec": {"replicas": -1}});
    let message = r#"Hat.example.com "a" is invalid: .spec.size: Invalid value: -1: should be a non-negative integer"#;
    assert_eq!(server.patch(&path, "merge-patch", &scale).await.expect(422)["message"], message);
    assert_eq!(server.apply(&path, "fieldManager=one&force=true", &scale).await.expect(422)["message"], message);
}

#[tokio::test]
async fn a_status_update_checks_only_the_status() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({"open": {"m": -1}}))).await.expect(201);
    server.redefine("/spec/versions/0/schema/openAPIV3Schema/required", json!(["other"])).await.expect(200);
    server.redefine("/spec/versions/0/subresources/scale/specReplicasPath", ".spec.open.m".into()).await.expect(200);
    for (size, code) in [(json!(1), 200), (json!(-1), 422), (json!("a"), 422)] {
        server.patch(&format!("{HAT}/status"), "merge-patch", &json!({"status": {"size": size}})).await.expect(code);
    }
    let rejected = server.patch(HAT, "merge-patch", &json!({"spec": {"color": "red"}})).await.expect(422);
    let message = rejected["message"].as_str().unwrap();
    assert!(message.contains("other: Required value") && message.contains("non-negative"), "{message}");
}

#[tokio::test]
async fn the_scale_of_an_object_without_replicas_cannot_be_read() {
    let (server, scale) = (Server::with_hats().await, format!("{HAT}/scale"));
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    let rejected = server.get(&scale).await.expect(500);
    assert_eq!(rejected["message"], r#"Internal error occurred: the spec replicas field ".spec.size" does not exist"#);
    server.patch(HAT, "merge-patch", &json!({"spec": {"size": 0}})).await.expect(200);
    server.get(&scale).await.expect(200);
}

#[tokio::test]
async fn a_patch_of_the_scale_must_set_replicas_if_the_object_has_none() {
    let (server, scale) = (Server::with_hats().await, format!("{HAT}/scale"));
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    let rejected = server.patch(&scale, "merge-patch", &json!({})).await.expect(400);
    assert_eq!(rejected["message"], r#"the spec replicas field ".spec.size" cannot be empty"#);
    let replace = json!([{"op": "replace", "path": "/spec/replicas", "value": 0}]);
    server.patch(&scale, "json-patch", &replace).await.expect(200);
    server.patch(&scale, "merge-patch", &json!({})).await.expect(200);
    assert_eq!(server.get(HAT).await.expect(200)["spec"]["size"], 0);
}
