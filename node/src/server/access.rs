//! Authenticates and authorizes requests as the kubelet does in its mode `Webhook`: tokens by a TokenReview, and access to a
//! subresource of this Node by a SubjectAccessReview.

use super::Caller;
use api_machinery::machines::KUBELET_CLIENTS;
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use daemon::Finisher;
use kube::Client;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The group that has access to everything. It needs no review, so it has access while the API server is down.
const ADMINISTRATORS: &str = "system:masters";
/// Time for which a positive result is kept (kubelet: 2 minutes for tokens, 5 for access).
const ACCEPTED_TTL: Duration = Duration::from_secs(120);
/// Time for which a negative result is kept (kubelet: 30 s). Results with an error, such as most rejected tokens, are not kept.
const REJECTED_TTL: Duration = Duration::from_secs(10);
/// Results that are kept of each kind of review. When full, negative and expired ones are dropped.
const RESULTS_MAX: usize = 1024;
/// Concurrent reviews of each kind; further ones wait. Each client address has one at a time, because a stranger can send
/// tokens whose review takes a second.
const REVIEWS_MAX: usize = 4;
/// Concurrent reviews per IPv6 /64, in which a stranger has any number of addresses.
const NETWORK_REVIEWS_MAX: usize = REVIEWS_MAX / 2;
/// Time limit of a review, including the wait. A cancelled one continues for at most this time after it was sent.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(8);
/// Longer tokens are rejected without a review.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

type Failure = (StatusCode, String);

/// The subject of a client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    pub name: String,
    pub uid: Option<String>,
    pub groups: Vec<String>,
    /// Names the certificate by its hash, as the API server does.
    pub credential_id: String,
}

impl Subject {
    /// True if the client has full access to this node. API servers have it, so that reviews for other clients cannot delay them.
    pub(super) fn is_administrator(&self, restrictions: Restrictions) -> bool {
        let is_in = |wanted: &str| self.groups.iter().any(|group| group == wanted);
        is_in(ADMINISTRATORS) || (is_in(KUBELET_CLIENTS) && !restrictions.reviews_kubelet_clients)
    }
}

/// Parts of the server that are disabled, mostly by the KubeletConfiguration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Restrictions {
    /// `authentication.webhook.enabled: false`.
    pub rejects_tokens: bool,
    /// `enableDebuggingHandlers: false`. It also applies to administrators.
    pub rejects_debugging: bool,
    /// True if [`KUBELET_CLIENTS`] need reviews, too. kube-apiserver accepts signing requests for that group, so it proves no
    /// privilege there.
    pub reviews_kubelet_clients: bool,
}

pub(super) struct Access {
    restrictions: Restrictions,
    node_name: String,
    tokens: Reviews,
    subjects: Reviews,
}

/// The middleware before all routes.
pub(super) async fn guard(
    State(access): State<Arc<Access>>,
    Extension(caller): Extension<Arc<Caller>>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let (mut head, body) = request.into_parts();
    access.check(caller.subject.get(), &head).await?;
    caller.is_allowed.store(true, Ordering::Relaxed);
    head.headers.remove(header::AUTHORIZATION);
    Ok(next.run(Request::from_parts(head, body)).await)
}

impl Access {
    pub(super) fn new(client: &Client, node_name: &str, restrictions: Restrictions) -> Self {
        let reviews = |path, verdict| Reviews {
            client: client.clone(),
            path,
            verdict,
            running: Arc::new(Semaphore::new(REVIEWS_MAX)),
            finisher: Finisher::default(),
            by_address: Queues::default(),
            by_network: Queues::default(),
            results: Mutex::default(),
        };
        Self {
            restrictions,
            node_name: node_name.to_owned(),
            tokens: reviews("/apis/authentication.k8s.io/v1/tokenreviews", "authenticated"),
            subjects: reviews("/apis/authorization.k8s.io/v1/subjectaccessreviews", "allowed"),
        }
    }

