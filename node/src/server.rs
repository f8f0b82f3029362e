//! The agent's HTTPS server, which gives the API server access to the pods of this node, their logs and their processes.
//!
//! Clients authenticate with a certificate of the cluster's CA or with a token; `access` checks every request.
//!
//! Unlike the kubelet it offers only HTTP/1.1. With HTTP/2, a stranger could keep 13 MB per connection in the HPACK table.

pub mod access;
pub mod container_logs;
mod requested_pod;
mod streams;
pub mod tls;

use crate::logs::folders::LogFolders;
use crate::options::ServerOptions;
use crate::tasks;
use access::{Access, Restrictions, Subject};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use daemon::addresses::{expendable, first_of_largest_group};
use daemon::tls::Bounded;
use daemon::{OnError, Supervisor, TaskKind};
use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kube::Client;
use kube::api::ListParams;
use node_cri::Runtime;
use parking_lot::Mutex;
use std::collections::{HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tls::Reloading;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

const SERVER: TaskKind = TaskKind { name: "node server", on_error: OnError::Log };
/// Maximum number of concurrent connections of each [`Trust`]. Above this, [`least_needed`] selects one to close.
const CONNECTIONS_MAX: usize = 256;
/// Addresses of clients with access that are remembered. Above this, all are forgotten and collected again.
const KNOWN_ADDRESSES_MAX: usize = 1024;
/// Size of the buffers of a connection, which also limits the head of a request. hyper parses leading empty lines again after each
/// read, which takes quadratic time. The URL of an exec request can have 64 KiB.
const BUFFER_BYTES_MAX: usize = 96 << 10;
/// Longest TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// Longest connection of a client without access.
const UNAUTHORIZED_MAX: Duration = Duration::from_secs(10);

/// The server could not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot listen: {0}")]
    Listen(#[from] std::io::Error),
    #[error("certificates: {0}")]
    Tls(#[from] tls::TlsError),
}

/// Data sources of the server.
pub struct Backend {
    pub client: Client,
    pub runtime: Arc<dyn Runtime>,
    /// The scheme of container IDs.
    pub runtime_name: String,
    pub samples: crate::stats::Samples,
    pub node_name: String,
    /// Empty for simulated nodes.
    pub logs: LogFolders,
    pub overdue: crate::pods::overdue::OverduePods,
}

/// Starts the server and returns its address.
///
/// # Errors
/// The address cannot be bound, or the certificates are invalid.
pub async fn start(
    options: &ServerOptions,
    restrictions: Restrictions,
    backend: Backend,
    supervisor: &Supervisor,
) -> Result<SocketAddr, ServeError> {
    let certificates = Arc::new(Reloading::new(options.certificates.clone())?);
    let statistics = backend.samples.routes();
    let listener = TcpListener::bind(options.listen).await?;
    let address = listener.local_addr()?;
    let access = Arc::new(Access::new(&backend.client, &backend.node_name, restrictions));
    let router = streams::routes()
        .route("/healthz", get(async || "ok"))
        .route("/metrics", get(async || metrics()))
        .route("/pods", get(pods))
        .route("/pods/", get(pods))
        .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs::get))
        .with_state(Arc::new(backend))
        .merge(statistics);
    let listener = Arc::new(listener);
    let router = router.layer(axum::middleware::from_fn_with_state(access, access::guard));
    tasks::spawn(supervisor, SERVER, move || {
        accept(Arc::clone(&listener), Arc::clone(&certificates), restrictions, router.clone())
    });
    Ok(address)
}

