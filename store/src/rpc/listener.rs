//! Listening sockets: bound before anything else starts, served until the shutdown.

use daemon::addresses::expendable;
use daemon::{OnError, Supervisor, TaskKind};
use futures::future::BoxFuture;
use http::{Request, Response};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::authority::AuthorityShim;
use super::connection::{self, BoxError, Protocols, Service};
use super::exchange::Exchange;
use super::http_service::HttpService;
use super::tls::ServerTls;
use super::unary::UnaryCall;
use crate::config::{ConnectionLimits, ListenUrl};
use crate::error::StartError;
use crate::identity::Identity;
use crate::local_store::LocalStore;
use crate::peer::{MESSAGE_BYTES_MAX, PeerService, SharedHandler};

/// A TLS handshake that takes longer ends the connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent TLS handshakes on one listener. Above this an old one is ended, not the new one: anyone can connect and
/// stall, and the other members must still get through.
const HANDSHAKES_MAX: usize = 1_024;
/// Divisor of the limit of open files: handshakes get at most an eighth, so that descriptors are left for new ones.
const HANDSHAKES_PART: usize = 8;
/// Connections to one port for metrics without TLS. Above this an old one is closed, so that stalled ones cannot keep out probes
/// and need no timeout. Each can buffer about 450 KB of headers.
const PLAIN_CONNECTIONS_MAX: usize = 128;
/// Threads of a [`HandshakeThread`] that read the certificate files. Further handshakes wait for them.
const FILE_THREADS_MAX: usize = 4;

/// After a failed accept (no file descriptors left) the loop waits this long.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const CLIENTS: TaskKind = TaskKind { name: "store-clients", on_error: OnError::ShutDown };
const METRICS: TaskKind = TaskKind { name: "store-metrics", on_error: OnError::ShutDown };
const CONNECTION: TaskKind = TaskKind { name: "store-connection", on_error: OnError::Log };
const PEERS: TaskKind = TaskKind { name: "store-peers", on_error: OnError::ShutDown };
const HANDSHAKE_THREAD: TaskKind = TaskKind { name: "store-handshake-thread", on_error: OnError::Log };

/// Binds every URL; all or none.
pub(crate) async fn bind(urls: &[String]) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::with_capacity(urls.len());
    for url in urls {
        let parsed = ListenUrl::parse(url).map_err(StartError::Config)?;
        let bound = TcpListener::bind((parsed.host.as_str(), parsed.port)).await;
        listeners.push(bound.map_err(|error| StartError::Listen { url: url.clone(), error })?);
    }
    Ok(listeners)
}

/// Serves etcd's API and its pages.
pub(crate) fn serve_clients(
    listeners: Vec<TcpListener>,
    tls: Option<&Arc<ServerTls>>,
    store: &Arc<LocalStore>,
    supervisor: &Supervisor,
) {
    for listener in listeners {
        let service = HttpService::new(store, supervisor.token());
        let listener =
            Listener { listener, tls: tls.cloned(), protocols: Protocols::Http1AndHttp2, limits: store.connections() };
        listener.serve(CLIENTS, supervisor, None, service);
    }
}

/// Serves only the pages for monitoring, with TLS if the URL begins with `https`.
pub(crate) fn serve_metrics(
    urls: &[String],
    listeners: Vec<TcpListener>,
    tls: Option<&Arc<ServerTls>>,
    store: &Arc<LocalStore>,
    supervisor: &Supervisor,
) {
    for (url, listener) in urls.iter().zip(listeners) {
        let tls = tls.filter(|_| ListenUrl::parse(url).is_ok_and(|url| url.tls));
        let service = HttpService::pages(store);
        // With TLS, clients need a certificate, and the handshake offers HTTP/2.
        let protocols = if tls.is_some() { Protocols::Http1AndHttp2 } else { Protocols::Http1 };
        let listener = Listener { listener, tls: tls.cloned(), protocols, limits: store.connections() };
        listener.serve(METRICS, supervisor, None, service);
    }
}

/// Serves the other members. With TLS, a connection reaches the supervisor's runtime only after its handshake.
///
/// # Errors
/// The thread for handshakes cannot be started.
pub(crate) fn serve_peers(
    listeners: Vec<TcpListener>,
    tls: Option<&Arc<ServerTls>>,
    identity: Identity,
    handler: &SharedHandler,
    supervisor: &Supervisor,
) -> io::Result<()> {
    for listener in listeners {
        let service = Arc::new(PeerService::new(identity, Arc::clone(handler)));
        let listener =
            Listener { listener, tls: tls.cloned(), protocols: Protocols::Http2, limits: ConnectionLimits::default() };
        if tls.is_some() {
            listener.serve_with_handshake_thread(PEERS, supervisor, service)?;
        } else {
            listener.serve(PEERS, supervisor, None, service);
        }
    }
    Ok(())
}

