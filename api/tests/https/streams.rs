//! Upgraded connections and proxies. `deploy/e2e` tests them with kubectl and containerd.

use crate::audit::Audited;
use crate::backend::{self, UPGRADED, read_head, response};
use crate::pki::Identity;
use crate::{Server, server};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use futures::{SinkExt, StreamExt};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

const DEFAULT: &str = "/api/v1/namespaces/default";
const POD: &str = "/api/v1/namespaces/default/pods/p";

type Socket = WebSocketStream<TlsStream<TcpStream>>;

/// Creates the pod `p` on the node `n`, whose kubelet responds by this function.
pub(crate) async fn add_pod(server: &Server, respond: fn(&str) -> String) {
    let port = backend::start(&server.ca.server(), &server.ca, respond).await;
    let mut admin = server.admin().await;
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    assert_eq!(admin.post("/api/v1/nodes", node).await.code, 201);
    assert_eq!(
        admin.post(&format!("{DEFAULT}/serviceaccounts"), json!({"metadata": {"name": "default"}})).await.code,
        201
    );
    let pod = json!({"metadata": {"name": "p", "labels": {"app": "a"}},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(admin.post(&format!("{DEFAULT}/pods"), pod).await.code, 201);
}

/// Requests a WebSocket and returns the status code. `protocols` may be followed by further headers.
pub(crate) async fn open(server: &Server, user: Option<&Identity>, path: &str, protocols: &str) -> (u16, Socket) {
    let mut stream = server.dial(user).tls(server.address).await.expect("TLS");
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: a2V5\r\nSec-WebSocket-Protocol: {protocols}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.expect("written");
    let head = read_head(&mut stream).await.expect("a response");
    assert!(!head.contains("bearer"), "{head}");
    (head[9..12].parse().expect("a code"), WebSocketStream::from_raw_socket(stream, Role::Client, None).await)
}

async fn message(socket: &mut Socket) -> Message {
    socket.next().await.expect("open").expect("a message")
}

#[tokio::test]
async fn the_verb_get_opens_no_stream() {
    let server = server().await;
    add_pod(&server, |_| UPGRADED.into()).await;
    let of_pod = ["exec", "attach", "portforward"].map(|name| (format!("pods/{name}"), format!("{POD}/{name}")));
    for (resource, path) in
        of_pod.into_iter().chain([("nodes/proxy".into(), "/api/v1/nodes/n/proxy/exec/default/p/c".into())])
    {
        for (user, verbs, code) in [("reader", &["get"][..], 403), ("operator", &["get", "create"], 101)] {
            server.grant(user, verbs, &resource, &[]).await;
            assert_eq!(open(&server, Some(&server.ca.client(user, "")), &path, "").await.0, code, "{user} {path}");
        }
    }
}

#[tokio::test]
async fn a_session_is_audited_until_its_end_and_ends_with_the_server() {
    let audited = Audited::start("[{level: Metadata}]", api::audit::Mode::Blocking).await;
    let (server, path) = (&audited.server, format!("{POD}/portforward"));
    add_pod(server, |_| UPGRADED.into()).await;
    let (_, mut socket) = open(server, Some(&server.admin), &path, "SPDY/3.1+portforward.k8s.io").await;
    socket.send(Message::binary("x")).await.unwrap();
    assert_eq!(message(&mut socket).await, Message::binary("x"));
    assert_eq!(audited.wait_for(&path, 2).await.last().unwrap()["stage"], "ResponseStarted");
    server.handle.drain().await;
    assert!(socket.next().await.unwrap().is_err());
    let last = &audited.wait_for(&path, 3).await[2];
    assert_eq!((&last["stage"], &last["responseStatus"]["code"]), (&json!("ResponseComplete"), &json!(101)));
}

/// CVE-2018-1002105
#[tokio::test]
async fn a_rejected_upgrade_leaves_no_connection_to_the_node() {
    let server = server().await;
    add_pod(&server, |request| response("400 Bad Request", request)).await;
    let path = format!("{POD}/exec?command=a+b&command=%26input%3D1&stdout=true");
    let (code, socket) = open(&server, Some(&server.admin), &path, "v4.channel.k8s.io\r\nCookie: secret").await;
    let mut stream = socket.into_inner();
    let seen = read_head(&mut stream).await.unwrap();
    assert!(seen.starts_with("GET /exec/default/p/c?command=a+b&command=%26input%3D1&output=1 "), "{seen}");
    assert!(code == 400 && seen.contains("v4.channel.k8s.io") && !seen.contains("secret"), "{seen}");
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut next = Vec::new();
    let _ = stream.read_to_end(&mut next).await;
    assert!(String::from_utf8_lossy(&next).contains("gitVersion"), "the API server gets the next request");

    let (_, mut socket) = open(&server, Some(&server.admin), &path, "v5.channel.k8s.io").await;
    assert!(message(&mut socket).await.to_text().unwrap().contains("unable to upgrade connection: POST /exec/"));
    assert_eq!(server.admin().await.get(&path).await.json()["message"], "Upgrade request required");
}

// proves: AM-22
#[tokio::test]
async fn watches_and_logs_are_sent_as_messages_also_to_browsers() {
    let server = server().await;
    add_pod(&server, |_| response("200 OK", "x")).await;
    server.grant("system:serviceaccount:default:default", &["watch"], "namespaces", &[]).await;
    let token =
        server.admin().await.post(&format!("{DEFAULT}/serviceaccounts/default/token"), json!({"spec": {}})).await;
    let token = BASE64_URL_SAFE_NO_PAD.encode(token.json()["status"]["token"].as_str().unwrap());
    let (path, bearer) = ("/api/v1/namespaces?watch=1", format!("base64url.bearer.authorization.k8s.io.{token}"));
    assert_eq!(open(&server, None, path, &bearer).await.0, 401, "no other subprotocol");
    let (_, mut text) = open(&server, None, path, &format!("{bearer}, binary.k8s.io")).await;
    let (_, mut protobuf) =
        open(&server, Some(&server.admin), path, "\r\nAccept: application/vnd.kubernetes.protobuf").await;
    for name in ["default", "kube-node-lease"] {
        let Message::Text(event) = message(&mut text).await else { panic!("no text") };
        assert_eq!(serde_json::from_str::<Value>(&event).unwrap()["object"]["metadata"]["name"], name);
        assert!(message(&mut protobuf).await.into_data().starts_with(b"\n\x05ADDED"));
    }
    let log = format!("{POD}/log");
    for (protocol, expected) in
        [("binary.k8s.io", Message::binary("x")), ("other,base64.binary.k8s.io", Message::text("eA=="))]
    {
        let (_, mut socket) = open(&server, Some(&server.admin), &log, protocol).await;
        assert!(message(&mut socket).await.is_empty());
        assert_eq!(message(&mut socket).await, expected);
        assert!(message(&mut socket).await.is_close());
    }
    assert_eq!(open(&server, Some(&server.admin), &log, "other").await.0, 403);
}

#[tokio::test]
async fn proxies_lead_only_to_nodes_and_pods() {
    let server = server().await;
    add_pod(&server, |request| match request.starts_with("GET /away") {
        true => response("302 Found\r\nlocation: https://elsewhere/", ""),
        false => response("200 OK", request),
    })
    .await;
    let mut admin = server.admin().await;
    let seen = admin
        .ask(Method::PUT, "/api/v1/nodes/n/proxy/a%20%3F/?b;c", &[("authorization", "secret")], Vec::new())
        .await
        .text;
    assert!(seen.starts_with("PUT /a%20%3F/?b;c ") && seen.contains("x-forwarded-for: 127.0.0.1"), "{seen}");
    assert!(!seen.contains("secret"), "{seen}");
    assert_eq!(admin.get("/api/v1/nodes/n/proxy?a").await.headers["location"], "/api/v1/nodes/n/proxy/?a");

    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}}).to_string();
    let merge = [("content-type", "application/merge-patch+json")];
    assert_eq!(admin.ask(Method::PATCH, &format!("{POD}/status"), &merge, status.into()).await.code, 200);
    let address = json!({"ip": "192.0.2.1", "targetRef": {"kind": "Pod", "namespace": "default", "name": "p"}});
    let forged = json!({"metadata": {"name": "s"}, "subsets": [{"addresses": [address], "ports": [{"port": 80}]}]});
    assert_eq!(admin.post(&format!("{DEFAULT}/endpoints"), forged).await.code, 201);
    for (path, code, message) in [
        ("nodes/n/proxy/away", 502, "attempted to redirect"),
        ("nodes/n/proxy/api/v1/secrets", 404, "could not find"),
        ("nodes/n:1/proxy/", 400, "address not allowed"),
        ("nodes/ftp:n:1/proxy/", 400, "invalid node request"),
        ("namespaces/default/pods/p/proxy/", 400, "address not allowed"),
        ("namespaces/default/services/s/proxy/", 503, "no endpoints available"),
        ("namespaces/default/services/kubernetes:1/proxy/", 503, "no service port 1 found"),
    ] {
        let got = admin.get(&format!("/api/v1/{path}")).await;
        assert!(got.code == code && got.text.contains(message), "{path}: {got:?}");
    }
}

