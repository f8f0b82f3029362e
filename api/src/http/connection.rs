//! Serves one connection after its TLS handshake, with HTTP/2 or HTTP/1.1 as negotiated by ALPN. Ends connections that are
//! idle, or whose client does not read its responses.

use crate::http::delivery::count_headers;
use crate::http::handshake::Socket;
use crate::http::metered::Metered;
use crate::http::peer::Peer;
use crate::http::records::Records;
use crate::http::request_body::DRAINED_BYTES_MAX;
use crate::http::throttle::Throttle;
use crate::http::unauthenticated::Unauthenticated;
use crate::http::usage::Usage;
use crate::http::{Body, BoxError, RequestBody};
use ::http::{Request, Response, StatusCode};
use daemon::gather::{Gathered, RECORD_BYTES};
use daemon::output_buffer::Measured;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

/// Concurrent requests on one HTTP/2 connection (kube-apiserver's value). The client holds back further ones.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 100;
const _: () = assert!(STREAMS_PER_CONNECTION_MAX <= daemon::frames::OPEN_STREAMS_MAX);
/// Bytes that a client may send on one HTTP/2 stream before the server has read them (kube-apiserver's value).
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The largest HTTP/2 frame that a client may send. kube-apiserver accepts 256 KiB, but header compression can keep a hundred
/// input buffers of this size in memory.
pub const FRAME_BYTES_MAX: u32 = 16 * 1024;
/// Bytes of a response that are buffered for one HTTP/2 stream. When the buffer is full, the response body is not polled.
pub const STREAM_SEND_BUFFER_BYTES: usize = 64 * 1024;
/// Size of all headers of a request; larger ones get 431. kube-apiserver accepts 1 MiB, but decoded by HPACK, short headers
/// of that size occupy several MiB of memory, before any authentication.
pub const HEADER_BYTES_MAX: u32 = 128 * 1024;
/// Number of headers of an HTTP/1.1 request; more get 431. Impersonation needs one for each group.
const HTTP1_HEADERS_MAX: usize = 1_200;
/// A connection that holds this much of unread responses and incomplete requests gets 429 for further requests.
pub const UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;
/// HTTP/2 streams that a client may reset before the server has accepted them; more end the connection (CVE-2023-44487).
pub const RESET_STREAMS_MAX: usize = 100;
/// A connection gets GOAWAY above this [`Usage::reset_bytes`] (1,024 streams), and its running requests continue. h2 may free reset
/// streams only when the connection ends.
const RESET_GOAWAY_BYTES: usize = 512 * 1024;
/// [`Metered`] closes a connection above this, because h2 accepts further streams until the client acknowledges a ping.
pub(super) const RESET_BYTES_MAX: usize = 2 * RESET_GOAWAY_BYTES;
/// A connection without a first request is closed after this time (kube-apiserver's header timeout).
const FIRST_REQUEST_SECONDS: u64 = 32;
/// A connection that has received this much without an authenticated request is shut down gracefully, because its input may
/// stay in memory. For a load balancer that checks the health of the server this takes days.
const UNAUTHENTICATED_BYTES_MAX: usize = 1024 * 1024;
/// An idle connection is closed after this time (kube-apiserver's value).
const IDLE_SECONDS: u64 = 90;
/// Interval of HTTP/2 pings. The connection ends if the client does not respond within the timeout (kube-apiserver's
/// values).
const PING_INTERVAL_SECONDS: u64 = 30;
const PING_TIMEOUT_SECONDS: u64 = 15;
/// The connection ends if the client lags this far behind the minimum rate for reading a response (see `usage`), which does
/// not apply to long-running requests. kube-apiserver ends a response 60 s after the request arrived.
const RESPONSE_SECONDS: u64 = 60;
/// The connection ends if a write has waited this long for the client to read the buffered TLS records. This limit also
/// holds for long-running requests.
const BLOCKED_SECONDS: u64 = 600;
/// An idle connection is first shut down gracefully. It is closed if it still exists after this time.
const FINISH_SECONDS: u64 = 30;
/// Time for which the input of an HTTP/1.1 connection is discarded after its last response.
const LINGER_SECONDS: u64 = 2;
/// How often these limits are checked.
const CHECK_SECONDS: u64 = 15;

