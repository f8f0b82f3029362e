//! `pods/log` and the metrics of pods through a real TLS connection to a kubelet.

use super::{Server, count_polls, pod};
use crate::auth::UserInfo;
use crate::config::KubeletClient;
use crate::handlers::Kubelets;
use ::http::Method;
use bytes::Bytes;
use http_body_util::BodyExt;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const PODS: &str = "/api/v1/namespaces/default/pods";

struct Identity {
    cert_pem: String,
    key_pem: String,
}

struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut params = CertificateParams::new(Vec::<String>::new()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).expect("signed").pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    fn issue(&self, name: &str) -> Identity {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let params = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        let cert_pem = params.signed_by(&key, &self.issuer).expect("signed").pem();
        Identity { cert_pem, key_pem: key.serialize_pem() }
    }

    fn client(&self) -> Kubelets {
        let own = self.issue("client");
        let client = KubeletClient {
            cert_pem: own.cert_pem.into(),
            key_pem: own.key_pem.into(),
            ca_pem: self.pem.clone().into(),
        };
        Kubelets::new(&client).expect("a client")
    }
}

/// A kubelet that sends the responses from `replies` to one request. Returns its port and the received request.
#[allow(clippy::disallowed_methods, reason = "the runtime of a test ends its tasks")]
async fn agent(ca: &Ca, mut replies: mpsc::Receiver<&'static str>) -> (u16, tokio::task::JoinHandle<String>) {
    let own = ca.issue("127.0.0.1");
    let chain = daemon::certificates::from_pem(own.cert_pem.as_bytes()).expect("a chain");
    let key = daemon::certificates::private_key(own.key_pem.as_bytes()).expect("a key");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .expect("a certificate");
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let served = tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.expect("a client");
        let Ok(mut stream) = tls.accept(tcp).await else { return String::new() };
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.expect("a request"));
        }
        while let Some(reply) = replies.recv().await {
            stream.write_all(reply.as_bytes()).await.expect("written");
            stream.flush().await.expect("flushed");
        }
        String::from_utf8(request).expect("text")
    });
    (port, served)
}

async fn with_pod(kubelets: Kubelets, port: u16) -> Server {
    let mut server = Server::start().await;
    server.handlers.kubelets = Some(kubelets);
    let node = json!({"kind": "Node", "apiVersion": "v1", "metadata": {"name": "n"}});
    server.post("/api/v1/nodes", &node).await.expect(201);
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    server.patch("/api/v1/nodes/n/status", "merge-patch", &status).await.expect(200);
    let mut object = pod("p");
    object["spec"]["nodeName"] = "n".into();
    server.post(PODS, &object).await.expect(201);
    server
}

#[tokio::test]
async fn a_log_is_passed_on_while_it_is_written() {
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(4);
    let (port, served) = agent(&ca, received).await;
    let server = with_pod(ca.client(), port).await;
    replies.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n6\r\nfirst\n\r\n").await.expect("open");
    let path = format!("{PODS}/p/log?follow=true&tailLines=5&timestamps=true");
    let (response, _) = server.open(Method::GET, &path, &[], Bytes::new()).await;
    assert_eq!((response.status().as_u16(), response.headers()["content-type"].as_bytes()), (200, &b"text/plain"[..]));
    let mut body = response.into_body();
    let mut frame = async || body.frame().await.expect("a frame").expect("a frame").into_data().expect("data");
    assert_eq!(frame().await, "first\n");
    replies.send("7\r\nsecond\n\r\n0\r\n\r\n").await.expect("open");
    assert_eq!(frame().await, "second\n");
    drop(replies);
    let request = served.await.expect("served");
    let want = "GET /containerLogs/default/p/c?follow=true&timestamps=true&tailLines=5 HTTP/1.1\r\n";
    assert!(request.starts_with(want), "{request}");
}

#[tokio::test]
async fn an_error_of_an_agent_becomes_a_status_and_a_redirect_is_not_followed() {
    for (reply, code, reason) in [
        ("HTTP/1.1 400 Bad Request\r\ncontent-length: 4\r\n\r\nnope", 400, "BadRequest"),
        ("HTTP/1.1 500 Internal Server Error\r\ncontent-length: 4\r\n\r\nnope", 500, "InternalError"),
        ("HTTP/1.1 302 Found\r\nlocation: https://127.0.0.1:1/\r\ncontent-length: 4\r\n\r\nnope", 302, ""),
    ] {
        let ca = Ca::new();
        let (replies, received) = mpsc::channel(4);
        let (port, _served) = agent(&ca, received).await;
        let server = with_pod(ca.client(), port).await;
        replies.send(reply).await.expect("open");
        let rejection = server.get(&format!("{PODS}/p/log")).await.rejection();
        assert_eq!((rejection.0, &*rejection.1), (code, reason), "{}", rejection.2);
    }
}

