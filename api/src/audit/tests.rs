//! Events of clients that disconnect while the log is slow, and of responses for whose objects there is no memory.

mod turns;
mod writes;

use super::objects::OBJECT_BYTES_MAX;
use super::*;
use crate::config::{AuditConfig, Config, KubeletClient};
use crate::http::connection::Service;
use crate::http::{Body, Peer, RequestBody, TlsMaterial, respond};
use ::http::{Method, Request, Response, StatusCode};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::GroupKind;
use api_machinery::status::Status;
use api_storage::{ContinueKey, Storage};
use bytes::Bytes;
use daemon::Supervisor;
use futures::FutureExt;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use store_client::MemoryStore;
use tower::ServiceExt;

struct Fixture {
    audit: Arc<Audit>,
    folder: tempfile::TempDir,
    _supervisor: Supervisor,
}

impl Fixture {
    fn new(mode: Mode) -> Self {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let config = LogConfig { path: Some(folder.path().join("log")), mode, ..LogConfig::default() };
        let policy = b"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: RequestResponse}]";
        let log = Log::open(&config, &supervisor).unwrap();
        let audit = Arc::new(Audit::new(Arc::new(Policy::parse(policy).unwrap()), log));
        Self { audit, folder, _supervisor: supervisor }
    }

    fn record(&self) -> Arc<Record> {
        self.record_of("/api/v1/namespaces/default/configmaps")
    }

    fn record_of(&self, uri: &str) -> Arc<Record> {
        self.record_by(UserInfo::new("jane", ["x"]), &Method::GET, uri)
    }

    fn record_by(&self, user: UserInfo, method: &Method, uri: &str) -> Arc<Record> {
        self.begin(Some(user), method, uri)
    }

    /// `user` is `None` if the authentication failed.
    fn begin(&self, user: Option<UserInfo>, method: &Method, uri: &str) -> Arc<Record> {
        let uri: Uri = uri.parse().unwrap();
        let info = RequestInfo::new(method, &uri).unwrap();
        let (id, headers) = (HeaderValue::from_static("id"), HeaderMap::new());
        let address = Ipv4Addr::LOCALHOST.into();
        let arrival = Arrival { id: &id, uri: &uri, info: &info, headers: &headers, address };
        self.audit.begin(&arrival, user.map(Arc::new).as_ref()).expect("the request is audited")
    }

