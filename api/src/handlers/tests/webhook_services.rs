//! Admission webhooks behind a Service.

use super::webhooks::{backend, hook, rules, with};
use super::*;

#[tokio::test]
async fn a_missing_service_is_reported_as_by_kube_apiserver() {
    let (server, backend) = (Server::start().await, backend().await);
    let config = json!({"service": {"namespace": "default", "name": "hook"}});
    server.hooks("validating", &[with(hook(&backend, "deny", "configmaps"), json!({"clientConfig": config}))]).await;
    let message = server.post(MAPS, &map("m")).await.rejection().2;
    assert!(message.ends_with(r#": service "hook" not found"#), "{message}");
}

#[tokio::test]
async fn a_service_is_called_at_its_endpoint() {
    let (server, backend) = (Server::start().await, backend().await);
    let service = json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443}]}});
    server.post("/api/v1/namespaces/default/services", &service).await.expect(201);
    let config = json!({"service": {"namespace": "default", "name": "hook", "path": "/deny"}, "caBundle": backend.config("")["caBundle"]});
    server.hooks("validating", &[with(hook(&backend, "deny", "configmaps"), json!({"clientConfig": config}))]).await;
    let store = |group, resource| server.handlers.registry().kinds().stored(group, resource).unwrap().store().unwrap();
    store("", "services").catch_up().await.unwrap();
    assert!(server.post(MAPS, &map("m")).await.rejection().2.ends_with(r#"no endpoints available for service "hook""#));
    // Validation rejects loopback addresses.
    let slice = json!({"kind": "EndpointSlice", "apiVersion": "discovery.k8s.io/v1",
        "metadata": {"name": "a", "namespace": "default", "labels": {"kubernetes.io/service-name": "hook"}},
        "ports": [{"port": backend.port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    let slices = store("discovery.k8s.io", "endpointslices");
    slices
        .create(Some("default"), "a", api_storage::NewObject { value: &slice, fields: Default::default() }, None)
        .await
        .unwrap();
    slices.catch_up().await.unwrap();
    server.post(MAPS, &map("m")).await.expect(403);
}

#[tokio::test]
async fn forwarded_requests_wait_for_a_tunnel_in_the_queue_of_their_user() {
    let server = Server::start().await;
    let service = json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443}]}});
    server.post("/api/v1/namespaces/default/services", &service).await.expect(201);
    let slice = json!({"metadata": {"name": "a", "labels": {"kubernetes.io/service-name": "hook"}}, "addressType": "IPv4",
        "ports": [{"port": 443}], "endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "n"}]});
    server.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", &slice).await.expect(201);
    let registry = server.handlers.registry();
    for (group, resource) in [("", "services"), ("discovery.k8s.io", "endpointslices")] {
        registry.kinds().stored(group, resource).unwrap().store().unwrap().catch_up().await.unwrap();
    }
    let config = json!({"service": {"namespace": "default", "name": "hook"}, "insecureSkipTLSVerify": true});
    let client = crate::outbound::Client::of(&config);
    for owner in ["watcher", "reader"] {
        let forward = async {
            match owner {
                "watcher" => client.connect(registry, owner).await.map(drop),
                _ => client.send(registry, owner, ::http::Request::default()).await.map(drop),
            }
        };
        tokio::select! {
            biased;
            queued = registry.tunnels.next_owner("n") => assert_eq!(queued, owner),
            outcome = forward => panic!("the tunnel was not used: {outcome:?}"),
        }
    }
}

#[tokio::test]
async fn large_endpoint_slices_are_decoded_once_and_in_turns() {
    const SLICES: usize = 16;
    let server = Server::start().await;
    let service = json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"port": 443}]}});
    server.post("/api/v1/namespaces/default/services", &service).await.expect(201);
    for number in 0..SLICES {
        let metadata = json!({"name": format!("s{number}"), "labels": {"kubernetes.io/service-name": "hook"},
            "annotations": {"a": "x".repeat(40_000)}});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
        server.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", &slice).await.expect(201);
    }
    let registry = server.handlers.registry();
    for (group, resource) in [("", "services"), ("discovery.k8s.io", "endpointslices")] {
        registry.kinds().stored(group, resource).unwrap().store().unwrap().catch_up().await.unwrap();
    }
    let client = crate::outbound::Client::of(&json!({"service": {"namespace": "default", "name": "hook"}}));
    for takes_turns in [true, false] {
        let (connected, polls) = count_polls(client.connect(registry, "jane")).await;
        assert_eq!(connected.map(drop).unwrap_err().to_string(), r#"no endpoints available for service "hook""#);
        assert_eq!(polls >= SLICES, takes_turns, "{polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_store_does_not_skip_a_webhook() {
    // A list waits 3 s for its cache, so the shorter timeout ends before the store returns its error.
    for (phase, seconds) in [("validating", 30), ("mutating", 30), ("validating", 1)] {
        let store = Arc::new(MemoryStore::new());
        let server = Server::on(Arc::clone(&store), |registry| registry).await;
        store.fail_ranges(Some("/registry/endpointslices"));
        for (service, code) in [("kubernetes", 500), ("missing", 201)] {
            let hook = json!({"name": "a.example.com", "clientConfig": {"service": {"namespace": "default", "name": service}},
                "failurePolicy": "Ignore", "timeoutSeconds": seconds,
                "rules": rules("configmaps"), "sideEffects": "None", "admissionReviewVersions": ["v1"]});
            server.hooks(phase, &[hook]).await;
            assert_eq!(server.post(MAPS, &map("m")).await.code, code, "{phase} {seconds} {service}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_endpoints_of_a_webhook_are_used_while_the_store_fails() {
    let store = Arc::new(MemoryStore::new());
    let (healthy, failing) = (Server::start().await, Server::on(Arc::clone(&store), |registry| registry).await);
    store.fail_ranges(Some("/registry/endpointslices"));
    let external = json!({"metadata": {"name": "hook"}, "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
    for server in [&healthy, &failing] {
        server.post("/api/v1/namespaces/default/services", &external).await.expect(201);
    }
    // The Service `kubernetes` has no endpoints.
    for (name, last_error) in [("hook", "dial tcp 127.0.0.1:1"), ("kubernetes", "from the store")] {
        let client =
            crate::outbound::Client::of(&json!({"service": {"namespace": "default", "name": name, "port": 1}}));
        let error = async |server: &Server| client.connect(server.handlers.registry(), "jane").await.err().unwrap();
        assert!(error(&failing).await.is_of_the_store());
        assert!(!error(&healthy).await.is_of_the_store());
        let error = error(&failing).await.to_string();
        assert!(error.contains(last_error), "{error}");
    }
}
