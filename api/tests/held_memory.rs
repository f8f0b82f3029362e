//! Memory that requests keep while they wait for the store or for a node, measured at the allocator. This program has only one
//! test, because the measurement covers the whole process.

#[allow(dead_code, reason = "other tests count reads")]
#[path = "https/gate.rs"]
mod gate;

use api::auth::UserInfo;
use api::auth::authz::Authorizer;
use api::auth::keys::SigningKey;
use api::auth::objects::LiveObjects;
use api::auth::tokens::{Kubernetes, Ref, Tokens};
use api::config::KubeletClient;
use api::filters::request_info::RequestInfo;
use api::handlers::{Handlers, Kubelets};
use api::http::{RequestBody, RequestContext};
use api::registry::{Registry, Settings};
use api_storage::{ContinueKey, Storage};
use bytes::Bytes;
use futures::future::{Either, join_all, select};
use gate::Gate;
use http::{Method, Request};
use http_body_util::Full;
use peak_alloc::PeakAlloc;
use serde_json::{Value, json};
use std::pin::pin;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
/// Requests at the same time.
const REQUESTS: usize = 20;
/// Environment variables of the pod, with 17 bytes of JSON each.
const VARIABLES: usize = 5_000;
/// Lower bound for the memory of the decoded pod: each variable is a map, and a node of a map has more than 600 bytes.
const POD_BYTES: usize = VARIABLES * 600;
/// Limit for requests that keep no decoded pod. A write keeps the encoded one.
const HELD_ENCODED_BYTES_MAX: usize = REQUESTS * POD_BYTES / 2;
/// The decoded objects that the server allows to be kept at the same time.
const HELD_BYTES_MAX: usize = 128 * 1024 * 1024;

struct Server {
    handlers: Handlers,
    store: Arc<Gate>,
    tokens: Arc<Tokens>,
}

impl Server {
    async fn start() -> Self {
        let store = Arc::new(Gate::open());
        let storage = Storage::new(store.clone(), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: "10.96.0.0/24".parse().expect("a range"), node_ports: 30_000..=30_099 };
        let authorizer = Arc::new(Authorizer::default());
        let registry = Arc::new(Registry::new(api::resources::TABLE, &storage, authorizer, &settings));
        api::bootstrap::run(&registry, None).await.expect("bootstrapped");
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let signing_key = SigningKey::from_pem(key.serialize_pem().as_bytes()).expect("a key");
        let objects = Arc::new(LiveObjects::new(registry.kinds()).expect("stored"));
        let tokens = Arc::new(Tokens::new("https://issuer".into(), Vec::new(), signing_key, objects));
        let names = rcgen::CertificateParams::new(vec!["client".to_owned()]).expect("parameters");
        let certificate = names.self_signed(&key).expect("signed").pem();
        let client = KubeletClient {
            cert_pem: certificate.clone().into(),
            key_pem: key.serialize_pem().into(),
            ca_pem: certificate.into(),
        };
        let kubelets = Kubelets::new(&client).expect("a client");
        let handlers = Handlers::new(registry, Arc::clone(&tokens), Some(kubelets), CancellationToken::new());
        Self { handlers, store, tokens }
    }

    async fn send(&self, method: Method, path: &str, media_type: &str, body: &Value) -> u16 {
        let body = RequestBody::boxed(Full::new(Bytes::from(body.to_string())));
        let request = Request::builder().method(method).uri(path).header("content-type", media_type);
        let request = request.body(body).expect("a request");
        let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
        let cx = RequestContext::new(info, Arc::new(UserInfo::new("tester", ["system:masters"])));
        self.handlers.serve(&cx, request).await.status().as_u16()
    }

    /// Creates a pod whose decoded form occupies [`POD_BYTES`].
    async fn create_pod(&self, name: &str) {
        let variables: Vec<Value> = (0..VARIABLES).map(|number| json!({"name": format!("V{number}")})).collect();
        let container = json!({"name": "c", "image": "i", "env": variables});
        let pod = json!({"metadata": {"name": name}, "spec": {"nodeName": "n", "containers": [container]}});
        assert_eq!(self.send(Method::POST, PODS, JSON, &pod).await, 201);
    }