    async fn check(&self, subject: Option<&Subject>, head: &Parts) -> Result<(), Failure> {
        self.authorize(subject, head).await?;
        let endpoint = head.uri.path().split('/').nth(1).unwrap_or_default();
        if self.restrictions.rejects_debugging
            && matches!(endpoint, "exec" | "attach" | "portForward" | "containerLogs")
        {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "Debug endpoints are disabled.\n".to_owned()));
        }
        Ok(())
    }

    async fn authorize(&self, subject: Option<&Subject>, head: &Parts) -> Result<(), Failure> {
        let user = match subject {
            Some(subject) if subject.is_administrator(self.restrictions) => return Ok(()),
            Some(subject) => json!({"username": subject.name, "uid": subject.uid, "groups": subject.groups,
                "extra": {"authentication.kubernetes.io/credential-id": [subject.credential_id]}}),
            None => {
                self.user_of_token(head).await.ok_or_else(|| (StatusCode::UNAUTHORIZED, "Unauthorized".to_owned()))?
            }
        };
        let (verb, subresources) = attributes(&head.method, head.uri.path());
        let name = user["username"].as_str().unwrap_or_default();
        let about = format!("(user={name}, verb={verb}, resource=nodes, subresource(s)=[{}])", subresources.join(" "));
        for subresource in subresources {
            let spec = json!({"user": name, "uid": user["uid"], "groups": user["groups"], "extra": user["extra"],
                "resourceAttributes": {"verb": verb, "version": "v1", "resource": "nodes", "subresource": subresource,
                    "name": self.node_name}});
            match self.subjects.ask(client_address(head), &spec).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                Err(Unavailable) => {
                    return Err((StatusCode::INTERNAL_SERVER_ERROR, format!("Authorization error {about}")));
                }
            }
        }
        Err((StatusCode::FORBIDDEN, format!("Forbidden {about}")))
    }

    /// Also `None` if the review fails: the kubelet then responds with 401, too.
    async fn user_of_token(&self, head: &Parts) -> Option<Value> {
        let (scheme, token) = head.headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if self.restrictions.rejects_tokens || !scheme.eq_ignore_ascii_case("bearer") || token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        self.tokens.ask(client_address(head), &json!({"token": token})).await.ok()??.get("user").cloned()
    }
}

fn client_address(head: &Parts) -> Option<IpAddr> {
    head.extensions.get::<Arc<Caller>>()?.address
}

/// The verb of a request, and the subresources of which one must be allowed.
fn attributes(method: &Method, path: &str) -> (&'static str, &'static [&'static str]) {
    let verb = match *method {
        Method::GET => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    };
    match path.split('/').nth(1).unwrap_or_default() {
        // The kubelet accepts `get` for a WebSocket, which lets monitoring agents run commands in all containers.
        "exec" | "attach" | "portForward" => ("create", &["proxy"]),
        "stats" => (verb, &["stats"]),
        "metrics" => (verb, &["metrics"]),
        "logs" => (verb, &["log"]),
        "pods" | "runningpods" => (verb, &["pods", "proxy"]),
        "healthz" => (verb, &["healthz", "proxy"]),
        "configz" => (verb, &["configz", "proxy"]),
        _ => (verb, &["proxy"]),
    }
}

/// The API server did not perform a review.
struct Unavailable;

/// Reviews of one kind, with their recent results.
struct Reviews {
    client: Client,
    path: &'static str,
    /// The field of the status that is true in a positive result.
    verdict: &'static str,
    running: Arc<Semaphore>,
    /// The API server completes a review even if its client disconnects.
    finisher: Finisher,
    /// The pods of a node share an IPv6 network, so its addresses take turns, too.
    by_address: Queues<1>,
    by_network: Queues<NETWORK_REVIEWS_MAX>,
    /// By the hash of the request.
    results: Mutex<HashMap<[u8; 32], Outcome>>,
}

/// A semaphore per client. The limit of connections bounds their number.
#[derive(Default)]
struct Queues<const PERMITS: usize>(Mutex<HashMap<Option<IpAddr>, Arc<Semaphore>>>);

impl<const PERMITS: usize> Queues<PERMITS> {
    fn of(&self, client: Option<IpAddr>) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        Arc::clone(queues.entry(client).or_insert_with(|| Arc::new(Semaphore::new(PERMITS))))
    }
}

