//! Clients that make the server keep more in memory than they send, or keep what they send forever.

use super::slow::{Sender, connect, request, whole};
use crate::server;
use futures::StreamExt;
use http::header::HeaderValue;
use http::{HeaderMap, Method};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use std::time::Duration;

const WINDOW_BYTES: u32 = 65_535;
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=1";

async fn get(sender: &mut Sender, path: &str, header_bytes: usize) -> Result<u16, hyper::Error> {
    let mut request = request(Method::GET, path, whole(""));
    let value = HeaderValue::from_bytes(&vec![b'x'; header_bytes]).expect("text");
    request.headers_mut().insert("x-large", value);
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let code = response.status().as_u16();
    response.into_body().collect().await?;
    Ok(code)
}

// proves: OP-02
#[tokio::test]
async fn clients_without_credentials_cannot_send_headers_without_end() {
    const HEADER_BYTES: usize = 50_000;
    const REQUESTS: usize = 200;
    let server = server().await;
    let mut admin = connect(&server, Some(&server.admin), WINDOW_BYTES).await;
    for _ in 0..REQUESTS {
        assert_eq!(get(&mut admin, "/version", HEADER_BYTES).await.expect("a response"), 200);
    }
    // HTTP/1.1. The test for HTTP/2 is in `limits.rs`, because it needs a client that ignores GOAWAY.
    let mut client = server.dial(None).connect(server.address).await;
    let mut responses = 0;
    while responses < REQUESTS {
        let large = http::Request::get("/version").header("host", "x").header("x-large", "x".repeat(HEADER_BYTES));
        let Ok(response) = client.send(large.body(Default::default()).expect("a request")).await else { break };
        response.into_body().collect().await.expect("a body");
        responses += 1;
    }
    assert!((10..REQUESTS).contains(&responses), "{responses}");
}

#[tokio::test]
async fn trailers_are_not_kept_while_a_watch_is_open() {
    let server = server().await;
    let mut sender = connect(&server, Some(&server.admin), WINDOW_BYTES).await;
    let (end, ended) = futures::channel::oneshot::channel::<HeaderMap>();
    let trailers = futures::stream::once(ended).map(|trailers| Ok(Frame::trailers(trailers.expect("sent below"))));
    let body = BoxBody::new(StreamBody::new(trailers));
    let response = sender.send_request(request(Method::GET, WATCH, body)).await.expect("a response");
    assert_eq!(response.status(), 200);
    let mut trailers = HeaderMap::new();
    trailers.insert("x-large", HeaderValue::from_bytes(&[b'x'; 10_000]).expect("text"));
    end.send(trailers).expect("the body waits");
    let mut events = response.into_body();
    let rest = async { while let Some(Ok(_)) = events.frame().await {} };
    tokio::time::timeout(Duration::from_secs(30), rest).await.expect("the watch ends");
    assert!(sender.ready().await.is_err(), "the connection has ended");
}

#[tokio::test]
async fn a_long_selector_and_a_long_header_are_accepted_together() {
    const URL_BYTES_MAX: usize = 65_534;
    const HEADER_BYTES: usize = 40_000;
    let server = server().await;
    let mut sender = connect(&server, Some(&server.admin), WINDOW_BYTES).await;
    let mut path = "/api/v1/namespaces/default/configmaps?labelSelector=l+in+(a".to_owned();
    while path.len() < URL_BYTES_MAX - 100 {
        path.push_str(",some-value");
    }
    path.push(')');
    assert_eq!(get(&mut sender, &path, HEADER_BYTES).await.expect("a response"), 200);
}

// proves: OP-02
#[tokio::test]
async fn the_selectors_of_watches_are_limited() {
    let server = server().await;
    let mut sender = connect(&server, Some(&server.admin), WINDOW_BYTES).await;
    let conditions = (0..1_001).map(|label| format!("!l{label}")).collect::<Vec<_>>().join(",");
    let path = format!("{WATCH}&labelSelector={conditions}");
    let rejected = sender.send_request(request(Method::GET, &path, whole(""))).await.expect("a response");
    assert_eq!(rejected.status(), 400);

    // The parsed values need ten times the memory of the text.
    let values = (0..9_000).map(|value| value.to_string()).collect::<Vec<_>>().join(",");
    let path = format!("{WATCH}&labelSelector=l+in+({values})");
    let mut open: Vec<http::Response<hyper::body::Incoming>> = Vec::new();
    let rejected = loop {
        let response = sender.send_request(request(Method::GET, &path, whole(""))).await.expect("a response");
        match response.status().as_u16() {
            200 if open.len() < 99 => open.push(response),
            code => break code,
        }
    };
    assert_eq!(rejected, 429, "after {} watches", open.len());
}