/// Handles the requests of all connections.
pub trait Service: Send + Sync + 'static {
    /// Returns the response to one request. Errors are responses too.
    fn serve(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<Body>> + Send;
}

/// Serves one connection until it ends. After `stop` is cancelled it accepts no further request and ends when the running
/// ones are complete.
pub(super) async fn serve<S: Service>(
    stream: TlsStream<Socket>,
    peer: Arc<Peer>,
    mut throttle: Throttle,
    service: Arc<S>,
    stop: CancellationToken,
) {
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    // From hyper to the socket: `Gathered` joins small frames, `Metered` counts them, `Records` encrypts them and joins the records.
    let stream = Records::new(stream, is_http2);
    let gathered_bytes = if is_http2 { RECORD_BYTES } else { 0 };
    let output = Gathered::new(Metered::new(stream, Arc::clone(&peer.usage), is_http2), gathered_bytes);
    let upgraded = Arc::new(Mutex::new(None));
    let stop = stop.child_token();
    let unauthenticated = is_http2.then(|| Unauthenticated::new(Arc::clone(&peer.usage), stop.clone()));
    let handler = {
        let (peer, upgraded, stop) = (Arc::clone(&peer), Arc::clone(&upgraded), stop.clone());
        service_fn(move |request: Request<hyper::body::Incoming>| {
            if !is_http2 {
                peer.usage.count_buffered_headers();
            } else if peer.usage.reset_bytes() > RESET_GOAWAY_BYTES {
                stop.cancel();
            }
            let (service, peer, upgraded) = (Arc::clone(&service), Arc::clone(&peer), Arc::clone(&upgraded));
            let headers = peer.usage.hold_headers(request.headers());
            let request = request.map(|body| RequestBody::incoming(body, Arc::clone(&peer.usage)));
            let usage = Arc::clone(&peer.usage);
            let attempt = unauthenticated.as_ref().and_then(Unauthenticated::attempt);
            // Boxed, because hyper keeps the memory of this future until the body ends, which for a watch takes an hour.
            let served = Box::pin(service.serve(peer, request));
            async move {
                let mut response = served.await;
                drop(headers);
                drop(attempt);
                if !is_http2 {
                    usage.count_http1_headers(response.headers());
                }
                count_headers(&usage, response.headers_mut());
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    *upgraded.lock() = Some(std::mem::replace(response.body_mut(), Body::empty()));
                }
                Ok::<_, Infallible>(response)
            }
        })
    };
    let outcome = if is_http2 {
        let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(STREAM_WINDOW_BYTES * STREAMS_PER_CONNECTION_MAX)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_send_buf_size(STREAM_SEND_BUFFER_BYTES)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
            .keep_alive_interval(Duration::from_secs(PING_INTERVAL_SECONDS))
            .keep_alive_timeout(Duration::from_secs(PING_TIMEOUT_SECONDS));
        let io = TokioIo::new(Measured::new(output.clone(), |bytes| peer.usage.count_output_buffer(bytes)));
        drive(builder.serve_connection(io, handler), &output, &peer, &mut throttle, &stop).await
    } else {
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(Duration::from_secs(IDLE_SECONDS))
            .max_headers(HTTP1_HEADERS_MAX)
            .max_buf_size(HEADER_BYTES_MAX as usize);
        let (io, backlog) = daemon::backlog::track(output.clone());
        let io = TokioIo::new(io);
        let handler =
            service_fn(move |request: Request<hyper::body::Incoming>| backlog.clone().admit(handler.call(request)));
        let outcome =
            drive(builder.serve_connection(io, handler).with_upgrades(), &output, &peer, &mut throttle, &stop).await;
        let rest = match upgraded.lock().take() {
            Some(body) => AfterHttp(Box::pin(run_session(body))),
            None => AfterHttp(Box::pin(linger(output.clone(), Arc::clone(&peer.usage)))),
        };
        if outcome.is_ok() { drive(rest, &output, &peer, &mut throttle, &stop).await } else { outcome }
    };
    if let Err(error) = outcome {
        tracing::debug!(peer = %peer.address, %error, "connection ended");
    }
}

/// A connection of HTTP/1.1, of HTTP/2, or after an upgrade.
trait Drive: Future<Output = hyper::Result<()>> {
    /// Accepts no further request and ends after the running ones.
    fn finish(self: Pin<&mut Self>);
}

