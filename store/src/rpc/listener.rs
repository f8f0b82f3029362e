//! Listening sockets: bound before anything else starts, served until the shutdown.

use daemon::{OnError, Supervisor, TaskKind};
use http::{Request, Response};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service as _;

use super::authority::AuthorityShim;
use super::connection::{self, BoxError, Protocols, Service};
use super::http_service::HttpService;
use super::tls::ServerTls;
use crate::config::{ConnectionLimits, ListenUrl};
use crate::error::StartError;
use crate::identity::Identity;
use crate::local_store::LocalStore;
use crate::peer::proto::peer_server::PeerServer;
use crate::peer::{PeerService, SharedHandler};

/// A TLS handshake that takes longer ends the connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent TLS handshakes on one listener. Above this the oldest one is ended, not the new one: anyone can connect and
/// stall, and the other members must still get through.
const HANDSHAKES_MAX: usize = 1_024;

/// After a failed accept (no file descriptors left) the loop waits this long.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const CLIENTS: TaskKind = TaskKind { name: "store-clients", on_error: OnError::ShutDown };
const METRICS: TaskKind = TaskKind { name: "store-metrics", on_error: OnError::ShutDown };
const CONNECTION: TaskKind = TaskKind { name: "store-connection", on_error: OnError::Log };
const PEERS: TaskKind = TaskKind { name: "store-peers", on_error: OnError::ShutDown };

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
        let service = HttpService::new(store);
        let listener =
            Listener { listener, tls: tls.cloned(), protocols: Protocols::Http1AndHttp2, limits: store.connections() };
        listener.serve(CLIENTS, supervisor, service);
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
        let listener =
            Listener { listener, tls: tls.cloned(), protocols: Protocols::Http1AndHttp2, limits: store.connections() };
        listener.serve(METRICS, supervisor, service);
    }
}

/// Serves the other members.
pub(crate) fn serve_peers(
    listeners: Vec<TcpListener>,
    tls: Option<&Arc<ServerTls>>,
    identity: Identity,
    handler: &SharedHandler,
    supervisor: &Supervisor,
) {
    for listener in listeners {
        let service = PeerService::server(identity, Arc::clone(handler));
        let listener =
            Listener { listener, tls: tls.cloned(), protocols: Protocols::Http2, limits: ConnectionLimits::default() };
        listener.serve(PEERS, supervisor, Peers(service));
    }
}

/// Passes requests to the peer service.
#[derive(Clone)]
struct Peers(PeerServer<PeerService>);

impl Service for Peers {
    fn handle(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send + use<> {
        let reply = self.0.clone().call(request);
        async move {
            let Ok(reply) = reply.await;
            reply
        }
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
    /// Starts to accept; each connection has a task.
    fn serve(self, kind: TaskKind, supervisor: &Supervisor, service: impl Service) {
        let owner = supervisor.clone();
        supervisor.spawn(kind, async move {
            let stop = owner.token().clone();
            stop.run_until_cancelled(self.accept(&owner, service)).await;
            Ok::<(), Infallible>(())
        });
    }

    async fn accept(self, owner: &Supervisor, service: impl Service) {
        let mut handshakes = Handshakes::new(HANDSHAKES_MAX);
        loop {
            let stream = match self.listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection; retrying");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let tls = self.tls.clone().map(|tls| (tls, handshakes.begin()));
            let (protocols, limits) = (self.protocols, self.limits);
            let (service, stop) = (service.clone(), owner.token().clone());
            owner.spawn(CONNECTION, async move {
                if let Err(error) = begin(stream, tls, protocols, limits, service, stop).await {
                    tracing::debug!(%error, "a connection ended");
                }
                Ok::<(), Infallible>(())
            });
        }
    }
}

/// One connection from its handshake to its end.
async fn begin(
    stream: TcpStream,
    tls: Option<(Arc<ServerTls>, Handshake)>,
    protocols: Protocols,
    limits: ConnectionLimits,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    let Some((tls, mut handshake)) = tls else {
        return connection::serve(AuthorityShim::new(stream), protocols, limits, service, stop).await;
    };
    let stream = tokio::select! {
        shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => shaken??,
        _ = &mut handshake => return Err("ended the oldest handshake because there are too many".into()),
        () = stop.cancelled() => return Ok(()),
    };
    drop(handshake);
    connection::serve(stream, protocols, limits, service, stop).await
}

/// The TLS handshakes of a listener, oldest first.
struct Handshakes {
    max: usize,
    begun: VecDeque<oneshot::Sender<Infallible>>,
}

/// A handshake, until it is dropped. Resolves if it has to end.
type Handshake = oneshot::Receiver<Infallible>;

impl Handshakes {
    fn new(max: usize) -> Self {
        Self { max, begun: VecDeque::new() }
    }

    /// Adds a handshake, and ends the oldest one if there are too many.
    fn begin(&mut self) -> Handshake {
        if self.begun.len() >= self.max {
            self.begun.retain(|handshake| !handshake.is_closed());
        }
        if self.begun.len() >= self.max {
            self.begun.pop_front();
        }
        let (begun, handshake) = oneshot::channel();
        self.begun.push_back(begun);
        handshake
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn stalled_handshakes_do_not_keep_out_new_ones() {
        let mut handshakes = Handshakes::new(3);
        let mut stalled: Vec<Handshake> = (0..2).map(|_| handshakes.begin()).collect();
        drop(handshakes.begin());
        stalled.push(handshakes.begin());
        let has_ended = |handshake: &mut Handshake| handshake.now_or_never().is_some();
        assert_eq!(stalled.iter_mut().map(has_ended).collect::<Vec<_>>(), [false; 3]);
        let mut new = handshakes.begin();
        assert_eq!(stalled.iter_mut().map(has_ended).collect::<Vec<_>>(), [true, false, false]);
        assert!(!has_ended(&mut new));
    }
}
