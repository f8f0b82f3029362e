use super::*;
use daemon::frames::{DATA, HEAD_BYTES, HEADERS, PREFACE_BYTES};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[test]
fn documented_errors_are_recognised_by_their_message() {
    for documented in Error::DOCUMENTED {
        let status = Status::new(Grpc::from_i32(documented.code as i32), documented.message.to_string());
        assert_eq!(error(&status), *documented);
    }
    let through_a_proxy = Status::unknown("etcdserver: mvcc: required revision has been compacted");
    assert_eq!(error(&through_a_proxy), Error::COMPACTED);
    assert_eq!(error(&Status::unavailable("tcp connect error")).code, Code::Unavailable);
}

#[test]
fn a_broken_connection_means_an_unknown_outcome() {
    let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
    let error = error(&broken);
    assert!(error.code == Code::Unavailable && error.outcome_unknown() && error.retryable());
}

#[tokio::test]
async fn invalid_options_are_rejected_before_any_request() {
    let options = |url: &str| RemoteOptions { endpoints: vec![url.to_owned()], tls: None };
    assert!(matches!(RemoteStore::new(&RemoteOptions::default()), Err(RemoteError::NoEndpoint)));
    assert!(matches!(RemoteStore::new(&options("https://localhost:1")), Err(RemoteError::TlsMissing(_))));
    assert!(matches!(RemoteStore::new(&options("::")), Err(RemoteError::Endpoint(..))));
}

#[tokio::test]
async fn an_unreachable_server_is_reported_as_unavailable() {
    // Binds a free port and releases it, so that no server listens on it.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let options = RemoteOptions { endpoints: vec![format!("http://127.0.0.1:{port}")], tls: None };
    let store = RemoteStore::new(&options).unwrap();
    let unreachable = store.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(unreachable.code, Code::Unavailable);
    assert!(unreachable.retryable());
    let unreachable = store.watch(pb::WatchCreateRequest { key: "k".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(unreachable.code, Code::Unavailable);
}

#[test]
fn a_request_above_the_limit_of_grpc_is_too_large() {
    let status = Status::resource_exhausted("grpc: received message larger than max (2400000 vs. 2097152)");
    assert_eq!(error(&status), Error::REQUEST_TOO_LARGE);
}

/// The server's side of an HTTP/2 connection.
struct Frames(TcpStream);

impl Frames {
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;

    async fn accept(listener: &TcpListener) -> Self {
        let mut frames = Self(listener.accept().await.unwrap().0);
        frames.0.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        frames.send(Self::SETTINGS, 0, &[]).await;
        frames
    }

    async fn send(&mut self, kind: u8, stream: u32, payload: &[u8]) {
        let frame = [&[0, 0, payload.len() as u8, kind, 0][..], &stream.to_be_bytes(), payload].concat();
        self.0.write_all(&frame).await.expect("the connection is open");
    }

    /// Reads up to the next frame of this kind, and returns its stream.
    async fn wait_for(&mut self, kind: u8) -> u32 {
        loop {
            let mut head = [0; HEAD_BYTES];
            self.0.read_exact(&mut head).await.expect("the connection is open");
            self.0.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await.unwrap();
            if head[3] == kind {
                return u32::from_be_bytes(head[5..].try_into().unwrap());
            }
        }
    }
}

#[tokio::test]
async fn late_responses_to_cancelled_requests_do_not_close_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = vec![format!("http://{}", listener.local_addr().unwrap())];
    let store = RemoteStore::new(&RemoteOptions { endpoints, tls: None }).unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    let mut request = || {
        let store = store.clone();
        tasks.spawn(async move { store.range(pb::RangeRequest::default()).await })
    };
    let mut running = request();
    let (mut server, mut cancelled) = (Frames::accept(&listener).await, Vec::new());
    for _ in 0..1_200 {
        server.wait_for(HEADERS).await;
        running.abort();
        cancelled.push(server.wait_for(Frames::RST_STREAM).await);
        running = request();
    }
    for stream in cancelled {
        server.send(DATA, stream, b"late").await;
    }
    server.send(Frames::PING, 0, &[0; 8]).await;
    server.wait_for(Frames::PING).await;
}
