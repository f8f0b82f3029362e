//! Serves one connection and all its calls in one task. `/metrics` and the other pages are also served over HTTP/1.

use daemon::gather::Gathered;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::streams::Streams;
use crate::config::ConnectionLimits;

/// HTTP/2 flow-control window of one connection: bytes that a client may send before the server has read them.
const WINDOW_BYTES: u32 = 1 << 20;
/// The largest HTTP/2 frame that another member may send. Large frames save the sender system calls, and the receiver the
/// joining of pieces. Two fit into the window, so that one can be sent while the other is read.
const MEMBER_FRAME_BYTES_MAX: u32 = WINDOW_BYTES / 2;

/// Any error of a connection.
pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Protocols of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocols {
    /// gRPC between members.
    Http2,
    /// gRPC, and pages that browsers and scripts fetch.
    Http1AndHttp2,
    /// Pages for clients that are not trusted. With HTTP/2 they could keep 13 MB per connection in the HPACK table.
    Http1,
}

/// Handles the requests of a listener. Cheap to clone.
pub(super) trait Service: Clone + Send + Sync + 'static {
    /// Handles one request. Errors are responses too.
    fn handle(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send + use<Self>;
}

/// Serves a connection to its end. When `stop` is cancelled, no further calls are accepted, and running ones finish.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    protocols: Protocols,
    limits: ConnectionLimits,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let mut streams = Streams::default();
    let mut builder = auto::Builder::new(streams.executor());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(limits.streams_max)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .keep_alive_interval(Some(limits.keepalive_interval).filter(|interval| !interval.is_zero()))
        .keep_alive_timeout(limits.keepalive_timeout);
    if protocols == Protocols::Http2 {
        builder.http2().max_frame_size(MEMBER_FRAME_BYTES_MAX);
        builder = builder.http2_only();
    } else if protocols == Protocols::Http1 {
        builder = builder.http1_only();
    }
    let service = service_fn(move |request: Request<Incoming>| {
        let response = service.handle(request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await) }
    });
    // Also for HTTP/1, because the protocol is not known yet.
    let io = Gathered::new(io, true);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io.clone()), service));
    let mut finishing = false;
    loop {
        let turn = poll_fn(|context| io.poll_turn(context, |context| streams.poll(connection.as_mut(), context)));
        tokio::select! {
            biased;
            outcome = turn => return outcome,
            () = stop.cancelled(), if !finishing => {
                finishing = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}
