//! Objects that are replaced while a request waits count as memory of its connection.

use super::{MAPS, Server, map, pod};
use crate::filters::request_info::RequestInfo;
use crate::http::usage::Usage;
use crate::http::{RequestBody, RequestContext};
use ::http::{Request, request};
use api_storage::Preconditions;
use bytes::Bytes;
use http_body_util::Full;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn a_list_that_waits_counts_the_objects_that_are_replaced_meanwhile() {
    let server = Server::start().await;
    server.post(MAPS, &large(map("a"))).await.expect(201);
    let table = Request::get(MAPS).header("accept", "application/json;as=Table;g=meta.k8s.io;v=v1");
    assert_counts_old_version(&server, table, String::new(), ("", "configmaps")).await;
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_a_collection_counts_the_objects_that_are_replaced_meanwhile() {
    let server = Server::start().await;
    server.post(MAPS, &large(map("a"))).await.expect(201);
    let deletion = Request::delete(format!("{MAPS}?dryRun=All"));
    assert_counts_old_version(&server, deletion, String::new(), ("", "configmaps")).await;
}

#[tokio::test(start_paused = true)]
async fn an_eviction_counts_the_budgets_that_are_replaced_meanwhile() {
    let (server, pods) = (Server::start().await, "/api/v1/namespaces/default/pods");
    server.post(pods, &pod("p")).await.expect(201);
    server
        .patch(&format!("{pods}/p/status"), "merge-patch", &json!({"status": {"phase": "Running"}}))
        .await
        .expect(200);
    let budget = large(json!({"metadata": {"name": "a"}}));
    server.post("/apis/policy/v1/namespaces/default/poddisruptionbudgets", &budget).await.expect(201);
    let eviction = Request::post(format!("{pods}/p/eviction")).header("content-type", "application/json");
    let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}}).to_string();
    assert_counts_old_version(&server, eviction, body, ("policy", "poddisruptionbudgets")).await;
}

fn large(mut object: Value) -> Value {
    object["metadata"]["annotations"] = json!({"a": "x".repeat(250_000)});
    object
}

/// Lets a request wait for a turn or for the lane, and meanwhile removes the object `a` of a resource.
async fn assert_counts_old_version(
    server: &Server,
    head: request::Builder,
    body: String,
    (group, resource): (&str, &str),
) {
    let registry = server.handlers.registry();
    let store = registry.kinds().stored(group, resource).unwrap().store().unwrap();
    store.catch_up().await.unwrap();
    let request = head.body(RequestBody::boxed(Full::new(Bytes::from(body)))).expect("a request");
    let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
    let (mut cx, usage) = (RequestContext::new(info, Arc::clone(&server.user)), Arc::new(Usage::default()));
    cx.connection = Some(Arc::clone(&usage));

    let (_slots, mut turn) = (registry.lane().fill(), Box::pin(registry.wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending(), "it holds the turn until it is polled again");
    let mut waiting = Box::pin(server.handlers.serve(&cx, request));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err());
    assert!(usage.memory_bytes() < 20_000, "the cache has the same object");
    store.delete(Some("default"), "a", &Preconditions::default()).await.unwrap();
    store.catch_up().await.unwrap();
    // The cache keeps recent changes, too, so the request has only a share of the object.
    assert!(usage.memory_bytes() > 20_000, "{}", usage.memory_bytes());
}
