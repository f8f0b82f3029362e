//! Tests of connections in memory, and their helpers. With tokio's paused clock, time passes only while all tasks wait.

use super::*;
use crate::rpc::call_metrics::GRPC_STATUS;
use daemon::frames::PREFACE;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use http::{Request, Response};
use http_body_util::StreamBody;
use hyper::body::Frame;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::{Code, Status};

#[derive(Clone)]
struct Handler(Arc<dyn Fn(Exchange) -> BoxFuture<'static, ()> + Send + Sync>);

impl Service for Handler {
    fn handle(&self, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        unreachable!("the tests use HTTP/2")
    }

    fn serve(&self, exchange: Exchange) -> BoxFuture<'static, ()> {
        self.0(exchange)
    }
}

/// The server's side of a connection.
struct Server {
    task: JoinSet<Result<(), BoxError>>,
    stop: CancellationToken,
}

impl Server {
    fn start(handler: impl Fn(Exchange) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> (Self, DuplexStream) {
        let (ours, theirs) = tokio::io::duplex(4096);
        let (mut task, stop, limits) = (JoinSet::new(), CancellationToken::new(), ConnectionLimits::default());
        task.spawn(serve(ours, CLIENT_FRAME_BYTES_MAX, limits, Handler(Arc::new(handler)), stop.clone()));
        (Self { task, stop }, theirs)
    }

    async fn end(&mut self) -> Result<(), BoxError> {
        self.task.join_next().await.unwrap().unwrap()
    }
}

/// A server and its client.
pub(in crate::rpc) struct Connected {
    server: Server,
    client: SendRequest<Bytes>,
    _client_task: JoinSet<Result<(), h2::Error>>,
}

impl Connected {
    pub(in crate::rpc) async fn new(
        handler: impl Fn(Exchange) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        let (server, io) = Server::start(handler);
        let (client, connection) = h2::client::handshake(io).await.unwrap();
        let mut task = JoinSet::new();
        task.spawn(connection);
        Self { server, client, _client_task: task }
    }

    /// Sends the headers of a request.
    pub(in crate::rpc) fn request(&mut self) -> (ResponseFuture, SendStream<Bytes>) {
        self.client.send_request(Request::post("http://store/").body(()).unwrap(), false).unwrap()
    }

    async fn exchange(&mut self, sent: Vec<u8>) -> Vec<u8> {
        let (response, mut body) = self.request();
        body.send_data(sent.into(), true).unwrap();
        read_to_end(response).await.0
    }
}

/// The body of a response, and gRPC's code in its headers or trailers.
pub(in crate::rpc) async fn read_to_end(response: ResponseFuture) -> (Vec<u8>, Code) {
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut bytes = Vec::new();
    while !body.is_end_stream()
        && let Some(data) = poll_fn(|context| crate::rpc::exchange::poll_data(&mut body, context)).await.unwrap()
    {
        bytes.extend(data);
    }
    let last = if head.headers.contains_key(GRPC_STATUS) { Some(head.headers) } else { body.trailers().await.unwrap() };
    (bytes, last.map_or(Code::Unknown, |last| Code::from_bytes(last[GRPC_STATUS].as_bytes())))
}

/// Returns when all other tasks wait. The clock must be paused.
pub(in crate::rpc) async fn wait_until_idle() {
    timeout(Duration::from_millis(1), pending::<()>()).await.unwrap_err();
}

/// Returns the body of the request as that of the response.
fn echo(exchange: Exchange) -> BoxFuture<'static, ()> {
    exchange.serve(|request| Box::pin(async { Response::new(request.into_body()) }))
}

#[tokio::test]
async fn bodies_may_be_larger_than_all_windows_and_buffers() {
    let sent: Vec<u8> = (0..3 * WINDOW_BYTES).map(|at| (at % 251) as u8).collect();
    assert!(Connected::new(echo).await.exchange(sent.clone()).await == sent);
}

#[tokio::test]
async fn a_request_that_waits_does_not_block_the_next_one() {
    let mut connected = Connected::new(echo).await;
    let _waiting = connected.request();
    assert_eq!(connected.exchange(b"next".into()).await, b"next");
}

