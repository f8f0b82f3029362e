//! Clients that send or read slowly: they must not use up the slots for requests in flight.

use crate::client::Dial;
use crate::gate::Gate;
use crate::pki::Identity;
use crate::{Server, json, server, server_with};
use api::filters::in_flight::{READS_IN_FLIGHT_MAX, USER_PART, WRITES_IN_FLIGHT_MAX};
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use http::{Method, Request};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

const STREAMS_PER_CONNECTION: usize = 100;
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

pub(crate) type Sender = http2::SendRequest<BoxBody<Bytes, Infallible>>;

/// Opens an HTTP/2 connection with this receive window for each response.
pub(crate) async fn connect(server: &Server, identity: Option<&Identity>, window_bytes: u32) -> Sender {
    let dial = Dial { http2: true, ..server.dial(identity) };
    let io = TokioIo::new(dial.tls(server.address).await.expect("TLS"));
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(window_bytes);
    let (sender, connection) = builder.handshake(io).await.expect("HTTP/2");
    crate::client::spawn(connection);
    sender
}

pub(crate) fn request(
    method: Method,
    path: &str,
    body: BoxBody<Bytes, Infallible>,
) -> Request<BoxBody<Bytes, Infallible>> {
    let request = Request::builder().method(method).uri(format!("https://localhost{path}"));
    request.header("content-type", "application/json").body(body).expect("a request")
}

pub(crate) fn whole(text: &str) -> BoxBody<Bytes, Infallible> {
    BoxBody::new(http_body_util::Full::new(Bytes::from(text.to_owned())))
}

/// A body that never ends: the first byte of an object.
pub(crate) fn unfinished() -> BoxBody<Bytes, Infallible> {
    let first = futures::stream::iter([Ok(Frame::data(Bytes::from_static(b"{")))]);
    BoxBody::new(StreamBody::new(first.chain(futures::stream::pending())))
}

// proves: OP-02
#[tokio::test]
async fn unread_responses_take_no_slots() {
    let server = server().await;
    let (pod, jane) = (server.ca.client("pod", "pods"), server.ca.client("jane", "dev"));
    let mut unread = Vec::new();
    for _ in 0..=READS_IN_FLIGHT_MAX / STREAMS_PER_CONNECTION {
        let sender = connect(&server, Some(&pod), 0).await;
        let get = || sender.clone().send_request(request(Method::GET, "/api", whole("")));
        unread.extend(join_all((0..STREAMS_PER_CONNECTION).map(|_| get())).await);
    }
    assert!(unread.len() > READS_IN_FLIGHT_MAX);
    assert!(unread.iter().all(|response| response.as_ref().is_ok_and(|response| response.status() == 200)));
    assert_eq!(server.dial(Some(&jane)).connect(server.address).await.get("/api").await.code, 200);
}

// proves: OP-02
#[tokio::test]
async fn incomplete_request_bodies_take_no_slots() {
    let server = server().await;
    let pod = server.ca.client("pod", "pods");
    let mut waiting = Vec::new();
    let mut senders = Vec::new();
    for _ in 0..=WRITES_IN_FLIGHT_MAX / STREAMS_PER_CONNECTION {
        let mut sender = connect(&server, Some(&pod), 65_535).await;
        for _ in 0..STREAMS_PER_CONNECTION - 1 {
            waiting.push(Box::pin(sender.send_request(request(Method::POST, REVIEWS, unfinished()))));
        }
        // The server accepts requests in order, so it has accepted all of them when it responds to this one.
        let last = sender.send_request(request(Method::GET, "/version", whole(""))).await.expect("a response");
        assert_eq!(last.status(), 200);
        senders.push(sender);
    }
    assert!(join_all(waiting.iter_mut()).now_or_never().is_none(), "none of them has got a response");
    let jane = server.ca.client("jane", "dev");
    let reply = server.dial(Some(&jane)).connect(server.address).await.post(REVIEWS, json!({})).await;
    assert_eq!(reply.code, 201, "{}", reply.text);
}