#[tokio::test]
async fn a_node_that_does_not_respond_ends_a_request_unless_it_follows_the_log() {
    for (query, ends) in [("", true), ("?follow=true", false)] {
        let ca = Ca::new();
        let (replies, received) = mpsc::channel(1);
        let (port, _served) = agent(&ca, received).await;
        let server = with_pod(ca.client(), port).await;
        let path = format!("{PODS}/p/log{query}");
        let connected = async {
            replies.send("HTTP/1.1 200 OK\r\n").await.expect("open");
            // The agent takes the first part when it has the request.
            replies.send("x-part: 1\r\n").await.expect("open");
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(3600)).await;
        };
        tokio::select! {
            reply = server.get(&path) => {
                let (code, _, message) = reply.rejection();
                assert!(ends && code == 500 && message.ends_with("timeout awaiting response headers"), "{message}");
            }
            () = connected => assert!(!ends),
        }
        tokio::time::resume();
    }
}

#[tokio::test]
async fn an_agent_with_a_certificate_of_another_ca_is_not_trusted() {
    let (ca, stranger) = (Ca::new(), Ca::new());
    let (_answers, received) = mpsc::channel(1);
    let (port, _served) = agent(&stranger, received).await;
    let server = with_pod(ca.client(), port).await;
    let (code, _, message) = server.get(&format!("{PODS}/p/log")).await.rejection();
    assert_eq!(code, 500);
    assert!(message.contains("invalid peer certificate"), "{message}");
}

// proves: OP-02
#[tokio::test]
async fn a_log_counts_among_the_forwarded_requests_until_it_ends() {
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(1);
    let (port, _served) = agent(&ca, received).await;
    let mut server = with_pod(ca.client(), port).await;
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    replies.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await.expect("open");
    let path = format!("{PODS}/p/log?follow=true");
    let (response, _) = server.open(Method::GET, &path, &[], Bytes::new()).await;
    assert_eq!(response.status(), 200);
    let begin = || server.handlers.forwarded.begin(&server.user).ok();
    let _others: Vec<_> = std::iter::from_fn(begin).take(100_000).collect();
    drop(response);
    let last = begin();
    assert!(last.is_some(), "the log has released its capacity");
    server.get(&path).await.expect(429);
}

#[tokio::test(start_paused = true)]
async fn only_logs_and_proxies_of_large_pods_wait_for_the_slow_lane() {
    let server = Server::start().await;
    let mut large = pod("large");
    large["metadata"]["annotations"] = json!({"a": "x".repeat(40_000)});
    server.post(PODS, &large).await.expect(201);
    server.post(PODS, &pod("small")).await.expect(201);
    // The pods have no node and no address.
    for (subresource, code) in [("log", 204), ("proxy", 400)] {
        let slots = server.handlers.registry().lane().fill();
        let path = format!("{PODS}/large/{subresource}");
        let mut slow = Box::pin(server.get(&path));
        // The paused clock advances only when the request cannot go on.
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut slow).await.is_err(), "{subresource}");
        assert_eq!(server.get(&format!("{PODS}/small/{subresource}")).await.code, code);
        drop(slots);
        assert_eq!(slow.await.code, code);
    }
}

