//! Pods near the size limit of the store.

use super::{Server, pod};
use api_storage::NewObject;
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const POD: &str = "/api/v1/namespaces/default/pods/p";
const MERGE: &str = "merge-patch";

/// Finds the longest padding that `write` accepts. Its last successful call has this padding.
pub(super) async fn longest_padding(mut write: impl AsyncFnMut(String) -> bool) -> String {
    let mut length = 0;
    for bit in (0..=20).rev() {
        if write("x".repeat(length + (1 << bit))).await {
            length += 1 << bit;
        }
    }
    "x".repeat(length)
}

fn padded(mut pod: Value, padding: String) -> Value {
    pod["spec"]["containers"][0]["args"] = json!([padding]);
    pod
}

/// Stores pods on a node without any reserve, as older releases did. The names must be equally long.
async fn store_full_pods(server: &Server, names: &[&str]) {
    let mut template = server.post(&format!("{PODS}?dryRun=All"), &pod("p")).await.expect(201);
    template["spec"]["nodeName"] = "n".into();
    crate::registry::metadata::drop_owners(&mut template);
    let kind = server.handlers.registry().kinds().find("", "v1", "pods").unwrap();
    let store = kind.store().unwrap();
    let create = async |name: &str, padding| {
        let mut value = padded(template.clone(), padding);
        value["metadata"]["name"] = name.into();
        store
            .create(Some("default"), name, NewObject { value: &value, fields: kind.strategy.fields(&value) }, None)
            .await
    };
    let fits = async |padding| {
        create(names[0], padding).await.is_ok()
            && store.delete(Some("default"), names[0], &Default::default()).await.is_ok()
    };
    let padding = longest_padding(fits).await;
    for name in names {
        create(name, padding.clone()).await.unwrap();
    }
}

async fn bind_and_fill_status_and_evict(server: &Server) {
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    server.post(&format!("{POD}/binding"), &binding).await.expect(201);
    let report = async |text| {
        server.patch(&format!("{POD}/status"), MERGE, &json!({"status": {"message": text}})).await.code == 200
    };
    assert!(longest_padding(report).await.len() > 32 * 1024);
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    server.post(&format!("{POD}/eviction"), &eviction).await.expect(201);
    assert_eq!(server.get(POD).await.expect(200)["metadata"]["deletionGracePeriodSeconds"], 30);
}

#[tokio::test]
async fn the_largest_new_pod_can_be_bound_and_evicted() {
    let server = Server::start().await;
    let create = async |padding| server.post(PODS, &padded(pod("p"), padding)).await;
    let padding =
        longest_padding(async |text| create(text).await.code == 201 && server.delete(POD).await.code == 200).await;
    assert_eq!(create(format!("{padding}x")).await.rejection().2, "etcdserver: request is too large");
    create(padding).await.expect(201);
    bind_and_fill_status_and_evict(&server).await;
}

#[tokio::test]
async fn a_pod_that_updates_have_filled_can_be_bound_and_evicted_and_lose_its_finalizer() {
    let (server, mut held) = (Server::start().await, padded(pod("p"), "x".repeat(1_400_000)));
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    server.post(PODS, &held).await.expect(201);
    let change = async |metadata| server.patch(POD, MERGE, &json!({"metadata": metadata})).await;
    longest_padding(async |text| change(json!({"annotations": {"a": text}})).await.code == 200).await;
    bind_and_fill_status_and_evict(&server).await;
    change(json!({"finalizers": null})).await.expect(200);
}

#[tokio::test]
async fn a_pod_that_is_too_large_to_be_marked_is_deleted_without_a_grace_period() {
    let server = Server::start().await;
    store_full_pods(&server, &["p"]).await;
    assert!(server.delete(POD).await.rejection().2.contains("too large"));
    server.delete(&format!("{POD}?gracePeriodSeconds=0")).await.expect(200);
    assert_eq!(server.get(POD).await.code, 404);
}

#[tokio::test]
async fn oversized_pods_do_not_stop_the_deletion_of_a_collection() {
    let server = Server::start().await;
    store_full_pods(&server, &["a", "b", "c", "d", "e", "f", "g", "h"]).await;
    server.post(PODS, &pod("p")).await.expect(201);
    assert!(server.delete(PODS).await.rejection().2.contains("too large"));
    assert_eq!(server.get(POD).await.code, 404);
}
