//! ResourceQuotas: requests are charged when they are stored, and only then.

use super::{Server, map, pod};
use api_storage::NewObject;
use serde_json::{Value, json};
use std::sync::Arc;
use store_client::MemoryStore;

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// Creates a quota and sets its usage to 0, as the controller does.
async fn create_quota(server: &Server, name: &str, hard: Value) {
    let quota =
        json!({"kind": "ResourceQuota", "apiVersion": "v1", "metadata": {"name": name}, "spec": {"hard": hard}});
    server.post(QUOTAS, &quota).await.expect(201);
    let used: Value = hard.as_object().expect("limits").keys().map(|name| (name.clone(), json!("0"))).collect();
    let status = json!({"status": {"hard": hard, "used": used}});
    server.patch(&format!("{QUOTAS}/{name}/status"), "merge-patch", &status).await.expect(200);
}

/// Waits until the cache of a server has the quotas that another one wrote. The create of a quota waits for that cache.
async fn wait_for_quotas(server: &Server) {
    let quota = json!({"kind": "ResourceQuota", "apiVersion": "v1", "metadata": {"name": "s"}});
    server.post(QUOTAS, &quota).await.expect(201);
}

async fn used(server: &Server, name: &str) -> Value {
    server.get(&format!("{QUOTAS}/{name}")).await.expect(200)["status"]["used"].clone()
}

// proves: EX-18
#[tokio::test]
async fn a_request_is_charged_only_if_it_is_stored() {
    let server = Server::start().await;
    create_quota(&server, "q", json!({"configmaps": "2", "count/configmaps": "5"})).await;
    server.post(&format!("{MAPS}?dryRun=All"), &map("a")).await.expect(201);
    server.post(MAPS, &map("a")).await.expect(201);
    assert_eq!(server.post(MAPS, &map("a")).await.code, 409);
    assert_eq!(used(&server, "q").await, json!({"configmaps": "1", "count/configmaps": "1"}));
    let managers = server.get(&format!("{QUOTAS}/q")).await.expect(200)["metadata"]["managedFields"].clone();
    let is_server = |entry: &Value| entry["manager"] == "kube-apiserver" && entry["subresource"] == "status";
    assert!(managers.as_array().expect("a list").iter().any(is_server), "{managers}");
    server.post(MAPS, &map("b")).await.expect(201);
    let message = "configmaps \"c\" is forbidden: exceeded quota: q, requested: configmaps=1, used: configmaps=2, limited: \
                   configmaps=2";
    assert_eq!(server.post(MAPS, &map("c")).await.rejection(), (403, "Forbidden".into(), message.into()));
    assert_eq!(server.post(&format!("{MAPS}?dryRun=All"), &map("c")).await.rejection().2, message);
    server.delete(&format!("{QUOTAS}/q")).await.expect(200);
    server.post(MAPS, &map("c")).await.expect(201);
}

#[tokio::test]
async fn a_service_that_exceeds_a_quota_claims_no_node_ports() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let service = |name: &str, count: u16| {
        let ports: Vec<Value> = (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        json!({"kind": "Service", "apiVersion": "v1", "metadata": {"name": name}, "spec": {"type": "NodePort", "ports": ports}})
    };
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    create_quota(&server, "q", json!({"services.nodeports": "2"})).await;
    server.post(SERVICES, &service("a", 1)).await.expect(201);
    wait_for_quotas(&server).await;
    let (path, revision) = (format!("{SERVICES}/a"), store.revision());

    assert_eq!(server.post(SERVICES, &service("b", 2)).await.code, 403);
    assert_eq!(store.revision(), revision, "the create has written claims");
    assert_eq!(server.patch(&path, "merge-patch", &service("a", 3)).await.code, 403);
    assert_eq!(store.revision(), revision, "the update has written claims");

    server.patch(&path, "merge-patch", &service("a", 2)).await.expect(200);
    assert_eq!(used(&server, "q").await, json!({"services.nodeports": "2"}));
}

