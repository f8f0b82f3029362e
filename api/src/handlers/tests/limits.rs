//! LimitRanges: defaults and limits of the pods and claims in their namespace.

use super::{Server, pod};
use serde_json::{Value, json};
use std::time::Duration;

const PODS: &str = "/api/v1/namespaces/default/pods";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

async fn server_with(limits: Value) -> Server {
    let server = Server::start().await;
    // The cache is started before the LimitRange exists, as in a running cluster.
    server.post(PODS, &pod("before")).await.expect(201);
    let range =
        json!({"kind": "LimitRange", "apiVersion": "v1", "metadata": {"name": "r"}, "spec": {"limits": limits}});
    server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    server
}

// proves: EX-16
#[tokio::test]
async fn a_new_pod_gets_the_defaults_of_its_namespace() {
    let limits = json!([{"type": "Container", "default": {"cpu": "2"}, "defaultRequest": {"cpu": "1"}}]);
    let server = server_with(limits).await;
    let made = server.post(PODS, &pod("a")).await.expect(201);
    assert_eq!(made["spec"]["containers"][0]["resources"], json!({"limits": {"cpu": "2"}, "requests": {"cpu": "1"}}));
    assert_eq!(made["status"]["qosClass"], "Burstable");
    let annotation = &made["metadata"]["annotations"]["kubernetes.io/limit-ranger"];
    assert_eq!(annotation, "LimitRanger plugin set: cpu request for container c; cpu limit for container c");
}

// proves: EX-16
#[tokio::test]
async fn pods_and_claims_outside_of_the_limits_are_rejected() {
    let claims = json!({"type": "PersistentVolumeClaim", "max": {"storage": "2Gi"}});
    let server = server_with(json!([{"type": "Pod", "max": {"cpu": "1"}}, claims])).await;
    let mut large = pod("a");
    large["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}});
    let message = "pods \"a\" is forbidden: maximum cpu usage per Pod is 1, but limit is 2";
    assert_eq!(server.post(PODS, &large).await.rejection(), (403, "Forbidden".into(), message.into()));
    large["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
    server.post(PODS, &large).await.expect(201);
    let resize = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "3"}, "requests": {"cpu": "3"}}}]}});
    let rejection = server.patch(&format!("{PODS}/a/resize"), "strategic-merge-patch", &resize).await.rejection();
    assert_eq!(rejection.2, "pods \"a\" is forbidden: maximum cpu usage per Pod is 1, but limit is 3");

    let claim = |size: &str| {
        json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1", "metadata": {"name": "c"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
    };
    let rejection = server.post(CLAIMS, &claim("3Gi")).await.rejection();
    assert_eq!(
        rejection.2,
        "persistentvolumeclaims \"c\" is forbidden: maximum storage usage per PersistentVolumeClaim is 2Gi, but request \
         is 3Gi"
    );
    server.post(CLAIMS, &claim("2Gi")).await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn only_large_or_many_limit_ranges_and_quotas_wait_for_the_slow_lane() {
    for (resource, count, bytes) in [("limitranges", 1, 70_000), ("limitranges", 16, 0), ("resourcequotas", 1, 70_000)]
    {
        let server = Server::start().await;
        let create = async |name: String, bytes: usize| {
            let object = json!({"metadata": {"name": name, "annotations": {"a": "x".repeat(bytes)}}});
            server.post(&format!("/api/v1/namespaces/default/{resource}"), &object).await.expect(201);
        };
        let slots = server.handlers.registry().lane().fill();
        create("small".to_owned(), 0).await;
        server.post(PODS, &pod("a")).await.expect(201);
        for number in 0..count {
            create(format!("r{number}"), bytes).await;
        }
        let second = pod("b");
        let mut slow = Box::pin(server.post(PODS, &second));
        // The paused clock advances only when the request cannot go on.
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut slow).await.is_err(), "{count} {resource}");
        drop(slots);
        slow.await.expect(201);
    }
}

