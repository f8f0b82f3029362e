//! The reviews that authorization webhooks and their match conditions get.

use super::*;
use crate::auth::authz::review;
use ::http::Method;

/// A webhook that allows all requests which meet the condition.
async fn allowing(condition: &str) -> Result<(Server, Arc<Authorizer>), String> {
    let (server, folder) = (Server::start(|_, _| json!({"status": {"allowed": true}})).await, TempDir::new().unwrap());
    let webhook = json!({"timeout": "30s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig(&folder, &server, "/")},
        "matchConditions": [{"expression": condition}]});
    let config = json!({"authorizers": [{"type": "Webhook", "name": "w", "webhook": webhook},
        {"type": "Node", "name": "n"}, {"type": "RBAC", "name": "r"}]});
    let authorization_config = write(&folder, "AuthorizationConfiguration", config);
    Ok((server, load(Settings { authorization_config, ..Settings::default() })?.authorizer))
}

async fn permits(authorizer: &Authorizer, method: &Method, path: &str, query: &str) -> bool {
    let info = RequestInfo::from_parts(method, &format!("/api/v1/{path}"), query).unwrap();
    authorize::allows(authorizer, &RequestContext::new(info, Arc::new(UserInfo::new("jane", ["dev"])))).await
}

fn sent(server: &Server, selector: &str) -> Value {
    server.take().pop().expect("a call").body["spec"]["resourceAttributes"][selector]["requirements"].clone()
}

fn requirement(key: &str, operator: &str, values: &[&str]) -> Value {
    match values {
        [] => json!({"key": key, "operator": operator}),
        _ => json!({"key": key, "operator": operator, "values": values}),
    }
}

#[tokio::test]
async fn empty_fields_reach_match_conditions_but_not_the_webhook() {
    let (server, authorizer) = allowing("request.resourceAttributes.namespace == ''").await.unwrap();
    assert!(permits(&authorizer, &Method::GET, "secrets", "").await);
    let attributes = json!({"verb": "list", "version": "v1", "resource": "secrets"});
    let spec = json!({"user": "jane", "groups": ["dev", "system:authenticated"], "resourceAttributes": attributes});
    assert_eq!(server.take()[0].body["spec"], spec);
}

#[tokio::test]
async fn match_conditions_get_the_selectors_that_limit_a_request() {
    for selector in ["fieldSelector", "labelSelector"] {
        let condition =
            format!("request.resourceAttributes.?{selector}.requirements.orValue([]).exists(r, r.values == ['b'])");
        let (_server, authorizer) = allowing(&condition).await.unwrap();
        for (method, path, rest, is_limited) in [
            (Method::GET, "nodes", "", true),
            (Method::GET, "nodes", "&watch=1", true),
            (Method::DELETE, "nodes", "", true),
            (Method::GET, "nodes", ",(", false),
            (Method::GET, "nodes/n", "", false),
            (Method::GET, "watch/nodes", "", false),
            (Method::DELETE, "nodes/n", "", false),
            (Method::POST, "nodes", "", false),
        ] {
            let query = format!("{selector}=a=b{rest}");
            assert_eq!(permits(&authorizer, &method, path, &query).await, is_limited, "{method} {path}?{query}");
        }
    }
}

#[tokio::test]
async fn each_label_selector_is_reviewed_with_whole_requirements() {
    let (server, authorizer) = allowing("true").await.unwrap();
    let many: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
    for (selector, wanted) in [
        ("a=x,b!=y", vec![requirement("a", "In", &["x"]), requirement("b", "NotIn", &["y"])]),
        ("a+in+(x,y),b>1", vec![requirement("a", "In", &["x", "y"])]),
        ("a,!b", vec![requirement("a", "Exists", &[]), requirement("b", "DoesNotExist", &[])]),
        (&format!("a+in+({}),b=x", many.join(",")), vec![requirement("b", "In", &["x"])]),
        (&["a"; 100].join(","), vec![requirement("a", "Exists", &[]); 32]),
    ] {
        assert!(permits(&authorizer, &Method::GET, "pods", &format!("labelSelector={selector}")).await);
        assert_eq!(sent(&server, "labelSelector"), json!(wanted));
    }
}

#[tokio::test]
async fn the_selectors_of_an_access_review_reach_the_webhook_with_any_verb() {
    let (server, authorizer) = allowing("true").await.unwrap();
    let user = UserInfo::new("jane", ["dev"]);
    let (plain, empty) = (requirement("a", "In", &["b"]), requirement("in", "In", &[""]));
    let mixed = json!({"requirements": [empty, requirement("c", "New", &[]), requirement("d=e,f", "In", &["g"])]});
    for name in ["fieldSelector", "labelSelector"] {
        for (selector, wanted) in [(&json!({"rawSelector": "a=b"}), &plain), (&mixed, &empty)] {
            let spec = json!({"resourceAttributes": {"verb": "export", "resource": "pods", name: selector}});
            let status = review::access(&authorizer, &user, &user, &spec).await;
            let error = format!("spec.resourceAttributes.{name} partially ignored due to parse error");
            assert_eq!(status["evaluationError"] == error, *selector == mixed, "{status}");
            assert_eq!(sent(&server, name), json!([wanted]), "{spec}");
        }
    }
}

