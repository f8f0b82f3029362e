//! Finding the parameters of admission policies.

use super::webhooks::{DEPLOYMENTS, rules};
use super::{Server, deployment, map};
use api_storage::NewObject;
use serde_json::json;

/// Denies the requests for a resource if their namespace has the ConfigMap `lock`.
async fn server_with_locks(resource: &str) -> Server {
    let server = Server::start().await;
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "failurePolicy": "Ignore",
        "matchConstraints": {"resourceRules": rules(resource)}, "validations": [{"expression": "false"}]});
    let binding =
        json!({"validationActions": ["Deny"], "paramRef": {"name": "lock", "parameterNotFoundAction": "Allow"}});
    server.policy("validating", spec, binding).await;
    server
}

#[tokio::test]
async fn a_named_parameter_is_found_before_the_cache_has_it() {
    let server = server_with_locks("deployments").await;
    let kind = server.handlers.registry().kinds().stored("", "configmaps").unwrap();
    let (maps, path) = (kind.store().unwrap(), format!("{DEPLOYMENTS}?dryRun=All"));
    maps.catch_up().await.unwrap();
    server.post(&path, &deployment("d")).await.expect(201);

    let new = NewObject { value: &map("lock"), fields: Default::default() };
    maps.create(Some("default"), "lock", new, None).await.unwrap();
    assert!(maps.cached_object(Some("default"), "lock").is_none(), "the cache must be behind");
    server.post(&path, &deployment("d")).await.expect(422);
}

#[tokio::test]
async fn a_policy_for_namespaces_finds_its_parameter_in_the_namespace() {
    const TEAM: &str = "/api/v1/namespaces/team";
    let server = server_with_locks("namespaces").await;
    server.post("/api/v1/namespaces", &json!({"metadata": {"name": "team"}})).await.expect(201);
    server.post(&format!("{TEAM}/configmaps"), &map("lock")).await.expect(201);
    server.delete(TEAM).await.expect(422);
    server.delete(&format!("{TEAM}/configmaps/lock")).await.expect(200);
    // Waits for the cache.
    server.get(&format!("{TEAM}/configmaps")).await.expect(200);
    server.delete(TEAM).await.expect(200);
}
