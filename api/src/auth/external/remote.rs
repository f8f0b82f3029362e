//! A webhook that a kubeconfig describes.

use super::Files;
use crate::outbound::credentials::{Credentials, file_or_data};
use crate::outbound::{CALLS_MAX, Client, Error};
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
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// A larger response rejects the token or denies the request.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Pauses between the attempts of a call; about those of kube-apiserver.
const RETRY_PAUSES_MILLISECONDS: [u64; 4] = [500, 750, 1125, 1700];

#[derive(Debug)]
pub(super) struct Remote {
    client: Arc<Client>,
    /// The limit of `client`. Calls wait here instead, so that the finisher gets only those that were sent.
    calls: Arc<Semaphore>,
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
        let authorities = file_or_data(cluster, "certificate-authority", &mut read)?;
        if !authorities.is_empty() && cluster["insecure-skip-tls-verify"] == true {
            return Err("insecure-skip-tls-verify cannot be combined with a certificate authority".to_owned());
        }
        if !str_or_empty(cluster, &["proxy-url"]).is_empty() {
            return Err("proxy-url is not supported".to_owned());
        }
        let client = Client::of(&json!({
            "url": cluster["server"],
            "caBundle": STANDARD.encode(authorities),
            "insecureSkipTLSVerify": cluster["insecure-skip-tls-verify"],
        }));
        let client = client.with_server_name(cluster["tls-server-name"].as_str().filter(|name| !name.is_empty()));
        let client = client.with_credentials(&Credentials::of_user(user, &mut read)?);
        // Otherwise a reload would replace a working client by one whose calls all fail.
        client.tls().map_err(|error| error.to_string())?;
        Ok(Self::of(client))
    }

    fn of(client: Client) -> Self {
        let calls = Arc::new(Semaphore::new(CALLS_MAX));
        Self { client: Arc::new(client), calls, finisher: Finisher::default(), responses: Arc::default() }
    }

    /// Takes all slots for calls.
    #[cfg(test)]
    pub(super) fn occupy(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.calls).try_acquire_many_owned(CALLS_MAX.try_into().unwrap()).unwrap()
    }

    /// Number of successful reviews. It includes cancelled ones, so that a client cannot make the webhook appear to hang.
    pub(super) fn responses(&self) -> u64 {
        self.responses.load(Relaxed)
    }

    /// Posts a review and returns its status. If the caller is cancelled, the [`Finisher`] keeps a call that has
    /// begun, and its `turn`.
    pub(super) async fn review(
        &self,
        review: &str,
        timeout: Duration,
        turn: Arc<OwnedSemaphorePermit>,
    ) -> Result<Value, Error> {
        let deadline = Instant::now() + timeout;
        let must_wait = self.calls.available_permits() == 0;
        // The other half is left for the webhook. Otherwise all calls of a long queue would be sent too late, and time out.
        let permit = tokio::time::timeout(timeout / 2, Arc::clone(&self.calls).acquire_owned()).await;
        let permit = permit.map_err(|_| Error::Busy)?;
        let request = Request::post(self.client.path()).body(review.to_owned().into())?;
        let (client, responses) = (Arc::clone(&self.client), Arc::clone(&self.responses));
        let call = async move {
            let _held = (turn, permit);
            let bytes = client.call(None, request, deadline - Instant::now(), RESPONSE_BYTES_MAX).await?;
            let mut review: Value = serde_json::from_slice(&bytes).map_err(|error| Error::Body(error.into()))?;
            let status = review.get_mut("status").map(Value::take).filter(Value::is_object);
            let status = status.ok_or_else(|| Error::Body("it has no status".into()))?;
            responses.fetch_add(1, Relaxed);
            Ok(status)
        };
        self.finisher.run(call).await.map_err(|error| match error {
            // The wait for a slot used part of the timeout, so the webhook may be healthy.
            Error::Timeout if must_wait => Error::Busy,
            error => error,
        })
    }
}

/// Time for the pauses of [`with_retries`].
pub(super) fn retry_time() -> Duration {
    Duration::from_millis(RETRY_PAUSES_MILLISECONDS.iter().sum())
}

