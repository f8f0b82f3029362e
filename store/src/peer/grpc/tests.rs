use super::*;
use crate::peer::{Handler, SharedHandler};
use crate::rpc::{ServerTls, bind, serve_peers};
use daemon::Supervisor;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;
use tokio::io::{AsyncReadExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::{TlsConnector, rustls};

const CALL_TIMEOUT: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Echo;

#[async_trait]
impl Handler for Echo {
    async fn handle(&self, _from: u64, _method: Method, request: Bytes) -> Result<Bytes, String> {
        Ok(request)
    }
}

/// Forwards connections to `server`. Those made before `cut` is set go silent then: they stay open, and nothing passes.
async fn forward(listener: TcpListener, server: std::net::SocketAddr, cut: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        let (mut cut, is_late) = (cut.clone(), *cut.borrow());
        connections.spawn(async move {
            let mut server = TcpStream::connect(server).await.unwrap();
            tokio::select! {
                _ = copy_bidirectional(&mut client, &mut server) => {}
                _ = cut.changed(), if !is_late => std::future::pending().await,
            }
        });
    }
}

/// Starts a member behind [`forward`]. Returns it, the switch that cuts its connections, and the task of the proxy.
async fn member_behind_proxy(supervisor: &Supervisor) -> (Target, watch::Sender<bool>, JoinSet<()>) {
    let listeners = bind(&["http://127.0.0.1:0".to_owned()]).await.unwrap();
    let server = listeners[0].local_addr().unwrap();
    let handler: SharedHandler = Arc::new(Echo);
    serve_peers(listeners, None, Identity { cluster_id: 1, member_id: 2 }, &handler, supervisor).unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Target { id: 2, urls: vec![format!("http://{}", proxy.local_addr().unwrap())] };
    let (cut, is_cut) = watch::channel(false);
    let mut background = JoinSet::new();
    background.spawn(forward(proxy, server, is_cut));
    (target, cut, background)
}

#[tokio::test]
async fn reads_and_leases_do_not_wait_for_the_connection_of_forwarded_writes() {
    let supervisor = Supervisor::new();
    let (target, cut, _proxy) = member_behind_proxy(&supervisor).await;
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    let call = |method| transport.call(&target, method, Bytes::new(), TIMEOUT);
    call(Method::Propose).await.unwrap();
    cut.send_replace(true);
    let (read, lease) = tokio::join!(call(Method::ReadIndex), call(Method::Lease));
    assert!(read.is_ok() && lease.is_ok(), "{read:?}, {lease:?}");
}

/// As after a power failure, or when a firewall forgets the connection: no packet returns, not even a reset.
#[tokio::test]
async fn a_connection_that_goes_silent_is_replaced() {
    let supervisor = Supervisor::new();
    let (target, cut, _proxy) = member_behind_proxy(&supervisor).await;
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    let call = || transport.call(&target, Method::Describe, Bytes::from_static(b"hello"), CALL_TIMEOUT);
    let started = Instant::now();
    while call().await.is_err() {
        assert!(started.elapsed() < TIMEOUT, "the server does not respond");
    }
    cut.send_replace(true);
    let started = Instant::now();
    while call().await.is_err() {
        assert!(started.elapsed() < TIMEOUT, "calls still go to the connection that is silent");
    }
}

/// Commands are repeated after the first error, which would apply them twice after the second one.
#[tokio::test]
async fn a_refused_connection_differs_from_one_that_breaks_after_the_request() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let target = Target { id: 2, urls: vec![format!("http://{}", socket.local_addr().unwrap())] };
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    let call = || transport.call(&target, Method::Propose, Bytes::from_static(b"command"), TIMEOUT);
    let refused = call().await;
    assert!(matches!(refused, Err(CallError::NotConnected(_))), "{refused:?}");

    let listener = socket.listen(1).unwrap();
    let read_and_close = async {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"command") {
            received.push(connection.read_u8().await.unwrap());
        }
    };
    let (broken, ()) = tokio::join!(call(), read_and_close);
    assert!(matches!(broken, Err(CallError::Unreachable(_) | CallError::Timeout)), "{broken:?}");
}