/// A small object is freed before its write, so the second attempt must restore it.
#[tokio::test]
async fn a_small_object_that_is_too_large_with_its_quotas_is_stored_without_its_owners() {
    // With their other fields, the quotas leave about 20 KiB of a transaction of 1,536 KiB.
    const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let padding = json!({"metadata": {"annotations": {"a": "x".repeat((1536 - 28) * 1024 / NAMES.len())}}});
    let server = Server::start().await;
    for name in NAMES {
        create_quota(&server, name, json!({"configmaps": "2"})).await;
        server.patch(&format!("{QUOTAS}/{name}"), "merge-patch", &padding).await.expect(200);
    }
    // The object has 29 KiB with its owners, and 13 KiB without them.
    let mut small = map("a");
    small["data"] = (0..1200).map(|number| (format!("k{number:04}"), json!(""))).collect();
    let created = server.post(MAPS, &small).await.expect(201);
    assert_eq!(created["metadata"].get("managedFields"), None);
    assert_eq!(created["data"], small["data"]);
    assert_eq!(server.get(&format!("{MAPS}/a")).await.expect(200), created);
    assert_eq!(used(&server, "a").await, json!({"configmaps": "1"}));
}

// proves: EX-18
#[tokio::test]
async fn a_resized_pod_is_charged_for_the_difference() {
    let server = Server::start().await;
    create_quota(&server, "q", json!({"requests.cpu": "1", "pods": "5"})).await;
    let rejection = server.post(PODS, &pod("a")).await.rejection();
    assert_eq!(rejection.2, "pods \"a\" is forbidden: failed quota: q: must specify requests.cpu for: c");
    let mut sized = pod("a");
    sized["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "400m"}});
    server.post(PODS, &sized).await.expect(201);
    let resize = |cpu: &str| json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}});
    let path = format!("{PODS}/a/resize");
    server.patch(&path, "strategic-merge-patch", &resize("1")).await.expect(200);
    assert_eq!(used(&server, "q").await, json!({"pods": "1", "requests.cpu": "1"}));
    let rejection = server.patch(&path, "strategic-merge-patch", &resize("1100m")).await.rejection();
    assert_eq!(
        rejection.2,
        "pods \"a\" is forbidden: exceeded quota: q, requested: requests.cpu=100m, used: requests.cpu=1, limited: \
         requests.cpu=1"
    );
}

// proves: EX-18
#[tokio::test]
async fn concurrent_requests_to_two_servers_never_exceed_a_quota() {
    const LIMIT: usize = 20;
    let store = Arc::new(MemoryStore::new());
    let servers = [Server::on(Arc::clone(&store), |it| it).await, Server::on(store, |it| it).await];
    create_quota(&servers[0], "q", json!({"configmaps": LIMIT.to_string()})).await;
    create_quota(&servers[0], "r", json!({"count/configmaps": "1k"})).await;
    wait_for_quotas(&servers[1]).await;
    let requests = (0..3 * LIMIT).map(|number| {
        let server = &servers[number % 2];
        async move { server.post(MAPS, &map(&format!("m{number}"))).await.code }
    });
    let codes = futures::future::join_all(requests).await;
    let made = codes.iter().filter(|code| **code == 201).count();
    assert_eq!((made, codes.iter().filter(|code| **code == 403).count()), (LIMIT, 2 * LIMIT));
    let count = LIMIT.to_string();
    assert_eq!(used(&servers[0], "q").await, json!({"configmaps": count}));
    assert_eq!(used(&servers[1], "r").await, json!({"count/configmaps": count}));
}