    /// Sends the same write [`REQUESTS`] times while the store does not respond. Returns the memory that the waiting requests
    /// occupy, and the number of those that were rejected.
    async fn held_by_writes(&self, method: Method, path: &str, media_type: &str, body: &Value) -> (usize, usize) {
        self.store.set_open(false);
        let before = ALLOCATOR.current_usage();
        let mut rejected = 0;
        let mut waiting = Vec::new();
        for _ in 0..REQUESTS {
            let mut request = Box::pin(self.send(method.clone(), path, media_type, body));
            let waits_already = self.store.waiting();
            // The request ends, or it waits for the store.
            let ended = loop {
                match futures::poll!(&mut request) {
                    std::task::Poll::Ready(code) => break Some(code),
                    std::task::Poll::Pending if self.store.waiting() > waits_already => break None,
                    std::task::Poll::Pending => tokio::task::yield_now().await,
                }
            };
            match ended {
                None => waiting.push(request),
                Some(code) => {
                    assert_eq!(code, 429, "{path}");
                    rejected += 1;
                }
            }
        }
        let held = ALLOCATOR.current_usage().saturating_sub(before);
        // Cancelled: if they went on, each would begin again after each of the others.
        drop(waiting);
        self.store.set_open(true);
        (held, rejected)
    }
}

// proves: OP-02
#[tokio::test]
async fn waiting_requests_keep_little_memory() {
    let server = Server::start().await;
    let account = json!({"metadata": {"name": "default"}});
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    assert_eq!(server.send(Method::POST, accounts, JSON, &account).await, 201);
    pods_that_grow_before_their_validation(&server).await;
    tokens_with_many_audiences(&server).await;
    logs_of_a_silent_node(&server).await;
    second_write_of_a_forced_deletion(&server).await;

    server.create_pod("gated").await;
    let path = format!("{PODS}/gated");
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let (held, rejected) = server.held_by_writes(Method::PATCH, &path, "application/merge-patch+json", &patch).await;
    assert!(held < HELD_ENCODED_BYTES_MAX, "{REQUESTS} patches keep {held} bytes");
    assert_eq!(rejected, 0, "a patch that waits for the store keeps no decoded object");

    let eviction = json!({"metadata": {"name": "gated"}});
    let (held, _) = server.held_by_writes(Method::POST, &format!("{path}/eviction"), JSON, &eviction).await;
    assert!(held < HELD_ENCODED_BYTES_MAX, "{REQUESTS} evictions keep {held} bytes");

    let now = json!({"gracePeriodSeconds": 0});
    let (held, _) = server.held_by_writes(Method::DELETE, &path, JSON, &now).await;
    assert!(held < HELD_ENCODED_BYTES_MAX, "{REQUESTS} deletions that mark the pod keep {held} bytes");

    assert_eq!(server.send(Method::DELETE, &path, JSON, &json!({"gracePeriodSeconds": 3600})).await, 200);
    // A pod that has ended is not marked again.
    let (status, ended) = (format!("{path}/status"), json!({"status": {"phase": "Failed"}}));
    assert_eq!(server.send(Method::PATCH, &status, "application/merge-patch+json", &ended).await, 200);
    let (held, rejected) = server.held_by_writes(Method::DELETE, &path, JSON, &now).await;
    assert!(held < HELD_BYTES_MAX, "{REQUESTS} deletions keep {held} bytes");
    assert!((1..REQUESTS).contains(&rejected), "a deletion keeps the pod for its response: {rejected} were rejected");
}