#[tokio::test]
async fn a_member_is_reached_at_its_second_url_and_its_errors_arrive() {
    let supervisor = Supervisor::new();
    let listeners = bind(&["http://127.0.0.1:0".to_owned()]).await.unwrap();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let urls = [closed.local_addr(), listeners[0].local_addr()].map(|address| format!("http://{}", address.unwrap()));
    let handler: SharedHandler = Arc::new(Echo);
    serve_peers(listeners, None, Identity { cluster_id: 1, member_id: 2 }, &handler, &supervisor).unwrap();
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    // Larger than the receiver's window.
    let request = Bytes::from(vec![7; 3 << 20]);
    let call =
        async |id| transport.call(&Target { id, urls: urls.to_vec() }, Method::Append, request.clone(), TIMEOUT).await;
    assert!(call(2).await.unwrap() == request);
    assert_eq!(call(3).await.unwrap_err().to_string(), "rejected: this is member 2, the call is for 3");

    transport.reconnect();
    let mut tasks = std::mem::take(&mut *transport.tasks.lock());
    let ended = async { while tasks.join_next().await.is_some() {} };
    assert!(tokio::time::timeout(TIMEOUT, ended).await.is_ok(), "replaced connections stay open");
    assert!(call(2).await.unwrap() == request);
}

/// Returns a response that is longer than any other message.
struct LongResponse;

#[async_trait]
impl Handler for LongResponse {
    async fn handle(&self, _from: u64, _method: Method, _request: Bytes) -> Result<Bytes, String> {
        Ok(vec![0; MESSAGE_BYTES_MAX + 1].into())
    }
}

/// The commands have been applied by then, so an error would be wrong.
#[tokio::test]
async fn a_long_response_to_commands_of_clients_arrives() {
    let supervisor = Supervisor::new();
    let listeners = bind(&["http://127.0.0.1:0".to_owned()]).await.unwrap();
    let target = Target { id: 2, urls: vec![format!("http://{}", listeners[0].local_addr().unwrap())] };
    let handler: SharedHandler = Arc::new(LongResponse);
    serve_peers(listeners, None, Identity { cluster_id: 1, member_id: 2 }, &handler, &supervisor).unwrap();
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    let response = transport.call(&target, Method::Propose, Bytes::new(), TIMEOUT).await.unwrap();
    assert_eq!(response.len(), MESSAGE_BYTES_MAX + 1);
    assert!(transport.call(&target, Method::Vote, Bytes::new(), TIMEOUT).await.is_err());
}

/// Returns the id of the thread that handles the call.
struct ThreadId;

fn thread_id() -> Bytes {
    format!("{:?}", std::thread::current().id()).into()
}

#[async_trait]
impl Handler for ThreadId {
    async fn handle(&self, _from: u64, _method: Method, _request: Bytes) -> Result<Bytes, String> {
        Ok(thread_id())
    }
}

fn self_signed(directory: &std::path::Path) -> (Tls, rcgen::Certificate) {
    let (cert_file, key_file) = (directory.join("cert"), directory.join("key"));
    let signed = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap();
    std::fs::write(&cert_file, signed.cert.pem()).unwrap();
    std::fs::write(&key_file, signed.signing_key.serialize_pem()).unwrap();
    std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(0o600)).unwrap();
    (Tls { trusted_ca_file: cert_file.clone(), cert_file, key_file, ..Tls::default() }, signed.cert)
}

#[test]
fn calls_run_on_the_threads_of_consensus_but_handshakes_do_not() {
    let directory = tempfile::tempdir().unwrap();
    let (files, certificate) = self_signed(directory.path());

    // Each of these runtimes runs only during its `block_on`.
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (consensus, stranger) = (runtime(), runtime());
    let supervisor = Supervisor::new().on(consensus.handle().clone());
    let listeners = consensus.block_on(bind(&["https://127.0.0.1:0".to_owned()])).unwrap();
    let address = listeners[0].local_addr().unwrap();
    let tls = ServerTls::new(&files).unwrap();
    let handler: SharedHandler = Arc::new(ThreadId);
    serve_peers(listeners, Some(&tls), Identity { cluster_id: 1, member_id: 2 }, &handler, &supervisor).unwrap();

    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let client = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let client = client.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let connector = TlsConnector::from(Arc::new(client.with_no_client_auth()));
    stranger.block_on(async {
        let socket = TcpStream::connect(address).await.unwrap();
        let handshake = connector.connect("127.0.0.1".try_into().unwrap(), socket);
        assert!(tokio::time::timeout(TIMEOUT, handshake).await.is_ok(), "the handshake waits for consensus");
    });

    consensus.block_on(async {
        let target = Target { id: 2, urls: vec![format!("https://{address}")] };
        let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, Some(files));
        let started = Instant::now();
        let thread = loop {
            match transport.call(&target, Method::Describe, Bytes::new(), TIMEOUT).await {
                Ok(thread) => break thread,
                Err(error) => assert!(started.elapsed() < TIMEOUT, "{error:?}"),
            }
        };
        assert_eq!(thread, thread_id());
        supervisor.shut_down();
    });
}