#[tokio::test]
async fn a_node_with_the_address_of_the_api_server_gains_no_rights() {
    let server = server().await;
    let mut admin = server.admin().await;
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": server.address.port()}}}});
    assert_eq!(admin.post("/api/v1/nodes", node).await.code, 201);
    assert_eq!(admin.get("/api/v1/nodes/n/proxy/metrics").await.code, 403);
}

#[tokio::test]
async fn a_proxied_upload_without_a_response_ends_when_its_user_is_blocked() {
    static FORWARDED: tokio::sync::Notify = tokio::sync::Notify::const_new();
    let server = server().await;
    add_pod(&server, |_| {
        FORWARDED.notify_one();
        String::new()
    })
    .await;
    server.grant("jane", &["create"], "nodes/proxy", &[]).await;
    let jane = server.ca.client("jane", "dev");
    let mut upload = server.dial(Some(&jane)).tls(server.address).await.expect("TLS");
    let request =
        "POST /api/v1/nodes/n/proxy/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n";
    upload.write_all(request.as_bytes()).await.unwrap();
    FORWARDED.notified().await;

    let block = json!({"metadata": {"name": "blocked-requests"}, "data": {"jane": "user=jane"}});
    assert_eq!(server.admin().await.post("/api/v1/namespaces/kube-system/configmaps", block).await.code, 201);
    let mut client = server.dial(Some(&jane)).connect(server.address).await;
    while !client.get("/api").await.text.contains("has blocked") {}
    // The invalid chunk also ends an upload that is still forwarded, but with another status.
    upload.write_all(b"1\r\nb\r\ninvalid\r\n").await.unwrap();
    let head = read_head(&mut upload).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 403"), "{head}");
}

