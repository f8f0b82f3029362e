//! Clients that open too many connections: the server closes theirs, not those of others.

use crate::client::Dial;
use crate::pki::Ca;
use api::http::accept::{Acceptor, HANDSHAKE_DEADLINE_SECONDS};
use api::http::connection::Service;
use api::http::connections::{Connections, Limits};
use api::http::tls::{ServerTls, TlsConfig, TlsMaterial};
use api::http::{Body, Peer, RequestBody};
use daemon::frames::{END_HEADERS, END_STREAM};
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use http::{Request, Response};
use rustix::time::{ClockId, clock_gettime};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const CONNECTIONS_MAX: usize = 40;
const ACCEPT: TaskKind = TaskKind { name: "accept", on_error: OnError::Log };

// Types and flags of HTTP/2 frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

struct Hello;

impl Service for Hello {
    async fn serve(self: Arc<Self>, _: Arc<Peer>, _: Request<RequestBody>) -> Response<Body> {
        Response::new(Body::full("hello"))
    }
}

/// Responds with a header of 1 MiB, and adds a permit for each response.
struct LargeHeader(Semaphore);

impl Service for LargeHeader {
    async fn serve(self: Arc<Self>, _: Arc<Peer>, _: Request<RequestBody>) -> Response<Body> {
        self.0.add_permits(1);
        Response::builder().header("x-large", "x".repeat(1 << 20)).body(Body::full("")).expect("a valid header")
    }
}

/// Also returns the tasks of the connections.
async fn listen(ca: &Ca, limits: Limits, service: Arc<impl Service>) -> (SocketAddr, TaskTracker, Supervisor) {
    let identity = ca.server();
    let material = TlsMaterial { cert_chain_pem: identity.cert_pem.into(), key_pem: identity.key_pem.into() };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let acceptor = Acceptor {
        listener,
        tls: Arc::new(ServerTls::new(TlsConfig::new(&material, &[]).expect("usable"))),
        service,
        connections: Arc::new(Connections::new(limits)),
        stop: CancellationToken::new(),
        tasks: TaskTracker::new(),
    };
    let (tasks, supervisor) = (acceptor.tasks.clone(), Supervisor::new());
    supervisor.spawn(ACCEPT, acceptor.run());
    (address, tasks, supervisor)
}

#[tokio::test(start_paused = true)]
async fn the_input_of_a_stalled_handshake_counts_as_memory() {
    let limits = Limits { unauthenticated_memory_bytes: 4_000, ..Limits::default() };
    let (address, _, _supervisor) = listen(&Ca::new("ca"), limits, Arc::new(Hello)).await;
    let started = tokio::time::Instant::now();
    let mut stream = TcpStream::connect(address).await.expect("TCP");
    // The first half of a TLS record of 16 KiB.
    stream.write_all(&[vec![22_u8, 3, 1, 0x40, 0], vec![0; 0x2000]].concat()).await.expect("sent");
    assert_eq!(stream.read_to_end(&mut Vec::new()).await.unwrap_or_default(), 0);
    assert!(started.elapsed().as_secs() < HANDSHAKE_DEADLINE_SECONDS);
}

#[tokio::test]
async fn an_incomplete_record_after_the_handshake_counts_as_memory() {
    let (ca, limits) = (Ca::new("ca"), Limits { unauthenticated_memory_bytes: 12_000, ..Limits::default() });
    let (address, _, _supervisor) = listen(&ca, limits, Arc::new(Hello)).await;
    let mut stream = Dial::new(&ca, None).tls(address).await.expect("TLS");
    // After this response the server has completed the handshake.
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("sent");
    stream.read_u8().await.expect("a response");
    // Most of an encrypted record of 16 KiB.
    stream.get_mut().0.write_all(&[vec![23_u8, 3, 3, 0x40, 0], vec![0; 15_000]].concat()).await.expect("sent");
    let closed = tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut Vec::new())).await.is_ok();
    assert!(closed, "the connection must end before it is idle for too long");
}

// proves: OP-02
#[tokio::test]
async fn many_idle_connections_do_not_block_other_clients() {
    let ca = Ca::new("ca");
    let limits = Limits { connections: CONNECTIONS_MAX, unauthenticated: CONNECTIONS_MAX, ..Limits::default() };
    let (address, _, _supervisor) = listen(&ca, limits, Arc::new(Hello)).await;
    let dial = Dial::new(&ca, None);
    let mut idle = Vec::new();
    for _ in 0..2 * CONNECTIONS_MAX {
        idle.push(dial.tls(address).await.expect("TLS"));
    }
    assert_eq!(dial.connect(address).await.get("/").await.text, "hello");
    assert_eq!(idle[0].read_to_end(&mut Vec::new()).await.unwrap_or_default(), 0, "the first one has been closed");
}

