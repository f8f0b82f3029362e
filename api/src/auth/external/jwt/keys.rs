//! The public keys of an issuer, found by OpenID Connect discovery.
//!
//! One task fetches them, so clients can neither flood the issuer nor cancel a fetch. While the issuer is down, the last keys
//! stay in use.

use super::Token;
use crate::http::BoxError;
use crate::outbound::Client;
use ::http::Request;
use api_machinery::value::{items_at, str_or_empty};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

/// Only asymmetric ones: with HMAC, a public key would be the secret.
const ALGORITHMS: [&str; 8] = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384"];
/// Time between fetches while tokens with unknown keys arrive.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Time between fetches otherwise. A withdrawn key is trusted for at most this long.
const FETCH_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Time limit of a request to the issuer, and of the wait for new keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests that wait for new keys. Further ones with unknown keys are rejected at once.
const WAITING_MAX: usize = 64;
/// A larger response is a failed fetch.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Further keys of an issuer are ignored.
const KEYS_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct Keys {
    issuer: String,
    discovery_url: String,
    ca_bundle: String,
    /// With their ids. Receivers are notified after each fetch.
    known: watch::Sender<Vec<(String, DecodingKey)>>,
    is_wanted: Notify,
    waiting: Semaphore,
}

impl Keys {
    pub(super) fn new(issuer: String, discovery_url: String, ca_pem: &str) -> Self {
        let (known, waiting) = (watch::Sender::default(), Semaphore::new(WAITING_MAX));
        Self { issuer, discovery_url, ca_bundle: STANDARD.encode(ca_pem), known, is_wanted: Notify::new(), waiting }
    }

    pub(crate) fn has_same_source(&self, other: &Self) -> bool {
        self.discovery_url == other.discovery_url && self.ca_bundle == other.ca_bundle
    }

    /// Fetches the keys once. Fails if none is usable.
    pub(crate) async fn load(&self) -> Result<(), String> {
        let failed = |error| format!("failed to fetch the keys of the issuer {:?}: {error}", self.issuer);
        let keys = self.fetch().await.map_err(failed)?;
        if keys.is_empty() {
            return Err(failed("it has no RSA or EC key for signatures".into()));
        }
        self.known.send_replace(keys);
        Ok(())
    }

    /// Ends all present and future waits for a fetch.
    pub(crate) fn close(&self) {
        self.waiting.close();
        self.known.send_modify(|_| {});
    }

    /// Verifies the signature of a token.
    pub(super) async fn verify(&self, token: &Token<'_>) -> Result<(), &'static str> {
        let (name, id) = (token.header.alg.as_str(), token.header.kid.as_deref().unwrap_or_default());
        let is_supported = ALGORITHMS.contains(&name) && token.header.crit.is_none();
        let algorithm: Algorithm =
            name.parse().ok().filter(|_| is_supported).ok_or("oidc: unsupported signature algorithm")?;
        let fits = |key: &DecodingKey| {
            jsonwebtoken::crypto::verify(token.signature, token.signed.as_bytes(), key, algorithm).unwrap_or(false)
        };
        let is_signed = || self.known.borrow().iter().any(|(own, key)| (id.is_empty() || own == id) && fits(key));
        let mut fetches = self.known.subscribe();
        if is_signed() {
            return Ok(());
        }
        if let Ok(_waiting) = self.waiting.try_acquire() {
            self.is_wanted.notify_one();
            if timeout(FETCH_TIMEOUT, fetches.changed()).await.is_ok() && is_signed() {
                return Ok(());
            }
        }
        Err("oidc: failed to verify signature")
    }

    /// Keeps the keys up to date. Never returns.
    pub(crate) async fn follow(&self) {
        loop {
            let fetched = self.fetch().await;
            self.known.send_modify(|known| match fetched {
                Ok(keys) => *known = keys,
                Err(error) => {
                    tracing::warn!(issuer = self.issuer, %error, "failed to fetch the keys of an issuer; retrying")
                }
            });
            tokio::time::sleep(FETCH_INTERVAL_MIN).await;
            timeout(FETCH_INTERVAL_MAX, self.is_wanted.notified()).await.ok();
        }
    }

    async fn fetch(&self) -> Result<Vec<(String, DecodingKey)>, BoxError> {
        let discovery = self.get(&self.discovery_url).await?;
        if discovery["issuer"] != self.issuer {
            return Err(format!("the discovery document is that of the issuer {}", discovery["issuer"]).into());
        }
        let set = self.get(str_or_empty(&discovery, &["jwks_uri"])).await?;
        Ok(items_at(&set, &["keys"]).iter().filter_map(read_key).take(KEYS_MAX).collect())
    }

    async fn get(&self, url: &str) -> Result<Value, BoxError> {
        let client = Client::of(&json!({"url": url, "caBundle": self.ca_bundle}));
        let request = Request::get(client.path()).body(Default::default())?;
        Ok(serde_json::from_slice(&client.call(None, request, FETCH_TIMEOUT, RESPONSE_BYTES_MAX).await?)?)
    }
}

fn read_key(jwk: &Value) -> Option<(String, DecodingKey)> {
    let text = |field| str_or_empty(jwk, &[field]);
    let key = match (text("kty"), text("use")) {
        ("RSA", "" | "sig") => {
            DecodingKey::from_rsa_raw_components(&read_integer(text("n"))?, &read_integer(text("e"))?)
        }
        ("EC", "" | "sig") => DecodingKey::from_ec_components(text("x"), text("y")).ok()?,
        _ => return None,
    };
    Some((text("kid").to_owned(), key))
}

/// Removes leading zeros. Some issuers send them (RFC 7518, section 6.3.1.1), and Go accepts that, but aws-lc-rs does not.
fn read_integer(encoded: &str) -> Option<Vec<u8>> {
    Some(URL_SAFE_NO_PAD.decode(encoded).ok()?.into_iter().skip_while(|byte| *byte == 0).collect())
}