#[tokio::test]
async fn a_backend_cannot_allow_shared_caches_to_store_its_response() {
    let server = server().await;
    add_pod(&server, |_| response("200 OK\r\ncache-control: public", "")).await;
    let headers = server.admin().await.get("/api/v1/nodes/n/proxy/page").await.headers;
    assert_eq!(Vec::from_iter(headers.get_all("cache-control")), ["no-cache, private", "public"]);
}

#[tokio::test]
async fn a_backend_cannot_configure_the_origin_of_the_api_in_a_browser() {
    let server = server().await;
    add_pod(&server, |_| response("200 OK\r\nservice-worker-allowed: /\r\nalt-svc: clear\r\nx-other: 1", "")).await;
    let headers = server.admin().await.get("/api/v1/nodes/n/proxy/worker.js").await.headers;
    assert_eq!(
        ["service-worker-allowed", "alt-svc", "x-other"].map(|name| headers.contains_key(name)),
        [false, false, true]
    );
}

#[tokio::test]
async fn a_silent_request_ends_when_a_client_with_further_input_is_gone() {
    let server = server().await;
    server.grant("jane", &["watch"], "replicationcontrollers", &[]).await;
    let (jane, mut admin) = (server.ca.client("jane", "dev"), server.admin().await);
    let mut client = server.dial(Some(&jane)).tls(server.address).await.expect("TLS");
    // The metric is shared by all tests, and no other one watches this resource.
    let request = format!("GET {DEFAULT}/replicationcontrollers?watch=1 HTTP/1.1\r\nHost: localhost\r\n\r\nX");
    client.write_all(request.as_bytes()).await.unwrap();
    assert!(read_head(&mut client).await.unwrap().starts_with("HTTP/1.1 200"));
    let is_gauge =
        |line: &&str| line.starts_with("apiserver_longrunning_requests") && line.contains("replicationcontrollers");
    let mut is_running =
        async || admin.get("/metrics").await.text.lines().filter(is_gauge).any(|line| !line.ends_with(" 0"));
    assert!(is_running().await);
    socket2::SockRef::from(client.get_ref().0).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    let ended = async {
        while is_running().await {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), ended).await.expect("the watch ends");
}
