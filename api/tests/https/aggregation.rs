//! Extension API servers, and the metrics API.

use crate::attacks::slow;
use crate::audit::Audited;
use crate::backend::{self, UPGRADED, response};
use crate::client::{Connection, Reply};
use crate::pki::Ca;
use crate::streams::{add_pod, open};
use crate::{Server, configured};
use api::audit::Mode;
use api::config::FrontProxy;
use http::Method;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{Receiver, channel};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const SEATED: &str = "/debug/api_priority_and_fairness/dump_requests?includeRequestDetails=1";

fn front_proxy(ca: &Ca) -> FrontProxy {
    let own = ca.client("front-proxy-client", "");
    FrontProxy { cert_pem: own.cert_pem.into(), key_pem: own.key_pem.into(), ca_pem: ca.pem.clone().into() }
}

/// A server, and the port of an extension that accepts only its front-proxy certificate.
async fn start() -> (Server, u16) {
    let ca = Ca::new("front-proxy");
    let server =
        configured(Arc::new(store_client::MemoryStore::new()), |config| config.front_proxy = Some(front_proxy(&ca)))
            .await;
    let port = backend::start(&server.ca.server(), &ca, extension).await;
    (server, port)
}

fn extension(request: &str) -> String {
    match request.split(' ').nth(1).unwrap_or_default().split('/').collect::<Vec<_>>()[..] {
        ["", "apis", _, _] => {
            response("200 OK", json!({"resources": [{"name": "things", "kind": "Thing", "verbs": ["list"]}]}))
        }
        ["", "openapi", .., "bad.io", _] => {
            response("200 OK", json!({"paths": {}, "components": {"schemas": {"bad.Thing": {"type": "array"}}}}))
        }
        ["", "openapi", ..] => {
            response("200 OK", json!({"paths": {}, "components": {"schemas": {"g.Thing": {"type": "object"}}}}))
        }
        [.., "away"] => response("302 Found\r\nlocation: https://elsewhere/", ""),
        [.., "credential"] => {
            response("200 OK\r\ncontent-type: application/json", json!({"kind": "Thing", "token": "secret"}))
        }
        [.., "console"] => UPGRADED.to_owned(),
        _ => response("200 OK", request),
    }
}

/// Creates an APIService whose Service does not exist yet.
async fn register(admin: &mut Connection, name: &str, port: u16) {
    let (version, group) = name.split_once('.').expect("VERSION.GROUP");
    let spec = json!({"group": group, "version": version, "groupPriorityMinimum": 19_000, "versionPriority": 1,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "s", "port": port}});
    assert_eq!(admin.post(API_SERVICES, json!({"metadata": {"name": name}, "spec": spec})).await.code, 201);
    until_reason(admin, name, "ServiceNotFound").await;
}

async fn add_service(admin: &mut Connection, name: &str) {
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
    assert_eq!(admin.post(SERVICES, service).await.code, 201);
    until_reason(admin, name, "Passed").await;
}

