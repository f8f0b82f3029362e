//! Connections to endpoints. They end with a reset if the endpoint stops reading, or if too many are opened per minute.
//!
//! hyper closes a connection only after it has written its buffer, also if the request has ended and no longer counts for any limit.
//! `TCP_USER_TIMEOUT` does not help: a short one ends slow uploads, and a long one delays the detection of a lost machine.

use daemon::backlog::Backlog;
use daemon::yielding::Yielding;
use hyper_util::client::legacy::connect::{CaptureConnection, Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use node_sockets::{Quota, Slot};
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, Sleep, interval_at, sleep};
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt, service_fn};

/// Time for which a write may block while the connection has a [`Claim`].
const STALL_MAX: Duration = Duration::from_secs(300);
/// Time between two checks of a blocked write.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Open connections of one [`Connector`] that may be reused. Further ones serve one request. hyper limits idle connections only per
/// endpoint, and each port of a pod can be one.
const REUSABLE_MAX: usize = 4096;
/// Reusable connections of one namespace. The limit is high because connections with a request in progress count, too.
const REUSABLE_PER_NAMESPACE_MAX: usize = REUSABLE_MAX / 2;
/// New connections of one [`Connector`] per [`TIME_WAIT`] that are closed normally. Further ones end with a reset, which frees the local
/// port at once. Otherwise a client could use up the ports of the machine with 500 cancelled requests per second.
const NORMAL_CLOSES_MAX: usize = 2048;
/// Longest time between the close of a WebSocket's client and that of its endpoint. Data that is not relayed by then is lost.
const CLOSE_DELAY: Duration = Duration::from_secs(10);
/// Time for which Linux keeps the port of a connection that this side has closed first.
const TIME_WAIT: Duration = Duration::from_secs(60);

pub(crate) type Connector = BoxCloneSyncService<http::Uri, TokioIo<Stream>, io::Error>;

/// Marks a connection as used by a request or WebSocket until it is dropped.
#[derive(Default)]
pub(crate) struct Claim {
    _count: Option<Arc<()>>,
}

pub(crate) struct Stream {
    socket: Yielding<TcpStream>,
    /// Counts the claims: each [`Claim`] holds one more strong reference.
    claims: Arc<()>,
    /// The beginning of a blocked write, and the timer of its checks.
    stall: Option<(Instant, Interval)>,
    backlog: Backlog,
    /// `None` if the connection serves only one request.
    reuse: Option<Slot<String>>,
    /// See [`NORMAL_CLOSES_MAX`].
    ends_with_reset: bool,
    /// See [`CLOSE_DELAY`].
    end_of_input: Option<Pin<Box<Sleep>>>,
}

/// The number of new connections in the current period of [`TIME_WAIT`].
struct RecentConnections {
    since: Instant,
    count: usize,
}

impl RecentConnections {
    /// Counts a connection, and returns the new number.
    fn add(&mut self) -> usize {
        if self.since.elapsed() >= TIME_WAIT {
            (self.since, self.count) = (Instant::now(), 0);
        }
        self.count += 1;
        self.count
    }
}

pub(crate) fn connector(http: HttpConnector) -> Connector {
    let reusable = Quota::<String>::new(REUSABLE_MAX, REUSABLE_PER_NAMESPACE_MAX);
    let recent = Arc::new(Mutex::new(RecentConnections { since: Instant::now(), count: 0 }));
    Connector::new(service_fn(move |origin: http::Uri| {
        let ends_with_reset = recent.lock().add() > NORMAL_CLOSES_MAX;
        let (reusable, namespace) = (reusable.clone(), namespace_of(&origin));
        let connecting = http.clone().oneshot(origin);
        async move {
            daemon::descriptors::check_available()?;
            let socket = connecting.await.map_err(io::Error::other)?.into_inner();
            let reuse = namespace.and_then(|namespace| reusable.take(namespace));
            node_sockets::limit_unsent(&socket)?;
            if ends_with_reset {
                node_sockets::reset_on_close(&socket)?;
            }
            Ok::<_, io::Error>(TokioIo::new(Stream { ends_with_reset, ..Stream::new(socket, reuse) }))
        }
    }))
}

