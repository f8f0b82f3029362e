//! Requests of a user who has exceeded the budget of CPU time.

use super::*;
use crate::audit::{self, Mode};
use crate::filters::authenticate::client_of;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use daemon::Supervisor;
use serde_json::{Value, json};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
/// Bounds the loops that send requests until the budget is exceeded.
const REQUESTS_MAX: usize = 10_000;

struct Fixture {
    server: crate::server::Handle,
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
        let this = Self { server, _running: (folder, supervisor) };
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
        cx.connection = Some(Arc::default());
        self.server.app().measured(Arc::new(cx), user, Instant::now(), Box::new(request)).await.status().as_u16()
    }

    fn registry(&self) -> &Registry {
        &self.server.app().registry
    }

    /// Repeats a request until its user is over the budget.
    async fn exhaust(&self, user: &Arc<UserInfo>, method: Method, url: &str, body: Option<Value>) {
        for _ in 0..REQUESTS_MAX {
            assert!(self.send(user, method.clone(), url, body.clone()).await < 300);
            if self.registry().cpu_use.is_exceeded(user) {
                // From here on, no request is charged, and the budget does not recover before the test ends.
                tokio::time::pause();
                return self.registry().cpu_use.charge(user, Duration::from_secs(5));
            }
        }
        panic!("{method} {url} is not charged");
    }

    /// Returns true if a request cannot end while another one has the turn of its user.
    async fn waits(&self, user: &Arc<UserInfo>, method: Method, url: &str, body: Option<Value>) -> bool {
        let _turn = self.registry().cpu_use.take_turn(user).await;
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

    // This body fails when it is decoded, so the turn must come before.
    assert!(fixture.waits(&busy, Method::POST, &url, Some(json!([]))).await);
    assert!(!fixture.waits(&idle, Method::POST, &url, Some(json!([]))).await);

    // Other users can occupy all write threads, which must not stop the renewal of a Lease.
    let _threads = write_threads::tests::occupy(&fixture.registry().write_threads, &busy.name).await;
    assert_eq!(fixture.send(&busy, Method::POST, &url, Some(json!({"metadata": {"name": "c"}}))).await, 201);
}

#[tokio::test]
async fn a_client_with_many_forged_tokens_must_take_turns() {
    let fixture = Fixture::start().await;
    let (app, cpu_use) = (fixture.server.app(), &fixture.server.app().authenticator.cpu_use);
    let header = json!({"alg": "ES256", "padding": vec![[0]; 2_000]}).to_string();
    let token = [header.as_bytes(), b"{}", &[1; 64]].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
    let send = async |peer: &Arc<Peer>| {
        let request = Request::get("/api").header("authorization", format!("Bearer {token}"));
        let request = request.body(RequestBody::default()).unwrap();
        assert_eq!(Service::serve(Arc::clone(app), Arc::clone(peer), request).await.status(), 401);
    };
    let connect = |host: u8, user: Option<&str>| {
        let peer = Arc::new(Peer::new(SocketAddr::from(([192, 0, 2, host], 1)), Vec::new()));
        user.inspect(|name| peer.usage.set_user(&tenant(name)));
        peer
    };
    for (busy, same, other) in [
        (connect(1, None), connect(1, None), connect(2, None)),
        (connect(3, Some("busy")), connect(4, Some("busy")), connect(3, Some("idle"))),
    ] {
        let mut requests = 0..REQUESTS_MAX;
        while !cpu_use.is_exceeded(&client_of(&busy)) {
            requests.next().expect("the tokens are charged");
            send(&busy).await;
        }
        tokio::time::pause();
        cpu_use.charge(&client_of(&busy), Duration::from_secs(5));
        for (peer, waits) in [(same, true), (other, false)] {
            let _turn = cpu_use.take_turn(&client_of(&peer)).await;
            assert_eq!(tokio::time::timeout(Duration::from_millis(10), send(&peer)).await.is_err(), waits);
        }
        tokio::time::resume();
    }
}