async fn accept(listener: Arc<TcpListener>, certificates: Arc<Reloading>, restrictions: Restrictions, router: Router) {
    let mut connections = JoinSet::new();
    // Oldest first.
    let mut open: VecDeque<(AbortHandle, Arc<Caller>)> = VecDeque::new();
    let mut known: HashSet<IpAddr> = HashSet::new();
    loop {
        let (stream, peer) = match daemon::descriptors::accept(&listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        if known.len() > KNOWN_ADDRESSES_MAX {
            known.clear();
        }
        let with_access = open.iter().filter(|(_, caller)| caller.trust() == Trust::Access);
        known.extend(with_access.filter_map(|(_, caller)| caller.address));
        open.retain(|(task, _)| !task.is_finished());
        // The agent's tunnel and an API server on this machine connect from the address that they dial.
        let is_known = known.contains(&peer.ip()) || stream.local_addr().is_ok_and(|own| own.ip() == peer.ip());
        let caller = Arc::new(Caller { address: Some(peer.ip()), is_known, ..Caller::default() });
        let served = serve(stream, Arc::clone(&certificates), restrictions, router.clone(), Arc::clone(&caller));
        open.push_back((connections.spawn(served), caller));
        while let Some(at) = least_needed(open.iter().map(|(_, caller)| &**caller), CONNECTIONS_MAX) {
            open.remove(at).iter().for_each(|(task, _)| task.abort());
        }
    }
}

/// The client of a connection.
#[derive(Default)]
pub struct Caller {
    address: Option<IpAddr>,
    /// True if the address is that of this machine, or of an earlier client with access.
    is_known: bool,
    /// Set if it has a valid certificate.
    subject: OnceLock<Subject>,
    /// True once it has proved its access.
    is_allowed: AtomicBool,
    /// Namespace of the pod whose log or stream it uses.
    namespace: OnceLock<String>,
    /// The stream that takes over the connection after an upgrade.
    session: Mutex<Option<BoxFuture<'static, std::io::Result<()>>>>,
}

/// The classes of connections. Each has its own limit, so that a flood in one class closes no connection of another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trust {
    Stranger,
    /// The client has not proved its access yet, but [`Caller::is_known`] is set.
    KnownAddress,
    /// The client has proved its access.
    Access,
}

impl Caller {
    fn trust(&self) -> Trust {
        match (self.is_allowed.load(Ordering::Relaxed), self.is_known) {
            (true, _) => Trust::Access,
            (false, true) => Trust::KnownAddress,
            (false, false) => Trust::Stranger,
        }
    }
}

/// Selects the connection to close if a class has more than `max`. Without access it is the oldest one of the address with the
/// most, so that a flood from a pod does not end the handshakes of others.
///
/// With access it is the oldest one of the namespace with the most. The API server has a connection for each
/// `kubectl logs --follow`, so a user of one namespace could otherwise block the logs of all others.
fn least_needed<'a>(callers: impl Iterator<Item = &'a Caller> + Clone, max: usize) -> Option<usize> {
    let class = |trust: Trust| callers.clone().enumerate().filter(move |(_, caller)| caller.trust() == trust);
    match [Trust::Stranger, Trust::KnownAddress, Trust::Access].into_iter().find(|trust| class(*trust).count() > max)? {
        Trust::Access => first_of_largest_group(class(Trust::Access).map(|(at, caller)| (at, caller.namespace.get()))),
        trust => {
            let addresses = class(trust).filter_map(|(at, caller)| Some((at, caller.address?)));
            let chosen = expendable(addresses.clone().map(|(_, address)| address));
            addresses.map(|(at, _)| at).nth(chosen)
        }
    }
}

/// Serves one connection.
async fn serve(
    stream: TcpStream,
    certificates: Arc<Reloading>,
    restrictions: Restrictions,
    router: Router,
    caller: Arc<Caller>,
) {
    let Ok(()) = api_streams::configure(&stream) else { return };
    let Some(acceptor) = certificates.load().await else { return };
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE, acceptor.accept(stream)).await else { return };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    if let Ok(subject) = acceptor.subject(&chain) {
        caller
            .is_allowed
            .store(caller.subject.get_or_init(|| subject).is_administrator(restrictions), Ordering::Relaxed);
    }
    let service = TowerToHyperService::new(router.layer(Extension(Arc::clone(&caller))));
    let (stream, backlog) = daemon::backlog::track(Bounded::new(stream));
    let service =
        service_fn(move |request: hyper::Request<hyper::body::Incoming>| backlog.clone().admit(service.call(request)));
    let connection = http1::Builder::new()
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut served = std::pin::pin!(async {
        connection.await.map_err(std::io::Error::other)?;
        let Some(session) = caller.session.lock().take() else { return Ok(()) };
        session.await
    });
    let outcome = match tokio::time::timeout(UNAUTHORIZED_MAX, &mut served).await {
        Ok(outcome) => outcome,
        Err(_) if caller.is_allowed.load(Ordering::Relaxed) => tokio::select! {
            outcome = served => outcome,
            () = certificates.until_untrusted(&chain), if caller.subject.get().is_some() => return,
        },
        // Clients without access must not occupy the limited number of connections.
        Err(_) => return,
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "a connection failed");
    }
}

