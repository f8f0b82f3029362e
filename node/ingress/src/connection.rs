//! Connections to endpoints, which are reset if the endpoint stops reading.
//!
//! hyper closes a connection only after it has written its buffer, also if the request has ended and no longer counts for any limit.
//! `TCP_USER_TIMEOUT` does not help: a short one ends slow uploads, and a long one delays the detection of a lost machine.

use hyper_util::client::legacy::connect::{CaptureConnection, Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, interval_at};
use tower::util::MapResponse;

/// Time for which a write may block while the connection has a [`Claim`].
const STALL_MAX: Duration = Duration::from_secs(300);
/// Time between two checks of a blocked write.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

pub(crate) type Connector = MapResponse<HttpConnector, fn(TokioIo<TcpStream>) -> TokioIo<Stream>>;

/// Marks a connection as used by a request or WebSocket until it is dropped.
#[derive(Default)]
pub(crate) struct Claim {
    _count: Option<Arc<()>>,
}

pub(crate) struct Stream {
    socket: TcpStream,
    /// Counts the claims: each [`Claim`] holds one more strong reference.
    claims: Arc<()>,
    /// The beginning of a blocked write, and the timer of its checks.
    stall: Option<(Instant, Interval)>,
}

pub(crate) fn connector(http: HttpConnector) -> Connector {
    Connector::new(http, |socket: TokioIo<TcpStream>| TokioIo::new(Stream::new(socket.into_inner())))
}

/// Waits for a response, and claims the connection of its request as soon as it has one.
pub(crate) async fn claiming<T>(connection: &CaptureConnection, response: impl Future<Output = T>) -> (T, Claim) {
    let mut response = pin!(response);
    let mut claim = Claim::default();
    let outcome = std::future::poll_fn(|context| {
        let polled = response.as_mut().poll(context);
        // After each poll, because hyper takes another connection if the one from its pool was closed.
        claim = connection.connection_metadata().as_ref().map(Claim::of).unwrap_or_default();
        polled
    })
    .await;
    (outcome, claim)
}

impl Claim {
    fn of(connected: &Connected) -> Self {
        let mut extras = http::Extensions::new();
        connected.get_extras(&mut extras);
        Self { _count: extras.get::<Weak<()>>().and_then(Weak::upgrade) }
    }
}

impl Stream {
    fn new(socket: TcpStream) -> Self {
        Self { socket, claims: Arc::new(()), stall: None }
    }

    /// Ready when a blocked write has to fail.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let now = Instant::now();
        let (since, checks) = self.stall.get_or_insert_with(|| (now, interval_at(now + CHECK_PERIOD, CHECK_PERIOD)));
        loop {
            ready!(checks.poll_tick(context));
            if Arc::strong_count(&self.claims) == 1 || since.elapsed() >= STALL_MAX {
                return Poll::Ready(());
            }
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().extra(Arc::downgrade(&self.claims))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        ready!(self.poll_stall(context));
        node_sockets::reset_on_close(&self.socket)?;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the endpoint does not read")))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test(start_paused = true)]
    async fn only_a_claimed_connection_may_stall_for_long() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (is_claimed, limit) in [(false, CHECK_PERIOD), (true, STALL_MAX)] {
            let mut stream = Stream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let _claim = is_claimed.then(|| Claim::of(&stream.connected()));
            let start = Instant::now();
            std::future::poll_fn(|context| stream.poll_stall(context)).await;
            assert_eq!(start.elapsed().as_secs(), limit.as_secs());
        }
    }
}