struct Outcome {
    accepted: Option<Value>,
    expires: Instant,
}

impl Reviews {
    /// The status of the review if it is positive.
    async fn ask(&self, address: Option<IpAddr>, spec: &Value) -> Result<Option<Value>, Unavailable> {
        let body = json!({"spec": spec}).to_string().into_bytes();
        let key: [u8; 32] = Sha256::digest(&body).into();
        if let Some(known) = self.results.lock().get(&key).filter(|known| known.expires > Instant::now()) {
            return Ok(known.accepted.clone());
        }
        let review = tokio::time::timeout(REVIEW_TIMEOUT, self.post(address, body)).await.map_err(|_| Unavailable)?;
        let review = review.map_err(|error| {
            tracing::debug!(%error, path = self.path, "failed to review a request");
            Unavailable
        })?;
        let accepted = review.get("status").filter(|status| status[self.verdict] == true).cloned();
        // `status.error` can mean that kube-apiserver failed to check the token. The kubelet keeps no such result either.
        if accepted.is_none() && review["status"]["error"].is_string() {
            return Ok(None);
        }
        let (now, mut results) = (Instant::now(), self.results.lock());
        if results.len() >= RESULTS_MAX {
            results.retain(|_, known| known.accepted.is_some() && known.expires > now);
        }
        if results.len() < RESULTS_MAX {
            let expires = now + if accepted.is_some() { ACCEPTED_TTL } else { REJECTED_TTL };
            results.insert(key, Outcome { accepted: accepted.clone(), expires });
        }
        Ok(accepted)
    }

