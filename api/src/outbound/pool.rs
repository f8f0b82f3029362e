//! HTTP/1.1 connections and their reuse. They have no tasks: the request that uses a connection also drives it.

use super::target::Address;
use crate::http::BoxError;
use ::http::{Request, Response};
use api_streams::Io;
use bytes::Bytes;
use daemon::backlog::{self, Backlog};
use daemon::tls::Bounded;
use daemon::yielding::Yielding;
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
        self.close_idle_for(IDLE_TIME_MAX);
        let mut idle = self.0.lock();
        while let Some(at) = idle.iter().rposition(|(_, connection)| connection.address == *address) {
            let (_, mut connection) = idle.remove(at);
            connection.drive(&mut Context::from_waker(Waker::noop()));
            if connection.driver.is_some() && connection.sender.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    /// Closes the connections that have been idle for at least `time`.
    pub(super) fn close_idle_for(&self, time: Duration) {
        self.0.lock().retain(|(since, _)| since.elapsed() < time);
    }

    fn put(&self, mut connection: Connection) {
        // Also removes the waker of the last request, which would keep its task in memory.
        connection.drive(&mut Context::from_waker(Waker::noop()));
        if !connection.backlog.is_empty() {
            // The server has responded without reading. hyper would append further requests to its buffer without limit.
            return;
        }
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
    backlog: Backlog,
}

impl Connection {
    pub(super) async fn new(address: Address, stream: Bounded<TlsStream<Yielding<Io>>>) -> hyper::Result<Self> {
        let (stream, backlog) = backlog::track(stream);
        let (sender, driver) = handshake(TokioIo::new(stream)).await?;
        Ok(Self { address, sender, driver: Some(driver.boxed()), backlog })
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

#[cfg(test)]
mod tests {
    use super::*;
    use api_streams::tls::{UNVERIFIED, connect};
    use http_body_util::BodyExt;
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn acceptor() -> tokio_rustls::TlsAcceptor {
        let own = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        let config =
            rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(
                    vec![own.cert.der().clone()],
                    PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into()),
                )
                .unwrap();
        tokio_rustls::TlsAcceptor::from(Arc::new(config))
    }

    #[tokio::test]
    async fn a_connection_with_an_unsent_request_is_not_pooled() {
        let acceptor = acceptor();
        let address: Address = ("a".to_owned(), 443, None);
        for (header_bytes, is_pooled) in [(1, true), (1 << 20, false)] {
            let (near, far) = tokio::io::duplex(16 << 10);
            let pool = Arc::new(Pool::default());
            let server = async {
                let mut stream = acceptor.accept(far).await.unwrap();
                stream.read_u8().await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nx").await.unwrap();
                stream.flush().await.unwrap();
                stream
            };
            let client = async {
                let stream =
                    connect(&UNVERIFIED, ServerName::try_from("a").unwrap(), Box::new(near) as Io).await.unwrap();
                let connection = Connection::new(address.clone(), stream).await.unwrap();
                let request = Request::get("/").header("x", "x".repeat(header_bytes)).body(Bytes::new()).unwrap();
                connection.send(request, &pool).await.unwrap().into_body().collect().await.unwrap();
            };
            let (_stream, ()) = tokio::join!(server, client);
            assert_eq!(pool.take(&address).is_some(), is_pooled, "{header_bytes}");
        }
    }

    #[tokio::test]
    async fn informational_responses_of_a_webhook_are_read_in_several_turns() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let client = connect(&UNVERIFIED, ServerName::try_from("a").unwrap(), Box::new(near) as Io);
        let (client, mut server) = tokio::try_join!(client, acceptor().accept(far)).unwrap();
        let connection = Connection::new(("a".to_owned(), 443, None), client).await.unwrap();
        let pool = Arc::new(Pool::default());
        let mut response = pin!(connection.send(Request::default(), &pool));
        assert!(response.as_mut().now_or_never().is_none());
        server.write_all(&b"HTTP/1.1 103 Early Hints\r\n\r\n".repeat(10_000)).await.unwrap();
        server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        server.flush().await.unwrap();
        // Renews the budget of this task.
        tokio::task::yield_now().await;
        assert!(response.as_mut().now_or_never().is_none(), "one poll has read all responses");
        assert_eq!(response.await.unwrap().status(), 204);
    }
}
