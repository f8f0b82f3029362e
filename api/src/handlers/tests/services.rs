//! Addresses and ports of services.

use super::Server;
use serde_json::{Value, json};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str, spec: Value) -> Value {
    let mut service = json!({"kind": "Service", "apiVersion": "v1", "metadata": {"name": name},
        "spec": {"ports": [{"port": 80}]}});
    for (key, value) in spec.as_object().expect("a map") {
        service["spec"][key] = value.clone();
    }
    service
}

// proves: AM-49
#[tokio::test]
async fn every_service_gets_a_unique_address_that_its_deletion_releases() {
    let server = Server::start().await;
    let first = server.post(SERVICES, &service("a", json!({}))).await.expect(201);
    let second = server.post(SERVICES, &service("b", json!({}))).await.expect(201);
    let address = first["spec"]["clusterIP"].as_str().expect("an address").to_owned();
    assert!(address.starts_with("10.96.0."), "{address}");
    assert_eq!(first["spec"]["clusterIPs"], json!([address]));
    assert_ne!(first["spec"]["clusterIP"], second["spec"]["clusterIP"]);

    let taken = server.post(SERVICES, &service("c", json!({"clusterIP": address}))).await;
    let (code, _, message) = taken.rejection();
    assert_eq!(code, 422);
    assert!(
        message.contains(&format!("failed to allocate IP {address}: provided IP is already allocated")),
        "{message}"
    );
    let outside = server.post(SERVICES, &service("c", json!({"clusterIP": "10.97.0.1"}))).await.rejection();
    let text = "failed to allocate IP 10.97.0.1: the provided network does not match the current range";
    assert!(outside.2.ends_with(text), "{}", outside.2);

    server.delete(&format!("{SERVICES}/a")).await.expect(200);
    let again = server.post(SERVICES, &service("c", json!({"clusterIP": address}))).await.expect(201);
    assert_eq!(again["spec"]["clusterIP"], json!(address));
    let headless = server.post(SERVICES, &service("h", json!({"clusterIP": "None"}))).await.expect(201);
    assert_eq!(headless["spec"]["clusterIP"], "None");
}

// proves: AM-49
#[tokio::test]
async fn node_ports_are_allocated_kept_and_released() {
    let server = Server::start().await;
    let first = server.post(SERVICES, &service("a", json!({"type": "NodePort"}))).await.expect(201);
    let port = first["spec"]["ports"][0]["nodePort"].as_i64().expect("a port");
    assert!((30_000..=30_099).contains(&port), "{port}");
    let same = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]});
    let (code, _, message) = server.post(SERVICES, &service("b", same.clone())).await.rejection();
    assert_eq!(code, 422);
    assert!(message.contains("provided port is already allocated"), "{message}");

    let patch = json!({"metadata": {"labels": {"x": "y"}}});
    let patched = server.patch(&format!("{SERVICES}/a"), "merge-patch", &patch).await.expect(200);
    assert_eq!(patched["spec"], first["spec"]);

    let mut inner = patched;
    inner["spec"]["type"] = "ClusterIP".into();
    inner["spec"]["ports"][0].as_object_mut().expect("a port").remove("nodePort");
    server.put(&format!("{SERVICES}/a"), &inner).await.expect(200);
    server.post(SERVICES, &service("b", same)).await.expect(201);
}

// proves: AM-49
#[tokio::test]
async fn a_rejected_service_keeps_no_address_or_port() {
    let server = Server::start().await;
    let wrong = json!({"clusterIP": "10.96.0.77", "ports": [{"port": 0}]});
    assert_eq!(server.post(SERVICES, &service("a", wrong)).await.code, 422);
    server.post(&format!("{SERVICES}?dryRun=All"), &service("a", json!({"clusterIP": "10.96.0.77"}))).await.expect(201);
    server.post(SERVICES, &service("a", json!({"clusterIP": "10.96.0.77"}))).await.expect(201);
    assert_eq!(server.post(SERVICES, &service("a", json!({"clusterIP": "10.96.0.78"}))).await.code, 409);
    server.post(SERVICES, &service("b", json!({"clusterIP": "10.96.0.78"}))).await.expect(201);
}

// proves: AM-49
#[tokio::test(start_paused = true)]
async fn claims_that_no_service_has_are_dropped_after_three_minutes() {
    let server = Server::start().await;
    let registry = server.handlers.registry();
    let lost = "10.96.0.99".parse().expect("an address");
    drop(registry.addresses().claim(lost, "default/gone", false).await.expect("free"));
    let mut repair = crate::registry::alloc::repair::Repair::default();
    assert_eq!(repair.run(registry).await.expect("compared"), 0);
    tokio::time::advance(std::time::Duration::from_secs(180)).await;
    assert_eq!(repair.run(registry).await.expect("compared"), 1);
    server.post(SERVICES, &service("a", json!({"clusterIP": "10.96.0.99"}))).await.expect(201);
    assert_eq!(repair.run(registry).await.expect("compared"), 0);
    let kept = server.get(&format!("{SERVICES}/kubernetes")).await.expect(200);
    assert_eq!(kept["spec"]["clusterIP"], "10.96.0.1");
}

