//! Requests of a user who has exceeded the budget of CPU time.

use super::*;
use crate::audit::{self, Mode};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use daemon::Supervisor;
use serde_json::{Value, json};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";

struct Fixture {
    server: crate::server::Handle,
    connection: Arc<usage::Usage>,
    _running: (tempfile::TempDir, Supervisor),
}

fn tenant(name: &str) -> Arc<UserInfo> {
    Arc::new(UserInfo::new(name, ["tenants"]))
}

/// A valid object below 32 KiB that takes milliseconds to parse and format.
fn policy(name: &str) -> Value {
    let labels: serde_json::Map<_, _> = (0..2_500).map(|number| (format!("l{number}"), "".into())).collect();
    json!({"metadata": {"name": name}, "spec": {"podSelector": {"matchLabels": labels}}})
}

impl Fixture {
    async fn start() -> Self {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
        let this = Self { server, connection: Arc::default(), _running: (folder, supervisor) };
        let admin = Arc::new(UserInfo::new("admin", ["system:masters"]));
        let binding = json!({"metadata": {"name": "tenants"}, "subjects": [{"kind": "Group", "name": "tenants"}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        assert_eq!(this.send(&admin, Method::POST, bindings, Some(binding)).await, 201);
        assert_eq!(this.send(&admin, Method::POST, POLICIES, Some(policy("a"))).await, 201);
        let has_binding = async {
            while this.send(&tenant("first"), Method::GET, POLICIES, None).await != 200 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), has_binding).await.expect("the binding applies");
        this
    }

    /// Sends a request as a client with a connection, and returns the code of the response.
    async fn send(&self, user: &Arc<UserInfo>, method: Method, url: &str, body: Option<Value>) -> u16 {
        let body = body.map_or_else(RequestBody::default, |body| RequestBody::boxed(Body::full(body.to_string())));
        let request = Request::builder().method(method).uri(url).header("accept", TABLE).body(body).unwrap();
        let mut cx = RequestContext::new(RequestInfo::new(request.method(), request.uri()).unwrap(), Arc::clone(user));
        cx.connection = Some(Arc::clone(&self.connection));
        self.server.app().unblocked(Arc::new(cx), user, Instant::now(), Box::new(request)).await.status().as_u16()
    }

    fn registry(&self) -> &Registry {
        &self.server.app().registry
    }

    /// Checks that an expensive request is charged, and then exceeds the budget of its user.
    async fn exhaust(&self, user: &Arc<UserInfo>, method: Method, url: &str, body: Option<Value>) {
        assert!(self.send(user, method.clone(), url, body).await < 300);
        assert!(self.registry().handler_cpu.was_charged(user), "{method} {url}");
        // From here on, no request is charged, and the budget does not recover before the test ends.
        tokio::time::pause();
        self.registry().handler_cpu.charge(user, Duration::from_secs(5));
    }

    /// Returns true if a request cannot end while another one has the turn of its user.
    async fn waits(&self, user: &Arc<UserInfo>, method: Method, url: &str, body: Option<Value>) -> bool {
        let _turn = self.registry().handler_cpu.take_turn(user).await;
        // The paused clock advances only when the request cannot go on.
        tokio::time::timeout(Duration::from_millis(10), self.send(user, method, url, body)).await.is_err()
    }
}

#[tokio::test]
async fn a_user_with_many_short_but_expensive_reads_must_take_turns() {
    let (fixture, busy, idle) = (Fixture::start().await, tenant("busy"), tenant("idle"));
    fixture.exhaust(&busy, Method::GET, &format!("{POLICIES}/a?resourceVersion=0"), None).await;

    let missing = format!("{POLICIES}/missing?resourceVersion=0");
    assert!(fixture.waits(&busy, Method::GET, &missing, None).await);
    assert!(!fixture.waits(&busy, Method::GET, "/livez/ping", None).await);
    assert!(!fixture.waits(&idle, Method::GET, &missing, None).await);
}

#[tokio::test]
async fn a_user_with_many_short_but_expensive_writes_must_take_turns() {
    let (fixture, busy, idle) = (Fixture::start().await, tenant("busy"), tenant("idle"));
    let url = format!("{POLICIES}?dryRun=All");
    fixture.exhaust(&busy, Method::POST, &url, Some(policy("b"))).await;

    // Even the errors for options, which are checked before the body is read, can be long.
    let invalid = format!("{POLICIES}?fieldManager=%01");
    assert!(fixture.waits(&busy, Method::POST, &invalid, None).await);
    assert!(!fixture.waits(&idle, Method::POST, &invalid, None).await);

    // A small write needs no write thread, so it cannot wait behind large ones.
    let _threads = write_threads::tests::occupy(&fixture.registry().write_threads, &busy.name).await;
    assert_eq!(fixture.send(&busy, Method::POST, &url, Some(json!({"metadata": {"name": "c"}}))).await, 201);
}

#[tokio::test]
async fn a_write_stops_waiting_for_its_turn_when_its_connection_closes() {
    let (fixture, busy, url) = (Fixture::start().await, tenant("busy"), format!("{POLICIES}?dryRun=All"));
    fixture.exhaust(&busy, Method::POST, &url, Some(policy("b"))).await;
    let _turn = fixture.registry().handler_cpu.take_turn(&busy).await;
    fixture.connection.close();
    let write = fixture.send(&busy, Method::POST, &url, Some(policy("d")));
    assert_eq!(tokio::time::timeout(Duration::from_millis(10), write).await, Ok(504));
}

#[tokio::test]
async fn a_write_stops_waiting_for_its_turn_at_its_deadline() {
    let (fixture, busy, url) = (Fixture::start().await, tenant("busy"), format!("{POLICIES}?dryRun=All"));
    fixture.exhaust(&busy, Method::POST, &url, Some(policy("b"))).await;
    let _turn = fixture.registry().handler_cpu.take_turn(&busy).await;
    assert_eq!(fixture.send(&busy, Method::POST, &format!("{url}&timeout=10ms"), Some(policy("d"))).await, 504);
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(fixture.server.app().writes.is_empty(), "the write has released its seats");
}

fn connect(address: &str, user: Option<&str>) -> Arc<Peer> {
    let peer = Arc::new(Peer::new(SocketAddr::new(address.parse().unwrap(), 1), Vec::new()));
    user.inspect(|name| peer.usage.set_user(&tenant(name)));
    peer
}

fn client_of(peer: &Arc<Peer>) -> Arc<UserInfo> {
    Caller::Peer(Arc::clone(peer)).client().unwrap()
}

/// Checks that an expensive request without valid credentials is charged to its client, and that only this client takes turns.
async fn check_flood(code: u16, request: impl Fn() -> ::http::request::Builder) {
    let fixture = Fixture::start().await;
    let (app, filter_cpu) = (fixture.server.app(), &fixture.server.app().filter_cpu);
    let send = async |peer: &Arc<Peer>| {
        let request = request().body(RequestBody::default()).unwrap();
        assert_eq!(Service::serve(Arc::clone(app), Arc::clone(peer), request).await.status(), code);
    };
    for (busy, same, other) in [
        (connect("2001:db8::1", None), connect("2001:db8::2", None), connect("2001:db8:1::1", None)),
        (connect("192.0.2.1", Some("busy")), connect("192.0.2.2", Some("busy")), connect("192.0.2.1", Some("idle"))),
    ] {
        send(&busy).await;
        assert!(filter_cpu.was_charged(&client_of(&busy)));
        assert!(!app.registry.handler_cpu.was_charged(&UserInfo::anonymous()), "no turn would follow");
        tokio::time::pause();
        filter_cpu.charge(&client_of(&busy), Duration::from_secs(5));
        for (peer, waits) in [(same, true), (other, false)] {
            let _turn = filter_cpu.take_turn(&client_of(&peer)).await;
            assert_eq!(tokio::time::timeout(Duration::from_millis(10), send(&peer)).await.is_err(), waits);
        }
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_client_with_many_forged_tokens_must_take_turns() {
    let header = json!({"alg": "ES256", "padding": vec![[0]; 2_000]}).to_string();
    let token = [header.as_bytes(), b"{}", &[1; 64]].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
    check_flood(401, || Request::get("/api").header("authorization", format!("Bearer {token}"))).await;
}

#[tokio::test]
async fn a_client_with_many_long_queries_must_take_turns() {
    check_flood(401, || Request::get(format!("/api?{}", "+&".repeat(9_000)))).await;
}

#[tokio::test]
async fn a_client_with_many_expensive_health_checks_must_take_turns() {
    check_flood(200, || Request::get(format!("/livez?exclude={}", "\u{85}".repeat(20_000)))).await;
}

#[tokio::test]
async fn an_anonymous_client_cannot_make_the_server_compress_a_health_check() {
    let (fixture, peer) = (Fixture::start().await, connect("192.0.2.1", None));
    let request =
        Request::get(format!("/livez?verbose&exclude={}", "\u{85}".repeat(30_000))).header("accept-encoding", "gzip");
    let request = request.body(RequestBody::default()).unwrap();
    let response = Service::serve(Arc::clone(fixture.server.app()), peer, request).await;
    assert_eq!((response.status().as_u16(), response.headers().get("content-encoding")), (200, None));
}

#[tokio::test]
async fn only_the_first_short_request_of_a_connection_skips_its_turn() {
    let (fixture, peer) = (Fixture::start().await, connect("192.0.2.1", None));
    let app = fixture.server.app();
    tokio::time::pause();
    app.filter_cpu.charge(&client_of(&peer), Duration::from_secs(5));
    let _turn = app.filter_cpu.take_turn(&client_of(&peer)).await;
    for (bytes, waits) in [(SHORT_HEAD_BYTES_MAX, true), (1, false), (1, true)] {
        let request = Request::get("/livez/ping").header("x", "x".repeat(bytes)).body(RequestBody::default()).unwrap();
        let response = Service::serve(Arc::clone(app), Arc::clone(&peer), request);
        assert_eq!(tokio::time::timeout(Duration::from_millis(10), response).await.is_err(), waits, "{bytes}");
    }
}

#[tokio::test]
async fn a_request_that_waits_for_its_first_turn_counts_as_memory_and_keeps_no_input_buffer() {
    let (fixture, peer) = (Fixture::start().await, connect("192.0.2.1", None));
    let app = fixture.server.app();
    tokio::time::pause();
    app.filter_cpu.charge(&client_of(&peer), Duration::from_secs(5));
    peer.has_skipped_turn.store(true, Relaxed);
    let buffer = bytes::Bytes::from(b"https://localhost/api".to_vec());
    let request = Request::get(Uri::from_maybe_shared(buffer.clone()).unwrap()).body(RequestBody::default()).unwrap();
    let mut response = Box::pin(Arc::clone(app).respond(Caller::Peer(Arc::clone(&peer)), Box::new(request)));
    assert!(futures::poll!(&mut response).is_pending());
    assert!(buffer.is_unique() && peer.usage.memory_bytes() >= REQUEST_BYTES);
}