async fn until(admin: &mut Connection, path: &str, is_done: impl Fn(&Reply) -> bool) -> Reply {
    for _ in 0..2000 {
        let got = admin.get(path).await;
        if is_done(&got) {
            return got;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out: {:?}", admin.get(path).await);
}

async fn until_reason(admin: &mut Connection, name: &str, reason: &str) {
    until(admin, &format!("{API_SERVICES}/{name}"), |got| got.json()["status"]["conditions"][0]["reason"] == reason)
        .await;
}

/// The preferred version of a group in aggregated discovery.
async fn discovered(admin: &mut Connection, group: &str) -> Value {
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let all = admin.ask(Method::GET, "/apis", &accept, Vec::new()).await.json();
    let found = all["items"].as_array().expect("groups").iter().find(|one| one["metadata"]["name"] == group);
    found.map_or(Value::Null, |group| group["versions"][0].clone())
}

// proves: EX-27, CT-32
#[tokio::test]
async fn an_extension_is_discovered_and_gets_requests_while_it_is_available() {
    const THINGS: &str = "/apis/g.io/v1/things";
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    assert_eq!(admin.get(THINGS).await.code, 503);
    assert_eq!(discovered(admin, "g.io").await["freshness"], "Stale");

    add_service(admin, "v1.g.io").await;
    let version = discovered(admin, "g.io").await;
    assert!(version["freshness"] == "Current" && version["resources"][0]["resource"] == "things", "{version}");
    assert_eq!(admin.get("/apis").await.json()["groups"][0]["name"], "g.io", "it has the highest priority");
    let forged = [("x-remote-user", "forged"), ("x-remote-extra-a", "forged"), ("connection", "x-remote-group")];
    let seen = admin.ask(Method::POST, &format!("{THINGS}?a=b"), &forged, b"{}".into()).await.text;
    for part in [
        "POST /apis/g.io/v1/things?a=b ",
        "x-remote-user: admin",
        "x-remote-group: system:masters",
        "content-length: 2",
    ] {
        assert!(seen.contains(part) && !seen.contains("forged"), "{seen}");
    }
    assert!(admin.get(&format!("{THINGS}?watch=1")).await.text.contains("x-remote-user: admin"));
    assert_eq!(admin.get(&format!("{THINGS}/away")).await.code, 502);
    let console = format!("{THINGS}/a/console");
    assert_eq!(open(&server, Some(&server.admin), &console, "").await.0, 101);
    assert_eq!(open(&server, Some(&server.ca.client("other", "")), &console, "").await.0, 403);
    assert_eq!(admin.get(&console).await.code, 503, "an upgrade that was not requested");
    for path in ["/openapi/v3/apis/g.io/v1", "/openapi/v2"] {
        until(admin, path, |got| got.text.contains("g.Thing")).await;
    }

    server.handle.replace_front_proxy(front_proxy(&Ca::new("unknown"))).unwrap();
    until_reason(admin, "v1.g.io", "FailedDiscoveryCheck").await;
    admin.ask(Method::DELETE, &format!("{API_SERVICES}/v1.g.io"), &[], Vec::new()).await;
    until(admin, THINGS, |got| got.code == 404).await;
    assert_eq!(discovered(admin, "g.io").await, Value::Null);
}

#[tokio::test]
async fn schemas_that_kubectl_rejects_are_left_out_of_openapi_v2_only() {
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.bad.io", port).await;
    add_service(admin, "v1.bad.io").await;
    until(admin, "/openapi/v3/apis/bad.io/v1", |got| got.text.contains("bad.Thing")).await;
    let merged = admin.get("/openapi/v2").await;
    assert_eq!((merged.code, merged.text.contains("bad.Thing")), (200, false));
}

#[tokio::test]
async fn an_extension_gets_the_audit_id_of_the_request() {
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    add_service(admin, "v1.g.io").await;
    let too_long = "a".repeat(65);
    for (http2, header) in [
        (true, None),
        (true, Some(("audit-id", "own"))),
        (true, Some(("audit-id", too_long.as_str()))),
        (false, None),
        (false, Some(("audit-id", "own"))),
        (false, Some(("audit-id", too_long.as_str()))),
        (false, Some(("connection", "audit-id"))),
    ] {
        let mut admin = crate::client::Dial { http2, ..server.dial(Some(&server.admin)) }.connect(server.address).await;
        let got = admin.ask(Method::GET, "/apis/g.io/v1/things", header.as_slice(), Vec::new()).await;
        let seen: Vec<&str> = got.text.lines().filter_map(|line| line.strip_prefix("audit-id: ")).collect();
        assert_eq!(seen, [got.headers["audit-id"].to_str().unwrap()]);
    }
}

#[tokio::test]
async fn the_response_of_an_extension_is_not_in_the_audit_log() {
    const PATH: &str = "/apis/g.io/v1/things/credential";
    let (ca, rules) = (Ca::new("front-proxy"), "[{level: RequestResponse, omitStages: [RequestReceived]}]");
    let audited =
        Audited::configured(rules, Mode::Blocking, |config| config.front_proxy = Some(front_proxy(&ca))).await;
    let admin = &mut audited.server.admin().await;
    register(admin, "v1.g.io", backend::start(&audited.server.ca.server(), &ca, extension).await).await;
    add_service(admin, "v1.g.io").await;
    assert_eq!(admin.get(PATH).await.json()["token"], "secret");
    let event = &audited.wait_for(PATH, 1).await[0];
    assert_eq!((&event["responseStatus"]["code"], &event["responseObject"]), (&json!(200), &Value::Null));
}

#[tokio::test]
async fn a_write_to_an_extension_is_audited_even_if_its_response_is_not_read() {
    const PATH: &str = "/apis/g.io/v1/things/a";
    let (ca, rules) = (Ca::new("front-proxy"), "[{level: Metadata, omitStages: [RequestReceived]}]");
    let audited =
        Audited::configured(rules, Mode::Blocking, |config| config.front_proxy = Some(front_proxy(&ca))).await;
    let admin = &mut audited.server.admin().await;
    register(admin, "v1.g.io", backend::start(&audited.server.ca.server(), &ca, extension).await).await;
    add_service(admin, "v1.g.io").await;
    let mut sender = slow::connect(&audited.server, Some(&audited.server.admin), 0).await;
    let unread = sender.send_request(slow::request(Method::DELETE, PATH, slow::whole(""))).await.expect("a response");
    assert_eq!((unread.status().as_u16(), audited.events(PATH).len()), (200, 1));
}

#[tokio::test]
async fn an_extension_gets_no_parameters_that_authorization_has_ignored() {
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    add_service(admin, "v1.g.io").await;
    for (sent, expected) in [("?a;watch=1&b=%3B+c&watch=%zz&d", "?b=%3B+c&d"), ("?a;watch=1", "")] {
        let seen = admin.get(&format!("/apis/g.io/v1/things{sent}")).await.text;
        assert!(seen.starts_with(&format!("GET /apis/g.io/v1/things{expected} ")), "{seen}");
    }
}

#[tokio::test]
async fn the_condition_distinguishes_missing_slices_from_missing_endpoints() {
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "None", "ports": [{"port": port}]}});
    assert_eq!(admin.post(SERVICES, service).await.code, 201);
    until_reason(admin, "v1.g.io", "EndpointsNotFound").await;
    let slice = json!({"metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4", "endpoints": []});
    assert_eq!(admin.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await.code, 201);
    until_reason(admin, "v1.g.io", "MissingEndpoints").await;
}

