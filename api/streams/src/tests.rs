//! Sessions over connections in memory. The client is the library tungstenite.

use crate::channels::{self, Streams};
use crate::client::{self, Reply};
use crate::{Io, headers, spdy, splice, websocket};
use futures::{FutureExt, SinkExt, StreamExt};
use http::{HeaderMap, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

type Client = WebSocketStream<DuplexStream>;

pub(crate) fn pipe() -> (DuplexStream, Io) {
    let (near, far) = tokio::io::duplex(1 << 20);
    (near, Box::new(far))
}

async fn connect() -> (Client, Io) {
    let (near, far) = pipe();
    (WebSocketStream::from_raw_socket(near, Role::Client, None).await, far)
}

/// The binary messages up to a normal closure.
async fn rest(mut client: Client) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    loop {
        match client.next().await.unwrap().unwrap() {
            Message::Binary(message) => messages.push(message.to_vec()),
            Message::Close(Some(frame)) if u16::from(frame.code) == 1000 => return messages,
            other => assert!(other.is_pong(), "{other:?}"),
        }
    }
}

/// First word, flags and payload of a SPDY frame.
async fn frame(node: &mut DuplexStream) -> (u32, u32, Vec<u8>) {
    let (first, second) = (node.read_u32().await.unwrap(), node.read_u32().await.unwrap());
    let mut payload = vec![0; second as usize & 0xff_ffff];
    node.read_exact(&mut payload).await.unwrap();
    (first, second >> 24, payload)
}