#[tokio::test(start_paused = true)]
async fn many_cancelled_requests_do_not_end_their_connection() {
    let (ours, theirs) = tokio::io::duplex(1 << 20);
    let (mut client, connection) = h2::client::handshake(theirs).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection.map(drop));
    let mut request = || client.send_request(Request::post("http://store/").body(()).unwrap(), false).unwrap();
    let (response, mut body) = request();
    for _ in 0..1_000 {
        let _cancelled = request();
        wait_until_idle().await;
    }
    // The server reads all requests and their cancellations at once, as after a pause of its process.
    let (limits, stop) = (ConnectionLimits::default(), CancellationToken::new());
    tasks.spawn(serve(ours, CLIENT_FRAME_BYTES_MAX, limits, Handler(Arc::new(echo)), stop).map(drop));
    body.send_data("open".into(), true).unwrap();
    assert_eq!(read_to_end(response).await.0, b"open");
}

#[tokio::test]
async fn a_request_that_panics_ends_alone() {
    let mut connected = Connected::new(|exchange| match exchange.reply.stream_id().as_u32() {
        1 => Box::pin(async move { std::panic::resume_unwind(Box::new(exchange.reply.stream_id())) }),
        _ => echo(exchange),
    })
    .await;
    let (response, _body) = connected.request();
    assert!(response.await.unwrap_err().is_reset());
    assert_eq!(connected.exchange(b"next".into()).await, b"next");
}

#[tokio::test(start_paused = true)]
async fn an_endless_response_waits_for_its_client_and_ends_when_that_cancels() {
    let produced = Arc::new(AtomicUsize::new(0));
    let weak = Arc::downgrade(&produced);
    let mut connected = Connected::new(move |exchange| {
        let produced = weak.upgrade().unwrap();
        let frames = futures::stream::repeat_with(move || {
            assert!(produced.fetch_add(1024, Ordering::Relaxed) < 1 << 20, "the client has read nothing");
            Ok::<_, Status>(Frame::data(Bytes::from_static(&[0; 1024])))
        });
        exchange.serve(|_| Box::pin(async { Response::new(Body::new(StreamBody::new(frames))) }))
    })
    .await;
    let (response, mut body) = connected.request();
    let _unread = response.await.unwrap();
    wait_until_idle().await;
    assert_eq!(Arc::strong_count(&produced), 2, "the body waits");
    body.send_reset(h2::Reason::CANCEL);
    wait_until_idle().await;
    assert_eq!(Arc::strong_count(&produced), 1, "the body was dropped");
}

#[tokio::test(start_paused = true)]
async fn after_the_stop_running_requests_finish_and_then_the_connection_ends() {
    let mut connected = Connected::new(echo).await;
    let (response, mut body) = connected.request();
    wait_until_idle().await;
    connected.server.stop.cancel();
    wait_until_idle().await;
    assert!(connected.client.clone().ready().await.is_err(), "no further request is accepted");
    body.send_data("late".into(), true).unwrap();
    assert_eq!(read_to_end(response).await.0, b"late");
    connected.server.end().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_does_not_respond_to_pings_loses_its_connection() {
    let mut connected = Connected::new(echo).await;
    let (mut server, mut silent) = Server::start(echo);
    silent.write_all(PREFACE).await.unwrap();
    let limit = 3 * ConnectionLimits::default().keepalive_interval;
    assert!(timeout(limit, server.end()).await.unwrap().is_err());
    timeout(limit, connected.server.end()).await.unwrap_err();
    assert_eq!(connected.exchange(b"still".into()).await, b"still");
}

#[tokio::test(start_paused = true)]
async fn a_keepalive_timeout_of_zero_turns_pings_off() {
    let (io, _silent) = tokio::io::duplex(1024);
    let (_requests, mut connection) = h2::client::handshake(io).await.unwrap();
    let interval = ConnectionLimits::default().keepalive_interval;
    timeout(3 * interval, until_unresponsive(connection.ping_pong(), interval, Duration::ZERO)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn thousands_of_small_unread_messages_do_not_end_their_connection() {
    const RENEWALS: usize = 10_000;
    let mut connected = Connected::new(|exchange| {
        Box::pin(async move {
            // As while the renewals of leases wait for a new leader.
            sleep(Duration::from_secs(1)).await;
            echo(exchange).await;
        })
    })
    .await;
    let (response, mut body) = connected.request();
    for number in 1..=RENEWALS {
        body.send_data(vec![0; 15].into(), number == RENEWALS).unwrap();
    }
    // The client of this test has the same limit, so only the start of the echo is read.
    assert!(response.await.is_ok());
}