// proves: AG-19
#[tokio::test]
async fn local_group_versions_are_registered_and_the_front_proxy_is_published() {
    let (server, _) = start().await;
    let admin = &mut server.admin().await;
    assert_eq!(admin.ask(Method::DELETE, &format!("{API_SERVICES}/v1."), &[], Vec::new()).await.code, 200);
    until_reason(admin, "v1.", "Local").await;
    let gone = json!({"metadata": {"name": "v1.gone.io", "labels": {"kube-aggregator.kubernetes.io/automanaged": "true"}},
        "spec": {"group": "gone.io", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}});
    assert_eq!(admin.post(API_SERVICES, gone).await.code, 201);
    until(admin, &format!("{API_SERVICES}/v1.gone.io"), |got| got.code == 404).await;
    let data =
        &admin.get("/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication").await.json()["data"];
    assert_eq!(data["requestheader-allowed-names"], r#"["front-proxy-client"]"#);
    let ca = data["requestheader-client-ca-file"].as_str().unwrap();
    assert!(ca.starts_with("-----BEGIN") && data["client-ca-file"] != ca);
}

fn summary(_: &str) -> String {
    let usage = json!({"name": "c", "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 7}, "memory": {"workingSetBytes": 2048}});
    let pod = |name| json!({"podRef": {"namespace": "default", "name": name}, "containers": [usage]});
    response("200 OK", json!({"node": usage, "pods": [pod("p"), pod("elsewhere")]}))
}

// proves: AD-02
#[tokio::test]
async fn metrics_come_from_the_nodes_unless_a_metrics_server_is_available() {
    const NAME: &str = "v1beta1.metrics.k8s.io";
    const PODS: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods";
    let (server, port) = start().await;
    add_pod(&server, summary).await;
    let admin = &mut server.admin().await;
    assert_eq!(admin.post("/api/v1/nodes", json!({"metadata": {"name": "silent"}})).await.code, 201);
    let pod = json!({"metadata": {"name": "elsewhere"}, "spec": {"nodeName": "silent", "containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(admin.post("/api/v1/namespaces/default/pods", pod).await.code, 201);
    register(admin, NAME, port).await;

    let usage = json!({"cpu": "7n", "memory": "2Ki"});
    let pods = until(admin, PODS, |got| got.json()["items"][0]["containers"][0]["usage"] == usage).await;
    assert!(!pods.text.contains("elsewhere"), "a node reports only on its own pods");
    until(admin, "/apis/metrics.k8s.io/v1/nodes/n", |got| got.json()["usage"] == usage).await;
    assert_eq!(admin.get("/apis/metrics.k8s.io/v1/nodes/silent").await.code, 404);
    let accept = [("accept", "application/vnd.kubernetes.protobuf, */*")];
    let selected = admin.ask(Method::GET, &format!("{PODS}?labelSelector=app%3Db"), &accept, Vec::new()).await;
    assert_eq!(selected.json()["items"], json!([]));
    assert_eq!(discovered(admin, "metrics.k8s.io").await["freshness"], "Current");

    add_service(admin, NAME).await;
    assert!(admin.get(PODS).await.text.contains("x-remote-user"));
    assert_eq!(discovered(admin, "metrics.k8s.io").await["version"], "v1beta1");
}

#[tokio::test]
async fn a_read_of_an_extension_takes_no_seat_while_its_body_is_incomplete() {
    let (server, port) = start().await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    add_service(admin, "v1.g.io").await;
    let mut sender = slow::connect(&server, Some(&server.ca.client("jane", "dev")), 65_535).await;
    let _waiting = sender.send_request(slow::request(Method::GET, "/apis/g.io/v1", slow::unfinished()));
    // The server accepts requests in order, so it has accepted the first one when it responds to this one.
    let last = sender.send_request(slow::request(Method::GET, "/version", slow::whole("")));
    assert_eq!(last.await.expect("a response").status(), 200);
    let seated = admin.get(SEATED).await.text;
    assert!(seated.contains("dump_requests") && !seated.contains("/apis/g.io/v1"), "{seated}");
}

/// A server whose extension does not respond to requests for `things`. The receiver reports their arrival.
async fn start_silent() -> (Server, Receiver<()>) {
    let (server, _) = start().await;
    server.handle.replace_front_proxy(front_proxy(&server.ca)).expect("a valid certificate");
    let (arrived, arrivals) = channel(1);
    let port = backend::start(&server.ca.server(), &server.ca, move |request| {
        if !request.contains("/things") {
            return extension(request);
        }
        arrived.try_send(()).expect("only one request");
        String::new()
    })
    .await;
    let admin = &mut server.admin().await;
    register(admin, "v1.g.io", port).await;
    add_service(admin, "v1.g.io").await;
    (server, arrivals)
}

/// A server in Go sends no response over HTTP/1.1 while the body of the request is incomplete, so any client can cause this wait.
#[tokio::test]
async fn a_watch_of_an_extension_keeps_no_seat_while_it_waits_for_the_response() {
    let (server, mut arrivals) = start_silent().await;
    let mut sender = slow::connect(&server, Some(&server.admin), 65_535).await;
    let _waiting = sender.send_request(slow::request(Method::GET, "/apis/g.io/v1/things?watch=1", slow::unfinished()));
    arrivals.recv().await.unwrap();
    let seated = server.admin().await.get(SEATED).await.text;
    assert!(seated.contains("dump_requests") && !seated.contains("/apis/g.io/v1"), "{seated}");
}

#[tokio::test]
async fn a_write_to_a_silent_extension_frees_its_seat_at_its_deadline() {
    let (server, _arrivals) = start_silent().await;
    let admin = &mut server.admin().await;
    assert_eq!(admin.ask(Method::DELETE, "/apis/g.io/v1/things/a?timeout=1s", &[], Vec::new()).await.code, 504);
    until(admin, SEATED, |seated| seated.text.contains("dump_requests") && !seated.text.contains("/apis/g.io/v1"))
        .await;
}

#[tokio::test]
async fn the_availability_of_an_extension_is_unknown_while_its_endpoints_cannot_be_read() {
    let store = Arc::new(store_client::MemoryStore::new());
    let server = configured(Arc::clone(&store) as _, |_| {}).await;
    let (mut admin, name) = (server.admin().await, "v1.example.com");
    store.fail_ranges(Some("/registry/endpointslices"));
    register(&mut admin, name, 443).await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 443}]}});
    assert_eq!(admin.post(SERVICES, service).await.code, 201);
    until_reason(&mut admin, name, "ServiceAccessError").await;
    assert_eq!(
        admin.get(&format!("{API_SERVICES}/{name}")).await.json()["status"]["conditions"][0]["status"],
        "Unknown"
    );
    store.fail_ranges(None);
    until_reason(&mut admin, name, "EndpointsNotFound").await;
}
