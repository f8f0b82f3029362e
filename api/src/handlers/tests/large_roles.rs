//! Small requests of a tenant whose roles make them expensive.

use super::*;

const REQUESTS: usize = 25;
const RULES_REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";

/// Binds a role with this rule to a new user `bindings` times. That user sends all further requests.
fn become_tenant(server: &mut Server, rule: Value, bindings: usize) {
    let binding = json!({"roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "jane"}]});
    server.handlers.registry().authorizer().update(|policy| {
        policy.set_role("default", "r", serde_json::from_value(json!({"rules": [rule]})).unwrap());
        for name in 0..bindings {
            policy.set_binding("default", &name.to_string(), serde_json::from_value(binding.clone()).unwrap());
        }
    });
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
}

async fn takes_turns(server: &Server, path: &str, body: &Value, code: u16) -> bool {
    // Starts the caches.
    server.post(path, body).await.expect(code);
    let requests = (0..REQUESTS).map(|_| server.post(path, body));
    count_polls(futures::future::join_all(requests)).await.1 >= REQUESTS
}

#[tokio::test]
async fn only_decisions_with_many_rules_take_turns() {
    let mut server = Server::start().await;
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = json!({"spec": {"resourceAttributes": {"namespace": "default", "verb": "get", "resource": "pods"}}});
    for (bindings, want) in [(10, false), (400, true)] {
        become_tenant(&mut server, json!({"verbs": vec!["list"; 64]}), bindings);
        assert_eq!(takes_turns(&server, path, &review, 201).await, want, "{bindings} bindings");
    }
}

#[tokio::test]
async fn reviews_of_rules_and_escalation_checks_take_turns() {
    let mut server = Server::start().await;
    become_tenant(&mut server, json!({"verbs": ["list"]}), 1);
    assert!(takes_turns(&server, RULES_REVIEWS, &json!({"spec": {"namespace": "default"}}), 201).await);
    let role =
        json!({"metadata": {"name": "r"}, "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]});
    assert!(takes_turns(&server, "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles", &role, 403).await);
}

#[tokio::test]
async fn a_review_lists_a_limited_number_of_bytes() {
    let mut server = Server::start().await;
    become_tenant(&mut server, json!({"verbs": ["get"], "resourceNames": ["n".repeat(1_000_000)]}), 6);
    let review = server.post(RULES_REVIEWS, &json!({"spec": {"namespace": "default"}})).await.expect(201);
    assert_eq!(review["status"]["incomplete"], true);
    assert_eq!(review["status"]["resourceRules"].as_array().unwrap().len(), 4);
}
