//! The limit on the total size of stored objects.

use super::*;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::time::Duration;

/// The built-in roles and bindings count as about 1 MB, so one large object exceeds this limit.
const LIMIT_BYTES: u64 = 1_500_000;
const LARGE_BYTES: usize = 1_000_000;
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

fn lease() -> Value {
    json!({"kind": "Lease", "apiVersion": "coordination.k8s.io/v1", "metadata": {"name": "a"}})
}

fn limited(store: Arc<MemoryStore>) -> Storage {
    Storage::new(store, ContinueKey::new(b"test")).with_cached_bytes_max(LIMIT_BYTES)
}

fn large_deployment() -> Value {
    let mut large = deployment("large");
    large["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(LARGE_BYTES)]);
    large
}

/// Waits without a list, which would start a cache.
async fn wait_until_full(storage: &Storage) {
    let full = async {
        while storage.cached_bytes() <= storage.cached_bytes_max() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), full).await.expect("a cache counts the large object");
}

/// A server that the config map `large` keeps above its limit. Its user is a tenant.
async fn full_server() -> Server {
    let storage = limited(Arc::new(MemoryStore::new()));
    let mut server = Server::on_storage(storage, |registry| registry).await;
    let mut large = map("large");
    large["data"]["k"] = "x".repeat(LARGE_BYTES).into();
    server.post(MAPS, &large).await.expect(201);
    // A list waits for the cache.
    server.get(MAPS).await.expect(200);
    let account = json!({"kind": "ServiceAccount", "apiVersion": "v1", "metadata": {"name": "default"}});
    server.post("/api/v1/namespaces/default/serviceaccounts", &account).await.expect(201);
    let mut held = map("a");
    held["metadata"]["finalizers"] = json!(["example.com/a"]);
    let node = json!({"kind": "Node", "apiVersion": "v1", "metadata": {"name": "a"}});
    server.post("/api/v1/nodes", &node).await.expect(201);
    for (path, object) in [(MAPS, held), (PODS, pod("a")), (LEASES, lease()), (DEPLOYMENTS, deployment("a"))] {
        server.post(path, &object).await.expect(201);
    }
    server.user = Arc::new(UserInfo::new("tenant", ["tenants"]));
    server
}

#[tokio::test]
async fn a_full_server_rejects_more_data_until_objects_are_deleted() {
    let (server, path) = (full_server().await, format!("{MAPS}/a"));
    let rejected = server.post(MAPS, &map("b")).await;
    assert_eq!(rejected.json()["details"]["causes"][0]["reason"], "StoredBytesExceeded");
    let (code, _, message) = rejected.rejection();
    assert!(code == 403 && message.contains("--max-stored-bytes"), "{message}");
    server.post(MAPS, &map("a")).await.expect(409);
    server.patch(&path, "merge-patch", &json!({"data": {"more": "v"}})).await.expect(403);
    server.patch(&path, "merge-patch", &json!({"data": null})).await.expect(200);
    server.delete(&path).await.expect(200);
    server.patch(&path, "merge-patch", &json!({"metadata": {"finalizers": null}})).await.expect(200);
    server.delete(&format!("{MAPS}/large")).await.expect(200);
    server.get(MAPS).await.expect(200);
    server.post(MAPS, &map("b")).await.expect(201);
}

#[tokio::test]
async fn a_full_server_accepts_routine_updates_within_an_allowance() {
    let server = full_server().await;
    for (query, bytes, code) in [("?dryRun=All", 40_000, 200), ("", 40_000, 200), ("", 80_000, 403)] {
        let status = json!({"status": {"message": "x".repeat(bytes)}});
        server.patch(&format!("{PODS}/a/status{query}"), "merge-patch", &status).await.expect(code);
    }
    server.patch(&format!("{LEASES}/a"), "merge-patch", &json!({"spec": {"holderIdentity": "b"}})).await.expect(200);
    let eviction = json!({"kind": "Eviction", "apiVersion": "policy/v1", "metadata": {"name": "a"}});
    server.post(&format!("{PODS}/a/eviction"), &eviction).await.expect(201);
}

#[tokio::test]
async fn controllers_of_a_full_server_create_only_system_objects() {
    let mut server = full_server().await;
    server.user = Arc::new(UserInfo::service_account("kube-system", "replicaset-controller", "1"));
    server.post(PODS, &pod("b")).await.expect(403);
    server.post(&LEASES.replace("default", "kube-system"), &lease()).await.expect(201);
}

#[tokio::test]
async fn the_write_of_a_tenant_starts_the_cache() {
    let storage = limited(Arc::new(MemoryStore::new()));
    let mut server = Server::on_storage(storage.clone(), |registry| registry).await;
    server.user = Arc::new(UserInfo::new("tenant", ["tenants"]));
    server.post(DEPLOYMENTS, &large_deployment()).await.expect(201);
    wait_until_full(&storage).await;
    server.post(MAPS, &map("a")).await.expect(403);
}

#[tokio::test]
async fn a_new_server_on_a_full_store_starts_and_enforces_the_limit() {
    let store = Arc::new(MemoryStore::new());
    let first = Server::on(Arc::clone(&store), |registry| registry).await;
    first.post(DEPLOYMENTS, &large_deployment()).await.expect(201);
    let mut server = Server::on_storage(limited(store), |registry| registry).await;
    server.user = Arc::new(UserInfo::new("tenant", ["tenants"]));
    server.get(DEPLOYMENTS).await.expect(200);
    server.post(MAPS, &map("a")).await.expect(403);
}