/// The metrics of the agent. Those of an API server and a store in the same process need other rights.
fn metrics() -> Result<String, StatusCode> {
    let mut families = daemon::metrics::registry().gather();
    families.retain(|family| ["node_", "kubelet_", "process_"].iter().any(|prefix| family.name().starts_with(prefix)));
    prometheus::TextEncoder::new().encode_to_string(&families).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Passes on the list of the API server as text, because a decoded pod can take 30 MB. The list is not streamed: a client that
/// does not read would hold up the agent's connection to the API server.
async fn pods(State(backend): State<Arc<Backend>>) -> Response {
    let params = ListParams::default().fields(&format!("spec.nodeName={}", backend.node_name));
    let list = async {
        let request = kube::core::Request::new("/api/v1/pods").list(&params).map_err(kube::Error::BuildRequest)?;
        backend.client.request_text(request).await
    };
    match list.await {
        Ok(text) => ([("content-type", "application/json")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tls::tests::{Authority, connect, handshake, reloading};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn stalled_connections_do_not_block_the_api_server() {
        let authority = Authority::new();
        let certificates = Arc::new(reloading(&authority));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut stalled = Vec::new();
        let clients = async {
            for _ in 0..CONNECTIONS_MAX {
                stalled.push(TcpStream::connect(address).await.unwrap());
                tokio::task::yield_now().await;
            }
            let caller = authority.leaf("system:masters");
            tokio::time::timeout(HANDSHAKE / 2, connect(&authority, Some(caller), address)).await.expect("accepted");
        };
        tokio::select! {
            () = clients => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    #[tokio::test]
    async fn a_flood_from_many_addresses_does_not_end_the_handshakes_of_known_clients() {
        let authority = Authority::new();
        let certificates = Arc::new(reloading(&authority));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let dial = async |source: [u8; 4]| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(SocketAddr::from((source, 0))).unwrap();
            socket.connect(address).await.unwrap()
        };
        let request = async |tcp: TcpStream| {
            let mut stream = handshake(&authority, Some(authority.leaf("system:masters")), tcp).await;
            stream.write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n").await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), b'H');
        };
        let clients = async {
            request(dial([127, 0, 0, 2]).await).await;
            let (known, local) = (dial([127, 0, 0, 2]).await, dial([127, 0, 0, 1]).await);
            let mut flood = Vec::new();
            for host in 0..=u8::MAX {
                flood.push(dial([127, 0, 1, host]).await);
                tokio::task::yield_now().await;
            }
            // Connections are accepted in order, so the server has seen the whole flood after this request.
            request(dial([127, 0, 0, 3]).await).await;
            request(known).await;
            request(local).await;
        };
        tokio::select! {
            () = clients => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    #[tokio::test]
    async fn a_stranger_cannot_use_http2() {
        let authority = Authority::new();
        let certificates = Arc::new(reloading(&authority));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = async {
            let mut stream = connect(&authority, None, address).await;
            stream.write_all(daemon::frames::PREFACE).await.unwrap();
            assert_ne!(stream.read_u8().await.ok(), Some(0), "the server has sent the beginning of a frame");
        };
        tokio::select! {
            () = client => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    #[tokio::test]
    async fn a_long_url_is_accepted_but_many_empty_lines_are_not() {
        let authority = Authority::new();
        let certificates = Arc::new(reloading(&authority));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let is_served = async |head: String| {
            let (mut stream, mut status) = (connect(&authority, None, address).await, [0; 12]);
            stream.write_all(head.as_bytes()).await.is_ok()
                && stream.read_exact(&mut status).await.is_ok()
                && status == *b"HTTP/1.1 404"
        };
        let client = async {
            assert!(is_served(format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(65_000))).await);
            assert!(!is_served("\n".repeat(3 * BUFFER_BYTES_MAX) + "GET / HTTP/1.1\r\n\r\n").await);
        };
        tokio::select! {
            () = client => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    #[test]
    fn a_namespace_with_many_log_streams_blocks_no_other_one() {
        let caller = |is_allowed: bool, namespace: &str| Caller {
            is_allowed: is_allowed.into(),
            namespace: namespace.to_owned().into(),
            ..Caller::default()
        };
        let mut callers = [caller(true, "b"), caller(true, "a"), caller(true, "a"), caller(true, "c")];
        assert_eq!(least_needed(callers.iter(), 3), Some(1));
        callers[3] = caller(false, "");
        assert_eq!(least_needed(callers.iter(), 3), None);
    }

    #[test]
    fn a_flood_from_one_address_does_not_end_the_handshake_of_another() {
        let caller = |host: u8, is_allowed: bool| Caller {
            address: Some(IpAddr::from([192, 0, 2, host])),
            is_allowed: is_allowed.into(),
            ..Caller::default()
        };
        let callers = [caller(1, true), caller(1, true), caller(1, false), caller(2, false), caller(2, false)];
        assert_eq!(least_needed(callers.iter(), 2), Some(3));
    }

    #[test]
    fn a_flood_from_an_ipv6_network_ends_its_own_connections() {
        for addresses in [["fd00:1::1", "fd00:2::1", "fd00:2::2"], ["fd00:2::1", "fd00:2::2", "fd00:2::2"]] {
            let callers = addresses.map(|address| Caller { address: address.parse().ok(), ..Caller::default() });
            assert_eq!(least_needed(callers.iter(), 2), Some(1), "{addresses:?}");
        }
    }

    #[tokio::test]
    async fn log_streams_that_are_followed_do_not_block_further_clients() {
        let authority = Authority::new();
        let certificates = Arc::new(reloading(&authority));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let caller = authority.leaf("system:masters");
        let mut followed = Vec::new();
        let clients = async {
            for _ in 0..=CONNECTIONS_MAX {
                let connected = connect(&authority, Some(caller.clone()), address);
                followed.push(tokio::time::timeout(HANDSHAKE, connected).await.expect("accepted"));
            }
        };
        tokio::select! {
            () = clients => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    // proves: SE-19
    #[tokio::test]
    async fn a_connection_ends_when_the_ca_of_its_client_is_removed() {
        const WAIT: Duration = Duration::from_secs(120);
        let old = Authority::new();
        let present = Arc::new(Mutex::new(tls::tests::certificates(&old)));
        let read = Arc::clone(&present);
        let source = crate::options::CertificateSource::new(move || Ok(read.lock().clone()));
        let certificates = Arc::new(Reloading::new(source).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = async {
            let mut stream = connect(&old, Some(old.leaf("system:masters")), address).await;
            stream.write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n").await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), b'H');
            tokio::time::pause();
            let mut rest = Vec::new();
            assert!(tokio::time::timeout(WAIT, stream.read_to_end(&mut rest)).await.is_err(), "it is still trusted");
            *present.lock() = tls::tests::certificates(&Authority::new());
            assert!(tokio::time::timeout(WAIT, stream.read_to_end(&mut rest)).await.is_ok(), "it is still open");
        };
        tokio::select! {
            () = client => {}
            () = accept(Arc::new(listener), certificates, Restrictions::default(), Router::new()) => unreachable!("it accepts forever"),
        }
    }

    #[tokio::test]
    async fn pods_are_passed_on_without_decoding() {
        // Decoding would drop the unknown field.
        let pod = serde_json::json!({"metadata": {"name": "p"}, "unknown": 1});
        let backend = container_logs::tests::backend_with(pod.clone());
        let response = pods(State(Arc::new(backend))).await;
        assert_eq!(response.headers()["content-type"], "application/json");
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&body).unwrap()["items"][0], pod);
    }

    #[tokio::test]
    async fn pipelined_requests_do_not_queue_unread_responses() {
        const REQUESTS: u32 = 64;
        // hyper reads this body only after the response.
        const REQUEST: &[u8] = b"HEAD / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx";
        let authority = Authority::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let responses = Arc::new(tokio::sync::Semaphore::new(0));
        let counter = Arc::clone(&responses);
        let respond = move || {
            counter.add_permits(1);
            std::future::ready([("x-large", "x".repeat(1 << 20))])
        };
        let router = Router::new().route("/", get(respond));
        let server = async {
            let (stream, _) = listener.accept().await.unwrap();
            serve(stream, Arc::new(reloading(&authority)), Restrictions::default(), router, Arc::default()).await;
        };
        let client = async {
            let caller = authority.leaf("system:masters");
            let mut stream = connect(&authority, Some(caller), listener.local_addr().unwrap()).await;
            stream.write_all(&REQUEST.repeat(REQUESTS as usize)).await.unwrap();
            responses.acquire_many(REQUESTS).await.unwrap().forget();
        };
        tokio::select! {
            () = client => panic!("the server has queued all responses"),
            ended = tokio::time::timeout(Duration::from_secs(60), server) => ended.expect("the connection ends"),
        }
    }

    #[tokio::test]
    async fn the_records_of_a_stranger_are_read_in_several_turns() {
        let authority = Authority::new();
        let acceptor = reloading(&authority).acceptor();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let input = vec![0_u8; 8 << 20];
        let client = async {
            let mut stream = connect(&authority, None, listener.local_addr().unwrap()).await;
            stream.write_all(&input).await.unwrap();
            stream.shutdown().await.unwrap();
            stream
        };
        let server = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            let mut buffer = input.clone();
            // One call reads records until the socket is pending.
            while let bytes @ 1.. = stream.read(&mut buffer).await.unwrap() {
                assert!(bytes <= 128 * 1024, "{bytes}");
            }
        };
        let (_stream, ()) = tokio::join!(client, server);
    }
}
