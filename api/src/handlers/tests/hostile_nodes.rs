//! Writes of a compromised node that must not block the later writes of controllers and administrators.

use super::size_reserve::longest_padding;
use super::{Server, pod};
use crate::auth::UserInfo;
use serde_json::{Value, json};
use std::sync::Arc;

const NODE: &str = "/api/v1/nodes/n";
const PODS: &str = "/api/v1/namespaces/default/pods";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

/// Returns the server and its earlier user. The node `n` is now the user, and has the pod `p` and the claim `c`.
async fn start_as_node() -> (Server, Arc<UserInfo>) {
    let (mut server, mut bound) = (Server::start().await, pod("p"));
    bound["spec"]["nodeName"] = json!("n");
    server.post(PODS, &bound).await.expect(201);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    server.post(CLAIMS, &json!({"metadata": {"name": "c"}, "spec": spec})).await.expect(201);
    let admin = std::mem::replace(&mut server.user, Arc::new(UserInfo::new("system:node:n", ["system:nodes"])));
    (server, admin)
}

async fn register(server: &Server, status: Value) -> u16 {
    server.post("/api/v1/nodes", &json!({"metadata": {"name": "n"}, "status": status})).await.code
}

async fn set_status(server: &Server, path: &str, status: Value) -> u16 {
    server.patch(&format!("{path}/status"), "merge-patch", &json!({"status": status})).await.code
}

async fn mark_unknown(server: &Server, path: &str) -> u16 {
    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    server.patch(&format!("{path}/status"), "strategic-merge-patch", &patch).await.code
}

#[tokio::test]
async fn a_node_with_a_malformed_status_can_be_marked_as_unknown() {
    let (address, mut codes) = (json!({"type": "Hostname", "address": "n"}), Vec::new());
    for status in [json!({"conditions": [{}]}), json!({"addresses": [address, address]})] {
        let server = Server::start().await;
        assert_eq!(register(&server, status).await, 201);
        codes.push(mark_unknown(&server, NODE).await);
    }
    assert_eq!(codes, [200; 2]);
}

#[tokio::test]
async fn objects_that_a_node_has_filled_can_be_changed_by_others() {
    let (mut server, admin) = start_as_node().await;
    assert_eq!(register(&server, json!({})).await, 201);
    let paths = [NODE.to_owned(), format!("{PODS}/p"), format!("{CLAIMS}/c")];
    for path in &paths {
        let padded = |text| json!({"conditions": [{"type": "a", "status": "True", "message": text}]});
        assert!(
            longest_padding(async |text| set_status(&server, path, padded(text)).await == 200).await.len() > 1 << 19
        );
    }
    server.user = admin;
    assert_eq!(futures::future::join_all(paths.iter().map(|path| mark_unknown(&server, path))).await, [200; 3]);
    server.patch(NODE, "merge-patch", &json!({"spec": {"unschedulable": true}})).await.expect(200);
}

#[tokio::test]
async fn a_node_cannot_use_up_the_limits_for_decoded_objects() {
    let (server, _) = start_as_node().await;
    let images = |count| json!({"images": vec![json!({"names": ["a"]}); count]});
    assert_eq!(register(&server, images(20_000)).await, 403);
    assert_eq!(register(&server, images(5_000)).await, 201);
    assert_eq!(set_status(&server, NODE, images(20_000)).await, 403);
    let conditions = json!({"conditions": vec![json!({"type": "a"}); 20_000]});
    assert_eq!(set_status(&server, &format!("{CLAIMS}/c"), conditions).await, 403);
}

#[tokio::test]
async fn a_node_leaves_a_part_of_the_limit_for_a_decoded_pod_to_controllers() {
    let ((mut server, admin), path) = (start_as_node().await, format!("{PODS}/p"));
    let statuses = json!([{"name": "unknown", "allocatedResourcesStatus": vec![json!({"name": ""}); 29_000]}]);
    for key in ["containerStatuses", "initContainerStatuses"] {
        assert_eq!(set_status(&server, &path, json!({key: statuses})).await, 200);
    }
    // `DECODED_BYTES_MAX` plus `RESERVE_BYTES`.
    let left = (40 << 20) - api_machinery::codec::memory_bytes(&server.get(&path).await.expect(200));
    let nearly_full = json!({"message": "x".repeat(left - 1024)});
    assert_eq!(set_status(&server, &path, nearly_full.clone()).await, 413);
    server.user = admin;
    assert_eq!(set_status(&server, &path, nearly_full).await, 200);
}