    /// Closes the log and returns its events.
    async fn events(self) -> Vec<Value> {
        self.audit.close().await;
        let text = std::fs::read_to_string(self.folder.path().join("log")).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

// proves: SE-14
#[tokio::test]
async fn the_event_of_a_client_that_disconnects_waits_for_a_slow_log_in_blocking_modes() {
    for (mode, count) in [(Mode::Blocking, 1), (Mode::BlockingStrict, 1), (Mode::Batch, 0)] {
        let fixture = Fixture::new(mode);
        let full = fixture.audit.log.fill().await;
        let mut response = Box::pin(fixture.record().respond(false, respond::text(StatusCode::FORBIDDEN, "no")));
        assert_eq!(futures::poll!(&mut response).is_pending(), mode != Mode::Batch);
        drop(response);
        let (events, ()) = tokio::join!(fixture.events(), async { drop(full) });
        let codes: Vec<_> = events.iter().map(|event| event["responseStatus"]["code"].as_u64().unwrap()).collect();
        assert_eq!(codes, vec![403; count], "{mode:?}");
    }
}

#[tokio::test]
async fn only_renewals_of_the_leases_of_leaders_and_nodes_do_not_wait_for_a_slow_log() {
    let (scheduler, node) =
        (UserInfo::new("system:kube-scheduler", ["x"]), UserInfo::new("system:node:n1", ["system:nodes"]));
    for (user, method, object, is_renewal) in [
        (&scheduler, Method::GET, "kube-system/leases/a", true),
        (&scheduler, Method::PUT, "kube-system/leases/a", true),
        (&UserInfo::service_account("kube-system", "a", ""), Method::PUT, "kube-system/leases/a", true),
        (&node, Method::PUT, "kube-node-lease/leases/n1", true),
        (&node, Method::PUT, "kube-node-lease/leases/n2", false),
        (&node, Method::PUT, "kube-system/leases/a", false),
        (&scheduler, Method::DELETE, "kube-system/leases/a", false),
        (&scheduler, Method::GET, "kube-system/leasecandidates/a", false),
        (&UserInfo::service_account("default", "a", ""), Method::PUT, "kube-system/leases/a", false),
    ] {
        for mode in [Mode::Blocking, Mode::BlockingStrict] {
            let (fixture, uri) = (Fixture::new(mode), format!("/apis/coordination.k8s.io/v1/namespaces/{object}"));
            let full = fixture.audit.log.fill().await;
            let record = fixture.record_by(user.clone(), &method, &uri);
            let is_received = record.received().now_or_never().is_some();
            let is_sent = record.respond(false, respond::text(StatusCode::OK, "ok")).now_or_never().is_some();
            let wanted = (is_renewal && mode == Mode::Blocking, is_renewal);
            assert_eq!((is_received, is_sent), wanted, "{mode:?}: {} {method} {object}", user.name);
            drop(full);
            assert_eq!(fixture.events().await.len(), 1 + usize::from(is_received));
        }
    }
}

// proves: OP-02
#[tokio::test]
async fn the_url_in_the_event_of_a_watch_counts_as_memory_of_its_response() {
    let fixture = Fixture::new(Mode::Batch);
    let uri = format!("/api/v1/pods?watch=1&padding={}", "x".repeat(60_000));
    let body = Body::boxed(Full::new(Bytes::new()).map_err(|never| match never {}));
    let response = fixture.record_of(&uri).respond(true, respond::with_body(StatusCode::OK, body)).await;
    assert!(response.body().occupied_bytes() >= uri.len());
}

#[tokio::test]
async fn copies_of_the_path_and_of_headers_in_an_event_count_as_memory_of_its_response() {
    let (fixture, long) = (Fixture::new(Mode::Batch), "x".repeat(1_000));
    let record = fixture.record_of(&format!("/api/v1/namespaces/{long}/pods?watch=1"));
    let mut user = UserInfo::new(long.clone(), [long.clone()]);
    user.extra.insert(long.clone(), vec![long.clone()]);
    record.impersonated(&Arc::new(user), None);
    record.annotate("quoted", long.clone());
    let body = Body::boxed(Full::new(Bytes::new()).map_err(|never| match never {}));
    let response = record.respond(true, respond::with_body(StatusCode::OK, body)).await;
    assert!(response.body().occupied_bytes() >= 7 * long.len());
}

/// A response that is produced while it is sent, after its first frame.
async fn started(fixture: &Fixture) -> Response<Body> {
    let list = Bytes::from_static(br#"{"kind":"ConfigMapList"}"#);
    let body = Body::boxed(Full::new(list).map_err(|never| match never {}));
    let response = respond::with_body(StatusCode::OK, body);
    let mut response = fixture.record().respond(false, response).await;
    assert!(response.frame().await.is_some());
    response
}

// proves: SE-14
#[tokio::test]
async fn copies_of_unfinished_responses_count_towards_the_memory_for_objects() {
    let fixture = Fixture::new(Mode::Blocking);
    let object = Bytes::from(vec![b' '; OBJECT_BYTES_MAX]);
    let hold = || fixture.audit.copies.hold(object.clone());
    let mut held: Vec<_> = std::iter::from_fn(hold).collect();
    let without_copy = started(&fixture).await;
    held.pop();
    drop(without_copy);

    let with_copy = started(&fixture).await;
    assert!(hold().is_none(), "the copy occupies a part");
    drop(with_copy);
    assert!(hold().is_some());
    let events = fixture.events().await;
    let truncated = |event: &Value| event["annotations"]["audit.k8s.io/truncated"].clone();
    assert_eq!((truncated(&events[0]), events[0].get("responseObject")), (json!("true"), None));
    assert_eq!((truncated(&events[1]), &events[1]["responseObject"]["kind"]), (Value::Null, &json!("ConfigMapList")));
}

/// A list of this length whose client has not read the end.
async fn unfinished(fixture: &Fixture, bytes: usize) -> Response<Body> {
    let mut head = br#"{"kind":"ConfigMapList","items":["#.to_vec();
    head.resize(bytes, b' ');
    let frames = [head, b"]}".to_vec()].map(|part| Ok(http_body::Frame::data(Bytes::from(part))));
    let body = Body::boxed(http_body_util::StreamBody::new(futures::stream::iter(frames)));
    let mut response = fixture.record().respond(false, respond::with_body(StatusCode::OK, body)).await;
    assert!(response.frame().await.is_some());
    response
}

#[tokio::test]
async fn a_list_that_is_not_read_to_its_end_leaves_a_valid_event() {
    let fixture = Fixture::new(Mode::Blocking);
    drop(unfinished(&fixture, 100).await);
    assert_eq!(fixture.events().await[0]["annotations"]["audit.k8s.io/truncated"], "true");
}

#[tokio::test]
async fn invalid_utf8_in_a_patch_is_replaced_in_its_event() {
    let fixture = Fixture::new(Mode::Blocking);
    let record = fixture.record();
    record.patch(|| Bytes::from_static(b"{\"a\":\"x\xffy\xe2\"}")).unwrap();
    drop(record.respond(false, respond::text(StatusCode::OK, "ok")).await);
    assert_eq!(fixture.events().await[0]["requestObject"], json!({"a": "x\u{fffd}y\u{fffd}"}));
}

#[tokio::test]
async fn unread_lists_leave_memory_for_the_objects_of_writes() {
    let fixture = Fixture::new(Mode::Blocking);
    let _lists = futures::future::join_all((0..8).map(|_| unfinished(&fixture, OBJECT_BYTES_MAX))).await;
    assert!(fixture.audit.budget.hold(Bytes::from_static(b"{}")).is_some());
}

#[tokio::test]
async fn long_texts_of_a_body_are_cut_outside_of_the_objects_of_an_event() {
    let (fixture, long) = (Fixture::new(Mode::Blocking), "x".repeat(200_000));
    let record = fixture.record();
    record
        .request_object(&json!({"metadata": {"name": long, "uid": long, "resourceVersion": long}}), || json!({}))
        .unwrap();
    record.annotate("quoted", long.clone());
    let errors: ErrorList =
        ["short", long.as_str()].into_iter().map(|value| Error::invalid(&Path::root("a"), value, "wrong")).collect();
    let status = Status::invalid(GroupKind { group: "", kind: "ConfigMap" }, &long, &errors);
    drop(record.respond(false, respond::status(&status)).await);

    let mut event = fixture.events().await.remove(0);
    assert_eq!(event["responseObject"].take()["details"]["name"], long);
    assert!(event.to_string().len() < long.len() / 2);
    assert_eq!(event["objectRef"]["name"], format!("{}...TRUNCATED", &long[..1024]));
    assert_eq!(event["responseStatus"]["details"]["causes"][0]["field"], "a");
}

/// A URL whose namespace, name and query are long. Each `&` has six bytes in an event.
fn padded_url() -> String {
    format!("/api/v1/namespaces/{0}/pods/{0}/exec?{1}command=sh", "&".repeat(4_000), "&".repeat(50_000))
}

#[tokio::test]
async fn a_long_url_is_cut_in_the_target_but_not_in_the_uri_of_an_authenticated_request() {
    let fixture = Fixture::new(Mode::Blocking);
    drop(fixture.record_of(&padded_url()).respond(false, respond::text(StatusCode::OK, "ok")).await);
    let event = fixture.events().await.remove(0);
    assert!(event["requestURI"] == padded_url(), "the URI is cut");
    for field in ["namespace", "name"] {
        assert_eq!(event["objectRef"][field], format!("{}...TRUNCATED", "&".repeat(1024)));
    }
}

#[tokio::test]
async fn the_event_of_an_unauthenticated_request_is_short() {
    let (fixture, long) = (Fixture::new(Mode::Blocking), "&".repeat(50_000));
    fixture.begin(None, &Method::GET, &padded_url()).unauthenticated(&Status::unauthorized("Unauthorized")).await;
    // An error can quote the path or the header `Impersonate-User`.
    let anonymous = fixture.record_by(UserInfo::anonymous(), &Method::GET, &format!("/healthz?{long}"));
    drop(anonymous.respond(false, respond::status(&Status::bad_request(long))).await);
    let events = fixture.events().await;
    for event in &events {
        let bytes = event.to_string().len();
        assert!(bytes < 5_000, "{bytes} bytes");
    }
    assert_eq!(events[0]["responseObject"]["code"], 401);
    assert_eq!(events[1]["annotations"]["audit.k8s.io/truncated"], "true");
}

/// A server that writes an audit log.
fn config(audit: AuditConfig) -> Config {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap().self_signed(&key).unwrap();
    let (cert_pem, key_pem) = (certificate.pem().into_bytes(), key.serialize_pem().into_bytes());
    Config {
        access: Default::default(),
        listen: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))],
        tls: TlsMaterial { cert_chain_pem: cert_pem.clone(), key_pem: key_pem.clone() },
        client_ca_pem: cert_pem.clone(),
        service_account_issuer: "https://kubernetes.default.svc".to_owned(),
        service_account_audiences: Vec::new(),
        service_account_signing_key_pem: key_pem.clone(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        node_port_range: 30_000..=32_767,
        reserved_ports: Vec::new(),
        kubelet_client: KubeletClient { ca_pem: cert_pem.clone(), cert_pem, key_pem },
        front_proxy: None,
        hostname: "localhost".to_owned(),
        advertise: None,
        storage: Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test")),
        priority_and_fairness: true,
        runtime_config: Default::default(),
        audit: Some(audit),
        shutdown_delay: Duration::ZERO,
    }
}

/// A server with one rule for all requests. It writes no events for their arrival.
pub(crate) async fn start(level: &str, mode: Mode, path: PathBuf, supervisor: &Supervisor) -> crate::server::Handle {
    let rules = format!("omitStages: [RequestReceived]\nrules: [{{level: {level}}}]");
    let policy = Policy::parse(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}").as_bytes()).unwrap();
    let log = LogConfig { path: Some(path), mode, ..LogConfig::default() };
    crate::server::start(config(AuditConfig { policy: Arc::new(policy), log }), supervisor).await.unwrap()
}

#[tokio::test]
async fn a_request_that_waits_does_not_keep_the_buffer_of_its_url() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("Metadata", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let buffer = Bytes::from(b"https://localhost/api/v1/namespaces/default/configmaps".to_vec());
    let frames = futures::stream::pending::<Result<http_body::Frame<Bytes>, std::io::Error>>();
    let request = Request::post(Uri::from_maybe_shared(buffer.clone()).unwrap());
    let request = request.body(http_body_util::StreamBody::new(frames)).unwrap();
    let mut response = Box::pin(server.local_service(UserInfo::new("admin", ["system:masters"])).oneshot(request));
    assert!(futures::poll!(&mut response).is_pending());
    assert!(buffer.is_unique());
}

// proves: SE-14
#[tokio::test]
async fn the_event_of_a_write_has_its_result_even_if_the_client_disconnects() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let path = folder.path().join("log");
    let server = start("Metadata", Mode::Batch, path.clone(), &supervisor).await;
    let clients = [("jane", "x", 403), ("admin", "system:masters", 201), ("admin", "system:masters", 409)];
    for (written, (user, group, code)) in clients.into_iter().enumerate() {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        let request = Request::post("/api/v1/namespaces/default/configmaps").header("content-type", "application/json");
        let request = request.body(Full::new(Bytes::from(map.to_string()))).unwrap();
        let mut response = Box::pin(server.local_service(UserInfo::new(user, [group])).oneshot(request));
        assert!(futures::poll!(&mut response).is_pending());
        drop(response);
        let event = loop {
            let text = std::fs::read_to_string(&path).unwrap();
            if let Some(line) = text.split_inclusive('\n').nth(written).filter(|line| line.ends_with('\n')) {
                break serde_json::from_str::<Value>(line).unwrap();
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        assert_eq!((&event["verb"], &event["responseStatus"]["code"]), (&json!("create"), &json!(code)));
    }
}

#[tokio::test]
async fn a_response_that_waits_for_a_slow_log_counts_as_memory_of_its_connection() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("Metadata", Mode::Blocking, folder.path().join("log"), &supervisor).await;
    let _full = server.app().audit.as_ref().unwrap().log.fill().await;
    // The requests are equally large, but their responses are not: PUT gets an error.
    let [version, error] = [Method::GET, Method::PUT].map(|method| {
        let peer = Arc::new(Peer::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 1)), Vec::new()));
        let request = Request::builder().method(method).uri("/version").body(RequestBody::default()).unwrap();
        let mut response = Box::pin(Service::serve(Arc::clone(server.app()), Arc::clone(&peer), request));
        assert!(response.as_mut().now_or_never().is_none());
        peer.usage.held_bytes()
    });
    assert_ne!(version, error);
}

