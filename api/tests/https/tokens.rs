//! Tokens of service accounts.

use crate::configured;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};
use std::sync::Arc;
use store_client::MemoryStore;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";

#[tokio::test]
async fn a_lifetime_above_the_limit_is_shortened_with_a_warning() {
    let server = configured(Arc::new(MemoryStore::new()), |config| config.access.token_seconds_max = Some(7200)).await;
    let mut admin = server.admin().await;
    assert_eq!(admin.post(ACCOUNTS, json!({"metadata": {"name": "bot"}})).await.code, 201);
    let shortened = r#"299 - "requested expiration of 7201 seconds shortened to 7200 seconds""#;
    for (requested, granted, warning) in [(600, 600, None), (7200, 7200, None), (7201, 7200, Some(shortened))] {
        let reply =
            admin.post(&format!("{ACCOUNTS}/bot/token"), json!({"spec": {"expirationSeconds": requested}})).await;
        assert_eq!(reply.headers.get("warning").and_then(|text| text.to_str().ok()), warning);
        let issued = reply.json();
        assert_eq!(issued["spec"]["expirationSeconds"], granted);
        let payload = issued["status"]["token"].as_str().and_then(|token| token.split('.').nth(1)).expect("a token");
        let payload = BASE64_URL_SAFE_NO_PAD.decode(payload).expect("base64");
        let claims: Value = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!(claims["exp"], claims["iat"].as_i64().expect("a time") + granted);
    }
}

#[tokio::test]
async fn the_url_of_the_keys_can_be_configured() {
    let uri = "https://keys.example/jwks";
    let server = configured(Arc::new(MemoryStore::new()), |config| config.access.jwks_uri = Some(uri.into())).await;
    assert_eq!(server.admin().await.get("/.well-known/openid-configuration").await.json()["jwks_uri"], uri);
}
