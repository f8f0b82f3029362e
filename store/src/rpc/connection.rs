//! Serves one connection. gRPC needs HTTP/2; `/metrics` and the other pages are also served over HTTP/1.

use daemon::frames::PREFACE;
use daemon::yielding::Yielding;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::pin::pin;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::exchange::Exchange;
use super::http2;
use crate::config::ConnectionLimits;
use crate::metrics::NetworkMetrics;

/// Input that is read with one system call. h2 alone would read only the free part of its buffer, which is 8 KiB or less.
const READ_BYTES: usize = 32 << 10;
/// Size of the buffers for HTTP/1, which also limits the head of a request. hyper parses leading empty lines again after
/// each read, which takes quadratic time.
const HTTP1_BUFFER_BYTES_MAX: usize = 32 << 10;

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
    /// Handles a request of any protocol. Errors are responses too.
    fn handle(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// Serves a request over HTTP/2: frequent calls directly, others by [`Self::handle`].
    fn serve(&self, exchange: Exchange) -> BoxFuture<'static, ()>;

    /// The metrics that count the traffic over HTTP/2, if this listener serves gRPC clients.
    fn client_metrics(&self) -> Option<&NetworkMetrics> {
        None
    }
}

/// Serves a connection to its end. When `stop` is cancelled, no further requests are accepted, and running ones finish.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    protocols: Protocols,
    limits: ConnectionLimits,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let mut io = BufReader::with_capacity(READ_BYTES, io);
    let Some(first) = stop.run_until_cancelled(io.fill_buf()).await else { return Ok(()) };
    let has_preface = first?.iter().zip(PREFACE).all(|(read, expected)| read == expected);
    match protocols {
        Protocols::Http2 => http2::serve(io, http2::MEMBER_FRAME_BYTES_MAX, limits, service, stop).await,
        Protocols::Http1AndHttp2 if has_preface => {
            http2::serve(io, http2::CLIENT_FRAME_BYTES_MAX, limits, service, stop).await
        }
        Protocols::Http1AndHttp2 | Protocols::Http1 => serve_http1(io, service, stop).await,
    }
}

async fn serve_http1(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = service.handle(request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await) }
    });
    let io = TokioIo::new(Yielding::new(io));
    let mut connection = pin!(http1::Builder::new().max_buf_size(HTTP1_BUFFER_BYTES_MAX).serve_connection(io, service));
    if let Some(outcome) = stop.run_until_cancelled(connection.as_mut()).await {
        return Ok(outcome?);
    }
    connection.as_mut().graceful_shutdown();
    Ok(connection.await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[derive(Clone)]
    struct EmptyPage;

    impl Service for EmptyPage {
        fn handle(&self, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
            async { Response::default() }.boxed()
        }

        fn serve(&self, _: Exchange) -> BoxFuture<'static, ()> {
            unreachable!("the test uses HTTP/1")
        }
    }

    #[tokio::test]
    async fn the_empty_lines_before_a_request_are_limited() {
        for (lines, is_served) in [(2, true), (4 * HTTP1_BUFFER_BYTES_MAX, false)] {
            let input = "\n".repeat(lines) + "GET / HTTP/1.0\r\n\r\n";
            let (mut client, server) = tokio::io::duplex(input.len() + 1024);
            tokio::io::AsyncWriteExt::write_all(&mut client, input.as_bytes()).await.unwrap();
            assert_eq!(serve_http1(server, EmptyPage, CancellationToken::new()).await.is_ok(), is_served, "{lines}");
        }
    }
}