#[tokio::test]
async fn the_method_of_a_request_that_waits_counts_as_memory_of_its_connection() {
    const METHOD_BYTES: usize = 60_000;
    const AUTHORITY_BYTES: usize = 60_000;
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("Metadata", Mode::Blocking, folder.path().join("log"), &supervisor).await;
    let _full = server.app().audit.as_ref().unwrap().log.fill().await;
    let peer = Arc::new(Peer::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 1)), Vec::new()));
    let method = Method::from_bytes("X".repeat(METHOD_BYTES).as_bytes()).unwrap();
    let url = format!("https://{}/version", "a".repeat(AUTHORITY_BYTES));
    let request = Request::builder().method(method).uri(url).body(RequestBody::default()).unwrap();
    let mut response = Box::pin(Service::serve(Arc::clone(server.app()), Arc::clone(&peer), request));
    assert!(response.as_mut().now_or_never().is_none());
    assert!(peer.usage.held_bytes() > METHOD_BYTES + AUTHORITY_BYTES);
}

#[tokio::test]
async fn a_request_keeps_no_line_while_it_waits_for_a_slow_log() {
    let fixture = Fixture::new(Mode::Blocking);
    let (record, full) = (fixture.record(), fixture.audit.log.fill().await);
    let mut received = Box::pin(record.received());
    assert!(futures::poll!(&mut received).is_pending());
    // A line from before the wait would not have this annotation.
    record.annotate("late", "true");
    drop(full);
    assert!(received.await.is_ok());
    drop(record);
    let event = fixture.events().await.remove(0);
    assert_eq!(event["stage"], "RequestReceived");
    assert_eq!(event["annotations"]["late"], "true");
}

