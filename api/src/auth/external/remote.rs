//! A webhook that a kubeconfig describes.

use super::Files;
use crate::outbound::credentials::{Credentials, file_or_data};
use crate::outbound::{Client, Error};
use ::http::Request;
use api_machinery::value::{items_at, str_or_empty};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// A larger response rejects the token or denies the request.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Remote {
    client: Client,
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
        let mut read = |file: &str| files.read(&path.with_file_name(file));
        let client = Client::of(&json!({
            "url": cluster["server"],
            "caBundle": STANDARD.encode(file_or_data(cluster, "certificate-authority", &mut read)?),
            "insecureSkipTLSVerify": cluster["insecure-skip-tls-verify"],
        }));
        Ok(Self { client: client.with_credentials(&Credentials::of_user(user, &mut read)?) })
    }

    /// Posts a review and returns its status.
    pub(super) async fn review(&self, review: &str, timeout: Duration) -> Result<Value, Error> {
        let request = Request::post(self.client.path()).body(review.to_owned().into())?;
        let bytes = self.client.call(None, request, timeout, RESPONSE_BYTES_MAX).await?;
        let mut review: Value = serde_json::from_slice(&bytes).map_err(|error| Error::Body(error.into()))?;
        let status = review.get_mut("status").map(Value::take).filter(Value::is_object);
        status.ok_or_else(|| Error::Body("it has no status".into()))
    }
}