/// The work of an HTTP/1.1 connection after its last response: [`run_session`] or [`linger`].
struct AfterHttp(BoxFuture<'static, ()>);

impl Future for AfterHttp {
    type Output = hyper::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx).map(Ok)
    }
}

impl Drive for AfterHttp {
    /// Ends the work at once, because a session may otherwise last for days.
    fn finish(mut self: Pin<&mut Self>) {
        self.0 = Box::pin(async {});
    }
}

/// Polls the body of a response 101, which runs the session; see `upgrade`.
async fn run_session(mut body: Body) {
    if let Some(Err(error)) = body.frame().await {
        tracing::debug!(%error, "upgraded connection ended");
    }
}

/// Discards input until the client closes the connection, for at most [`LINGER_SECONDS`] and [`DRAINED_BYTES_MAX`]. Closing a socket with
/// unread input resets it, and a client that is still sending the body of a rejected request would not see the response (RFC 9112, 9.6).
async fn linger(input: impl AsyncRead + Unpin, usage: Arc<Usage>) {
    let (mut input, mut buffer) = (input.take(DRAINED_BYTES_MAX as u64), vec![0; RECORD_BYTES]);
    let discard = async {
        while let Ok(bytes @ 1..) = input.read(&mut buffer).await {
            usage.consumed(bytes);
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(LINGER_SECONDS), discard).await;
}

impl<I, B, S> Drive for hyper::server::conn::http1::UpgradeableConnection<I, S>
where
    S: hyper::service::HttpService<hyper::body::Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    B: http_body::Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    fn finish(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl<I, B, S, E> Drive for hyper::server::conn::http2::Connection<I, S, E>
where
    S: hyper::service::HttpService<hyper::body::Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    I: hyper::rt::Read + hyper::rt::Write + Unpin,
    B: http_body::Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    E: hyper::rt::bounds::Http2ServerConnExec<S::Future, B>,
{
    fn finish(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// Runs the connection and checks its limits every [`CHECK_SECONDS`].
async fn drive(
    connection: impl Drive,
    output: &Gathered<Metered<Records<Socket>>>,
    peer: &Peer,
    throttle: &mut Throttle,
    stop: &CancellationToken,
) -> Result<(), BoxError> {
    let mut connection = pin!(connection);
    let mut finishing = false;
    let mut has_yielded = false;
    let usage = &*peer.usage;
    loop {
        let turn =
            std::future::poll_fn(|cx| poll_turn(cx, connection.as_mut(), output, usage, throttle, &mut has_yielded));
        tokio::select! {
            biased;
            outcome = turn => return outcome,
            () = usage.closed() => return Ok(()),
            () = stop.cancelled(), if !finishing => {
                finishing = true;
                connection.as_mut().finish();
            }
            () = tokio::time::sleep(Duration::from_secs(CHECK_SECONDS)) => match verdict(usage) {
                Verdict::Finish if !finishing => {
                    finishing = true;
                    connection.as_mut().finish();
                }
                // Detect a lost client: nothing reads the socket while a backend is blocked or hyper has buffered the next request.
                Verdict::Keep | Verdict::Finish => output.inspect(|io| io.get_ref().socket().check_connected())?,
                Verdict::End(reason) => {
                    tracing::debug!(peer = %peer.address, reason, "closing the connection");
                    return Ok(());
                }
            },
        }
    }
}

/// The outcome of a periodic check.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// Accept no further request and end after the running ones.
    Finish,
    /// Close the connection now, for this reason.
    End(&'static str),
}

/// Checks the limits of a connection and wakes its blocked requests. Call it once per [`CHECK_SECONDS`].
fn verdict(usage: &Usage) -> Verdict {
    let exceeds = |time: Option<Duration>, seconds| time.is_some_and(|time| time >= Duration::from_secs(seconds));
    if !usage.has_asked() && exceeds(Some(usage.age()), FIRST_REQUEST_SECONDS) {
        Verdict::End("the client sent no request")
    } else if exceeds(usage.unread(), RESPONSE_SECONDS) {
        Verdict::End("the client reads a response too slowly")
    } else if usage.permits.wake_blocked() > 0 {
        Verdict::End("a request that an administrator has blocked did not end")
    } else if exceeds(usage.blocked(), BLOCKED_SECONDS) {
        Verdict::End("the client has stopped reading")
    } else if exceeds(usage.idle(), IDLE_SECONDS + FINISH_SECONDS) {
        Verdict::End("an idle connection did not shut down")
    } else if exceeds(usage.idle(), IDLE_SECONDS)
        || usage.is_draining()
        || (usage.user().is_none() && usage.unauthenticated_bytes() > UNAUTHENTICATED_BYTES_MAX)
    {
        Verdict::Finish
    } else {
        Verdict::Keep
    }
}

/// Polls the connection once, then sends everything that hyper wrote in that poll together. The throttle can pause its input.
///
/// If several requests share the connection, it first yields so that other tasks that are ready run. One event wakes all
/// watches at the same time; without the yield, the frame of the first watch would be sent alone.
fn poll_turn(
    cx: &mut Context<'_>,
    connection: Pin<&mut impl Drive>,
    output: &Gathered<Metered<Records<Socket>>>,
    usage: &Usage,
    throttle: &mut Throttle,
    has_yielded: &mut bool,
) -> Poll<Result<(), BoxError>> {
    let is_shared = usage.running() > 1;
    *has_yielded = !*has_yielded && is_shared;
    if *has_yielded {
        cx.waker().wake_by_ref();
        return Poll::Pending;
    }
    let input_limit = throttle.input_limit(cx);
    throttle.charge(|| {
        output.poll_turn(cx, |cx| {
            if let Some(bytes) = input_limit {
                output.pause_input_after(bytes);
            }
            connection.poll(cx).map_err(Into::into)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::delivery::Delivery;
    use bytes::Bytes;
    use http_body::Frame;
    use http_body_util::StreamBody;

    async fn pass(seconds: u64) {
        tokio::time::advance(Duration::from_secs(seconds)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_has_a_minute_to_read_a_short_response() {
        let usage = Arc::new(Usage::default());
        let delivery = Delivery::new(usage.begin(), false, 0);
        pass(RESPONSE_SECONDS - 1).await;
        assert_eq!(verdict(&usage), Verdict::Keep);
        pass(1).await;
        assert_eq!(verdict(&usage), Verdict::End("the client reads a response too slowly"));
        drop(delivery);
        assert_eq!(verdict(&usage), Verdict::Keep);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_response_may_take_longer_than_a_minute_while_its_client_reads() {
        let usage = Arc::new(Usage::default());
        let frame = || Ok::<_, BoxError>(Frame::data(Bytes::from(vec![0; 1024 * 1024])));
        let frames = StreamBody::new(futures::stream::iter(std::iter::repeat_with(frame)));
        let mut body = Body::boxed(frames).delivered(usage.begin());
        for _ in 0..10 {
            body.frame().await.expect("endless").expect("no error");
            pass(RESPONSE_SECONDS - 1).await;
            assert_eq!(verdict(&usage), Verdict::Keep);
        }
        pass(1).await;
        assert_eq!(verdict(&usage), Verdict::End("the client reads a response too slowly"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_keeps_its_watch_and_one_that_has_stopped_reading_loses_it() {
        let usage = Arc::new(Usage::default());
        let _delivery = Delivery::new(usage.begin(), true, 0);
        pass(3600).await;
        assert_eq!(verdict(&usage), Verdict::Keep);
        usage.set_blocked(true);
        pass(BLOCKED_SECONDS - 1).await;
        usage.set_blocked(false);
        usage.set_blocked(true);
        pass(BLOCKED_SECONDS - 1).await;
        assert_eq!(verdict(&usage), Verdict::Keep, "the client has read something in between");
        pass(1).await;
        assert_eq!(verdict(&usage), Verdict::End("the client has stopped reading"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_shut_down_gracefully_and_then_closed() {
        let usage = Arc::new(Usage::default());
        pass(FIRST_REQUEST_SECONDS).await;
        assert_eq!(verdict(&usage), Verdict::End("the client sent no request"));
        drop(usage.begin());
        pass(IDLE_SECONDS - 1).await;
        assert_eq!(verdict(&usage), Verdict::Keep);
        pass(1).await;
        assert_eq!(verdict(&usage), Verdict::Finish);
        pass(FINISH_SECONDS).await;
        assert_eq!(verdict(&usage), Verdict::End("an idle connection did not shut down"));
    }
}
