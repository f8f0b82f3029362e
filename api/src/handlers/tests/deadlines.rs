//! Writes that are still running when their client has got a timeout.

use super::webhooks::DEPLOYMENTS;
use super::{MAPS, Reply, Server, deployment, map};
use crate::registry::alloc::repair::Repair;
use futures::FutureExt;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{advance, timeout};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn large(name: &str) -> Value {
    json!({"metadata": {"name": name, "annotations": {"a": "x".repeat(70_000)}}})
}

fn service() -> Value {
    json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "10.96.0.77", "ports": [{"port": 80}]}})
}

/// A server on which creates in the namespace `default` need the slow lane.
async fn with_large_quota() -> Server {
    let server = Server::start().await;
    server.post("/api/v1/namespaces/default/resourcequotas", &large("q")).await.expect(201);
    server
}

/// Runs a request, each of whose waits takes this time.
async fn with_waits_of(seconds: u64, request: impl Future<Output = Reply>) -> Reply {
    let mut request = Box::pin(request);
    loop {
        if let Some(reply) = request.as_mut().now_or_never() {
            return reply;
        }
        advance(Duration::from_secs(seconds)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_write_leaves_the_queue_of_the_slow_lane() {
    let (server, service) = (with_large_quota().await, service());
    let slots = server.handlers.registry().lane().fill();
    let reply = timeout(Duration::from_secs(61), server.post(SERVICES, &service)).await;
    assert_eq!(reply.expect("the write has ended").code, 504);
    drop(slots);
    // The address was released.
    server.post(SERVICES, &service).await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn a_late_write_does_not_store_the_address_of_another_service() {
    let (server, service) = (with_large_quota().await, service());
    let (registry, mut repair) = (server.handlers.registry(), Repair::default());
    let slots = registry.lane().fill();
    let mut late = Box::pin(server.post(SERVICES, &service));
    assert!(timeout(Duration::from_secs(1), &mut late).await.is_err());
    repair.run(registry).await.expect("compared");
    advance(Duration::from_secs(180)).await;
    assert_eq!(repair.run(registry).await.expect("compared"), 1);
    server.post("/api/v1/namespaces/kube-public/services", &service).await.expect(201);
    drop(slots);
    assert_eq!(late.await.code, 504);
}

#[tokio::test(start_paused = true)]
async fn a_late_update_or_deletion_begins_no_attempt() {
    let (server, path) = (Server::start().await, format!("{MAPS}/m"));
    server.post(MAPS, &large("m")).await.expect(201);
    let patch = json!({"data": {"k": "v"}});
    assert_eq!(with_waits_of(61, server.patch(&path, "merge-patch", &patch)).await.code, 504);
    assert_eq!(with_waits_of(61, server.delete(&path)).await.code, 504);
}

#[tokio::test(start_paused = true)]
async fn a_late_write_reads_no_further_parameters_whatever_the_failure_policy() {
    let server = Server::start().await;
    for index in 0..20 {
        server.post(MAPS, &map(&format!("m{index}"))).await.expect(201);
    }
    let spec = json!({"failurePolicy": "Ignore", "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "true"}]});
    let binding =
        json!({"validationActions": ["Deny"], "paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}});
    server.policy("validating", spec, binding).await;
    let (path, object) = (format!("{DEPLOYMENTS}?dryRun=All"), deployment("d"));
    // Starts the watch caches, so that only the parameters cause waits.
    server.post(&path, &object).await.expect(201);
    assert_eq!(with_waits_of(10, server.post(&path, &object)).await.code, 504);
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_request_shortens_the_deadline_of_its_write() {
    let (server, service, path) = (with_large_quota().await, service(), format!("{SERVICES}?timeout=5s"));
    let slots = server.handlers.registry().lane().fill();
    let reply = timeout(Duration::from_secs(6), server.post(&path, &service)).await;
    assert_eq!(reply.expect("the write has ended").code, 504);
    drop(slots);
    server.post(&path, &service).await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn a_late_write_authorizes_no_further_owners() {
    let server = super::plugins::server_with("OwnerReferencesPermissionEnforcement", "", json!([])).await;
    let path = format!("{MAPS}?dryRun=All");
    // Starts the caches.
    server.post(&path, &json!({"metadata": {"name": "m"}})).await.expect(201);
    let owner = |uid: u32| json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid.to_string(), "blockOwnerDeletion": true});
    let owned = json!({"metadata": {"name": "m", "ownerReferences": (0..2_000).map(owner).collect::<Value>()}});
    assert_eq!(with_waits_of(10, server.post(&path, &owned)).await.code, 504);
}

#[tokio::test(start_paused = true)]
async fn a_late_write_makes_no_further_checks_of_the_authorizer() {
    let server = Server::start().await;
    let expression =
        "['/a', '/b'].exists(p, authorizer.serviceAccount('default', 'bot').path(p).check('get').allowed())";
    let spec = json!({"validations": [{"expression": expression}]});
    server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    let object = deployment("d");
    // Starts the watch caches, so that only the webhook causes waits.
    server.post(DEPLOYMENTS, &object).await.expect(422);
    let webhook = crate::outbound::testing::Server::start(|_, _| json!("hang")).await;
    crate::auth::external::tests::add_webhook(server.handlers.registry().authorizer(), &webhook);
    server.post(&format!("{DEPLOYMENTS}?timeout=1s"), &object).await.expect(504);
}

#[tokio::test]
async fn nothing_is_deleted_or_finalized_after_a_webhook_has_used_up_the_time() {
    let (server, backend) =
        (Server::start().await, crate::outbound::testing::Server::start(|_, _| json!("hang")).await);
    server.post(MAPS, &map("m")).await.expect(201);
    let mut namespace = server.get("/api/v1/namespaces/default").await.expect(200);
    namespace["spec"]["finalizers"] = json!([]);
    let mut hook = super::webhooks::hook(&backend, "slow", "*/*");
    (hook["failurePolicy"], hook["timeoutSeconds"]) = (json!("Ignore"), json!(2));
    server.hooks("validating", &[hook]).await;
    let (path, finalize) = (format!("{MAPS}/m?timeout=1s"), "/api/v1/namespaces/default/finalize?timeout=1s");
    let (deleted, finalized) = tokio::join!(server.delete(&path), server.put(finalize, &namespace));
    assert_eq!((deleted.code, finalized.code), (504, 504));
    server.get(&format!("{MAPS}/m")).await.expect(200);
    assert_eq!(server.get("/api/v1/namespaces/default").await.expect(200)["spec"]["finalizers"], json!(["kubernetes"]));
}