impl Service for Arc<PeerService> {
    fn handle(&self, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(ready(Status::unimplemented("").into_http()))
    }

    fn serve(&self, exchange: Exchange) -> BoxFuture<'static, ()> {
        if exchange.request.uri().path() != PeerService::PATH {
            return exchange.serve(|request| self.handle(request));
        }
        let (service, mut call) = (Arc::clone(self), UnaryCall::new(exchange, MESSAGE_BYTES_MAX, None));
        Box::pin(async move {
            call.serve(|envelope| service.call(envelope)).await;
        })
    }
}

/// Addresses of listeners, with the port that was chosen if 0 was configured.
pub(crate) fn addresses(listeners: &[TcpListener]) -> Vec<SocketAddr> {
    listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect()
}

/// A bound socket with its protocols.
struct Listener {
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    protocols: Protocols,
    limits: ConnectionLimits,
}

impl Listener {
    /// Starts to accept; each connection has a task. After its TLS handshake it moves to `destination`, if there is one.
    fn serve(
        self,
        kind: TaskKind,
        supervisor: &Supervisor,
        destination: Option<Supervisor>,
        service: impl Service,
    ) -> JoinHandle<()> {
        let owner = supervisor.clone();
        supervisor.spawn(kind, async move {
            let stop = owner.token().clone();
            stop.run_until_cancelled(self.accept(&owner, destination, service)).await;
            Ok::<(), Infallible>(())
        })
    }

    /// Starts to accept on a new thread, which also performs the handshakes. Authenticated connections move to `supervisor`.
    fn serve_with_handshake_thread(
        self,
        kind: TaskKind,
        supervisor: &Supervisor,
        service: impl Service,
    ) -> io::Result<()> {
        let destination = supervisor.on(supervisor.runtime().cloned().unwrap_or_else(Handle::current));
        let (thread, runtime) = HandshakeThread::start()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(self.listener.into_std()?)?
        };
        let accepting = Self { listener, ..self }.serve(kind, &supervisor.on(runtime), Some(destination), service);
        supervisor.spawn(HANDSHAKE_THREAD, async move {
            let ended = accepting.await;
            drop(thread);
            ended
        });
        Ok(())
    }

    async fn accept(self, owner: &Supervisor, destination: Option<Supervisor>, service: impl Service) {
        let mut handshakes = Slots::new(HANDSHAKES_MAX.min(daemon::descriptors::limit() / HANDSHAKES_PART));
        let mut plain_connections = Slots::new(PLAIN_CONNECTIONS_MAX);
        loop {
            let (stream, client) = match daemon::descriptors::accept(&self.listener).await {
                Ok((stream, address)) => (stream, address.ip()),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection; retrying");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let tls = self.tls.clone().map(|tls| (tls, handshakes.take(client)));
            let (protocols, limits) = (self.protocols, self.limits);
            let (service, stop) = (service.clone(), owner.token().clone());
            let served = begin(stream, tls, destination.clone(), protocols, limits, service, stop);
            if protocols == Protocols::Http1 {
                spawn_connection(owner, serve_in_slot(plain_connections.take(client), served));
            } else {
                spawn_connection(owner, served);
            }
        }
    }
}

fn spawn_connection(owner: &Supervisor, served: impl Future<Output = Result<(), BoxError>> + Send + 'static) {
    owner.spawn(CONNECTION, async move {
        if let Err(error) = served.await {
            tracing::debug!(%error, "a connection ended");
        }
        Ok::<(), Infallible>(())
    });
}

/// Serves a connection until it ends or loses its slot.
async fn serve_in_slot(slot: Slot, served: impl Future<Output = Result<(), BoxError>>) -> Result<(), BoxError> {
    tokio::select! {
        biased;
        _ = slot => Err("closed the connection because there are too many".into()),
        outcome = served => outcome,
    }
}

