//! Changes of the AuthenticationConfiguration.

use super::*;
use futures::FutureExt;

/// An issuer that is configured, but whose keys are not fetched yet.
struct Setup {
    server: Server,
    document: Arc<Mutex<Value>>,
    folder: TempDir,
    config: Value,
    external: External,
    token: String,
}

impl Setup {
    async fn new() -> Self {
        Self::with_key(key()).await
    }

    async fn with_key(key: SigningKey) -> Self {
        let (document, folder) = (Arc::new(Mutex::new(Value::Null)), TempDir::new().unwrap());
        let served = Arc::clone(&document);
        let server = Server::start(move |_, _| served.lock().clone()).await;
        let url = server.url("");
        *document.lock() = json!({"issuer": url, "jwks_uri": server.url("/keys"), "keys": [key.jwk()]});
        let config = issuer(&url, &server.ca_pem);
        let authentication_config = write(&folder, "AuthenticationConfiguration", json!({"jwt": [config]}));
        let external = load(Settings { authentication_config, ..Settings::default() }).unwrap();
        let claims = json!({"iss": url, "aud": "cluster", "exp": 1u64 << 40, "email": "a", "tenant": "t", "roles": ""});
        Self { server, document, folder, config, external, token: key.sign(&claims).unwrap() }
    }

    async fn reload_with(&self, field: &str, value: Value) -> bool {
        let mut config = self.config.clone();
        config["issuer"][field] = value;
        write(&self.folder, "AuthenticationConfiguration", json!({"jwt": [config]}));
        self.external.reload_authentication().await.is_ok()
    }

    async fn accepts(&self) -> bool {
        self.external.tokens.verify(&self.token, &[]).await.is_ok()
    }

    async fn while_fetching(&self, request: impl Future<Output = bool>) -> bool {
        let authentication = self.external.tokens.external();
        tokio::select! {
            never = authentication.follow_keys() => match never {},
            is_accepted = request => is_accepted,
        }
    }
}

#[tokio::test]
async fn a_reload_needs_the_keys_of_changed_issuers_only() {
    let (setup, other) = (Setup::new().await, Setup::new().await.server);
    assert!(setup.while_fetching(setup.accepts()).await);
    for (field, value) in [
        ("certificateAuthority", other.ca_pem.clone()),
        ("discoveryURL", setup.server.url("/fail")),
        ("url", setup.server.url("/misspelled")),
    ] {
        assert!(!setup.reload_with(field, json!(value)).await, "{field}");
        assert!(setup.accepts().await, "{field}");
    }
    *setup.document.lock() = json!("unready");
    assert!(setup.reload_with("audiences", json!(["other"])).await);
    assert!(!setup.accepts().await);
}

#[tokio::test]
async fn a_reload_does_not_change_to_a_source_without_usable_keys() {
    let setup = Setup::new().await;
    assert!(setup.while_fetching(setup.accepts()).await);
    setup.document.lock()["keys"] = json!([{"kty": "OKP"}]);
    assert!(!setup.reload_with("discoveryURL", json!(setup.server.url("/moved"))).await);
    assert!(setup.accepts().await);
}

#[tokio::test]
async fn the_modulus_of_an_rsa_key_may_begin_with_a_zero() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let setup = Setup::with_key(SigningKey::from_pem(pair.serialize_pem().as_bytes()).unwrap()).await;
    let modulus = URL_SAFE_NO_PAD.decode(setup.document.lock()["keys"][0]["n"].as_str().unwrap()).unwrap();
    setup.document.lock()["keys"][0]["n"] = URL_SAFE_NO_PAD.encode([&[0], &modulus[..]].concat()).into();
    assert!(setup.while_fetching(setup.accepts()).await);
}

#[tokio::test]
async fn a_request_that_waits_for_keys_gets_them_after_a_reload() {
    let setup = Setup::new().await;
    let mut waiting = Box::pin(setup.accepts());
    assert!(futures::poll!(&mut waiting).is_pending());
    assert!(setup.reload_with("audienceMatchPolicy", json!("MatchAny")).await);
    assert!(setup.while_fetching(waiting).await);
}

#[tokio::test]
async fn a_request_does_not_wait_for_keys_from_a_replaced_source() {
    let setup = Setup::new().await;
    let mut waiting = Box::pin(tokio::task::unconstrained(setup.accepts()));
    assert!(futures::poll!(&mut waiting).is_pending());
    assert!(setup.reload_with("discoveryURL", json!(setup.server.url("/moved"))).await);
    assert_eq!(waiting.now_or_never(), Some(false));
    assert_eq!(setup.accepts().now_or_never(), Some(true));
}

/// A kubeconfig can be used without its `tokenFile`.
#[tokio::test(start_paused = true)]
async fn a_missing_file_counts_as_changed_when_it_appears() {
    let (folder, mut files) = (TempDir::new().unwrap(), Files::default());
    let path = folder.path().join("token");
    files.read(&path).unwrap_err();
    assert!(tokio::time::timeout(3 * RELOAD_INTERVAL, files.changed()).await.is_err());
    std::fs::write(&path, "new").unwrap();
    assert!(tokio::time::timeout(3 * RELOAD_INTERVAL, files.changed()).await.is_ok());
}
