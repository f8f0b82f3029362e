//! A webhook that a kubeconfig describes.

use super::Files;
use crate::outbound::credentials::{Credentials, file_or_data};
use crate::outbound::{Client, Error};
use ::http::Request;
use api_machinery::value::{items_at, str_or_empty};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::Finisher;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// A larger response rejects the token or denies the request.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Remote {
    client: Arc<Client>,
    finisher: Finisher,
    responses: Arc<AtomicU64>,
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
        let client = Arc::new(client.with_credentials(&Credentials::of_user(user, &mut read)?));
        Ok(Self { client, finisher: Finisher::default(), responses: Arc::default() })
    }

    /// Number of successful reviews. It includes cancelled ones, so that a client cannot make the webhook appear to hang.
    pub(super) fn responses(&self) -> u64 {
        self.responses.load(Relaxed)
    }

    /// Posts a review and returns its status. If the caller is cancelled, the [`Finisher`] keeps the call and its `turn`.
    pub(super) async fn review(
        &self,
        review: &str,
        timeout: Duration,
        turn: Arc<OwnedSemaphorePermit>,
    ) -> Result<Value, Error> {
        let request = Request::post(self.client.path()).body(review.to_owned().into())?;
        let (client, responses) = (Arc::clone(&self.client), Arc::clone(&self.responses));
        let call = async move {
            let _turn = turn;
            let bytes = client.call(None, request, timeout, RESPONSE_BYTES_MAX).await?;
            let mut review: Value = serde_json::from_slice(&bytes).map_err(|error| Error::Body(error.into()))?;
            let status = review.get_mut("status").map(Value::take).filter(Value::is_object);
            let status = status.ok_or_else(|| Error::Body("it has no status".into()))?;
            responses.fetch_add(1, Relaxed);
            Ok(status)
        };
        self.finisher.run(call).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::testing::Server;
    use futures::FutureExt;
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn a_cancelled_review_keeps_its_turn_until_the_webhook_has_responded() {
        let server = Server::start(|_, _| json!({"status": {}})).await;
        let remote = Remote {
            client: Arc::new(Client::of(&server.config("/"))),
            finisher: Finisher::default(),
            responses: Arc::default(),
        };
        let turns = Arc::new(Semaphore::new(1));
        let turn = Arc::new(Arc::clone(&turns).try_acquire_owned().unwrap());
        assert!(remote.review("{}", Duration::from_secs(600), turn).now_or_never().is_none());
        let _next = turns.acquire().await;
        assert_eq!((server.take().len(), remote.responses()), (1, 1));
    }
}
