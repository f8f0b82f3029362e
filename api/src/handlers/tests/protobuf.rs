//! Objects, lists, events and errors in protobuf contain the same as those in JSON.

use super::{MAPS, Reply, Server, deployment, map};
use ::http::Method;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::{Schema, protobuf};
use bytes::Bytes;
use http_body_util::BodyExt;
use serde_json::{Value, json};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Decodes an object, which must name its kind.
fn decode(bytes: &[u8]) -> Value {
    let none = GroupVersionKind::new("", "", "");
    protobuf::decode(Schema::built_in(), bytes, &none).unwrap_or_else(|error| panic!("{error}: {bytes:?}"))
}

fn expect(reply: Reply, code: u16) -> Value {
    assert_eq!((reply.code, &reply.headers["content-type"]), (code, &PROTOBUF.parse().expect("a header")));
    decode(&reply.bytes)
}

/// Type and object of a watch event, and the bytes after it.
fn event(stream: &[u8]) -> (String, Value, &[u8]) {
    let (length, rest) = stream.split_at(4);
    let length = u32::from_be_bytes(length.try_into().expect("four bytes"));
    let (event, rest) = rest.split_at(length as usize);
    let kind = &event[2..2 + usize::from(event[1])];
    let object = memchr::memmem::find(event, protobuf::MAGIC).expect("an object");
    (String::from_utf8(kind.to_vec()).expect("text"), decode(&event[object..]), rest)
}

// proves: AM-27
#[tokio::test]
async fn every_response_in_protobuf_contains_the_same_as_in_json() {
    let server = Server::start().await;
    let post = async |path: &str, body: Value| {
        let headers = [("accept", PROTOBUF), ("content-type", "application/json")];
        server.send(Method::POST, path, &headers, body.to_string()).await
    };
    let created = expect(post(MAPS, map("a")).await, 201);
    assert_eq!(created, server.get(&format!("{MAPS}/a")).await.expect(200));
    expect(post(DEPLOYMENTS, deployment("d")).await, 201);
    let scale = format!("{DEPLOYMENTS}/d/scale");
    for path in [MAPS, DEPLOYMENTS, &format!("{DEPLOYMENTS}/d"), &scale, "/api/v1/namespaces"] {
        let json = server.get(path).await.expect(200);
        assert_eq!(expect(server.get_as(path, PROTOBUF).await, 200), json, "{path}");
    }
    let page = expect(server.get_as("/api/v1/namespaces?limit=1", PROTOBUF).await, 200);
    assert_eq!(page["items"].as_array().map(Vec::len), Some(1));
    assert_ne!(page["metadata"]["continue"], json!(null));
    let partial = ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let json = server.get_as(MAPS, &format!("application/json{partial}")).await.expect(200);
    let mut found = expect(server.get_as(MAPS, &format!("{PROTOBUF}{partial}")).await, 200);
    for field in ["kind", "apiVersion"] {
        found["items"][0][field] = json["items"][0][field].clone();
    }
    assert_eq!(found, json);
    let missing = expect(server.get_as(&format!("{MAPS}/none"), PROTOBUF).await, 404);
    assert_eq!((&missing["kind"], &missing["details"]["name"]), (&json!("Status"), &json!("none")));
    let delete = server.send(Method::DELETE, &format!("{MAPS}/a"), &[("accept", PROTOBUF)], "").await;
    assert_eq!(expect(delete, 200)["status"], "Success");
}

// proves: AM-27
#[tokio::test]
async fn a_long_list_has_the_length_that_its_prefix_declares() {
    let server = Server::start().await;
    for number in 0..20 {
        let data = "x".repeat(number * 1_000);
        server
            .post(MAPS, &json!({"metadata": {"name": format!("m{number:02}")}, "data": {"k": data}}))
            .await
            .expect(201);
    }
    let json = server.get(MAPS).await.expect(200);
    assert_eq!(expect(server.get_as(MAPS, PROTOBUF).await, 200), json);
}

// proves: AM-27
#[tokio::test]
async fn a_watch_in_protobuf_sends_every_event_with_its_length() {
    let server = Server::start().await;
    let old = server.post(MAPS, &map("a")).await.expect(201);
    let accept = [("accept", "application/vnd.kubernetes.protobuf;stream=watch")];
    let path = format!("{MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1");
    let (response, _) = server.open(Method::GET, &path, &accept, Bytes::new()).await;
    assert_eq!(response.headers()["content-type"], "application/vnd.kubernetes.protobuf;stream=watch");
    let mut body = response.into_body();
    let mut stream = Vec::new();
    while !stream.windows(8).any(|bytes| bytes == b"BOOKMARK") {
        stream.extend(body.frame().await.expect("a frame").expect("no error").into_data().expect("data"));
    }
    let (kind, object, rest) = event(&stream);
    assert_eq!((kind.as_str(), object), ("ADDED", old));
    let (kind, object, rest) = event(rest);
    let end = &object["metadata"]["annotations"]["k8s.io/initial-events-end"];
    assert_eq!((kind.as_str(), end, rest.len()), ("BOOKMARK", &json!("true"), 0));
    let new = server.patch(&format!("{MAPS}/a"), "merge-patch", &json!({"data": {"k": "w"}})).await.expect(200);
    let frame = body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
    let (kind, object, _) = event(&frame);
    assert_eq!((kind.as_str(), object), ("MODIFIED", new));
}

// proves: AM-27
#[tokio::test]
async fn watches_of_two_versions_send_their_own_version_in_protobuf() {
    let server = Server::start().await;
    let accept = [("accept", "application/vnd.kubernetes.protobuf;stream=watch")];
    let mut bodies = Vec::new();
    for version in ["v1", "v2"] {
        let path = format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers?watch=1");
        bodies.push((version, server.open(Method::GET, &path, &accept, Bytes::new()).await.0.into_body()));
    }
    let target = json!({"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"});
    let autoscaler = json!({"metadata": {"name": "web"}, "spec": {"scaleTargetRef": target, "maxReplicas": 3}});
    server.post("/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers", &autoscaler).await.expect(201);
    for (version, mut body) in bodies {
        let frame = body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
        assert_eq!(event(&frame).1["apiVersion"], format!("autoscaling/{version}"));
    }
}

#[tokio::test]
async fn options_that_end_after_the_prefix_delete_nothing() {
    let (server, path) = (Server::start().await, format!("{MAPS}/a"));
    server.post(MAPS, &map("a")).await.expect(201);
    let reply = server.send(Method::DELETE, &path, &[("content-type", PROTOBUF)], protobuf::MAGIC).await;
    assert_eq!(reply.expect(400)["message"], "empty body");
    server.get(&path).await.expect(200);
}
