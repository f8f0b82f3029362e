//! HTTP/1.1 connections and their reuse. They have no tasks: the request that uses a connection also drives it.

use super::target::Address;
use crate::http::BoxError;
use ::http::{Request, Response};
use api_streams::Io;
use bytes::Bytes;
use daemon::tls::Bounded;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;

/// Idle connections of one client. A further one replaces the oldest.
const IDLE_MAX: usize = 25;
/// Connections that were idle for longer are not used again, because a firewall may have forgotten them.
const IDLE_TIME_MAX: Duration = Duration::from_secs(90);

/// Idle connections with the time of their last use, the oldest first.
#[derive(Default)]
pub(super) struct Pool(Mutex<Vec<(Instant, Connection)>>);

impl Pool {
    /// An idle connection that is still open.
    pub(super) fn take(&self, address: &Address) -> Option<Connection> {
        let mut idle = self.0.lock();
        idle.retain(|(since, _)| since.elapsed() < IDLE_TIME_MAX);
        while let Some(at) = idle.iter().rposition(|(_, connection)| connection.address == *address) {
            let (_, mut connection) = idle.remove(at);
            connection.drive(&mut Context::from_waker(Waker::noop()));
            if connection.driver.is_some() && connection.sender.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    fn put(&self, mut connection: Connection) {
        // Also removes the waker of the last request, which would keep its task in memory.
        connection.drive(&mut Context::from_waker(Waker::noop()));
        let mut idle = self.0.lock();
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push((Instant::now(), connection));
    }
}

pub(super) struct Connection {
    address: Address,
    sender: SendRequest<Full<Bytes>>,
    /// Reads and writes the socket; `None` after it is closed.
    driver: Option<BoxFuture<'static, hyper::Result<()>>>,
}

impl Connection {
    pub(super) async fn new(address: Address, stream: Bounded<TlsStream<Io>>) -> hyper::Result<Self> {
        let (sender, driver) = handshake(TokioIo::new(stream)).await?;
        Ok(Self { address, sender, driver: Some(driver.boxed()) })
    }

    /// Sends a request. The connection goes to the pool when the response has been read.
    pub(super) async fn send(mut self, request: Request<Bytes>, pool: &Arc<Pool>) -> hyper::Result<Response<Body>> {
        let mut response = pin!(self.sender.send_request(request.map(Full::new)));
        let response = std::future::poll_fn(|cx| {
            self.drive(cx);
            response.as_mut().poll(cx)
        })
        .await?;
        Ok(response.map(|body| Body { body, connection: Some(self), pool: Arc::clone(pool) }))
    }

    fn drive(&mut self, cx: &mut Context<'_>) {
        self.driver.take_if(|driver| driver.poll_unpin(cx).is_ready());
    }
}

/// The body of a response. Dropping it before its end closes the connection.
pub struct Body {
    body: Incoming,
    connection: Option<Connection>,
    pool: Arc<Pool>,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(connection) = &mut self.connection else { return Poll::Ready(None) };
        connection.drive(cx);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if (frame.is_none() || self.body.is_end_stream())
            && let Some(connection) = self.connection.take()
        {
            self.pool.put(connection);
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