// proves: SE-14
#[tokio::test]
async fn unread_responses_of_writes_do_not_keep_the_objects_of_other_writes_out_of_the_log() {
    let fixture = Fixture::new(Mode::Blocking);
    let (large, mut unread) = (Bytes::from(vec![b' '; OBJECT_BYTES_MAX]), Vec::new());
    for _ in 0..8 {
        let record = fixture.record();
        record.patch(|| large.clone()).unwrap();
        let body = Body::boxed(Full::new(Bytes::new()).map_err(|never| match never {}));
        unread.push(record.respond(false, respond::with_body(StatusCode::OK, body)).await);
    }
    let (record, patch) = (fixture.record(), json!({"data": {"a": "x".repeat(300_000)}}));
    record.patch(|| patch.to_string().into()).unwrap();
    drop(record.respond(false, respond::text(StatusCode::OK, "ok")).await);
    assert!(fixture.events().await[0]["requestObject"] == patch, "the event has no object");
    assert!(unread.iter().all(|response| response.body().occupied_bytes() >= OBJECT_BYTES_MAX));
}

/// A field of a protobuf message with a string or another message.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let (mut out, mut length) = (vec![(number << 3) | 2], content.len());
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(content);
    out
}

// proves: SE-14
#[tokio::test]
async fn a_write_whose_object_is_too_large_for_its_event_is_rejected() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("Request", Mode::Blocking, folder.path().join("log"), &supervisor).await;
    // Each of these bytes has six in JSON. A create ignores the status, so the object could be stored.
    let status = field(1, &vec![1; OBJECT_BYTES_MAX / 6 + 1]);
    let namespace = [field(1, &field(1, b"a")), field(3, &status)].concat();
    let kind = [field(1, b"v1"), field(2, b"Namespace")].concat();
    let body = [b"k8s\0".to_vec(), field(1, &kind), field(2, &namespace)].concat();
    let request = Request::post("/api/v1/namespaces").header("content-type", "application/vnd.kubernetes.protobuf");
    let request = request.body(Full::new(Bytes::from(body))).unwrap();
    let response = server.local_service(UserInfo::new("admin", ["system:masters"])).oneshot(request).await.unwrap();
    assert_eq!(response.status(), 413);
}