#[tokio::test]
async fn a_connection_ends_before_pipelined_requests_queue_many_responses() {
    const REQUESTS: u32 = 64;
    // hyper reads this body only after the response.
    const REQUEST: &[u8] = b"HEAD / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx";
    let (ca, service) = (Ca::new("ca"), Arc::new(LargeHeader(Semaphore::new(0))));
    let (address, connections, _supervisor) = listen(&ca, Limits::default(), Arc::clone(&service)).await;
    let mut stream = Dial::new(&ca, None).tls(address).await.expect("TLS");
    stream.write_all(&REQUEST.repeat(REQUESTS as usize)).await.expect("sent");
    connections.close();
    tokio::select! {
        biased;
        _ = service.0.acquire_many(REQUESTS) => panic!("the server has queued all responses"),
        ended = tokio::time::timeout(Duration::from_secs(20), connections.wait()) => ended.expect("the connection ends"),
    }
    assert_ne!(service.0.available_permits(), 0);
}

#[tokio::test]
async fn the_output_buffer_that_response_headers_have_enlarged_counts_as_memory() {
    // HEAD https://x/
    const BLOCK: &[u8] = b"\x02\x04HEAD\x87\x84\x01\x01x";
    // SETTINGS_MAX_FRAME_SIZE is 8 MiB.
    const LARGE_FRAMES: &[u8] = &[0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, 5, 0, 0x80, 0, 0];
    // With HTTP/2, the headers of all unread responses add up. With HTTP/1.1, the buffer stays after its response was read.
    for (http2, unauthenticated_memory_bytes) in [(true, 8 << 20), (false, 512 << 10)] {
        let (ca, service) = (Ca::new("ca"), Arc::new(LargeHeader(Semaphore::new(0))));
        let limits = Limits { unauthenticated_memory_bytes, ..Limits::default() };
        let (address, connections, _supervisor) = listen(&ca, limits, Arc::clone(&service)).await;
        let mut stream = Dial { http2, ..Dial::new(&ca, None) }.tls(address).await.expect("TLS");
        let client = async {
            if http2 {
                stream.write_all(&[daemon::frames::PREFACE, LARGE_FRAMES].concat()).await?;
                for id in (1..64).step_by(2) {
                    let head = [0, 0, BLOCK.len() as u8, HEADERS, END_STREAM | END_HEADERS, 0, 0, 0, id];
                    stream.write_all(&[&head, BLOCK].concat()).await?;
                    service.0.acquire().await.expect("it is not closed").forget();
                }
            } else {
                stream.write_all(b"HEAD / HTTP/1.1\r\n\r\n").await?;
                stream.read_exact(&mut vec![0; 1 << 20]).await?;
            }
            std::io::Result::Ok(())
        };
        // Closes only the tracker, so that `wait` returns once the connection has ended.
        connections.close();
        let deadline = client.then(|_| tokio::time::sleep(Duration::from_secs(20)));
        tokio::select! {
            biased;
            () = connections.wait() => {}
            () = deadline => panic!("the connection is still open; HTTP/2: {http2}"),
        }
    }
}

#[tokio::test]
async fn a_client_can_finish_its_body_after_an_early_response() {
    let ca = Ca::new("ca");
    let (address, _, _supervisor) = listen(&ca, Limits::default(), Arc::new(Hello)).await;
    let mut stream = Dial::new(&ca, None).tls(address).await.expect("TLS");
    stream.write_all(b"POST / HTTP/1.1\r\nContent-Length: 10000\r\n\r\n").await.expect("sent");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.expect("a response");
    assert!(response.starts_with(b"HTTP/1.1 200"));
    for _ in 0..10 {
        stream.write_all(&[0; 1000]).await.expect("the connection is not reset");
    }
}

/// Takes 200 ms of CPU time per request. With HTTP/1.1 it runs in the task of the connection, as the parser does.
struct Expensive;

impl Service for Expensive {
    async fn serve(self: Arc<Self>, _: Arc<Peer>, _: Request<RequestBody>) -> Response<Body> {
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a positive time");
        let end = cpu_time() + Duration::from_millis(200);
        while cpu_time() < end {}
        Response::new(Body::full(""))
    }
}

#[tokio::test]
async fn a_stranger_with_expensive_requests_gets_only_a_share_of_the_cpu_time() {
    let ca = Ca::new("ca");
    let (address, _, _supervisor) = listen(&ca, Limits::default(), Arc::new(Expensive)).await;
    let request = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(5000));
    let start = tokio::time::Instant::now();
    for _ in 0..6 {
        let mut stream = Dial::new(&ca, None).tls(address).await.expect("TLS");
        stream.write_all(request.as_bytes()).await.expect("sent");
        stream.read_u8().await.expect("a response");
    }
    // A lower bound, which holds on every machine.
    assert!(start.elapsed() >= Duration::from_secs(3), "{:?}", start.elapsed());
}