/// One connection from its handshake to its end.
async fn begin(
    stream: TcpStream,
    tls: Option<(Arc<ServerTls>, Slot)>,
    destination: Option<Supervisor>,
    protocols: Protocols,
    limits: ConnectionLimits,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    daemon::keepalive::enable(&stream)?;
    let Some((tls, mut handshake)) = tls else {
        return connection::serve(AuthorityShim::new(stream), protocols, limits, service, stop).await;
    };
    let mut stream = tokio::select! {
        biased;
        () = stop.cancelled() => return Ok(()),
        _ = &mut handshake => return Err("ended the handshake because there are too many".into()),
        shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, Arc::clone(&tls).accept(stream)) => shaken??,
    };
    drop(handshake);
    let Some(destination) = destination else {
        return connection::serve(stream, protocols, limits, service, stop).await;
    };
    spawn_connection(&destination, async move {
        move_to_this_runtime(stream.get_mut().0)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        tokio::select! {
            biased;
            () = tls.until_untrusted(&chain) => Err("the certificate of the member is no longer trusted".into()),
            served = connection::serve(stream, protocols, limits, service, stop) => served,
        }
    });
    Ok(())
}

/// Registers a socket with the current runtime. Otherwise the runtime that accepted it would have to report each of its events.
fn move_to_this_runtime(socket: &mut TcpStream) -> io::Result<()> {
    let copy = std::net::TcpStream::from(socket.as_fd().try_clone_to_owned()?);
    *socket = TcpStream::from_std(copy)?;
    Ok(())
}

/// A runtime with one thread, which ends when this is dropped.
///
/// Anyone can start handshakes, so on the threads of consensus they would delay heartbeats. On the threads of requests, a busy server
/// would keep the other members from connecting.
struct HandshakeThread(Option<Runtime>);

impl HandshakeThread {
    fn start() -> io::Result<(Self, Handle)> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).max_blocking_threads(FILE_THREADS_MAX).thread_name("peer-handshakes");
        let runtime = builder.enable_all().build()?;
        let handle = runtime.handle().clone();
        Ok((Self(Some(runtime)), handle))
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        // Dropping a runtime waits for its threads, which panics in a task.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Limits the handshakes or connections of clients that are not authenticated.
struct Slots {
    max: usize,
    /// The oldest first.
    taken: VecDeque<(IpAddr, oneshot::Sender<Infallible>)>,
}

/// A slot, until it is dropped. Resolves if its handshake or connection has to end.
type Slot = oneshot::Receiver<Infallible>;

impl Slots {
    fn new(max: usize) -> Self {
        Self { max, taken: VecDeque::new() }
    }

    /// Takes a free slot, or else the oldest one of the address with the most.
    fn take(&mut self, client: IpAddr) -> Slot {
        if self.taken.len() >= self.max {
            self.taken.retain(|(_, slot)| !slot.is_closed());
        }
        if self.taken.len() >= self.max {
            let position = expendable(self.taken.iter().map(|(address, _)| *address));
            self.taken.remove(position);
        }
        let (taken, slot) = oneshot::channel();
        self.taken.push_back((client, taken));
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn stalled_handshakes_do_not_keep_out_new_ones() {
        let client = IpAddr::from([192, 0, 2, 1]);
        let mut handshakes = Slots::new(3);
        let mut stalled: Vec<Slot> = (0..2).map(|_| handshakes.take(client)).collect();
        drop(handshakes.take(client));
        stalled.push(handshakes.take(client));
        let has_ended = |handshake: &mut Slot| handshake.now_or_never().is_some();
        assert_eq!(stalled.iter_mut().map(has_ended).collect::<Vec<_>>(), [false; 3]);
        let mut new = handshakes.take(client);
        assert_eq!(stalled.iter_mut().map(has_ended).collect::<Vec<_>>(), [true, false, false]);
        assert!(!has_ended(&mut new));
    }

    #[derive(Clone)]
    struct Unused;

    impl Service for Unused {
        fn handle(&self, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
            unreachable!("the test sends no request")
        }

        fn serve(&self, _: Exchange) -> BoxFuture<'static, ()> {
            unreachable!("the test sends no request")
        }
    }

    #[tokio::test]
    async fn accepted_connections_have_tcp_keepalive() {
        use rustix::net::sockopt;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let (socket, stop) = (stream.as_fd().try_clone_to_owned().unwrap(), CancellationToken::new());
        stop.cancel();
        begin(stream, None, None, Protocols::Http2, ConnectionLimits::default(), Unused, stop).await.unwrap();
        assert!(sockopt::socket_keepalive(&socket).unwrap());
        assert!(sockopt::tcp_keepidle(&socket).unwrap() <= Duration::from_secs(60));
    }
}
