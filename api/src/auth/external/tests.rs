mod authorization_webhook;
mod long_reviews;
mod reloads;
mod reviews;
mod token_webhook;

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
        ("/userValidationRules/0/expression", json!("user.groups != 'system:masters'"), "no matching overload"),
        ("/userValidationRules/0/expression", json!("user.extra['example.com/a'] != 'guest'"), "no matching overload"),
    ] {
        let mut config = issuer("https://a", "");
        *config.pointer_mut(place).unwrap() = value;
        assert!(load(Settings { oidc: Some(config), ..Settings::default() }).err().unwrap().contains(error), "{error}");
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
async fn an_empty_ca_file_does_not_select_the_cas_of_the_machine() {
    let (folder, server) = (TempDir::new().unwrap(), Server::start(|_, _| json!({})).await);
    let settings = Settings { authorization_webhook: kubeconfig(&folder, &server, "/"), ..Settings::default() };
    std::fs::write(folder.path().join("ca.pem"), "").unwrap();
    let error = authorization::read(&settings, &mut Files::default()).unwrap_err();
    assert!(error.contains("ca.pem is empty"), "{error}");
}