#[tokio::test]
async fn machines_can_request_certificates_from_a_full_server() {
    let mut server = full_server().await;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let request = json!({"kind": "CertificateSigningRequest", "apiVersion": "certificates.k8s.io/v1",
        "metadata": {"generateName": "a-"},
        "spec": {"request": STANDARD.encode(pem), "signerName": "example.com/a", "usages": ["client auth"]}});
    for (group, code) in [("system:bootstrappers", 201), ("tenants", 403)] {
        server.user = Arc::new(UserInfo::new("a", [group]));
        server.post("/apis/certificates.k8s.io/v1/certificatesigningrequests", &request).await.expect(code);
    }
}

#[tokio::test]
async fn a_full_server_allows_scaling_down_and_cordoning() {
    let server = full_server().await;
    let scale = format!("{DEPLOYMENTS}/a/scale?fieldManager=kubectl");
    server.patch(&scale, "merge-patch", &json!({"spec": {"replicas": 1}})).await.expect(200);
    server.patch("/api/v1/nodes/a", "merge-patch", &json!({"spec": {"unschedulable": true}})).await.expect(200);
}

#[tokio::test]
async fn a_small_object_counts_as_more_than_its_json() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let server = Server::on_storage(storage.clone(), |registry| registry).await;
    let mut totals = Vec::new();
    for name in ["a", "b"] {
        server.post(MAPS, &map(name)).await.expect(201);
        server.get(MAPS).await.expect(200);
        totals.push(storage.cached_bytes());
    }
    assert!(totals[1] > totals[0] + 4096, "{totals:?}");
}

#[tokio::test]
async fn the_labels_in_the_header_of_an_object_count() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let server = Server::on_storage(storage.clone(), |registry| registry).await;
    server.get(MAPS).await.expect(200);
    let before = storage.cached_bytes();
    let mut labeled = map("a");
    labeled["metadata"]["labels"] = (0..1000).map(|number| (format!("k{number:062}"), "v".repeat(63))).collect();
    let json_bytes = server.post(MAPS, &labeled).await.expect(201).to_string().len() as u64;
    server.get(MAPS).await.expect(200);
    assert!(storage.cached_bytes() - before > json_bytes + 126_000);
    server.delete(&format!("{MAPS}/a")).await.expect(200);
    server.get(MAPS).await.expect(200);
    assert_eq!(storage.cached_bytes(), before);
}

/// Creates the pod `b` on the node `a`.
async fn create_pod_on_node(server: &mut Server) {
    server.user = Arc::new(UserInfo::new("admin", ["system:masters"]));
    let mut bound = pod("b");
    bound["spec"]["nodeName"] = json!("a");
    server.post(PODS, &bound).await.expect(201);
}

/// Creates a CSR with an annotation of this length. Returns false if the limit rejects it.
async fn request_certificate(server: &Server, bytes: usize) -> bool {
    let mut request = certificates::request("dev", "example.com/a");
    request["metadata"] = json!({"generateName": "a-", "annotations": {"a": "x".repeat(bytes)}});
    let response = server.post(certificates::REQUESTS, &request).await;
    if response.code == 201 {
        return true;
    }
    let (code, _, message) = response.rejection();
    assert!(code == 403 && message.contains("--max-stored-bytes"), "{message}");
    false
}

#[tokio::test]
async fn each_machine_has_an_allowance_per_resource_on_a_full_server() {
    let mut server = full_server().await;
    create_pod_on_node(&mut server).await;
    for (name, group) in [("system:bootstrap:a", "system:bootstrappers"), ("system:node:a", "system:nodes")] {
        server.user = Arc::new(UserInfo::new(name, [group]));
        assert!(request_certificate(&server, 80_000).await, "{name}");
        assert!(!request_certificate(&server, 80_000).await, "{name}");
    }
    for (bytes, code) in [(80_000, 200), (160_000, 403)] {
        let status = json!({"status": {"message": "x".repeat(bytes)}});
        server.patch(&format!("{PODS}/b/status"), "merge-patch", &status).await.expect(code);
    }
    server.user = Arc::new(UserInfo::new("system:node:b", ["system:nodes"]));
    server.post("/api/v1/nodes", &json!({"metadata": {"name": "b"}})).await.expect(201);
}

#[tokio::test]
async fn many_machines_cannot_store_more_than_twice_the_limit() {
    let mut server = full_server().await;
    create_pod_on_node(&mut server).await;
    for number in 0..20 {
        server.user = Arc::new(UserInfo::new(format!("system:node:n{number}"), ["system:nodes"]));
        if !request_certificate(&server, 100_000).await {
            break;
        }
        // A list waits for the cache.
        server.get(certificates::REQUESTS).await.expect(200);
    }
    server.user = Arc::new(UserInfo::new("system:node:a", ["system:nodes"]));
    assert!(!request_certificate(&server, 0).await);
    // Deleted pods can still end.
    let status = json!({"status": {"message": "ended"}});
    server.patch(&format!("{PODS}/b/status"), "merge-patch", &status).await.expect(403);
    server.delete(&format!("{PODS}/b")).await.expect(200);
    server.patch(&format!("{PODS}/b/status"), "merge-patch", &status).await.expect(200);
}

#[tokio::test]
async fn a_full_server_counts_data_that_moves_into_labels_as_growth() {
    let server = full_server().await;
    // About 200 kB of JSON with their `managedFields`, and 130 kB in the header.
    let labels: Value = (0..1000).map(|number| (format!("k{number:062}"), "v".repeat(63))).collect();
    for (removed_bytes, code) in [(250_000, 403), (400_000, 200)] {
        let patch = json!({"metadata": {"labels": labels}, "data": {"k": "x".repeat(LARGE_BYTES - removed_bytes)}});
        server.patch(&format!("{MAPS}/large"), "merge-patch", &patch).await.expect(code);
    }
}
