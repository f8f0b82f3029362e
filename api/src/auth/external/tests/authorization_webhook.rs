//! Authorization by a webhook: the order of authorizers, queues and failures.

use super::*;

// proves: SE-12
#[tokio::test]
async fn the_first_authorizer_with_an_opinion_decides() {
    let server = Server::start(|_, review| {
        let name = &review["spec"]["resourceAttributes"]["name"];
        json!({"status": {"allowed": name == "open", "denied": name == "closed"}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let webhook = json!({"timeout": "30s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig(&folder, &server, "/")},
        "matchConditions": [{"expression": "request.resourceAttributes.verb != 'watch'"}]});
    let config = json!({"authorizers": [{"type": "Webhook", "name": "w", "webhook": webhook},
        {"type": "Node", "name": "n"}, {"type": "RBAC", "name": "r"}]});
    let external = load(Settings {
        authorization_config: write(&folder, "AuthorizationConfiguration", config),
        ..Settings::default()
    })
    .unwrap();
    let authorizer = Arc::clone(&external.authorizer);
    authorizer.update(|policy| {
        let role = json!({"rules": [{"verbs": ["get", "watch", "escalate"], "apiGroups": ["*"], "resources": ["*"]}]});
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "Group", "name": "dev"}]});
        policy.set_role("", "r", serde_json::from_value(role).unwrap());
        policy.set_binding("", "r", serde_json::from_value(binding).unwrap());
    });
    let permits = async |group: &str, verb: &str, name: &str| {
        authorizer.permits(&Attributes::on_object(&UserInfo::new("u", [group]), verb, "", "pods", name)).await
    };
    assert!(permits("other", "get", "open").await && !permits("other", "get", "any").await);
    assert!(permits("dev", "get", "any").await && !permits("dev", "get", "closed").await);
    assert_eq!(server.take().len(), 4);
    assert!(permits("dev", "watch", "closed").await && permits("system:masters", "get", "closed").await);
    assert!(permits("other", "get", "open").await && server.take().is_empty());
    for (name, is_allowed) in [("any", true), ("closed", false)] {
        let role =
            json!({"metadata": {"name": name}, "rules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["*"]}]});
        assert_eq!(
            check_role(&authorizer, &UserInfo::new("u", ["dev"]), "a", "roles", name, &role).await.is_ok(),
            is_allowed
        );
    }

    kubeconfig(&folder, &server, "/fail");
    external.load_authorization().unwrap();
    assert!(!permits("dev", "get", "any").await);
    write(&folder, "AuthorizationConfiguration", json!({"authorizers": []}));
    assert!(external.load_authorization().is_err() && !permits("dev", "get", "any").await);
}

#[tokio::test]
async fn clients_without_credentials_cause_no_calls_of_the_authorization_webhook() {
    let server = Server::start(|_, _| json!({"status": {"allowed": false}})).await;
    let folder = TempDir::new().unwrap();
    let external =
        load(Settings { authorization_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap();
    for (user, calls) in [(UserInfo::anonymous(), 0), (UserInfo::new("u", ["dev"]), 1)] {
        let info = RequestInfo::new(&::http::Method::GET, &::http::Uri::from_static("/livez/random")).unwrap();
        let cx = RequestContext::new(info, Arc::new(user));
        assert_eq!(authorize::check(&external.authorizer, &cx).await.unwrap_err().code, 403);
        assert_eq!(server.take().len(), calls, "{}", cx.user.name);
    }
}

#[tokio::test]
async fn many_calls_of_the_authorization_webhook_for_one_user_do_not_delay_others() {
    let (_server, webhook) = webhook_that_hangs_for_accounts().await;
    let ask =
        |number: usize| Box::pin(ask_for_watch(&webhook, UserInfo::service_account("a", &number.to_string(), "")));
    let mut flood: Vec<_> = (0..USER_QUEUE_MAX).map(ask).collect();
    for call in &mut flood {
        assert!(futures::poll!(call).is_pending());
    }
    let further = futures::FutureExt::now_or_never(ask(USER_QUEUE_MAX));
    tokio::select! {
        biased;
        _ = futures::future::select_all(flood) => panic!("the other user has waited for the end of a call"),
        other = ask_for_watch(&webhook, UserInfo::new("jane", ["dev"])) => assert_eq!(other.allows, Some(true)),
    }
    assert_eq!(further.expect("a full queue rejects at once").allows, Some(false));
}

#[tokio::test]
async fn a_user_who_waits_too_long_gets_the_failure_policy_only_if_the_webhook_responds_to_no_user() {
    for (does_respond, allows) in [(true, Some(false)), (false, None)] {
        let (_server, webhook) = webhook_that_hangs_for_accounts().await;
        let user = UserInfo::new("joe", ["dev"]);
        let _turns = webhook.occupy(&user, false).await;
        let mut waiting = Box::pin(ask_for_watch(&webhook, user));
        assert!(futures::poll!(&mut waiting).is_pending());
        if does_respond {
            assert_eq!(ask_for_watch(&webhook, UserInfo::new("jane", ["dev"])).await.allows, Some(true));
        }
        tokio::time::pause();
        assert_eq!(waiting.await.allows, allows);
        tokio::time::resume();
    }
}

#[tokio::test]
async fn users_cannot_skip_an_idle_webhook_by_blocking_their_own_queue() {
    let failure = Mutex::new(Some(json!("unready")));
    let server = Server::start(move |_, _| failure.lock().take().unwrap_or_else(|| json!({"status": {}}))).await;
    let (webhook, user) = (webhook_of(&server), UserInfo::new("joe", ["dev"]));
    // As with requests for which the webhook fails or hangs.
    let _turns = webhook.occupy(&user, false).await;
    let mut waiting = futures::future::join_all([(); 3].map(|()| ask_for_watch(&webhook, user.clone())));
    assert!(futures::poll!(&mut waiting).is_pending());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    assert!(waiting.await.iter().all(|opinion| opinion.allows == Some(false)));
    assert_eq!(server.take().len(), 2, "the requests share a probe, which is retried");
}

#[tokio::test]
async fn a_webhook_that_denies_on_failure_gets_no_probe() {
    let server = Server::start(|_, _| json!({"status": {}})).await;
    let (webhook, user) = (webhook_of(&server).denying_on_failure(), UserInfo::new("joe", ["dev"]));
    let _turns = webhook.occupy(&user, false).await;
    let mut waiting = Box::pin(ask_for_watch(&webhook, user));
    assert!(futures::poll!(&mut waiting).is_pending());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    assert_eq!((waiting.await.allows, server.take().len()), (Some(false), 0));
}

#[tokio::test]
async fn an_access_review_waits_in_the_queue_of_its_caller() {
    let (_server, webhook) = webhook_that_hangs_for_accounts().await;
    let (caller, subject) = (UserInfo::new("joe", ["dev"]), UserInfo::new("jane", ["dev"]));
    let _turns = (webhook.occupy(&subject, false).await, webhook.occupy(&subject, true).await);
    let authorizer = crate::auth::authz::Authorizer::default();
    authorizer.set_chain(Some(vec![Link::Webhook(webhook)]));
    let spec = json!({"resourceAttributes": {"verb": "get", "resource": "pods"}});
    let status = crate::auth::authz::review::access(&authorizer, &caller, &subject, &spec).await;
    assert_eq!(status, json!({"allowed": true}));
}

#[tokio::test]
async fn access_reviews_do_not_delay_the_requests_of_their_caller() {
    let (_server, webhook) = webhook_that_hangs_for_accounts().await;
    let authorizer = crate::auth::authz::Authorizer::default();
    authorizer.set_chain(Some(vec![Link::Webhook(webhook)]));
    let (caller, subject) = (UserInfo::new("joe", ["dev"]), UserInfo::service_account("a", "b", ""));
    let spec = json!({"resourceAttributes": {"verb": "get", "resource": "pods"}});
    let review = || crate::auth::authz::review::access(&authorizer, &caller, &subject, &spec);
    let mut flood: Vec<_> = (0..USER_QUEUE_MAX).map(|_| Box::pin(tokio::task::unconstrained(review()))).collect();
    for call in &mut flood {
        assert!(futures::poll!(call).is_pending());
    }
    let request = Attributes::on_object(&caller, "get", "", "pods", "");
    tokio::select! {
        biased;
        _ = futures::future::join_all(flood) => panic!("the request has waited for the reviews"),
        is_allowed = authorizer.permits(&request) => assert!(is_allowed),
    }
}

#[tokio::test]
async fn the_authorization_webhook_gets_only_a_part_of_a_long_field_selector() {
    let (server, webhook) = webhook_that_hangs_for_accounts().await;
    let (user, selector) = (UserInfo::new("jane", ["dev"]), "a=,".repeat(1000));
    let list = Attributes { field_selector: &selector, ..Attributes::on_object(&user, "list", "", "pods", "") };
    assert_eq!(webhook.authorize(&list).await.allows, Some(true));
    let seen = server.take();
    let requirements = &seen[0].body["spec"]["resourceAttributes"]["fieldSelector"]["requirements"];
    assert_eq!(requirements.as_array().unwrap().len(), 32);
}

#[tokio::test]
async fn impersonation_without_credentials_causes_no_calls_of_the_authorization_webhook() {
    let (server, webhook) = webhook_that_hangs_for_accounts().await;
    let authorizer = crate::auth::authz::Authorizer::default();
    authorizer.set_chain(Some(vec![Link::Webhook(webhook)]));
    let info = RequestInfo::new(&::http::Method::GET, &::http::Uri::from_static("/livez")).unwrap();
    let mut headers = ::http::HeaderMap::new();
    headers.insert("impersonate-user", ::http::HeaderValue::from_static("random"));
    let outcome = impersonate::apply(&authorizer, Arc::new(UserInfo::anonymous()), &info, &mut headers).await;
    assert!(server.take().is_empty());
    assert_eq!(outcome.unwrap_err().code, 403);
}

#[tokio::test]
async fn the_authorization_webhook_is_asked_about_impersonation_in_version_v1() {
    let (server, webhook) = webhook_that_hangs_for_accounts().await;
    let authorizer = crate::auth::authz::Authorizer::default();
    authorizer.set_chain(Some(vec![Link::Webhook(webhook)]));
    let info = RequestInfo::new(&::http::Method::GET, &::http::Uri::from_static("/api/v1/pods")).unwrap();
    for (name, resource) in [("joe", "users"), ("system:node:n1", "nodes")] {
        let mut headers = ::http::HeaderMap::new();
        headers.insert("impersonate-user", ::http::HeaderValue::from_static(name));
        impersonate::apply(&authorizer, Arc::new(UserInfo::new("jane", ["x"])), &info, &mut headers).await.unwrap();
        let review = server.take().pop().unwrap().body;
        assert_eq!(review["spec"]["resourceAttributes"]["resource"], resource);
        assert_eq!(review["spec"]["resourceAttributes"]["version"], "v1");
    }
}

#[tokio::test]
async fn a_long_selector_does_not_skip_an_authorization_webhook_that_repeats_the_review() {
    let server = Server::start(|_, review| json!({"spec": review["spec"], "status": {"denied": true}})).await;
    let authorizer = Authorizer::default();
    add_webhook(&authorizer, &server);
    // Each of these characters takes six bytes in JSON.
    let (user, selector) = (UserInfo::new("jane", ["dev"]), format!("metadata.name!={}", "\x01".repeat(50_000)));
    let list = Attributes { field_selector: &selector, ..Attributes::on_object(&user, "list", "", "pods", "") };
    assert!(authorizer.decide(&list).await.denied);
}

#[tokio::test]
async fn a_long_selector_does_not_skip_an_authorization_webhook_that_limits_its_requests() {
    let fits = |review: &Value| review.to_string().len() <= 100 << 10;
    let server = Server::start(
        move |_, review| if fits(review) { json!({"status": {"denied": true}}) } else { json!("too large") },
    )
    .await;
    let authorizer = Authorizer::default();
    add_webhook(&authorizer, &server);
    // This selector matches all objects and fits into a URL.
    let (user, selector) = (UserInfo::new("jane", ["dev"]), format!("metadata.name!={}", "\x01".repeat(20_000)));
    let list = Attributes { field_selector: &selector, ..Attributes::on_object(&user, "list", "", "pods", "") };
    assert!(authorizer.decide(&list).await.denied);
}

#[tokio::test]
async fn only_a_short_request_skips_an_authorization_webhook_that_fails() {
    let server = Server::start(|_, _| json!("unready")).await;
    let authorizer = Authorizer::default();
    add_webhook(&authorizer, &server);
    // Users do not choose their groups, so these do not count.
    let user = UserInfo::new("jane", (0..2_000).map(|number| format!("group-{number}")));
    let is_denied = async |name_bytes| {
        let selector = format!("metadata.name!={}", "a".repeat(name_bytes));
        let list = Attributes { field_selector: &selector, ..Attributes::on_object(&user, "list", "", "pods", "") };
        authorizer.decide(&list).await.denied
    };
    assert_eq!(tokio::join!(is_denied(253), is_denied(10_000)), (false, true));
}

#[tokio::test]
async fn a_long_impersonated_identity_does_not_skip_an_authorization_webhook_that_fails() {
    let server = Server::start(|_, _| json!("unready")).await;
    let authorizer = Authorizer::default();
    add_webhook(&authorizer, &server);
    let is_denied = async |groups| {
        let headers =
            [("impersonate-user", "jane")].into_iter().chain(vec![("impersonate-group", "developers"); groups]);
        let mut headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let info = RequestInfo::from_parts(&::http::Method::GET, "/api/v1/secrets", "").unwrap();
        let sender = Arc::new(UserInfo::new("admin", ["system:masters"]));
        let (user, _) = impersonate::apply(&authorizer, sender, &info, &mut headers).await.unwrap();
        authorizer.decide(&Attributes::of_request(&user, &info)).await.denied
    };
    assert_eq!(tokio::join!(is_denied(1), is_denied(1_000)), (false, true));
}

#[tokio::test]
async fn one_failed_call_does_not_skip_the_denial_of_an_authorization_webhook() {
    for kind in ["unready", "cut"] {
        let failure = Mutex::new(Some(json!(kind)));
        let server =
            Server::start(move |_, _| failure.lock().take().unwrap_or_else(|| json!({"status": {"denied": true}})))
                .await;
        let authorizer = Authorizer::default();
        add_webhook(&authorizer, &server);
        let user = UserInfo::new("jane", ["dev"]);
        assert!(authorizer.decide(&Attributes::on_object(&user, "get", "", "secrets", "a")).await.denied, "{kind}");
    }
}

#[tokio::test]
async fn a_short_timeout_does_not_prevent_the_retry_of_an_authorization_webhook() {
    // A call that times out on a busy machine is not retried, so the test begins again then.
    for _ in 0..20 {
        let failure = Mutex::new(Some(json!("unready")));
        let respond =
            move |_: &str, _: &Value| failure.lock().take().unwrap_or_else(|| json!({"status": {"denied": true}}));
        let server = Server::start(respond).await;
        let webhook = webhook_of(&server).with_timeout(Duration::from_millis(500));
        let opinion = ask_for_watch(&webhook, UserInfo::new("jane", ["dev"])).await;
        if !opinion.error.contains("deadline exceeded") {
            return assert_eq!((opinion.allows, &*opinion.error), (Some(false), ""));
        }
    }
    panic!("all calls have timed out");
}

#[tokio::test]
async fn a_long_queue_of_all_users_does_not_skip_an_authorization_webhook_that_responds() {
    for (does_respond, allows) in [(true, Some(false)), (false, None)] {
        let server = Server::start(|_, _| json!({"status": {}})).await;
        let webhook = webhook_of(&server);
        let mut slots = Some(webhook.remote().occupy());
        let mut waiting = Box::pin(ask_for_watch(&webhook, UserInfo::new("jane", ["dev"])));
        assert!(futures::poll!(&mut waiting).is_pending());
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(16)).await;
        assert!(futures::poll!(&mut waiting).is_pending(), "the probe waits for a slot");
        if does_respond {
            tokio::time::resume();
            slots.take();
        }
        assert_eq!(waiting.await.allows, allows);
    }
}

#[tokio::test]
async fn reviews_for_an_associated_node_have_only_the_keys_of_the_extra_fields() {
    let server = Server::start(|_, _| json!({"status": {"allowed": true}})).await;
    let authorizer = Authorizer::default();
    add_webhook(&authorizer, &server);
    let node_name = crate::auth::tokens::NODE_NAME;
    let mut agent = UserInfo::service_account("a", "agent", "");
    agent.extra.insert(node_name.to_owned(), vec!["n1".to_owned()]);
    let info = RequestInfo::from_parts(&::http::Method::GET, "/api/v1/pods", "").unwrap();
    let mut headers = ::http::HeaderMap::new();
    headers.insert("impersonate-user", ::http::HeaderValue::from_static("system:node:n1"));
    impersonate::apply(&authorizer, Arc::new(agent), &info, &mut headers).await.unwrap();
    let extras: Vec<Value> = server.take().iter().map(|call| call.body["spec"]["extra"].clone()).collect();
    assert_eq!(extras, vec![json!({"authentication.kubernetes.io/associated-node-keys": [node_name]}); 2]);
}