// proves: EX-18
#[tokio::test]
async fn a_create_that_loses_the_race_for_a_quota_is_charged_for_its_content() {
    const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
    let store = Arc::new(MemoryStore::new());
    let servers = [Server::on(Arc::clone(&store), |it| it).await, Server::on(store, |it| it).await];
    create_quota(&servers[0], "q", json!({"requests.storage": "1Ti"})).await;
    wait_for_quotas(&servers[1]).await;
    let requests = (0..10_usize).map(|number| {
        let server = &servers[number % 2];
        let claim = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1", "metadata": {"name": format!("c{number}")},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "3Gi"}}}});
        async move { server.post(CLAIMS, &claim).await.expect(201) }
    });
    // The requests share one task, so the caches are not updated between them.
    futures::future::join_all(requests).await;
    assert_eq!(used(&servers[0], "q").await, json!({"requests.storage": "30Gi"}));
}

#[tokio::test]
async fn a_server_starts_although_a_quota_forbids_the_kubernetes_service() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    server.delete("/api/v1/namespaces/default/services/kubernetes").await.expect(200);
    create_quota(&server, "q", json!({"services": "0"})).await;
    let restarted = Server::on(store, |registry| registry).await;
    restarted.get(MAPS).await.expect(200);
}

#[tokio::test]
async fn a_server_starts_although_a_quota_forbids_its_config_map() {
    let (server, system) = (Server::start().await, "/api/v1/namespaces/kube-system");
    server
        .delete(&format!("{system}/configmaps/kube-apiserver-legacy-service-account-token-tracking"))
        .await
        .expect(200);
    let none = json!({"configmaps": "0"});
    let quota = json!({"kind": "ResourceQuota", "apiVersion": "v1", "metadata": {"name": "q"}, "spec": {"hard": none}});
    let mut quota = server.post(&format!("{system}/resourcequotas"), &quota).await.expect(201);
    quota["status"] = json!({"hard": none, "used": none});
    server.put(&format!("{system}/resourcequotas/q/status"), &quota).await.expect(200);
    assert_eq!(crate::bootstrap::run(server.handlers.registry(), None).await, Ok(()));
}

#[tokio::test]
async fn the_decoded_quotas_of_a_namespace_have_a_memory_limit() {
    let server = Server::start().await;
    // An exceeded quota makes the server list all of them, so the test does not depend on the cache.
    create_quota(&server, "q", json!({"configmaps": "0"})).await;
    let kind = server.handlers.registry().kinds().find("", "v1", "resourcequotas").unwrap();
    // About 18 MB when decoded.
    let maps = vec![json!({"a": 0}); 26_000];
    for (name, want) in [("a", "exceeded quota: q"), ("b", "need more than 32 MiB")] {
        let quota = json!({"kind": "ResourceQuota", "apiVersion": "v1",
            "metadata": {"name": name, "namespace": "default", "uid": name, "managedFields": [{"fieldsV1": {"f:a": maps}}]}});
        let new = NewObject { value: &quota, fields: kind.strategy.fields(&quota) };
        kind.store().unwrap().create(Some("default"), name, new, None).await.unwrap();
        let (code, _, message) = server.post(MAPS, &map("a")).await.rejection();
        assert!(code == 403 && message.contains(want), "{code}: {message}");
    }
}

async fn server_limiting(resource: Value) -> Server {
    let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "ResourceQuotaConfiguration",
        "limitedResources": [resource]});
    super::plugins::server_with("", "", json!([{"name": "ResourceQuota", "configuration": config}])).await
}

// proves: EX-26
#[tokio::test]
async fn a_limited_resource_needs_a_quota_unless_its_usage_stays() {
    let server = server_limiting(json!({"resource": "persistentvolumeclaims", "matchContains": ["storage"]})).await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    let claim = json!({"metadata": {"name": "c"}, "spec": spec});
    for (name, limit) in [("other", "persistentvolumeclaims"), ("q", "requests.storage")] {
        let (.., message) = server.post(claims, &claim).await.rejection();
        assert!(message.ends_with("forbidden: insufficient quota to consume: requests.storage"), "{message}");
        create_quota(&server, name, json!({limit: "1"})).await;
    }
    server.post(claims, &claim).await.expect(201);
    server.delete(&format!("{QUOTAS}/q")).await.expect(200);
    wait_for_quotas(&server).await;
    server.patch(&format!("{claims}/c"), "merge-patch", &json!({"metadata": {"labels": {"a": "b"}}})).await.expect(200);
}

