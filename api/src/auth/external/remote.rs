//! A webhook that a kubeconfig describes.

use super::Files;
use crate::outbound::Client;
use ::http::Request;
use ::http::header::{AUTHORIZATION, HeaderValue};
use api_machinery::value::{items_at, str_or_empty};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// A larger response is a failed call.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Remote {
    client: Client,
    authorization: Option<HeaderValue>,
}

impl Remote {
    pub(super) fn read(path: &Path, files: &mut Files) -> Result<Self, String> {
        let config = files.yaml(path)?;
        Self::new(&config, path, files).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn new(config: &Value, path: &Path, files: &mut Files) -> Result<Self, String> {
        let entry = |kind: &str, name: &Value| {
            let found = items_at(config, &[&format!("{kind}s")]).iter().find(|entry| entry["name"] == *name);
            found.map_or(&Value::Null, |entry| &entry[kind])
        };
        let context = entry("context", &config["current-context"]);
        let (cluster, user) = (entry("cluster", &context["cluster"]), entry("user", &context["user"]));
        if !str_or_empty(cluster, &["server"]).starts_with("https://") {
            return Err("the current context has no server with an https URL".to_owned());
        }
        if let Some(field) = ["exec", "auth-provider", "username"].iter().find(|field| !user[**field].is_null()) {
            return Err(format!("credentials by `{field}` are not supported"));
        }
        let mut data = |entry: &Value, field: &str| match str_or_empty(entry, &[field]) {
            "" => STANDARD
                .decode(str_or_empty(entry, &[&format!("{field}-data")]))
                .map_err(|error| format!("{field}-data: {error}")),
            file => files.read(&path.with_file_name(file)),
        };
        let mut client = Client::of(&json!({
            "url": cluster["server"],
            "caBundle": STANDARD.encode(data(cluster, "certificate-authority")?),
            "insecureSkipTLSVerify": cluster["insecure-skip-tls-verify"],
        }));
        let certificate = data(user, "client-certificate")?;
        if !certificate.is_empty() {
            client = client.with_identity(&certificate, &data(user, "client-key")?);
        }
        let token = user["token"].as_str().map_or_else(|| data(user, "tokenFile"), |token| Ok(token.into()))?;
        let mut header =
            HeaderValue::from_bytes(&[b"Bearer ", token.trim_ascii()].concat()).map_err(|_| "invalid token")?;
        header.set_sensitive(true);
        Ok(Self { client, authorization: (!token.is_empty()).then_some(header) })
    }

    /// Posts a review and returns its status.
    pub(super) async fn review(&self, review: &str, timeout: Duration) -> Result<Value, String> {
        let mut request =
            Request::post(self.client.path()).body(review.to_owned().into()).map_err(|error| error.to_string())?;
        request.headers_mut().extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        let bytes =
            self.client.call(None, request, timeout, RESPONSE_BYTES_MAX).await.map_err(|error| error.to_string())?;
        let mut review: Value = serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;
        review
            .get_mut("status")
            .map(Value::take)
            .filter(Value::is_object)
            .ok_or_else(|| "the response has no status".to_owned())
    }
}