fn map(pairs: &[(&str, &str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn channels_become_streams_and_the_status_comes_last() {
    let ((mut client, served), (mut node, backend)) = (connect().await, pipe());
    let peers = async {
        let mut inflate = flate2::Decompress::new(true);
        for (id, name) in [(1, "stdin"), (3, "stdout"), (7, "error"), (9, "resize")] {
            let (first, _, payload) = frame(&mut node).await;
            let mut headers = Vec::with_capacity(100);
            inflate.decompress_vec(&payload[10..], &mut headers, flate2::FlushDecompress::Sync).unwrap();
            assert_eq!((first, payload[3], &headers[22..]), (0x8003_0001, id, name.as_bytes()));
        }
        let part =
            |data: &[u8], kind, is_final| Message::Frame(Frame::message(data.to_vec(), OpCode::Data(kind), is_final));
        for message in [
            part(b"\0a", Data::Binary, false),
            Message::Ping("ping".into()),
            part(b"b", Data::Continue, true),
            Message::binary(&b"\x01not an input"[..]),
            Message::binary(&b""[..]),
            Message::binary(&b"\x04size"[..]),
            Message::binary(&b"\xff\0"[..]),
        ] {
            client.send(message).await.unwrap();
        }
        for (id, flags, data) in [(1, 0, "a"), (1, 0, "b"), (9, 0, "size"), (1, 1, "")] {
            assert_eq!(frame(&mut node).await, (id, flags, data.into()));
        }
        let frames = [spdy::data(7, b"{}"), spdy::ping(), spdy::data(3, b"out"), spdy::frame(spdy::GOAWAY, 0, &[0; 8])];
        node.write_all(&frames.concat()).await.unwrap();
        assert_eq!(rest(client).await, [&b"\x01"[..], b"\x01out", b"\x03{}"]);
    };
    let streams = Streams { stdin: true, stdout: true, stderr: true, tty: true };
    let _ = tokio::join!(peers, channels::run(served, backend, streams));
}

#[tokio::test]
async fn a_lost_node_and_an_endless_status_are_failures() {
    for (sent, cause) in [(Vec::new(), "ended before the command"), (spdy::data(7, &[b' '; 100_000]), "too long")] {
        let ((client, served), (mut node, backend)) = (connect().await, pipe());
        node.write_all(&sent).await.unwrap();
        drop(node);
        let (messages, _) = tokio::join!(rest(client), channels::run(served, backend, Streams::default()));
        let status = String::from_utf8_lossy(messages.last().unwrap());
        assert!(status.starts_with("\x03{") && status.contains(cause), "{status}");
    }
}

#[tokio::test]
async fn a_tunnel_carries_long_messages_and_responds_to_pings() {
    let ((mut client, served), (mut node, backend)) = (connect().await, pipe());
    let long: Vec<u8> = (0..=250).cycle().take(100_001).collect();
    let peers = async {
        client.send(Message::Ping("ping".into())).await.unwrap();
        assert_eq!(client.next().await.unwrap().unwrap(), Message::Pong("ping".into()));
        client.send(Message::binary(long.clone())).await.unwrap();
        let mut received = vec![0; long.len()];
        node.read_exact(&mut received).await.unwrap();
        node.write_all(&received).await.unwrap();
        drop(node);
        assert!(rest(client).await.concat() == long);
    };
    let _ = tokio::join!(peers, websocket::tunnel(served, backend));
}

#[tokio::test]
async fn invalid_frames_end_the_session() {
    let cases: [(&str, &[u8]); 4] = [
        ("no mask", b"\x82\x01x"),
        ("continuation without a beginning", b"\x80\x80mask"),
        ("extension", b"\xc2\x80mask"),
        ("huge ping", b"\x89\xff\xff\xff\xff\xff\xff\xff\xff\xffmask"),
    ];
    for (name, bytes) in cases {
        let ((mut client, served), (_node, backend)) = (pipe(), pipe());
        client.write_all(bytes).await.unwrap();
        drop(client);
        assert_eq!(
            websocket::tunnel(served, backend).await.unwrap_err().kind(),
            std::io::ErrorKind::InvalidData,
            "{name}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn input_for_a_closed_backend_does_not_cut_its_output() {
    let ((mut client, served), (mut node, backend)) = (tokio::io::duplex(16), pipe());
    node.write_all(&[7; 1000]).await.unwrap();
    drop(node);
    client.write_all(b"ping").await.unwrap();
    let mut output = Vec::new();
    let (read, ended) = tokio::join!(client.read_to_end(&mut output), splice(Box::new(served), backend));
    assert_eq!(read.unwrap(), 1000);
    assert_eq!(ended.unwrap_err().kind(), std::io::ErrorKind::TimedOut, "the client never closes its connection");
}

#[tokio::test]
async fn a_connection_is_upgraded_only_if_both_sides_agree() {
    for (wants_upgrade, code, expected) in [
        (true, 101, "upgraded"),
        (true, 400, "400 Bad Request"),
        (true, 302, "invalid upgrade response: status code 302"),
        (false, 101, "invalid upgrade response: status code 101"),
    ] {
        let (mut node, backend) = pipe();
        let mut request = Request::default();
        if wants_upgrade {
            *request.headers_mut() = spdy::request(channels::V4);
        }
        let respond = async {
            node.read_u8().await.unwrap();
            node.write_all(format!("HTTP/1.1 {code} X\r\n\r\nupgraded").as_bytes()).await.unwrap();
            drop(node);
        };
        let mut outcome = String::new();
        match tokio::join!(client::send(backend, request), respond).0 {
            Ok(Reply::Upgraded(_, mut io)) => _ = io.read_to_string(&mut outcome).await.unwrap(),
            Ok(Reply::Response(response)) => outcome = response.status().to_string(),
            Err(error) => outcome = error.to_string(),
        }
        assert_eq!(outcome, expected);
    }
}

#[tokio::test]
async fn the_body_of_a_get_is_sent_also_if_its_length_is_unknown() {
    use http_body_util::{BodyExt, StreamBody};
    let (mut pod, backend) = pipe();
    let body = StreamBody::new(futures::stream::iter([Ok(http_body::Frame::data("query".into()))]));
    let mut reply = client::send(backend, Request::new(body.boxed_unsync()));
    assert!((&mut reply).now_or_never().is_none());
    let mut sent = Vec::with_capacity(1024);
    pod.read_buf(&mut sent).await.unwrap();
    assert_eq!(
        String::from_utf8(sent).unwrap(),
        "GET / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n5\r\nquery\r\n0\r\n\r\n"
    );
}

#[tokio::test]
async fn a_flood_of_informational_responses_is_read_in_several_turns() {
    let (mut pod, backend) = pipe();
    let mut reply = client::send(backend, Request::default());
    assert!((&mut reply).now_or_never().is_none());
    pod.read_u8().await.unwrap();
    pod.write_all(&b"HTTP/1.1 103 Early Hints\r\n\r\n".repeat(10_000)).await.unwrap();
    pod.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    assert!((&mut reply).now_or_never().is_none(), "one poll has read all responses");
    assert!(matches!(reply.await, Ok(Reply::Response(response)) if response.status() == http::StatusCode::NO_CONTENT));
}

#[tokio::test]
async fn a_long_chunk_size_is_read_in_several_turns() {
    let (mut pod, backend) = pipe();
    let mut reply = client::send(backend, Request::default());
    assert!((&mut reply).now_or_never().is_none());
    pod.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
    let Ok(Reply::Response(mut response)) = reply.await else { panic!("no response") };
    pod.write_all(&b"0".repeat(900_000)).await.unwrap();
    pod.write_all(b"1\r\nx\r\n").await.unwrap();
    let mut frame = http_body_util::BodyExt::frame(response.body_mut());
    assert!((&mut frame).now_or_never().is_none(), "one poll has read all digits");
    assert_eq!(frame.await.unwrap().unwrap().into_data().unwrap(), "x");
}

#[test]
fn the_handshake_matches_the_example_of_the_rfc() {
    let (key, version) = (("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="), ("sec-websocket-version", "13"));
    let accepted = websocket::accept(&map(&[key, version]), None).unwrap();
    assert_eq!(accepted["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    assert_eq!(websocket::accept(&map(&[key]), None), Err(websocket::HandshakeError::Version));
}

#[test]
fn headers_of_the_connection_and_upgrades_to_http_2_are_not_forwarded() {
    let forwarded = |protocol| {
        headers::forwarded(&map(&[("connection", "X-Own, upgrade"), ("upgrade", protocol), ("x-own", "1"), ("x", "2")]))
    };
    assert_eq!(forwarded("websocket"), map(&[("connection", "Upgrade"), ("upgrade", "websocket"), ("x", "2")]));
    assert_eq!(forwarded("websocket, h2c"), map(&[("x", "2")]));
}

#[test]
fn the_cookies_of_http_2_are_forwarded_in_one_header() {
    let mut request = map(&[("cookie", "a=1")]);
    request.append("cookie", "b=2".parse().unwrap());
    assert_eq!(headers::forwarded(&request), map(&[("cookie", "a=1; b=2")]));
}

#[test]
fn only_the_first_names_of_a_long_connection_header_are_looked_up() {
    let listed = "a,".repeat(99) + "x,y";
    let all = map(&[("connection", listed.as_str()), ("x", "1"), ("y", "2"), ("upgrade", "h2c")]);
    assert_eq!(headers::end_to_end(&all), map(&[("y", "2")]));
}

#[tokio::test]
async fn the_kernel_ends_an_idle_connection_to_a_lost_machine_within_three_minutes() {
    use rustix::net::sockopt;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    crate::configure(&socket).unwrap();
    assert!(sockopt::socket_keepalive(&socket).unwrap());
    let probing = sockopt::tcp_keepintvl(&socket).unwrap() * sockopt::tcp_keepcnt(&socket).unwrap();
    let total = sockopt::tcp_keepidle(&socket).unwrap() + probing;
    assert!(total.as_secs() <= 180, "{total:?}");
}

#[tokio::test]
async fn the_kernel_keeps_little_for_a_peer_that_does_not_read() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = tokio::net::TcpSocket::new_v4().unwrap();
    client.set_recv_buffer_size(64 * 1024).unwrap();
    let _client = client.connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    crate::configure(&stream).unwrap();
    stream.writable().await.unwrap();
    let bytes: usize = std::iter::from_fn(|| stream.try_write(&[0; 16 * 1024]).ok()).sum();
    assert!((1..512 * 1024).contains(&bytes), "{bytes}");
}

#[test]
fn a_backend_cannot_allow_other_origins_to_read_its_response() {
    let mut response = http::Response::builder().header("etag", "a");
    for allowed in ["origin", "credentials", "headers", "methods"] {
        response = response.header(format!("access-control-allow-{allowed}"), "*");
    }
    let forwarded = client::forwarded(response.body(()).unwrap()).unwrap();
    assert_eq!(forwarded.headers().keys().collect::<Vec<_>>(), ["etag"]);
}
