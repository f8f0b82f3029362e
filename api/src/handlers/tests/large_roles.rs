//! Small requests of a tenant whose roles make them expensive.

use super::*;

const REQUESTS: usize = 25;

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