#[tokio::test]
async fn constrained_impersonation_can_depend_on_the_selectors_of_the_request() {
    for selector in ["fieldSelector", "labelSelector"] {
        // The check of the identity must not have the selector.
        let condition = format!(
            "[request.resourceAttributes].all(on, has(on.{selector}) \
             ? on.verb.startsWith('impersonate-on:user-info:') && on.{selector}.requirements.exists(r, r.values == ['b']) \
             : on.verb == 'impersonate:user-info')"
        );
        let (_server, authorizer) = allowing(&condition).await.unwrap();
        for (method, path, value, is_granted) in [
            (Method::GET, "nodes", "a=b", true),
            (Method::GET, "nodes", "a=b&watch=1", true),
            (Method::DELETE, "nodes", "a=b", true),
            (Method::GET, "nodes", "a=c", false),
            (Method::GET, "nodes", "", false),
            (Method::GET, "nodes", "a=b,(", false),
            (Method::GET, "nodes/n", "a=b", false),
        ] {
            let query = format!("{selector}={value}");
            let info = RequestInfo::from_parts(&method, &format!("/api/v1/{path}"), &query).unwrap();
            let mut headers = ::http::HeaderMap::new();
            headers.insert("impersonate-user", "joe".parse().unwrap());
            let acting = impersonate::apply(&authorizer, Arc::new(UserInfo::new("jane", ["dev"])), &info, &mut headers);
            let mode = acting.await.map(|(_, mode)| mode).map_err(|status| status.code);
            assert_eq!(mode, if is_granted { Ok(Some("user-info")) } else { Err(403) }, "{method} {path}?{query}");
        }
    }
}

#[tokio::test]
async fn a_match_condition_with_an_unknown_field_or_a_wrong_type_is_rejected() {
    for condition in [
        "request.resourceAttributes.namespace == 'a' && 'dev' in request.groups",
        "has(request.resourceAttributes) && !('a' in request.extra) && request.user.startsWith('j')",
        "request.?nonResourceAttributes.path.orValue('') == ''",
    ] {
        let (_server, authorizer) = allowing(condition).await.unwrap();
        assert!(permits(&authorizer, &Method::GET, "namespaces/a/pods", "").await, "{condition}");
    }
    for condition in [
        "request.resourceAttributes.apiGroup == 'apps'",
        "has(request.resourceAttributes.subResource)",
        "request.groups == 'dev'",
        "request.groups.filter(group, group == 'dev')",
    ] {
        assert!(allowing(condition).await.is_err(), "{condition}");
    }
}

#[tokio::test]
async fn a_review_of_rules_is_incomplete_with_a_webhook() {
    let (_server, authorizer) = allowing("true").await.unwrap();
    let status = review::rules(&authorizer, &UserInfo::new("jane", ["dev"]), "a");
    assert_eq!(status["incomplete"], true);
    assert_eq!(status["evaluationError"], "webhook authorizer does not support user rule resolution");
}

#[tokio::test]
async fn a_match_condition_may_escape_the_keyword_namespace() {
    for namespace in ["?resourceAttributes.?__namespace__.orValue('')", "resourceAttributes.__namespace__"] {
        let (_server, authorizer) = allowing(&format!("request.{namespace} == 'a'")).await.unwrap();
        assert!(permits(&authorizer, &Method::GET, "namespaces/a/pods", "").await, "{namespace}");
        assert!(!permits(&authorizer, &Method::GET, "namespaces/b/pods", "").await, "{namespace}");
    }
}

#[tokio::test]
async fn a_request_calls_a_failing_webhook_only_once() {
    // Responses without a status are failures that are neither retried nor cached.
    let (server, authorizer) = (Server::start(|_, _| json!({})).await, Authorizer::default());
    add_webhook(&authorizer, &server);
    for method in [Method::GET, Method::POST] {
        let info = RequestInfo::from_parts(&method, "/api/v1/namespaces", "").unwrap();
        let cx = RequestContext::new(info, Arc::new(UserInfo::new("jane", ["dev"])));
        if method == Method::POST {
            assert!(!authorize::allows(&authorizer, &cx).await);
        }
        assert_eq!(authorize::check(&authorizer, &cx).await.unwrap_err().code, 500);
        assert_eq!(server.take().len(), 1, "{method}");
    }
}