// proves: EX-26
#[tokio::test]
async fn a_limited_priority_class_needs_a_quota_that_selects_it() {
    let scopes = |class: &str| json!([{"scopeName": "PriorityClass", "operator": "In", "values": [class]}]);
    let server = server_limiting(json!({"resource": "pods", "matchScopes": scopes("system-node-critical")})).await;
    server.post(PODS, &pod("ordinary")).await.expect(201);
    let mut critical = pod("critical");
    critical["spec"]["priorityClassName"] = json!("system-node-critical");
    for class in ["other", "system-node-critical"] {
        let (.., message) = server.post(PODS, &critical).await.rejection();
        assert!(message.ends_with("match these scopes: [{PriorityClass In [system-node-critical]}]"), "{message}");
        let spec = json!({"scopeSelector": {"matchExpressions": scopes(class)}});
        server.post(QUOTAS, &json!({"metadata": {"name": class}, "spec": spec})).await.expect(201);
    }
    server.post(PODS, &critical).await.expect(201);
}

#[tokio::test]
async fn the_former_kind_of_the_quota_configuration_is_accepted() {
    for version in ["v1alpha1", "v1beta1"] {
        let config = json!({"apiVersion": format!("resourcequota.admission.k8s.io/{version}"), "kind": "Configuration",
            "limitedResources": [{"resource": "pods", "matchContains": ["pods"]}]});
        let server =
            super::plugins::server_with("", "", json!([{"name": "ResourceQuota", "configuration": config}])).await;
        let (.., message) = server.post(PODS, &pod("p")).await.rejection();
        assert!(message.contains("insufficient quota to consume"), "{message}");
    }
}

#[tokio::test]
async fn a_limited_scope_applies_regardless_of_the_resource_of_its_entry() {
    let scopes = json!([{"scopeName": "BestEffort"}]);
    let server = server_limiting(json!({"resource": "persistentvolumeclaims", "matchScopes": scopes})).await;
    server.post(PODS, &pod("p")).await.expect(403);
}

#[tokio::test]
async fn a_quota_limits_the_events_of_both_groups() {
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    let server = Server::start().await;
    create_quota(&server, "q", json!({"count/events": "1"})).await;
    let event = json!({"metadata": {"generateName": "e"}, "involvedObject": {"namespace": "default"}});
    server.post(EVENTS, &event).await.expect(201);
    server.post(EVENTS, &event).await.expect(403);
    let event = json!({"metadata": {"name": "e"}, "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal",
        "reportingController": "a", "reportingInstance": "a", "action": "a", "reason": "a"});
    server.post("/apis/events.k8s.io/v1/namespaces/default/events", &event).await.expect(403);
}

#[tokio::test]
async fn the_size_of_an_event_is_limited() {
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    let (server, long) = (Server::start().await, "x".repeat(40_000));
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}, "reason": long});
    let owner = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": {"f:labels": {format!("f:{long}"): {}}}}});
    let additions = [json!({"annotations": {"a": long}}), json!({"managedFields": [owner]})];
    for metadata in &additions {
        let mut large = event.clone();
        large["metadata"] = metadata.clone();
        large["metadata"]["name"] = json!("a");
        let (code, _, message) = server.post(EVENTS, &large).await.rejection();
        assert!(code == 422 && message.contains("64 KiB"), "{code}: {message}");
    }
    server.post(EVENTS, &event).await.expect(201);
    for collection in [EVENTS, "/apis/events.k8s.io/v1/namespaces/default/events"] {
        let patch = json!({"metadata": additions[0]});
        let (code, _, message) = server.patch(&format!("{collection}/a"), "merge-patch", &patch).await.rejection();
        assert!(code == 422 && message.contains("64 KiB"), "{code}: {message}");
    }
}