// proves: OP-02
#[tokio::test]
async fn a_write_keeps_its_slot_until_it_ends_even_if_its_client_disconnects() {
    let store = Arc::new(Gate::open());
    let server = server_with(Arc::clone(&store) as Arc<dyn store_client::Store>, false).await;
    server.grant("pod", &["create"], "configmaps", &[]).await;
    let pod = server.ca.client("pod", "pods");
    store.set_open(false);
    assert_eq!(STREAMS_PER_CONNECTION, WRITES_IN_FLIGHT_MAX / USER_PART, "the limit of one user");
    let path = "/api/v1/namespaces/default/configmaps";
    let gated = r#"{"metadata":{"name":"gated"}}"#;
    let mut sender = connect(&server, Some(&pod), 65_535).await;
    let post = |sender: &mut Sender| Box::pin(sender.send_request(request(Method::POST, path, whole(gated))));
    let mut writes: Vec<_> = (0..STREAMS_PER_CONNECTION).map(|_| post(&mut sender)).collect();
    while store.waiting() < STREAMS_PER_CONNECTION {
        assert!(join_all(writes.iter_mut()).now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    // Dropping the requests resets their streams.
    drop(writes);
    let after = sender.send_request(request(Method::GET, "/version", whole(""))).await.expect("a response");
    assert_eq!(after.status(), 200);
    let mut next = server.dial(Some(&pod)).connect(server.address).await;
    let one_more = async {
        while store.waiting() <= STREAMS_PER_CONNECTION {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        rejected = next.post(path, json!({"metadata": {"name": "gated"}})) => assert_eq!(rejected.code, 429),
        () = one_more => panic!("more writes than the limit allows"),
    }
    store.set_open(true);
    while next.post(path, json!({"metadata": {"name": "b"}})).await.code == 429 {}
}

#[tokio::test]
async fn a_request_whose_client_disconnects_is_counted_as_a_timeout() {
    let store = Arc::new(Gate::open());
    let server = server_with(Arc::clone(&store) as Arc<dyn store_client::Store>, false).await;
    store.set_open(false);
    let mut sender = connect(&server, Some(&server.admin), 65_535).await;
    // Metrics are global, so no other test may write this resource.
    let path = "/api/v1/namespaces/default/limitranges";
    let mut write =
        Box::pin(sender.send_request(request(Method::POST, path, whole(r#"{"metadata":{"name":"gated"}}"#))));
    while store.waiting() == 0 {
        assert!(write.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    drop(write);
    let mut admin = server.admin().await;
    let is_count =
        |line: &str| line.starts_with("apiserver_request_total{code=\"504\"") && line.contains("limitranges");
    let counted = async { while !admin.get("/metrics").await.text.lines().any(is_count) {} };
    assert!(tokio::time::timeout(Duration::from_secs(60), counted).await.is_ok(), "the request is not counted");
    store.set_open(true);
}

#[tokio::test]
async fn a_client_that_does_not_read_its_response_loses_the_connection() {
    let server = server().await;
    let mut sender = connect(&server, None, 0).await;
    let response = sender.send_request(request(Method::GET, "/version", whole(""))).await.expect("a response");
    // While all tasks wait, a paused clock advances to the next deadline of the server.
    tokio::time::pause();
    assert!(response.into_body().collect().await.is_err(), "the server closes the connection");
}

/// The gauge and the count by which writes get their seats end together.
#[tokio::test]
async fn a_forbidden_watch_is_not_counted_while_its_response_is_unread() {
    let server = server().await;
    let mut sender = connect(&server, Some(&server.ca.client("jane", "dev")), 0).await;
    // Metrics are global, so no other test may watch this resource.
    let watch = request(Method::GET, "/api/v1/podtemplates?watch=1", whole(""));
    let unread = sender.send_request(watch).await.expect("a response");
    assert_eq!(unread.status(), 403);
    let metrics = server.admin().await.get("/metrics").await.text;
    let is_gauge = |line: &&str| line.starts_with("apiserver_longrunning_requests") && line.contains("podtemplates");
    let gauge = metrics.lines().find(is_gauge).expect("the gauge");
    assert!(gauge.ends_with(" 0"), "{gauge}");
}

#[tokio::test]
async fn a_watch_continues_after_its_client_has_read_nothing_for_an_hour() {
    let server = server().await;
    let mut sender = connect(&server, Some(&server.admin), 100).await;
    let path = "/api/v1/namespaces?watch=1&timeoutSeconds=7200&fieldSelector=metadata.name%3Ddefault";
    let response = sender.send_request(request(Method::GET, path, whole(""))).await.expect("a response");
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    tokio::time::resume();
    let mut body = response.into_body();
    let mut event = Vec::new();
    while !event.ends_with(b"}\n") {
        let frame = body.frame().await.expect("the watch continues").expect("the connection is open");
        event.extend_from_slice(&frame.into_data().expect("data"));
    }
    let event: serde_json::Value = serde_json::from_slice(&event).expect("an event");
    assert_eq!(event["object"]["metadata"]["name"], "default");
}

#[tokio::test]
async fn an_idle_connection_whose_responses_have_been_read_stays_open() {
    let server = server().await;
    for http2 in [false, true] {
        let mut connection = Dial { http2, ..server.dial(Some(&server.admin)) }.connect(server.address).await;
        for path in ["/version", "/openapi/v2", "/api/v1/namespaces"] {
            assert_eq!(connection.get(path).await.code, 200);
        }
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(80)).await;
        tokio::time::resume();
        assert_eq!(connection.get("/version").await.code, 200, "HTTP/2: {http2}");
    }
}

#[tokio::test]
async fn a_block_ends_an_idle_watch_and_the_connection_of_an_unread_one() {
    let server = server().await;
    server.grant("jane", &["watch"], "namespaces", &[]).await;
    let jane = server.ca.client("jane", "dev");
    let watch = async |window_bytes, query: &str| {
        let mut sender = connect(&server, Some(&jane), window_bytes).await;
        let request = request(Method::GET, &format!("/api/v1/namespaces?watch=1{query}"), whole(""));
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        (sender, response.into_body())
    };
    let (mut reading, idle) = watch(65_535, "&fieldSelector=metadata.name=none").await;
    let (mut stalled, unread) = watch(0, "").await;
    let rule = json!({"metadata": {"name": "blocked-requests"}, "data": {"jane": "user=jane"}});
    assert_eq!(server.admin().await.post("/api/v1/namespaces/kube-system/configmaps", rule).await.code, 201);
    let ends = tokio::time::timeout(Duration::from_secs(120), join_all([idle.collect(), unread.collect()]));
    assert!(ends.await.expect("both watches end")[0].is_err(), "a normal end would mean that nothing is missing");
    assert_eq!(reading.send_request(request(Method::GET, "/version", whole(""))).await.unwrap().status(), 200);
    assert!(stalled.send_request(request(Method::GET, "/version", whole(""))).await.is_err());
}
