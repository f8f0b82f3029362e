mod long_reviews;
mod reloads;
mod reviews;

use super::*;
use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::auth::authz::escalation::check_role;
use crate::auth::keys::SigningKey;
use crate::auth::objects::LiveObjects;
use crate::filters::request_info::RequestInfo;
use crate::filters::{authorize, impersonate};
use crate::http::RequestContext;
use crate::outbound::testing::Server;
use crate::outbound::turns::USER_QUEUE_MAX;
use crate::registry::Kinds;
use api_storage::{ContinueKey, Storage};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;

fn key() -> SigningKey {
    SigningKey::from_pem(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem().as_bytes(),
    )
    .unwrap()
}

fn load(settings: Settings) -> Result<External, String> {
    let storage = Storage::new(Arc::new(store_client::MemoryStore::new()), ContinueKey::new(b"test"));
    let objects = Arc::new(LiveObjects::new(&Kinds::new(crate::resources::TABLE, &storage)).unwrap());
    External::load(settings, Arc::new(Tokens::new("https://own".into(), Vec::new(), key(), objects)), Arc::default())
}

fn write(folder: &TempDir, kind: &str, mut content: Value) -> Option<PathBuf> {
    (content["apiVersion"], content["kind"]) = (json!("apiserver.config.k8s.io/v1"), json!(kind));
    let path = folder.path().join(kind);
    std::fs::write(&path, content.to_string()).unwrap();
    Some(path)
}

fn kubeconfig(folder: &TempDir, server: &Server, path: &str) -> Option<PathBuf> {
    std::fs::write(folder.path().join("ca.pem"), &server.ca_pem).unwrap();
    let config = json!({"current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "b"}}],
        "clusters": [{"name": "b", "cluster": {"server": server.url(path), "certificate-authority": "ca.pem"}}]});
    write(folder, "Config", config)
}

/// Makes `server` the authorizer after Node and RBAC.
pub(crate) fn add_webhook(authorizer: &Authorizer, server: &Server) {
    let folder = TempDir::new().unwrap();
    let settings = Settings { authorization_webhook: kubeconfig(&folder, server, "/"), ..Settings::default() };
    authorizer.set_chain(authorization::read(&settings, &mut Files::default()).unwrap());
}

fn issuer(url: &str, ca_pem: &str) -> Value {
    json!({"issuer": {"url": url, "audiences": ["cluster"], "certificateAuthority": ca_pem},
        "claimValidationRules": [{"claim": "tenant", "requiredValue": "t"}],
        "claimMappings": {"username": {"claim": "email", "prefix": "oidc:"},
            "groups": {"expression": "claims.roles.split(',')"},
            "extra": [{"key": "example.com/tenant", "valueExpression": "claims.tenant"}]},
        "userValidationRules": [{"expression": "!user.groups.exists(g, g.startsWith('system:'))", "message": "reserved"}]})
}