/// The scheme and authority for a request to an endpoint. Its connection is reused within `namespace`; with `None`, it is not reused.
///
/// The namespace is encoded as the user name of the URI, because hyper passes only the URI to a [`Connector`]. It is not sent.
pub(crate) fn origin(endpoint: SocketAddr, namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("http://{namespace}@{endpoint}"),
        None => format!("http://{endpoint}"),
    }
}

fn namespace_of(origin: &http::Uri) -> Option<String> {
    Some(origin.authority()?.as_str().split_once('@')?.0.to_owned())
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
    if let Some(connected) = connection.connection_metadata().as_ref()
        && extras(connected).get::<Backlog>().is_some_and(|backlog| !backlog.is_empty())
    {
        // The endpoint has responded without reading. hyper would append further requests to its buffer without limit.
        connected.poison();
    }
    (outcome, claim)
}

fn extras(connected: &Connected) -> http::Extensions {
    let mut extras = http::Extensions::new();
    connected.get_extras(&mut extras);
    extras
}

impl Claim {
    fn of(connected: &Connected) -> Self {
        Self { _count: extras(connected).get::<Weak<()>>().and_then(Weak::upgrade) }
    }
}

impl Stream {
    fn new(socket: TcpStream, reuse: Option<Slot<String>>) -> Self {
        Self {
            socket: Yielding::new(socket),
            claims: Arc::new(()),
            stall: None,
            backlog: Backlog::default(),
            reuse,
            ends_with_reset: false,
            end_of_input: None,
        }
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
        let connected = Connected::new().extra(Arc::downgrade(&self.claims)).extra(self.backlog.clone());
        if self.reuse.is_none() {
            connected.poison();
        }
        connected
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.end_of_input.as_mut().is_some_and(|end| end.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Ok(()));
        }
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
        self.backlog.record(&written);
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        ready!(self.poll_stall(context));
        node_sockets::reset_on_close(self.socket.get_ref())?;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the endpoint does not read")))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end_of_input.get_or_insert_with(|| Box::pin(sleep(CLOSE_DELAY)));
        // A read that is already waiting has to poll the new timer.
        context.waker().wake_by_ref();
        if self.ends_with_reset {
            // No FIN, because it could still lead to TIME_WAIT.
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper_util::client::legacy::Client;
    use hyper_util::client::legacy::connect::capture_connection;
    use hyper_util::rt::TokioExecutor;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test(start_paused = true)]
    async fn only_a_claimed_connection_may_stall_for_long() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (is_claimed, limit) in [(false, CHECK_PERIOD), (true, STALL_MAX)] {
            let mut stream = Stream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), None);
            let _claim = is_claimed.then(|| Claim::of(&stream.connected()));
            let start = Instant::now();
            std::future::poll_fn(|context| stream.poll_stall(context)).await;
            assert_eq!(start.elapsed().as_secs(), limit.as_secs());
        }
    }

    #[tokio::test]
    async fn informational_responses_of_an_endpoint_are_read_in_several_turns() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TokioIo::new(Stream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), None));
        let handshake = hyper::client::conn::http1::Builder::new().max_buf_size(8192).handshake(stream);
        let (mut sender, mut connection) = handshake.await.unwrap();
        let (mut request, responses) = (http::Request::<String>::default(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&responses);
        hyper::ext::on_informational(&mut request, move |_| {
            counter.fetch_add(1, Relaxed);
        });
        let response = sender.send_request(request);
        let endpoint = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket.write_all(&b"HTTP/1.1 103 Early Hints\r\n\r\n".repeat(50_000)).await.unwrap();
            socket.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await.unwrap();
            socket
        };
        let turns = std::future::poll_fn(|context| {
            let polled = Pin::new(&mut connection).poll(context);
            assert!(responses.swap(0, Relaxed) < 5_000);
            polled
        });
        let (_socket, ended) = tokio::join!(endpoint, turns);
        ended.unwrap();
        assert_eq!(response.await.unwrap().status(), http::StatusCode::NO_CONTENT);
    }

    #[tokio::test]
    async fn a_connection_with_an_unsent_request_is_not_reused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = origin(listener.local_addr().unwrap(), Some("n"));
        let client: Client<_, String> = Client::builder(TokioExecutor::new()).build(connector(HttpConnector::new()));
        let mut open = Vec::new();
        for _ in 0..2 {
            // More than the buffers of the sockets hold.
            let mut request =
                http::Request::post(&url).header("x-large", "x".repeat(16 << 20)).body(String::new()).unwrap();
            let connection = capture_connection(&mut request);
            let endpoint = async {
                let accepted = tokio::time::timeout(Duration::from_secs(60), listener.accept()).await;
                let (mut socket, _) = accepted.expect("the request uses a new connection").unwrap();
                socket.read_u8().await.unwrap();
                socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                socket
            };
            let ((response, claim), socket) = tokio::join!(claiming(&connection, client.request(request)), endpoint);
            assert_eq!(response.unwrap().status(), http::StatusCode::NO_CONTENT);
            open.push((claim, socket));
        }
    }

    #[tokio::test]
    async fn a_pool_keeps_a_limited_number_of_connections_to_all_endpoints() {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = |namespace: &str| origin(address, Some(namespace)).parse::<http::Uri>().unwrap();
        let connector = connector(HttpConnector::new());
        let mut others = Vec::new();
        for number in 0..4096 {
            others.push(connector.clone().oneshot(url(&format!("n{number}"))).await.unwrap());
            // A reset frees the local port at once.
            node_sockets::reset_on_close(&listener.accept().await.unwrap().0).unwrap();
        }
        let client: Client<_, String> = Client::builder(TokioExecutor::new()).build(connector);
        let endpoint = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            socket.read_to_end(&mut Vec::new()).await.unwrap();
        };
        // Begin a new period of `NORMAL_CLOSES_MAX`, so that the next connection is closed normally.
        tokio::time::pause();
        tokio::time::advance(TIME_WAIT).await;
        tokio::time::resume();
        let (response, closed) =
            tokio::join!(client.get(url("last")), tokio::time::timeout(Duration::from_secs(60), endpoint));
        assert_eq!(response.unwrap().status(), http::StatusCode::NO_CONTENT);
        closed.expect("a further connection is closed after its response");
        drop(others);
    }

    #[tokio::test]
    async fn connections_at_a_high_rate_leave_no_port_in_time_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: http::Uri = origin(listener.local_addr().unwrap(), None).parse().unwrap();
        let client: Client<_, String> = Client::builder(TokioExecutor::new()).build(connector(HttpConnector::new()));
        for number in 0..2 * NORMAL_CLOSES_MAX {
            let endpoint = async {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.read_u8().await.unwrap();
                socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
                socket.read_to_end(&mut Vec::new()).await
            };
            let body = async { http_body_util::BodyExt::collect(client.get(url.clone()).await.unwrap()).await };
            let (body, end) = tokio::join!(body, endpoint);
            assert_eq!(body.unwrap().to_bytes(), "ok");
            if end.is_err() {
                assert!(number >= NORMAL_CLOSES_MAX, "{number}");
                return;
            }
        }
        panic!("no connection was reset");
    }

    #[tokio::test]
    async fn a_websocket_that_ends_with_a_reset_first_gets_its_last_response() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = Stream { ends_with_reset: true, ..Stream::new(socket, None) };
        let (mut endpoint, _) = listener.accept().await.unwrap();
        endpoint.write_u8(7).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
        tokio::time::pause();
        assert_eq!(tokio::time::timeout(2 * CLOSE_DELAY, stream.read(&mut [0])).await.unwrap().unwrap(), 0);
    }

    #[tokio::test]
    async fn a_websocket_ends_although_its_endpoint_ignores_the_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = Stream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), None);
        let (mut endpoint, _) = listener.accept().await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(endpoint.read(&mut [0]).await.unwrap(), 0);
        tokio::time::pause();
        assert_eq!(tokio::time::timeout(STALL_MAX, stream.read(&mut [0])).await.unwrap().unwrap(), 0);
    }
}