/// Reads HTTP/2 frames until a response is complete, and sets `has_goaway` if one of them is a GOAWAY.
async fn read_response(stream: &mut (impl AsyncRead + Unpin), has_goaway: &mut bool) -> std::io::Result<()> {
    loop {
        let mut head = [0_u8; 9];
        stream.read_exact(&mut head).await?;
        let mut payload = vec![0_u8; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        stream.read_exact(&mut payload).await?;
        match head[3] {
            DATA | HEADERS if head[4] & END_STREAM != 0 => return Ok(()),
            GOAWAY => *has_goaway = true,
            _ => {}
        }
    }
}

#[tokio::test]
async fn an_unauthenticated_http2_connection_ends_even_if_its_client_ignores_goaway() {
    const REQUESTS: u32 = 250;
    // GET https://x/livez
    const BLOCK: &[u8] = b"\x82\x87\x01\x01x\x04\x06/livez";
    let server = crate::server().await;
    for identity in [None, Some(&server.admin)] {
        let dial = Dial { http2: true, ..server.dial(identity) };
        let mut stream = dial.tls(server.address).await.expect("TLS");
        stream.write_all(daemon::frames::PREFACE).await.expect("sent");
        stream.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.expect("sent");
        let (mut responses, mut has_goaway) = (0_u32, false);
        while responses < REQUESTS {
            let mut frame = vec![0, 0, BLOCK.len() as u8, HEADERS, END_STREAM | END_HEADERS];
            frame.extend(u32::to_be_bytes(2 * responses + 1));
            frame.extend_from_slice(BLOCK);
            if stream.write_all(&frame).await.is_err() || read_response(&mut stream, &mut has_goaway).await.is_err() {
                break;
            }
            responses += 1;
        }
        assert_ne!(responses, 0);
        assert_eq!([has_goaway, responses < REQUESTS], [identity.is_none(); 2]);
    }
}

#[tokio::test]
async fn a_connection_with_many_reset_streams_gets_goaway_long_before_it_is_closed() {
    const RST_STREAM: u8 = 3;
    const CANCEL: u32 = 8;
    const REQUESTS: u32 = 2_500;
    // GET https://x/livez
    const BLOCK: &[u8] = b"\x82\x87\x01\x01x\x04\x06/livez";
    let server = crate::server().await;
    let dial = Dial { http2: true, ..server.dial(Some(&server.admin)) };
    let mut stream = dial.tls(server.address).await.expect("TLS");
    stream.write_all(daemon::frames::PREFACE).await.expect("sent");
    let mut frames = vec![0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];
    let (mut responses, mut after_goaway, mut has_goaway) = (0_u32, 0_u32, false);
    while responses < REQUESTS {
        let id = u32::to_be_bytes(2 * responses + 1);
        frames.extend([0, 0, BLOCK.len() as u8, HEADERS, END_STREAM | END_HEADERS]);
        frames.extend(id);
        frames.extend_from_slice(BLOCK);
        if stream.write_all(&frames).await.is_err() || read_response(&mut stream, &mut has_goaway).await.is_err() {
            break;
        }
        responses += 1;
        after_goaway += u32::from(has_goaway);
        // Sent together with the next request.
        frames = vec![0, 0, 4, RST_STREAM, 0];
        frames.extend(id);
        frames.extend(CANCEL.to_be_bytes());
    }
    assert!(responses < REQUESTS);
    assert!(responses - after_goaway > 900 && after_goaway > 900, "{after_goaway} of {responses}");
}

#[tokio::test]
async fn http2_clients_without_credentials_cannot_send_headers_without_end() {
    const CONTINUATION: u8 = 9;
    // Too few for the limit on unauthenticated requests, so only their size can end the connection.
    const REQUESTS: u32 = 120;
    // GET https://x/livez
    const BLOCK: &[u8] = b"\x82\x87\x01\x01x\x04\x06/livez";
    // The header `x` with a value of 127 + 120 * 128 bytes.
    let large = [b"\x00\x01x\x7f\x80\x78".to_vec(), vec![b'x'; 15_487]].concat();
    let frames: [(u8, u8, &[u8]); 4] = [
        (HEADERS, END_STREAM, BLOCK),
        (CONTINUATION, 0, &large),
        (CONTINUATION, 0, &large),
        (CONTINUATION, END_HEADERS, &large),
    ];
    let server = crate::server().await;
    for (identity, wanted) in [(None, 10..REQUESTS), (Some(&server.admin), REQUESTS..REQUESTS + 1)] {
        let dial = Dial { http2: true, ..server.dial(identity) };
        let mut stream = dial.tls(server.address).await.expect("TLS");
        stream.write_all(daemon::frames::PREFACE).await.expect("sent");
        stream.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.expect("sent");
        let mut responses = 0_u32;
        while responses < REQUESTS {
            let mut request = Vec::new();
            for (kind, flags, payload) in frames {
                let [high, low] = (payload.len() as u16).to_be_bytes();
                request.extend([0, high, low, kind, flags]);
                request.extend(u32::to_be_bytes(2 * responses + 1));
                request.extend_from_slice(payload);
            }
            let is_sent = stream.write_all(&request).await.is_ok() && stream.flush().await.is_ok();
            if !is_sent || read_response(&mut stream, &mut false).await.is_err() {
                break;
            }
            responses += 1;
        }
        assert!(wanted.contains(&responses), "{responses}");
    }
}