#[tokio::test]
async fn new_connections_use_the_last_valid_content_of_each_tls_file() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let directory = tempfile::tempdir().unwrap();
    let (files, certificate) = self_signed(directory.path());
    let supervisor = Supervisor::new();
    let listeners = bind(&["https://127.0.0.1:0".to_owned()]).await.unwrap();
    let target = Target { id: 2, urls: vec![format!("https://{}", listeners[0].local_addr().unwrap())] };
    let tls = ServerTls::new(&files).unwrap();
    let handler: SharedHandler = Arc::new(Echo);
    serve_peers(listeners, Some(&tls), Identity { cluster_id: 1, member_id: 2 }, &handler, &supervisor).unwrap();

    let path = |name: &str| directory.path().join(name);
    for name in ["caller", "ca"] {
        std::fs::write(path(name), certificate.pem()).unwrap();
    }
    let files = Tls { cert_file: path("caller"), trusted_ca_file: path("ca"), ..files };
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, Some(files));
    let other = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap().cert;
    for (step, name, content, want) in [
        ("invalid certificate", "caller", "nonsense".to_owned(), true),
        ("certificate of another key", "caller", other.pem(), true),
        ("removed CA", "ca", other.pem(), false),
        ("added CA", "ca", certificate.pem(), true),
        ("invalid CA", "ca", "nonsense".to_owned(), true),
    ] {
        std::fs::write(path(name), content).unwrap();
        transport.reconnect();
        let outcome = transport.call(&target, Method::Describe, Bytes::new(), TIMEOUT).await;
        assert_eq!(outcome.is_ok(), want, "{step}: {outcome:?}");
    }
    supervisor.shut_down();
}

#[tokio::test]
async fn a_member_with_tls_does_not_call_others_without_it() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (directory, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let listeners = bind(&["http://127.0.0.1:0".to_owned()]).await.unwrap();
    let target = Target { id: 2, urls: vec![format!("http://{}", listeners[0].local_addr().unwrap())] };
    let handler: SharedHandler = Arc::new(Echo);
    serve_peers(listeners, None, Identity { cluster_id: 1, member_id: 2 }, &handler, &supervisor).unwrap();
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, Some(self_signed(directory.path()).0));
    let outcome = transport.call(&target, Method::Describe, Bytes::new(), TIMEOUT).await;
    assert!(matches!(outcome, Err(CallError::NotConnected(_))), "{outcome:?}");
    supervisor.shut_down();
}

#[tokio::test]
async fn a_member_that_listens_at_its_former_url_does_not_count_as_ended() {
    let former = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Bound, so that no other test can listen on this port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let [before, after] = [former.local_addr(), closed.local_addr()]
        .map(|address| Target { id: 2, urls: vec![format!("http://{}", address.unwrap())] });
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    assert!(transport.is_refused(&after, TIMEOUT).await);
    transport.known_urls.choose(before, None).await;
    assert!(!transport.is_refused(&after, TIMEOUT).await);
}

#[tokio::test]
async fn the_urls_of_removed_members_are_forgotten() {
    let transport = GrpcTransport::new(Identity { cluster_id: 1, member_id: 1 }, None);
    for id in [2, 3] {
        let target = Target { id, urls: vec!["not a URL".to_owned()] };
        transport.call(&target, Method::Describe, Bytes::new(), TIMEOUT).await.unwrap_err();
    }
    transport.retain_members(&[1, 2]);
    assert_eq!([2, 3].map(|id| transport.known_urls.former(&Target { id, urls: Vec::new() }).len()), [1, 0]);
}
