//! The memory that admission policies reserve for parameters and mutations.

use super::webhooks::{PODS, rules, with};
use super::*;
use api_machinery::codec;
use std::time::Duration;

#[tokio::test]
async fn large_parameters_count_as_memory_whatever_the_failure_policy() {
    let validating = json!({"validations": [{"expression": "true"}]});
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{}"}});
    let mutating = json!({"reinvocationPolicy": "Never", "mutations": [mutation]});
    for (phase, spec, binding) in
        [("validating", validating, json!({"validationActions": ["Deny"]})), ("mutating", mutating, json!({}))]
    {
        let server = Server::start().await;
        server.post(MAPS, &with(map("large"), json!({"data": {"k": "x".repeat(300_000)}}))).await.expect(201);
        let spec =
            with(spec, json!({"failurePolicy": "Ignore", "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}));
        let binding = with(binding, json!({"paramRef": {"name": "large", "parameterNotFoundAction": "Deny"}}));
        server.policy(phase, spec, binding).await;
        let memory = server.handlers.registry().memory();
        let all: Vec<_> = std::iter::from_fn(|| memory.reserve(server.user.owner(), 256 * 1024).ok()).collect();
        assert_eq!(server.try_deployment().await.code, 429, "{phase}");
        drop(all);
        server.try_deployment().await.expect(201);
    }
}

#[tokio::test]
async fn a_large_namespace_counts_as_memory_whatever_the_failure_policy() {
    let server = Server::start().await;
    let large = json!({"metadata": {"annotations": {"k": "x".repeat(200_000)}}});
    server.patch("/api/v1/namespaces/default", "merge-patch", &large).await.expect(200);
    // Waits for the cache.
    server.get("/api/v1/namespaces").await.expect(200);
    let spec = json!({"failurePolicy": "Ignore", "validations": [{"expression": "has(namespaceObject.metadata)"}]});
    server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    let memory = server.handlers.registry().memory();
    let all = memory.reserve(server.user.owner(), 4 * codec::DECODED_BYTES_MAX).expect("no request is in flight");
    assert_eq!(server.try_deployment().await.code, 429);
    drop(all);
    server.try_deployment().await.expect(201);
}

/// A server with small parameters, each of which makes a policy set 300 KB of arguments in a Deployment.
async fn with_growing_policy(params: usize) -> Server {
    let server = Server::start().await;
    for index in 0..params {
        let param = with(map(&format!("m{index}")), json!({"data": {"k": "x".repeat(10_000)}}));
        server.post(MAPS, &param).await.expect(201);
    }
    let expression = "[JSONPatch{op: 'add', path: '/spec/template/spec/containers/0/args', \
        value: lists.range(30).map(i, params.data.k)}]";
    mutate_by_all_maps(&server, expression).await;
    server
}

/// Configures a JSON patch that runs once for each ConfigMap, and starts the caches.
pub(super) async fn mutate_by_all_maps(server: &Server, expression: &str) {
    let spec = json!({"failurePolicy": "Ignore", "reinvocationPolicy": "Never",
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]});
    server.policy("mutating", spec, json!({"paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}})).await;
    server.try_deployment().await.expect(201);
}

#[tokio::test]
async fn the_growth_of_a_mutated_object_counts_as_memory_whatever_the_failure_policy() {
    let server = with_growing_policy(1).await;
    let memory = server.handlers.registry().memory();
    let all = memory.reserve(server.user.owner(), 4 * codec::DECODED_BYTES_MAX).expect("no request is in flight");
    assert_eq!(server.try_deployment().await.code, 429);
    drop(all);
    server.try_deployment().await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn only_further_parameters_wait_for_a_turn_and_the_growth_stays_reserved() {
    for (params, waits) in [(1, false), (2, true)] {
        let server = with_growing_policy(params).await;
        let registry = server.handlers.registry();
        // Keeps the turn until it is polled again.
        let mut turn = Box::pin(tokio::task::unconstrained(registry.wait_for_turn(&server.user)));
        assert!(futures::poll!(&mut turn).is_pending());
        let mut create = Box::pin(server.try_deployment());
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), &mut create).await.is_err(), waits);
        assert_eq!(registry.memory().reserve("other", 4 * codec::DECODED_BYTES_MAX).is_err(), waits);
    }
}

#[tokio::test(start_paused = true)]
async fn the_defaults_of_containers_that_a_mutation_adds_stay_reserved() {
    let server = Server::start().await;
    let defaults: Value = (0..100).map(|index| (format!("example.com/r{index}"), json!("1"))).collect();
    let range = json!({"metadata": {"name": "l"}, "spec": {"limits": [{"type": "Container", "default": defaults}]}});
    server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
    let for_pods = |spec: Value| with(spec, json!({"matchConstraints": {"resourceRules": rules("pods")}}));
    let expression = "lists.range(20).map(i, JSONPatch{op: 'add', path: '/spec/containers/-', \
        value: {'name': 'c' + string(i), 'image': 'i'}})";
    let mutation = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let mutating = json!({"reinvocationPolicy": "Never", "mutations": [mutation]});
    server.policy("mutating", for_pods(mutating), json!({})).await;

    // The second parameter of this policy makes the request wait for a turn after all mutations.
    for name in ["a", "b"] {
        server.post(MAPS, &map(name)).await.expect(201);
    }
    let validating =
        json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "validations": [{"expression": "true"}]});
    let binding =
        json!({"validationActions": ["Deny"], "paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}});
    server.policy("validating", for_pods(validating), binding).await;
    server.post(PODS, &pod("first")).await.expect(201);

    let (registry, second) = (server.handlers.registry(), pod("second"));
    // Keeps the turn until it is polled again.
    let mut turn = Box::pin(tokio::task::unconstrained(registry.wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending());
    let mut create = Box::pin(server.post(PODS, &second));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut create).await.is_err());
    assert!(registry.memory().reserve("other", 4 * codec::DECODED_BYTES_MAX).is_err());
}