/// Repeats a call after a transient failure, within the timeout. Each attempt gets the remaining time.
pub(super) async fn with_retries<T, F: Future<Output = Result<T, Error>>>(
    timeout: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Result<T, Error> {
    let deadline = Instant::now() + timeout;
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let mut pauses = RETRY_PAUSES_MILLISECONDS.into_iter().map(Duration::from_millis);
    loop {
        match (attempt(remaining()).await, pauses.next()) {
            (Err(error), Some(pause)) if error.is_transient() && pause < remaining() => tokio::time::sleep(pause).await,
            (outcome, _) => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::testing::Server;
    use futures::FutureExt;

    /// The webhook of a kubeconfig that trusts `server`, with further fields of the cluster. The file `blank` has only a newline.
    fn remote(server: &Server, fields: Value, user: Value) -> Result<Remote, String> {
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in [("ca", &*server.ca_pem), ("blank", "\n"), ("truncated", &server.ca_pem[..100])] {
            std::fs::write(folder.path().join(name), content).unwrap();
        }
        let mut cluster = json!({"server": server.url("/"), "certificate-authority": "ca"});
        cluster.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let config = json!({"current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": user}]});
        Remote::new(&config, &folder.path().join("config"), &mut Files::default())
    }

    #[tokio::test]
    async fn unusable_settings_are_rejected_before_the_first_call() {
        let server = Server::start(|_, _| json!({})).await;
        let other_key =
            STANDARD.encode(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem());
        let cases = [
            (json!({"certificate-authority": "blank"}), json!({})),
            (json!({"certificate-authority": "truncated"}), json!({})),
            (json!({"insecure-skip-tls-verify": true}), json!({})),
            (json!({"proxy-url": "http://proxy"}), json!({})),
            (json!({"tls-server-name": "a b"}), json!({})),
            (json!({}), json!({"tokenFile": "blank"})),
            (json!({}), json!({"client-certificate": "ca", "client-key": "truncated"})),
            (json!({}), json!({"client-certificate": "ca", "client-key-data": other_key})),
        ];
        let accepted = cases.iter().filter(|(cluster, user)| remote(&server, cluster.clone(), user.clone()).is_ok());
        assert_eq!(accepted.collect::<Vec<_>>(), Vec::<&(Value, Value)>::new());
    }

    #[tokio::test]
    async fn the_certificate_must_have_the_tls_server_name() {
        let server = Server::start(|_, _| json!({"status": {}})).await;
        for (name, is_valid) in [("hook.default.svc", true), ("other.default.svc", false)] {
            let remote = remote(&server, json!({"tls-server-name": name}), json!({})).unwrap();
            let turn = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
            assert_eq!(remote.review("{}", Duration::from_secs(600), turn).await.is_ok(), is_valid, "{name}");
        }
    }

    #[tokio::test]
    async fn a_cancelled_review_keeps_its_turn_until_the_webhook_has_responded() {
        let server = Server::start(|_, _| json!({"status": {}})).await;
        let remote = Remote::of(Client::of(&server.config("/")));
        let turns = Arc::new(Semaphore::new(1));
        let turn = Arc::new(Arc::clone(&turns).try_acquire_owned().unwrap());
        assert!(remote.review("{}", Duration::from_secs(600), turn).now_or_never().is_none());
        let _next = turns.acquire().await;
        assert_eq!((server.take().len(), remote.responses()), (1, 1));
    }

    #[tokio::test]
    async fn a_review_that_is_cancelled_in_the_queue_is_not_sent() {
        const REVIEWS: usize = 3 * CALLS_MAX;
        let server = Server::start(|_, _| json!({"status": {}})).await;
        let (remote, turns) = (Remote::of(Client::of(&server.config("/"))), Arc::new(Semaphore::new(REVIEWS)));
        for _ in 0..REVIEWS {
            let turn = Arc::new(Arc::clone(&turns).try_acquire_owned().unwrap());
            let review = tokio::task::unconstrained(remote.review("{}", Duration::from_secs(600), turn));
            assert!(review.now_or_never().is_none());
        }
        assert_eq!(REVIEWS - turns.available_permits(), CALLS_MAX);
    }

    #[tokio::test]
    async fn a_call_that_times_out_after_a_wait_does_not_blame_the_webhook() {
        let server = Server::start(|_, _| json!("hang")).await;
        let remote = Remote::of(Client::of(&server.config("/")));
        tokio::time::pause();
        for must_wait in [false, true] {
            let slots = must_wait.then(|| remote.occupy());
            let turn = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
            let mut review = Box::pin(remote.review("{}", Duration::from_secs(3), turn));
            assert!(futures::poll!(&mut review).is_pending());
            drop(slots);
            assert_eq!(matches!(review.await, Err(Error::Busy)), must_wait);
        }
    }
}
