//! Documents with which third parties verify service-account tokens: the public keys and the OpenID configuration.

use crate::auth::tokens::Tokens;
use crate::config::Config;
use crate::http::{Body, respond};
use ::http::header::{CACHE_CONTROL, HeaderValue};
use ::http::{Response, StatusCode};
use serde_json::{Value, json};
use std::net::SocketAddr;

/// Clients may cache the documents for an hour (kube-apiserver's value).
const CACHE: HeaderValue = HeaderValue::from_static("public, max-age=3600");

/// The response to `/openid/v1/jwks`.
pub fn keys(tokens: &Tokens) -> Response<Body> {
    let key = json!(tokens.key().jwk());
    // In the order of kube-apiserver's response.
    let fields = ["use", "kty", "kid", "crv", "alg", "x", "y", "n", "e"];
    let fields = fields.into_iter().filter_map(|name| Some((name, key.get(name)?.clone())));
    cached("application/jwk-set+json", format!("{{\"keys\":[{}]}}", ordered(fields)))
}

/// The URL of the keys. Unless it is configured, it is at the address of this server or, without one, at the issuer.
pub(crate) fn uri(config: &Config, address: Option<SocketAddr>) -> String {
    match (&config.access.jwks_uri, address.filter(|address| !address.ip().is_unspecified())) {
        (Some(uri), _) => uri.clone(),
        (None, Some(address)) => format!("https://{address}/openid/v1/jwks"),
        (None, None) => format!("{}/openid/v1/jwks", config.service_account_issuer.trim_end_matches('/')),
    }
}

/// The response to `/.well-known/openid-configuration`.
pub fn configuration(tokens: &Tokens, jwks_uri: &str) -> Response<Body> {
    let (_, algorithm) = tokens.key().decoding();
    // In the order of kube-apiserver's response.
    let fields = [
        ("issuer", json!(tokens.issuer())),
        ("jwks_uri", json!(jwks_uri)),
        ("response_types_supported", json!(["id_token"])),
        ("subject_types_supported", json!(["public"])),
        ("id_token_signing_alg_values_supported", json!([format!("{algorithm:?}")])),
    ];
    cached("application/json", ordered(fields.into_iter()))
}

/// A JSON object with its fields in the given order.
fn ordered(fields: impl Iterator<Item = (&'static str, Value)>) -> String {
    let fields: Vec<String> = fields.map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

fn cached(media_type: &'static str, text: String) -> Response<Body> {
    let mut response = respond::with_type(StatusCode::OK, HeaderValue::from_static(media_type), text.into());
    response.headers_mut().insert(CACHE_CONTROL, CACHE);
    response
}