// proves: SE-14
#[tokio::test(start_paused = true)]
async fn an_event_waits_while_the_log_writes_others_but_not_while_it_hangs() {
    const STEP: Duration = Duration::from_secs(6);
    let fixture = Fixture::new(Mode::Blocking);
    let log = &fixture.audit.log;
    let mut full = log.fill().await;
    let [mut short, mut long] = [1, 10_000].map(|bytes| Box::pin(log.write(move || vec![b' '; bytes], || {})));
    assert!(futures::poll!(&mut short).is_pending());
    assert!(futures::poll!(&mut long).is_pending());
    tokio::time::advance(STEP).await;
    drop(full.split(1));
    assert!(short.await);
    tokio::time::advance(STEP).await;
    assert!(futures::poll!(&mut long).is_pending());
    assert!(tokio::time::timeout(STEP * 2, long).await.is_ok());
}

// proves: SE-14
#[tokio::test]
async fn a_burst_of_disconnects_does_not_keep_a_served_list_out_of_a_blocking_log() {
    for mode in [Mode::Blocking, Mode::BlockingStrict] {
        let fixture = Fixture::new(mode);
        let record = fixture.record();
        assert!(record.received().await.is_ok());
        let body = Body::boxed(Full::new(Bytes::new()).map_err(|never| match never {}));
        let list = record.respond(false, respond::with_body(StatusCode::OK, body)).await;
        let full = (fixture.audit.log.fill().await, fixture.audit.log.fill_late());
        // This request has not begun, so its event must not take memory.
        drop(fixture.record());
        assert!(fixture.audit.log.admit().now_or_never().is_some());
        drop(list);
        assert!(fixture.audit.log.admit().now_or_never().is_none(), "new requests wait");
        drop(full);
        let stages: Vec<Value> = fixture.events().await.iter().map(|event| event["stage"].clone()).collect();
        assert_eq!(stages, [json!("RequestReceived"), json!("ResponseComplete")], "{mode:?}");
    }
}