/// Sends invalid pods in which the server would fill in many items, or copy a long text to each item.
async fn pods_that_grow_before_their_validation(server: &Server) {
    let long = "a".repeat(100_000);
    let many = |item: Value| vec![item; 3_000];
    let (containers, volumes) = (many(json!({"name": "c"})), many(json!({"name": "v", "ephemeral": {}})));
    let distinct: Vec<Value> = (0..3_000).map(|index| json!({"name": index.to_string(), "ephemeral": {}})).collect();
    let profile = json!({"container.apparmor.security.beta.kubernetes.io/c": format!("localhost/{long}")});
    let token = json!([{"name": format!("kube-api-access-{long}")}]);
    let mirror = json!({"name": long, "annotations": {"kubernetes.io/config.mirror": "a"}});
    let named = json!({"name": "p"});
    let cases = [
        ("token volume", named.clone(), json!({"containers": containers, "volumes": token}), 422),
        ("AppArmor", json!({"name": "p", "annotations": profile}), json!({"containers": containers}), 422),
        ("names of claims", json!({"name": long}), json!({"volumes": distinct}), 422),
        ("references", mirror, json!({"volumes": volumes}), 422),
        ("empty items", named.clone(), json!({"containers": vec![json!({}); 150_000]}), 413),
        ("null items", named, json!({"containers": vec![Value::Null; 150_000]}), 413),
    ];
    let mut exceeded = Vec::new();
    for (case, metadata, spec, wanted) in cases {
        let pod = json!({"metadata": metadata, "spec": spec});
        ALLOCATOR.reset_peak_usage();
        let before = ALLOCATOR.current_usage();
        let code = server.send(Method::POST, PODS, JSON, &pod).await;
        let peak_bytes = ALLOCATOR.peak_usage().saturating_sub(before);
        if code != wanted || peak_bytes > HELD_BYTES_MAX {
            exceeded.push((case, code, peak_bytes));
        }
    }
    assert!(exceeded.is_empty(), "{exceeded:?}");
}

/// Delays the removal of a pod that the same request has marked.
async fn second_write_of_a_forced_deletion(server: &Server) {
    server.create_pod("gated-removal").await;
    let (path, now) = (format!("{PODS}/gated-removal"), json!({"gracePeriodSeconds": 0}));
    server.store.set_open(false);
    let mut request = Box::pin(server.send(Method::DELETE, &path, JSON, &now));
    while server.store.waiting() == 0 {
        let polled = futures::poll!(&mut request);
        assert!(polled.is_pending(), "the deletion has ended: {polled:?}");
        tokio::task::yield_now().await;
    }
    // The first write has grown the store, so measure the memory that cancelling releases.
    let before = ALLOCATOR.current_usage();
    drop(request);
    let held = before.saturating_sub(ALLOCATOR.current_usage());
    assert_eq!(server.store.waiting(), 0, "the write is cancelled");
    assert!(held < POD_BYTES, "a deletion that has marked the pod keeps {held} bytes");
    server.store.set_open(true);
}

/// Checks a token whose account is not in the cache, while the store does not respond.
async fn tokens_with_many_audiences(server: &Server) {
    let serviceaccount = Ref { name: "gated-read".to_owned(), uid: "1".to_owned() };
    let bound = Kubernetes { namespace: "default".to_owned(), serviceaccount, ..Kubernetes::default() };
    let now_seconds = jiff::Timestamp::now().as_second().unsigned_abs();
    let claims = server.tokens.claims(bound, vec!["a".to_owned(); 2_500], now_seconds, 3600);
    let token = server.tokens.key().sign(&claims).expect("signed");

    server.store.set_open(false);
    let before = ALLOCATOR.current_usage();
    let mut checks = pin!(join_all((0..REQUESTS).map(|_| server.tokens.verify(&token, &claims.aud[..1]))));
    assert!(futures::poll!(&mut checks).is_pending());
    let held = ALLOCATOR.current_usage().saturating_sub(before);
    assert!(held < REQUESTS * token.len(), "{REQUESTS} checks of a token keep {held} bytes");
    server.store.set_open(true);
}

/// Requests logs from a node that accepts connections and then sends nothing.
async fn logs_of_a_silent_node(server: &Server) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    assert_eq!(server.send(Method::POST, "/api/v1/nodes", JSON, &json!({"metadata": {"name": "n"}})).await, 201);
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    let patch = "application/merge-patch+json";
    assert_eq!(server.send(Method::PATCH, "/api/v1/nodes/n/status", patch, &status).await, 200);
    server.create_pod("silent").await;

    let before = ALLOCATOR.current_usage();
    let path = format!("{PODS}/silent/log");
    let requests = join_all((0..REQUESTS).map(|_| server.send(Method::GET, &path, JSON, &Value::Null)));
    let connections = async {
        let mut connections = Vec::new();
        while connections.len() < REQUESTS {
            connections.push(listener.accept().await.expect("a connection"));
        }
        let held = ALLOCATOR.current_usage().saturating_sub(before);
        assert!(held < HELD_ENCODED_BYTES_MAX, "{REQUESTS} requests for logs keep {held} bytes");
    };
    let is_held = matches!(select(pin!(connections), pin!(requests)).await, Either::Left(_));
    assert!(is_held, "a request has ended");
}