#[tokio::test(start_paused = true)]
async fn other_computations_run_between_the_limit_ranges_of_a_pod() {
    let server = server_with(json!([])).await;
    for number in 0..47 {
        let range = json!({"metadata": {"name": format!("r{number}")}});
        server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    }
    let (lane, new) = (server.handlers.registry().lane(), pod("a"));
    let mut slots = lane.fill();
    let mut slow = Box::pin(server.post(PODS, &new));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut slow).await.is_err());

    // The only free slot alternates between the request and other computations.
    let computation = move || Box::pin(lane.run(|| ()));
    let (mut other, mut turns) = (computation(), 1);
    assert!(futures::poll!(&mut other).is_pending());
    drop(slots.split(1));
    let reply = loop {
        if let Ok(reply) = tokio::time::timeout(Duration::from_secs(1), &mut slow).await {
            break reply;
        }
        let mut next = computation();
        assert!(futures::poll!(&mut next).is_pending());
        std::mem::replace(&mut other, next).await;
        turns += 1;
    };
    reply.expect(201);
    assert_eq!(turns, 6, "three turns for the defaults, and three for the checks");
}

#[tokio::test]
async fn the_defaults_of_a_limit_range_count_toward_the_memory_of_requests() {
    let server = Server::start().await;
    let defaults: serde_json::Value = (0..100).map(|index| (format!("example.com/r{index}"), json!("1"))).collect();
    let range = json!({"metadata": {"name": "l"}, "spec": {"limits": [{"type": "Container", "default": defaults}]}});
    server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    let mut large = pod("large");
    large["spec"]["containers"] = (0..20).map(|index| json!({"name": format!("c{index}"), "image": "i"})).collect();

    let bytes = 4 * api_machinery::codec::DECODED_BYTES_MAX;
    let all = server.handlers.registry.memory().reserve(server.user.owner(), bytes).expect("no request is in flight");
    server.post(PODS, &large).await.expect(429);
    server.post(PODS, &pod("small")).await.expect(201);
    drop(all);
    server.post(PODS, &large).await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn defaults_count_toward_the_memory_before_the_pod_waits_for_another_turn() {
    let server = server_with(json!([])).await;
    let defaults: Value = (0..100).map(|index| (format!("example.com/r{index}"), json!("1"))).collect();
    for number in 0..17 {
        let spec = json!({"limits": [{"type": "Container", "default": defaults}]});
        let range = json!({"metadata": {"name": format!("r{number}")}, "spec": spec});
        server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    }
    let mut large = pod("large");
    large["spec"]["containers"] = (0..20).map(|index| json!({"name": format!("c{index}"), "image": "i"})).collect();
    let (registry, bytes) = (server.handlers.registry(), 4 * api_machinery::codec::DECODED_BYTES_MAX);
    let _all = registry.memory().reserve(server.user.owner(), bytes).expect("no request is in flight");
    let mut slots = registry.lane().fill();
    let mut slow = Box::pin(server.post(PODS, &large));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut slow).await.is_err());

    // This computation gets the only free slot after the first turn of the request, and keeps it.
    let mut other = Box::pin(registry.lane().run(|| ()));
    assert!(futures::poll!(&mut other).is_pending());
    drop(slots.split(1));
    tokio::time::timeout(Duration::from_secs(1), slow).await.expect("one turn is enough").expect(429);
}

#[tokio::test(start_paused = true)]
async fn a_create_is_rejected_if_its_namespace_is_deleted_while_it_waits() {
    let (server, namespace) = (Server::start().await, "/api/v1/namespaces/a");
    server.post("/api/v1/namespaces", &json!({"metadata": {"name": "a"}})).await.expect(201);
    server.post(&format!("{namespace}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await.expect(201);
    let large = json!({"metadata": {"name": "r", "annotations": {"a": "x".repeat(200_000)}}, "spec": {"limits": []}});
    server.post(&format!("{namespace}/limitranges"), &large).await.expect(201);
    let (pods, body) = (format!("{namespace}/pods"), pod("p"));
    let slots = server.handlers.registry().lane().fill();
    let mut waiting = Box::pin(server.post(&pods, &body));
    // The paused clock advances only when the request cannot go on.
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err());
    server.delete(namespace).await.expect(200);
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err());
    drop(slots);
    assert_eq!(waiting.await.expect(403)["details"]["causes"][0]["reason"], "NamespaceTerminating");
}