/// Sends a long list in YAML or JSON, and returns its field `text`.
async fn send_long_list(record: Arc<Record>, media_type: &'static str) -> String {
    let text = "x".repeat(40_000);
    let list = Bytes::from(json!({"kind": "ConfigMapList", "text": text}).to_string());
    let mut response = Response::new(Body::boxed(Full::new(list).map_err(|never| match never {})));
    response.headers_mut().insert("content-type", HeaderValue::from_static(media_type));
    let mut response = record.respond(false, response).await;
    assert!(response.frame().await.is_some());
    text
}

#[tokio::test]
async fn a_long_list_is_not_converted_for_its_event_by_the_task_that_sent_it() {
    for media_type in ["application/yaml", "application/json"] {
        let fixture = Fixture::new(Mode::Blocking);
        let record = fixture.record();
        let pending = Arc::downgrade(&record);
        let text = send_long_list(record, media_type).await;
        assert!(pending.upgrade().is_some(), "{media_type}: the event was finished when the body was dropped");
        assert!(fixture.events().await[0]["responseObject"]["text"] == text);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_conversions_loses_no_event_at_shutdown() {
    let fixture = Fixture::new(Mode::Blocking);
    let _turn = fixture.audit.conversions.acquire_for("other").await.unwrap();
    send_long_list(fixture.record(), "application/yaml").await;
    let events = tokio::time::timeout(Duration::from_secs(10), fixture.events()).await.expect("the log closes in time");
    assert_eq!(events[0]["annotations"]["audit.k8s.io/truncated"], "true");
}

#[tokio::test]
async fn the_event_of_a_long_list_has_the_time_at_which_its_response_ended() {
    let fixture = Fixture::new(Mode::Blocking);
    send_long_list(fixture.record(), "application/yaml").await;
    let sent = jiff::Timestamp::now();
    let events = fixture.events().await;
    let logged: jiff::Timestamp = events[0]["stageTimestamp"].as_str().unwrap().parse().unwrap();
    assert!(logged <= sent, "{logged} is after {sent}");
}

#[tokio::test]
async fn a_response_that_cannot_be_decoded_is_marked_as_truncated() {
    for (media_type, content, wanted) in [
        ("application/vnd.kubernetes.protobuf", "k8s\0\x12\x7f", json!("true")),
        ("application/yaml", "items: [", json!("true")),
        ("application/json", r#"{"items":["#, json!("true")),
        ("application/json", r#"{"major":"1"}"#, Value::Null),
        ("text/plain", "ok", Value::Null),
    ] {
        let fixture = Fixture::new(Mode::Blocking);
        let mut response = Response::new(Body::boxed(Full::new(Bytes::from(content)).map_err(|never| match never {})));
        response.headers_mut().insert("content-type", HeaderValue::from_static(media_type));
        let mut response = fixture.record().respond(false, response).await;
        assert!(response.frame().await.is_some());
        drop(response);
        assert_eq!(fixture.events().await[0]["annotations"]["audit.k8s.io/truncated"], wanted, "{content}");
    }
}

#[tokio::test]
async fn only_a_patch_that_changes_the_object_counts_as_a_mutation() {
    use base64::Engine;

    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("Metadata", Mode::Blocking, folder.path().join("log"), &supervisor).await;
    let backend = crate::outbound::testing::Server::start(|_, _| {
        let patch = json!([{"op": "add", "path": "/data", "value": {"a": "b"}}]).to_string();
        json!({"response": {"allowed": true, "patch": base64::engine::general_purpose::STANDARD.encode(patch)}})
    })
    .await;
    let names = ["first.example.com", "second.example.com"];
    let hooks = names.map(|name| {
        json!({"name": name, "clientConfig": backend.config("/"), "sideEffects": "None", "admissionReviewVersions": ["v1beta1"],
            "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}]})
    });
    for (path, mut object) in [
        ("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", json!({"webhooks": hooks})),
        ("/api/v1/namespaces/default/configmaps", json!({})),
    ] {
        object["metadata"] = json!({"name": "a"});
        let request = Request::post(path).body(Full::new(Bytes::from(object.to_string()))).unwrap();
        let response = server.local_service(UserInfo::new("admin", ["system:masters"])).oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        response.into_body().collect().await.unwrap();
    }
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    let event: Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
    for (index, is_mutated) in [(1, false), (0, true)] {
        assert_eq!(
            event["annotations"][format!("mutation.webhook.admission.k8s.io/round_0_index_{index}")],
            format!(r#"{{"configuration":"a","webhook":"{}","mutated":{is_mutated}}}"#, names[index])
        );
    }
}
