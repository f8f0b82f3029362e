//! Requests of a compromised node. They must not block the later writes of controllers and administrators, get past NodeRestriction
//! with the help of a webhook, or read the pods of other nodes.

use super::size_reserve::longest_padding;
use super::webhooks::{backend, hook};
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

/// The handlers run after authorization. So this is a GET that was allowed for an earlier mirror pod, and then waited for a revision.
#[tokio::test]
async fn a_node_does_not_get_the_pod_that_has_replaced_its_mirror_pod() {
    let (mut server, admin) = start_as_node().await;
    let node = std::mem::replace(&mut server.user, admin);
    let mut other = pod("db-3");
    other["spec"]["nodeName"] = json!("other");
    let created = server.post(PODS, &other).await.expect(201);
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    server.user = node;
    server.get(&format!("{PODS}/db-3?resourceVersion={revision}")).await.expect(403);
    server.get(&format!("{PODS}/p?resourceVersion={revision}")).await.expect(200);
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

/// Webhooks for evictions can have side effects, such as the migration of a virtual machine.
#[tokio::test]
async fn webhooks_see_the_evictions_of_a_node_only_for_its_own_pods() {
    let ((mut server, admin), backend) = (start_as_node().await, backend().await);
    server.user = admin;
    server.hooks("mutating", &[hook(&backend, "allow", "pods/eviction")]).await;
    for (node, code, calls) in [("system:node:other", 403, 0), ("system:node:n", 201, 1)] {
        server.user = Arc::new(UserInfo::new(node, ["system:nodes"]));
        server.post(&format!("{PODS}/p/eviction"), &json!({"metadata": {"name": "p"}})).await.expect(code);
        assert_eq!(backend.take().len(), calls, "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_pod_is_decoded_only_for_the_first_of_its_tokens() {
    let (mut server, admin) = start_as_node().await;
    let node = std::mem::replace(&mut server.user, admin);
    let audiences = (0..200).map(|number| number.to_string()).chain(["a", "b"].map(str::to_owned));
    let sources: Value =
        audiences.map(|audience| json!({"serviceAccountToken": {"path": audience, "audience": audience}})).collect();
    let mut large = pod("large");
    large["metadata"]["annotations"] = json!({"text": "x".repeat(100_000)});
    large["spec"]["nodeName"] = json!("n");
    large["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": sources}}]);
    let uid = server.post(PODS, &large).await.expect(201)["metadata"]["uid"].clone();
    // Waits until the cache has the pod.
    server.get(PODS).await.expect(200);
    server.user = Arc::clone(&node);
    let ask = async |audience: &str| {
        let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "large", "uid": uid});
        let request = json!({"spec": {"boundObjectRef": reference, "audiences": [audience]}});
        let reply = server.post("/api/v1/namespaces/default/serviceaccounts/default/token", &request);
        tokio::time::timeout(std::time::Duration::from_secs(5), reply).await.ok().map(|reply| reply.code)
    };
    assert_eq!([ask("a").await, ask("other").await], [Some(201), Some(403)]);
    // Blocks the node's queue for decoding large objects, so that a request that decodes the pod times out.
    let mut turn = Box::pin(server.handlers.registry().wait_for_turn(&node));
    assert!(futures::poll!(&mut turn).is_pending());
    assert_eq!([ask("b").await, ask("other").await], [Some(201), None]);
}

#[tokio::test]
async fn a_node_gets_no_token_that_a_webhook_has_detached_from_its_pod() {
    let ((mut server, admin), backend) = (start_as_node().await, backend().await);
    let uid = server.get(&format!("{PODS}/p")).await.expect(200)["metadata"]["uid"].clone();
    let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid}}});
    let node = Arc::clone(&server.user);
    for (name, code) in [("allow", 201), ("unbind", 403)] {
        server.user = Arc::clone(&admin);
        server.hooks("mutating", &[hook(&backend, name, "serviceaccounts/token")]).await;
        server.user = Arc::clone(&node);
        server.post("/api/v1/namespaces/default/serviceaccounts/default/token", &request).await.expect(code);
    }
}

#[tokio::test]
async fn webhooks_do_not_see_the_bindings_of_a_node() {
    let ((mut server, admin), backend) = (start_as_node().await, backend().await);
    let node = std::mem::replace(&mut server.user, admin);
    server.post(PODS, &pod("unbound")).await.expect(201);
    server.hooks("mutating", &[hook(&backend, "allow", "pods/binding")]).await;
    server.user = node;
    let binding = json!({"metadata": {"name": "unbound"}, "target": {"name": "n"}});
    server.post(&format!("{PODS}/unbound/binding"), &binding).await.expect(403);
    assert_eq!(backend.take().len(), 0);
}