// proves: AM-49, AG-06
#[tokio::test]
async fn addresses_come_from_ready_service_cidrs_too() {
    let server = Server::start().await;
    let ranges = "/apis/networking.k8s.io/v1/servicecidrs";
    let default = server.get(&format!("{ranges}/kubernetes")).await.expect(200);
    assert_eq!(default["spec"]["cidrs"], json!(["10.96.0.0/24"]));
    assert_eq!(default["status"]["conditions"][0]["status"], "True");

    let more = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.97.0.0/28"]}});
    let mut more = server.post(ranges, &more).await.expect(201);
    let outside = service("a", json!({"clusterIP": "10.97.0.3"}));
    assert_eq!(server.post(SERVICES, &outside).await.code, 422);
    let ready = json!({"type": "Ready", "status": "True", "reason": "", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
    more["status"]["conditions"] = json!([ready]);
    server.put(&format!("{ranges}/more/status"), &more).await.expect(200);
    server.post(SERVICES, &outside).await.expect(201);
    let address = server.get("/apis/networking.k8s.io/v1/ipaddresses/10.97.0.3").await.expect(200);
    assert_eq!(address["spec"]["parentRef"], json!({"resource": "services", "namespace": "default", "name": "a"}));
    let network = server.post(SERVICES, &service("b", json!({"clusterIP": "10.97.0.0"}))).await;
    assert_eq!(network.code, 422);
}

#[tokio::test]
async fn the_range_of_a_terminating_default_service_cidr_is_used_last() {
    let (server, ranges) = (Server::start().await, "/apis/networking.k8s.io/v1/servicecidrs");
    let default = format!("{ranges}/kubernetes");
    let more = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.97.0.0/30"]}});
    let mut more = server.post(ranges, &more).await.expect(201);
    more["status"] = server.get(&default).await.expect(200)["status"].take();
    server.put(&format!("{ranges}/more/status"), &more).await.expect(200);
    let held = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    server.patch(&default, "merge-patch", &held).await.expect(200);
    server.delete(&default).await.expect(200);
    for (name, prefix) in [("a", "10.97."), ("b", "10.97."), ("c", "10.96.")] {
        let created = server.post(SERVICES, &service(name, json!({}))).await.expect(201);
        assert!(created["spec"]["clusterIP"].as_str().unwrap().starts_with(prefix), "{created}");
    }
}

#[tokio::test]
async fn a_condition_without_a_time_gets_one() {
    let server = Server::start().await;
    let mut created = server.post(SERVICES, &service("a", json!({}))).await.expect(201);
    created["status"]["conditions"] = json!([{"type": "A", "status": "True", "reason": "B"}]);
    let updated = server.put(&format!("{SERVICES}/a/status"), &created).await.expect(200);
    assert_eq!(updated["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:00:00Z");
}

#[tokio::test]
async fn the_deletion_of_a_service_deletes_its_endpoints() {
    let server = Server::start().await;
    let endpoints = "/api/v1/namespaces/default/endpoints";
    server.post(SERVICES, &service("a", json!({}))).await.expect(201);
    server.post(endpoints, &json!({"metadata": {"name": "a"}})).await.expect(201);
    server.delete(&format!("{SERVICES}/a?dryRun=All")).await.expect(200);
    server.get(&format!("{endpoints}/a")).await.expect(200);
    server.delete(&format!("{SERVICES}/a")).await.expect(200);
    server.get(&format!("{endpoints}/a")).await.expect(404);
}

#[tokio::test]
async fn a_node_port_cannot_also_be_the_port_for_health_checks() {
    let server = Server::start().await;
    let ports = |node_port: u16| json!([{"port": 80, "nodePort": node_port}]);
    server.post(SERVICES, &service("a", json!({"type": "LoadBalancer", "ports": ports(30_001)}))).await.expect(201);
    let local = |port: u16| json!({"spec": {"externalTrafficPolicy": "Local", "healthCheckNodePort": port}});
    let path = format!("{SERVICES}/a");
    server.patch(&path, "merge-patch", &local(30_001)).await.expect(422);
    server.patch(&path, "merge-patch", &local(30_002)).await.expect(200);
    server.patch(&path, "merge-patch", &json!({"spec": {"ports": ports(30_002)}})).await.expect(422);
}

#[tokio::test]
async fn the_node_ports_of_an_external_name_are_not_allocated() {
    let server = Server::start().await;
    let ports = json!([{"port": 80, "nodePort": 30_001}]);
    let external = json!({"type": "ExternalName", "externalName": "a.example", "ports": ports});
    server.post(SERVICES, &service("a", external)).await.expect(201);
    server.post(SERVICES, &service("b", json!({"type": "NodePort", "ports": ports}))).await.expect(201);
    let change = json!({"spec": {"type": "NodePort", "externalName": null}});
    let message = server.patch(&format!("{SERVICES}/a"), "merge-patch", &change).await.rejection().2;
    assert!(message.ends_with("provided port is already allocated"), "{message}");
}

#[tokio::test]
async fn the_repair_of_claims_yields_between_large_services() {
    const COUNT: usize = 20;
    let server = Server::start().await;
    for number in 0..COUNT {
        let mut large = service(&format!("s{number}"), json!({}));
        large["metadata"]["annotations"] = json!({"a": "x".repeat(140_000)});
        server.post(SERVICES, &large).await.expect(201);
    }
    let mut repair = crate::registry::alloc::repair::Repair::default();
    let (dropped, polls) = super::count_polls(repair.run(server.handlers.registry())).await;
    assert_eq!(dropped.expect("compared"), 0);
    assert!(polls >= COUNT, "{polls}");
}