// proves: SE-06
#[tokio::test]
async fn only_valid_tokens_of_an_issuer_are_accepted_also_after_it_replaces_its_key() {
    let (document, folder) = (Arc::new(Mutex::new(Value::Null)), TempDir::new().unwrap());
    let served = Arc::clone(&document);
    let server = Server::start(move |_, _| served.lock().clone()).await;
    let (url, old, new) = (server.url(""), key(), key());
    let publish = |key: &SigningKey| {
        *document.lock() = json!({"issuer": url, "jwks_uri": server.url("/keys"), "keys": [key.jwk()]})
    };
    publish(&old);
    let authentication_config =
        write(&folder, "AuthenticationConfiguration", json!({"jwt": [issuer(&url, &server.ca_pem)]}));
    let external = load(Settings { authentication_config, ..Settings::default() }).unwrap();
    let (tokens, mut task) = (Arc::clone(&external.tokens), tokio::task::JoinSet::new());
    let settings = external.settings.clone();
    task.spawn(external.run(CancellationToken::new()));

    let claims =
        json!({"iss": url, "aud": "cluster", "exp": 1u64 << 40, "email": "a@b", "tenant": "t", "roles": "x,y"});
    let token = old.sign(&claims).unwrap();
    let user = tokens.verify(&token, &[]).await.unwrap().user;
    assert_eq!((&*user.name, user.groups.join(" ")), ("oidc:a@b", "x y system:authenticated".to_owned()));
    assert_eq!(user.extra["example.com/tenant"], ["t"]);
    assert!(tokens.verify(&token, &["vault".into()]).await.is_err());
    let error = async |token: String| tokens.verify(&token, &[]).await.unwrap_err().to_string();
    for (claim, value, wanted) in [
        ("exp", json!(1), "expired"),
        ("exp", json!(null), "expired"),
        ("nbf", json!(1u64 << 39), "not valid yet"),
        ("aud", json!(["other"]), "audience"),
        ("tenant", json!("u"), "required claim"),
        ("email", json!(""), "not empty"),
        ("email_verified", json!(false), "not verified"),
        ("roles", json!("system:masters"), "reserved"),
        ("iss", json!("https://other"), "token"),
    ] {
        let mut claims = claims.clone();
        claims[claim] = value;
        assert!(error(old.sign(&claims).unwrap()).await.contains(wanted), "{claims}");
    }
    for algorithm in ["none", "HS256"] {
        let [header, claims] =
            [&json!({"alg": algorithm}), &claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        assert!(error(format!("{header}.{claims}.")).await.contains("unsupported signature algorithm"));
    }

    publish(&new);
    // The first attempt can wait for a fetch that began before the change.
    let renewed = new.sign(&claims).unwrap();
    assert!(tokens.verify(&renewed, &[]).await.or(tokens.verify(&renewed, &[]).await).is_ok());
    assert!(error(token).await.contains("failed to verify signature"));

    task.shutdown().await;
    External::load(settings, Arc::clone(&tokens), Arc::default()).unwrap();
    assert!(tokens.verify(&renewed, &[]).await.is_ok(), "a reload keeps the keys");
}

#[tokio::test]
async fn unsafe_issuers_are_rejected() {
    let extra = json!({"key": "example.com/a", "valueExpression": "claims.a"});
    for (place, value, error) in [
        ("/issuer/url", json!("http://a"), "must be https"),
        ("/issuer/url", json!("https://own"), "service account tokens"),
        ("/issuer/audiences", json!([]), "audiences"),
        ("/issuer/certificateAuthority", json!("/etc/ca.crt"), "certificateAuthority"),
        ("/claimValidationRules/0", json!({"expression": "has(claims.a)", "requiredValue": "b"}), "requiredValue"),
        ("/claimMappings/username", json!({"claim": "sub"}), "prefix"),
        ("/claimMappings/username", json!({"expression": "claims.email"}), "email_verified"),
        ("/claimMappings/username", json!({"expression": "claims.email // email_verified"}), "email_verified"),
        ("/claimValidationRules/0", json!({"expression": "string(claims.a)"}), "must evaluate to bool"),
        ("/claimMappings/extra/0/key", json!("authentication.kubernetes.io/node-name"), "extra key"),
        ("/claimMappings/extra", json!([extra, extra]), "must be unique"),
        ("/claimValidationRules/0", json!({"claim": "a", "required": "b"}), "unknown field"),
    ] {
        let mut config = issuer("https://a", "");
        *config.pointer_mut(place).unwrap() = value;
        assert!(load(Settings { oidc: Some(config), ..Settings::default() }).err().unwrap().contains(error), "{error}");
    }
}

// proves: SE-07
#[tokio::test]
async fn a_webhook_reviews_each_unknown_token_once() {
    let server = Server::start(|_, review| {
        let token = &review["spec"]["token"];
        json!({"status": {"authenticated": token != "bad", "user": {"username": "jane", "groups": ["dev"]},
            "audiences": (token == "vault").then_some(["vault"])}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    for _ in 0..2 {
        assert_eq!(*tokens.verify("good", &[]).await.unwrap().user, UserInfo::new("jane", ["dev"]));
        assert!(tokens.verify("bad", &[]).await.is_err() && tokens.verify("vault", &[]).await.is_err());
    }
    assert_eq!(server.take().len(), 3);
}

/// A token webhook that accepts all tokens, after it has sent `failure` once.
async fn token_webhook(failure: Option<&str>) -> (Server, Arc<Tokens>) {
    let failure = Mutex::new(failure.map(Value::from));
    let accepted = json!({"status": {"authenticated": true, "user": {"username": "jane"}}});
    let server = Server::start(move |_, _| failure.lock().take().unwrap_or_else(|| accepted.clone())).await;
    let folder = TempDir::new().unwrap();
    let external = load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap();
    (server, external.tokens)
}

#[tokio::test]
async fn one_failed_call_of_the_token_webhook_does_not_reject_a_token() {
    let (_server, tokens) = token_webhook(Some("unready")).await;
    assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
}

#[tokio::test]
async fn requests_that_have_waited_for_the_token_webhook_use_the_result_of_earlier_ones() {
    let (server, tokens) = token_webhook(None).await;
    futures::future::try_join_all((0..300).map(|_| tokens.verify("token", &[]))).await.unwrap();
    assert!(server.take().len() <= crate::outbound::CALLS_MAX);
}

#[tokio::test]
async fn a_token_is_reviewed_again_after_the_webhook_has_reported_an_error() {
    let status = Arc::new(Mutex::new(json!({"error": "the directory is overloaded"})));
    let served = Arc::clone(&status);
    let server = Server::start(move |_, _| json!({"status": *served.lock()})).await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    let error = tokens.verify("token", &[]).await.unwrap_err().to_string();
    *status.lock() = json!({"authenticated": true, "user": {"username": "jane"}});
    assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
    assert!(error.contains("the directory is overloaded"), "{error}");
}

#[tokio::test]
async fn a_reviewed_user_may_have_nulls_but_no_wrong_types() {
    let server = Server::start(|_, review| {
        let uid = (review["spec"]["token"] == "number").then_some(1);
        json!({"status": {"authenticated": true, "user": {"username": "jane", "uid": uid, "extra": {"roles": null}}}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    assert!(tokens.verify("null", &[]).await.unwrap().user.extra["roles"].is_empty());
    let error = tokens.verify("number", &[]).await.unwrap_err().to_string();
    assert!(error.contains("failed to decode the user"), "{error}");
}

#[tokio::test]
async fn the_token_of_a_user_with_many_groups_is_reviewed_once() {
    let server = Server::start(|_, _| {
        let groups: Vec<String> = (0..1_000).map(|number| format!("CN={number},OU=Groups,DC=example,DC=com")).collect();
        json!({"status": {"authenticated": true, "user": {"username": "jane", "groups": groups}}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    for _ in 0..2 {
        assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
    }
    assert_eq!(server.take().len(), 1);
}

// proves: SE-07
#[tokio::test]
async fn guessed_tokens_do_not_keep_a_valid_one_from_the_webhook() {
    let server = Server::start(|_, review| {
        json!({"status": {"authenticated": review["spec"]["token"] == "good", "user": {"username": "jane"}}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    let sent: Vec<String> = (0..300).map(|number| format!("guess{number}")).chain(["good".to_owned()]).collect();
    let mut outcomes = futures::future::join_all(sent.iter().map(|token| tokens.verify(token, &[]))).await;
    assert_eq!(outcomes.pop().unwrap().unwrap().user.name, "jane");
}

#[tokio::test]
async fn guessed_tokens_do_not_delay_those_from_other_networks() {
    let server = Server::start(|_, review| match review["spec"]["token"].as_str().unwrap() {
        "good" => json!({"status": {"authenticated": true, "user": {"username": "jane"}}}),
        _ => json!("hang"),
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    let verify = |address: String, token| {
        Box::pin(tokio::task::unconstrained(tokens.verify_from(Some(address.parse().unwrap()), token, &[])))
    };
    let mut flood: Vec<_> = (0..300).map(|number| verify(format!("2001:db8::{number}"), "guess")).collect();
    for call in &mut flood {
        assert!(futures::poll!(call).is_pending());
    }
    tokio::select! {
        biased;
        _ = futures::future::join_all(flood) => panic!("the valid token has waited for the guessed ones"),
        valid = verify("2001:db8:1::1".to_owned(), "good") => assert_eq!(valid.unwrap().user.name, "jane"),
    }
}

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

/// A webhook with the failure policy NoOpinion. It allows all requests, but never responds to those of service accounts,
/// or to a probe.
async fn webhook_that_hangs_for_accounts() -> (Server, Box<authorization::Webhook>) {
    let server = Server::start(|_, review| match review["spec"]["user"].as_str().unwrap() {
        user if user.starts_with("system:serviceaccount:") || user == "system:anonymous" => json!("hang"),
        _ => json!({"status": {"allowed": true}}),
    })
    .await;
    let webhook = webhook_of(&server);
    (server, webhook)
}

/// A webhook with the failure policy NoOpinion and a timeout of 30 s.
fn webhook_of(server: &Server) -> Box<authorization::Webhook> {
    let folder = TempDir::new().unwrap();
    let settings = Settings { authorization_webhook: kubeconfig(&folder, server, "/"), ..Settings::default() };
    let link = authorization::read(&settings, &mut Files::default()).unwrap().unwrap().pop();
    let Some(Link::Webhook(webhook)) = link else { panic!("the last authorizer is the webhook") };
    webhook
}

async fn ask_for_watch(webhook: &authorization::Webhook, user: UserInfo) -> Opinion {
    // So that one poll is enough to enter the queue.
    tokio::task::unconstrained(webhook.authorize(&Attributes::on_object(&user, "watch", "", "pods", ""))).await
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
async fn an_identity_provider_cannot_put_a_user_into_the_group_of_machines() {
    let server = Server::start(|_, _| {
        json!({"status": {"authenticated": true, "user": {"username": "jane", "groups": ["raftsman:machines", "dev"]}}})
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    // The second result is cached.
    for _ in 0..2 {
        assert_eq!(*tokens.verify("good", &[]).await.unwrap().user, UserInfo::new("jane", ["dev"]));
    }
}

#[tokio::test(start_paused = true)]
async fn authentication_is_reloaded_while_the_file_for_authorization_is_invalid() {
    let folder = TempDir::new().unwrap();
    let authorizers = json!({"authorizers": [{"type": "Node", "name": "n"}, {"type": "RBAC", "name": "r"}]});
    let settings = Settings {
        authentication_config: write(&folder, "AuthenticationConfiguration", json!({})),
        authorization_config: write(&folder, "AuthorizationConfiguration", authorizers),
        ..Settings::default()
    };
    let external = load(settings).unwrap();
    let tokens = Arc::clone(&external.tokens);
    write(&folder, "AuthenticationConfiguration", json!({"anonymous": {"enabled": false}}));
    write(&folder, "AuthorizationConfiguration", json!({"authorizers": []}));
    let mut running = Box::pin(external.run(CancellationToken::new()));
    assert!(tokio::time::timeout(RELOAD_INTERVAL * 2, &mut running).await.is_err());
    let reloaded = tokens.external();
    assert!(!reloaded.admits_anonymous("/livez"));

    assert!(tokio::time::timeout(RELOAD_INTERVAL * 2, &mut running).await.is_err());
    assert!(Arc::ptr_eq(&reloaded, &tokens.external()), "retries for the other file keep the cached tokens");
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
async fn an_empty_ca_file_does_not_select_the_cas_of_the_machine() {
    let (folder, server) = (TempDir::new().unwrap(), Server::start(|_, _| json!({})).await);
    let settings = Settings { authorization_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() };
    std::fs::write(folder.path().join("ca.pem"), "").unwrap();
    let error = authorization::read(&settings, &mut Files::default()).unwrap_err();
    assert!(error.contains("ca.pem is empty"), "{error}");
}

#[tokio::test]
async fn tokens_that_wait_for_a_retry_do_not_keep_a_valid_one_from_the_webhook() {
    let server = Server::start(|_, review| match review["spec"]["token"] == "good" {
        true => json!({"status": {"authenticated": true, "user": {"username": "jane"}}}),
        false => json!("unready"),
    })
    .await;
    let folder = TempDir::new().unwrap();
    let tokens =
        load(Settings { token_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() }).unwrap().tokens;
    let verify = |token| Box::pin(tokio::task::unconstrained(tokens.verify(token, &[])));
    let all = std::iter::repeat_n("bad", crate::outbound::CALLS_MAX).chain(["good"]).map(verify);
    let (first, ..) = futures::future::select_all(all).await;
    assert!(first.is_ok());
}
