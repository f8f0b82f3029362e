//! Authentication and authorization while the store cannot be read.

use crate::{json, server_on};
use http::Method;
use std::sync::Arc;
use std::time::{Duration, Instant};
use store_client::MemoryStore;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ALL_KEYS: Option<&str> = Some("");

#[tokio::test]
async fn a_token_gets_503_without_the_store_until_its_account_and_pod_are_cached() {
    let store = Arc::new(MemoryStore::new());
    let server = server_on(store.clone()).await;
    let mut admin = server.admin().await;
    assert_eq!(admin.post(ACCOUNTS, json!({"metadata": {"name": "a"}})).await.code, 201);
    let spec = json!({"serviceAccountName": "a", "containers": [{"name": "c", "image": "i"}]});
    let pod = json!({"metadata": {"name": "p"}, "spec": spec});
    assert_eq!(admin.post("/api/v1/namespaces/default/pods", pod).await.code, 201);
    let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p"}}});
    let issued = admin.post(&format!("{ACCOUNTS}/a/token"), request).await.json();
    let token = issued["status"]["token"].as_str().expect("a token");
    let (bearer, review) = (format!("Bearer {token}"), json!({"spec": {"token": token}}));
    let mut codes = async || {
        let mut client = server.dial(None).connect(server.address).await;
        let reply = client.ask(Method::GET, "/version", &[("authorization", &bearer)], Vec::new()).await;
        [reply.code, admin.post(REVIEWS, review.clone()).await.code]
    };

    store.fail_ranges(ALL_KEYS);
    assert_eq!(codes().await, [503, 503]);

    let deadline = Instant::now() + Duration::from_secs(60);
    while codes().await != [200, 201] {
        assert!(Instant::now() < deadline, "each request still reads the store");
        store.fail_ranges(None);
        assert_eq!(codes().await, [200, 201]);
        store.fail_ranges(ALL_KEYS);
    }
}

#[tokio::test]
async fn a_node_gets_500_instead_of_403_while_its_pods_cannot_be_read() {
    let store = Arc::new(MemoryStore::new());
    let server = server_on(store.clone()).await;
    let mut admin = server.admin().await;
    let node = [("impersonate-user", "system:node:n"), ("impersonate-group", "system:nodes")];
    for (failing, want) in [(None, 403), (ALL_KEYS, 500)] {
        store.fail_ranges(failing);
        let reply = admin.ask(Method::GET, "/api/v1/namespaces/default/secrets/s", &node, Vec::new()).await;
        assert_eq!(reply.code, want);
    }
}

#[tokio::test]
async fn a_token_request_of_a_node_gets_500_instead_of_403_while_csi_drivers_cannot_be_read() {
    for (failing, want) in [(None, 403), (Some("/registry/csidrivers"), 500)] {
        let store = Arc::new(MemoryStore::new());
        store.fail_ranges(failing);
        let server = server_on(store).await;
        let mut admin = server.admin().await;
        assert_eq!(admin.post(ACCOUNTS, json!({"metadata": {"name": "a"}})).await.code, 201);
        let spec = json!({"nodeName": "n", "serviceAccountName": "a", "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "csi": {"driver": "vault.example.com"}}]});
        let pod = admin.post("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod.json()["metadata"]["uid"]});
        let request = json!({"spec": {"audiences": ["vault"], "boundObjectRef": bound}});
        let identity = server.ca.client("system:node:n", "system:nodes");
        let mut node = server.dial(Some(&identity)).connect(server.address).await;
        assert_eq!(node.post(&format!("{ACCOUNTS}/a/token"), request).await.code, want);
    }
}