    async fn post(&self, address: Option<IpAddr>, body: Vec<u8>) -> kube::Result<Value> {
        let of_address = self.by_address.of(address).acquire_owned().await;
        let of_network = self.by_network.of(address.map(daemon::addresses::network)).acquire_owned().await;
        let running = Arc::clone(&self.running).acquire_owned().await;
        let request = Request::post(self.path).header(header::CONTENT_TYPE, "application/json").body(body);
        let (client, request) = (self.client.clone(), request.map_err(kube::Error::HttpError)?);
        let call = async move {
            let _permits = (of_address, of_network, running);
            tokio::time::timeout(REVIEW_TIMEOUT, client.request(request)).await
        };
        self.finisher.run(call).await.map_err(|elapsed| kube::Error::Service(elapsed.into()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    /// An API server that knows the token `good` of the user `monitor`, which may get `nodes/proxy` of the node `n`.
    fn api_server(reviews: Arc<AtomicUsize>) -> Client {
        let respond = move |request: Request<kube::client::Body>| {
            reviews.fetch_add(1, Ordering::Relaxed);
            async move {
                let review: Value = serde_json::from_slice(&request.into_body().collect_bytes().await?).unwrap();
                let spec = &review["spec"];
                let granted =
                    json!({"verb": "get", "version": "v1", "resource": "nodes", "subresource": "proxy", "name": "n"});
                let review = json!({"status": {"authenticated": spec["token"] == "good", "user": {"username": "monitor"},
                    "allowed": spec["user"] == "monitor" && spec["resourceAttributes"] == granted}});
                Ok::<_, kube::Error>(Response::new(review.to_string()))
            }
        };
        Client::new(tower::service_fn(respond), "default")
    }

    #[tokio::test(start_paused = true)]
    async fn the_configuration_can_disable_tokens_and_debugging() {
        let ask = async |config: &str, subject: Option<&Subject>, path: &str| {
            let restrictions = crate::testing::kubelet_config(config).unwrap().restrictions;
            let access = Access::new(&api_server(Arc::default()), "n", restrictions);
            let request = Request::get(path).header(header::AUTHORIZATION, "Bearer good").body(()).unwrap();
            let outcome = access.check(subject, &request.into_parts().0).await;
            outcome.map_or_else(|(code, _)| code.as_u16(), |()| 200)
        };
        let admin = Subject { name: "admin".into(), groups: vec![ADMINISTRATORS.into()], ..Subject::default() };
        let (no_tokens, no_debugging) =
            ("authentication: {webhook: {enabled: false}}", "enableDebuggingHandlers: false");
        assert_eq!(ask(no_tokens, None, "/pods").await, 401);
        assert_eq!(ask(no_debugging, None, "/pods").await, 200);
        for path in ["/exec/a/b/c", "/attach/a/b/c", "/portForward/a/b", "/containerLogs/a/b/c"] {
            assert_eq!(ask(no_tokens, Some(&admin), path).await, 200);
            assert_eq!(ask(no_debugging, Some(&admin), path).await, 405);
        }
    }

    // proves: KL-15
    #[tokio::test(start_paused = true)]
    async fn the_api_server_decides_and_its_results_are_kept_for_a_while() {
        let reviews = Arc::new(AtomicUsize::new(0));
        let access = Access::new(&api_server(Arc::clone(&reviews)), "n", Restrictions::default());
        let ask = async |subject: Option<(&str, &str)>, token: &str, path: &str| {
            let subject = subject.map(|(name, group)| Subject {
                name: name.into(),
                groups: vec![group.into()],
                ..Subject::default()
            });
            let request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {token}")).body(()).unwrap();
            let outcome = access.check(subject.as_ref(), &request.into_parts().0).await;
            (outcome.map_or_else(|(code, _)| code.as_u16(), |()| 200), reviews.swap(0, Ordering::Relaxed))
        };
        assert_eq!(ask(None, "bad", "/pods").await, (401, 1));
        assert_eq!(ask(None, "good", "/pods").await, (200, 3));
        assert_eq!(ask(None, "good", "/pods").await, (200, 0));
        assert_eq!(ask(None, "good", "/stats/summary").await, (403, 1));
        assert_eq!(ask(None, "good", "/exec/a/b/c").await, (403, 1));
        assert_eq!(ask(Some(("monitor", "any")), "", "/containerLogs/a/b/c").await, (200, 1));
        assert_eq!(ask(Some(("other", "any")), "good", "/containerLogs/a/b/c").await, (403, 1));
        assert_eq!(ask(Some(("admin", ADMINISTRATORS)), "", "/exec/a/b/c").await, (200, 0));
        assert_eq!(ask(Some(("server", "system:raftsman:kubelet-clients")), "", "/exec/a/b/c").await, (200, 0));
        tokio::time::advance(ACCEPTED_TTL).await;
        assert_eq!(ask(None, "good", "/pods").await, (200, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn guessed_tokens_do_not_keep_out_a_client_at_another_address() {
        let access = Access::new(&api_server(Arc::default()), "n", Restrictions::default());
        let head = |host: u8, token: &str| {
            let caller = Arc::new(Caller { address: Some([192, 0, 2, host].into()), ..Caller::default() });
            let request = Request::get("/pods").header(header::AUTHORIZATION, format!("Bearer {token}"));
            request.extension(caller).body(()).unwrap().into_parts().0
        };
        let (guessed, valid) = (head(1, "bad"), head(2, "good"));
        // They are polled only once, so their reviews do not end.
        let mut guesses: Vec<_> = (0..2 * REVIEWS_MAX).map(|_| Box::pin(access.check(None, &guessed))).collect();
        for guess in &mut guesses {
            assert!(futures::FutureExt::now_or_never(guess).is_none());
        }
        assert_eq!(access.check(None, &valid).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn guessed_tokens_from_one_ipv6_network_do_not_keep_out_other_clients() {
        let access = Access::new(&api_server(Arc::default()), "n", Restrictions::default());
        let address = |network: u16, host: u16| Some(IpAddr::from([0xfd00, network, 0, 0, 0, 0, 0, host]));
        let (guessed, valid) = (json!({"token": "bad"}), json!({"token": "good"}));
        // They are polled only once, so their reviews do not end.
        let mut guesses: Vec<_> = (0..64).map(|host| Box::pin(access.tokens.ask(address(1, host), &guessed))).collect();
        for guess in &mut guesses {
            assert!(futures::FutureExt::now_or_never(guess).is_none());
        }
        assert!(access.tokens.ask(address(2, 1), &valid).await.is_ok_and(|status| status.is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_group_of_kubelet_clients_has_no_privilege_in_another_cluster() {
        let restrictions = Restrictions { reviews_kubelet_clients: true, ..Restrictions::default() };
        let access = Access::new(&api_server(Arc::default()), "n", restrictions);
        let head = Request::post("/exec/a/b/c").body(()).unwrap().into_parts().0;
        for (group, is_allowed) in [(KUBELET_CLIENTS, false), (ADMINISTRATORS, true)] {
            let subject = Subject { groups: vec![group.into()], ..Subject::default() };
            assert_eq!(access.check(Some(&subject), &head).await.is_ok(), is_allowed, "{group}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_cannot_start_more_reviews_by_disconnecting() {
        let reviews = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&reviews);
        let never_responds = tower::service_fn(move |_: Request<kube::client::Body>| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<kube::Result<Response<String>>>()
        });
        let access = Access::new(&Client::new(never_responds, "default"), "n", Restrictions::default());
        for expected in [1, 2] {
            for _ in 0..10 {
                assert!(
                    tokio::time::timeout(Duration::from_millis(3), access.tokens.ask(None, &json!({}))).await.is_err()
                );
            }
            assert_eq!(reviews.load(Ordering::Relaxed), expected);
            tokio::time::sleep(REVIEW_TIMEOUT).await;
        }
    }

    #[tokio::test]
    async fn an_access_review_has_the_uid_and_fingerprint_of_a_certificate() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::new(["node".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), "u1");
        let leaf = params.self_signed(&key).unwrap();
        let certificates = crate::options::Certificates {
            certificate_pem: leaf.pem().into_bytes(),
            key_pem: key.serialize_pem().into_bytes(),
            client_ca_pem: leaf.pem().into_bytes(),
        };
        let source = crate::options::CertificateSource::new(move || Ok(certificates.clone()));
        let acceptor = crate::server::tls::Reloading::new(source).unwrap().acceptor();
        let subject = acceptor.subject(std::slice::from_ref(leaf.der())).unwrap();

        let seen = Arc::new(Mutex::new(Value::Null));
        let record = Arc::clone(&seen);
        let respond = move |request: Request<kube::client::Body>| {
            let record = Arc::clone(&record);
            async move {
                let body = request.into_body().collect_bytes().await?;
                *record.lock() = serde_json::from_slice(&body).unwrap();
                Ok::<_, kube::Error>(Response::new("{}".to_owned()))
            }
        };
        let access = Access::new(&Client::new(tower::service_fn(respond), "default"), "n", Restrictions::default());
        let head = Request::get("/metrics").body(()).unwrap().into_parts().0;
        assert_eq!(access.check(Some(&subject), &head).await.unwrap_err().0, StatusCode::FORBIDDEN);

        let spec = seen.lock()["spec"].take();
        let hash = hex::encode(Sha256::digest(leaf.der()));
        assert_eq!(spec["uid"], "u1");
        assert_eq!(spec["extra"]["authentication.kubernetes.io/credential-id"][0], format!("X509SHA256={hash}"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_token_review_gives_401_and_is_not_kept() {
        for (code, failure) in [(500, json!({})), (201, json!({"status": {"error": "etcdserver: request timed out"}}))]
        {
            let mut first = Some((code, failure));
            let respond = move |_: Request<kube::client::Body>| {
                let accepted = json!({"status": {"authenticated": true, "user": {}, "allowed": true}});
                let (code, body) = first.take().unwrap_or((201, accepted));
                std::future::ready(Response::builder().status(code).body(body.to_string()))
            };
            let access = Access::new(&Client::new(tower::service_fn(respond), "default"), "n", Restrictions::default());
            let request = Request::get("/pods").header(header::AUTHORIZATION, "Bearer good");
            let head = request.body(()).unwrap().into_parts().0;
            assert_eq!(access.check(None, &head).await.unwrap_err().0, StatusCode::UNAUTHORIZED);
            assert_eq!(access.check(None, &head).await, Ok(()), "{code}");
        }
    }
}