#[tokio::test]
async fn a_pod_that_its_node_does_not_know_gets_the_message_of_kube_apiserver() {
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(1);
    let (port, _served) = agent(&ca, received).await;
    let server = with_pod(ca.client(), port).await;
    replies.send("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await.expect("open");
    let message = server.get(&format!("{PODS}/p/log")).await.rejection().2;
    assert_eq!(message, "the server could not find the requested resource ( pods/log p)");
}

#[tokio::test]
async fn the_metrics_of_large_pods_are_computed_in_turns() {
    const METRICS: &str = "/apis/metrics.k8s.io/v1/namespaces/default/pods";
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    const REQUESTS: usize = 25;
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(1);
    let (port, _served) = agent(&ca, received).await;
    let server = with_pod(ca.client(), port).await;
    let large = json!({"metadata": {"labels": {"a": "b"}, "annotations": {"a": "x".repeat(40_000)}}});
    server.patch(&format!("{PODS}/p"), "merge-patch", &large).await.expect(200);
    // Waits until the caches have the changes.
    server.get(PODS).await.expect(200);
    server.get("/api/v1/nodes").await.expect(200);
    let cpu = json!({"time": "2026-01-01T00:00:00Z", "usageNanoCores": 7});
    let containers = json!([{"name": "c", "cpu": cpu, "memory": {"workingSetBytes": 2048}}]);
    let pods = json!([{"podRef": {"namespace": "default", "name": "p"}, "containers": containers}]);
    let summary = json!({"node": {}, "pods": pods}).to_string();
    let response: &'static str =
        format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{summary}", summary.len()).leak();
    replies.send(response).await.expect("open");
    assert_eq!(server.get(METRICS).await.expect(200)["items"][0]["metadata"]["labels"]["a"], "b");
    // The server keeps the summary while the clock is paused.
    tokio::time::pause();
    for (name, accept, pointer) in [
        ("", "application/json", "/items/0/metadata/name"),
        ("", TABLE, "/rows/0/cells/0"),
        ("/p", "application/json", "/metadata/name"),
    ] {
        let path = format!("{METRICS}{name}");
        let requests = (0..REQUESTS).map(|_| server.get_as(&path, accept));
        let (responses, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(responses.iter().all(|reply| reply.json().pointer(pointer) == Some(&json!("p"))), "{pointer}");
        assert!(polls >= REQUESTS, "{pointer}: {polls} polls");
    }
}

#[tokio::test]
async fn a_cancelled_request_for_metrics_does_not_cancel_the_read_of_the_node() {
    const METRICS: &str = "/apis/metrics.k8s.io/v1/nodes/n";
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(1);
    let (port, _served) = agent(&ca, received).await;
    let server = with_pod(ca.client(), port).await;
    // Waits until the cache has the address.
    server.get("/api/v1/nodes").await.expect(200);
    replies.send("HTTP/1.1 200 OK\r\n").await.expect("open");
    // The channel has capacity again when the kubelet has received its only request.
    tokio::select! {
        _ = Box::pin(server.get(METRICS)) => panic!("the response of the kubelet is incomplete"),
        _ = replies.reserve() => {}
    }
    let cpu = json!({"time": "2026-01-01T00:00:00Z", "usageNanoCores": 7});
    let summary = json!({"node": {"cpu": cpu, "memory": {"workingSetBytes": 2048}}}).to_string();
    let rest: &'static str = format!("content-length: {}\r\n\r\n{summary}", summary.len()).leak();
    replies.send(rest).await.expect("open");
    assert_eq!(server.get(METRICS).await.expect(200)["usage"]["cpu"], "7n");
}

/// Polls `work` for some time while the user is over the CPU budget and has no turn. Returns true if it is still pending.
async fn waits_for_turn(server: &Server, work: impl Future + Unpin) -> bool {
    let cpu_use = &server.handlers.registry.handler_cpu;
    let _turn = cpu_use.block_responses(&server.user).await;
    cpu_use.charge(&server.user, Duration::from_secs(5));
    tokio::time::timeout(Duration::from_millis(500), work).await.is_err()
}

#[tokio::test]
async fn a_user_over_the_cpu_budget_reads_the_response_of_a_node_in_turns() {
    let ca = Ca::new();
    let (replies, received) = mpsc::channel(1);
    let (port, _served) = agent(&ca, received).await;
    let mut server = with_pod(ca.client(), port).await;
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    replies.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n").await.expect("open");
    let path = format!("{PODS}/p/log");
    let mut open = Box::pin(server.open(Method::GET, &path, &[], Bytes::new()));
    let mut open = Box::pin(server.handlers.registry.handler_cpu.measure_for(Some(&server.user), open.as_mut()));

    let head_waits = waits_for_turn(&server, &mut open).await;
    assert!(head_waits);
    let mut body = open.await.0.into_body();
    let body_waits = waits_for_turn(&server, body.frame()).await;
    assert!(body_waits);
    assert_eq!(body.frame().await.expect("a frame").expect("a frame").into_data().expect("data"), "a");
}
