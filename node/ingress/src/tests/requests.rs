//! Requests on their way from a client to an endpoint.

use super::*;

#[tokio::test]
async fn requests_reach_a_living_endpoint_without_forged_headers() {
    let (informers, Options { http, .. }, _) = proxy(18080).await;
    let request = async |start: &str, rest: &str| {
        let mut stream = TcpStream::connect(http).await.unwrap();
        let request = format!("{start} HTTP/1.1\r\nHost: shop.test:80\r\nConnection: close, x-hop\r\n{rest}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    for _ in 0..20 {
        let rest = "X-Hop: forged\r\nX_Forwarded_For: forged\r\nUpgrade: forged\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n";
        let seen = request("POST /web/a?b", rest).await;
        for wanted in ["POST /web/a?b hi ", r#""host": "shop.test:80""#, r#""x-forwarded-for": "127."#] {
            assert!(seen.contains(wanted) && !seen.contains("forged"), "{seen}");
        }
    }
    for (start, status) in
        [("GET /", 404), ("GET /gone", 503), ("GET /web/.%2E%2fadmin", 400), ("CONNECT shop.test:22", 400)]
    {
        assert!(request(start, "").await.starts_with(&format!("HTTP/1.1 {status} ")), "{start}");
    }

    let mut socket = TcpStream::connect(http).await.unwrap();
    let upgrade = b"GET /web HTTP/1.1\r\nHost: shop.test\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n?";
    socket.write_all(upgrade).await.unwrap();
    let mut seen = String::new();
    socket.read_to_string(&mut seen).await.unwrap();
    assert!(seen.starts_with("HTTP/1.1 101 ") && seen.ends_with("\r\n\r\n?"), "{seen}");

    informers.ingresses.delete(&Key::new("n", "web"));
    until(async || TcpStream::connect(http).await.err()).await;
}

// proves: NW-14
#[tokio::test]
async fn tls_uses_the_current_secret_and_offers_http2() {
    let (informers, Options { https, .. }, supervisor) = proxy(18090).await;
    for version in ["1", "2"] {
        let tls = issue_certificate(&informers, version);
        let connect =
            async |name: &'static str| tls.connect(name.try_into().unwrap(), TcpStream::connect(https).await?).await;
        let stream = TokioIo::new(until(async || connect("shop.test").await.ok()).await);
        assert!(connect("other.test").await.is_err());

        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        spawn(&supervisor, "client", async { drop(connection.await) });
        let request = Request::put("https://shop.test/web").header("cookie", "a=1").header("cookie", "b=2");
        let seen = text(sender.send_request(request.body("hi".to_owned()).unwrap()).await.unwrap().into_body()).await;
        for wanted in ["PUT /web hi ", r#""cookie": "a=1; b=2""#, r#""x-forwarded-proto": "https""#] {
            assert!(seen.contains(wanted), "{seen}");
        }
    }
}

#[tokio::test]
async fn both_ports_are_also_open_on_the_virtual_address() {
    let (_informers, Options { http, https, virtual_address }, _) = proxy(18100).await;
    let connect = async |port: u16| TcpStream::connect((virtual_address.unwrap(), port)).await.ok();
    until(async || connect(https.port()).await).await;
    let mut stream = until(async || connect(http.port()).await).await;
    stream.write_all(b"GET /web HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[test]
fn a_connect_request_with_a_path_is_rejected() {
    for (method, is_accepted) in [("GET", true), ("CONNECT", false)] {
        let request = Request::builder().method(method).uri("/web").header("host", "shop.test").body(()).unwrap();
        let peer = Peer { address: CLIENT, is_tls: false, port: 80 };
        let host = crate::headers::prepare(&mut request.into_parts().0, peer, false);
        assert_eq!(host.is_some(), is_accepted, "{method}");
    }
}

// The Ingress has no check of its own: h2 rejects conflicting `Content-Length` headers.
#[tokio::test]
async fn a_request_with_two_lengths_is_not_forwarded() {
    let (informers, Options { https, .. }, supervisor) = proxy(18740).await;
    let tls = issue_certificate(&informers, "1");
    let connect = async || tls.connect("shop.test".try_into().unwrap(), TcpStream::connect(https).await?).await;
    let stream = TokioIo::new(until(async || connect().await.ok()).await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    spawn(&supervisor, "client", async { drop(connection.await) });
    let endpoint = listen_as_endpoint(&informers).await;
    let request = Request::post("https://shop.test/gone").header("content-length", 0).header("content-length", 50);
    tokio::select! {
        response = sender.send_request(request.body(String::new()).unwrap()) => {
            let error = format!("{:?}", response.unwrap_err());
            assert!(error.contains("PROTOCOL_ERROR, Remote"), "{error}");
        }
        _ = endpoint.accept() => panic!("the request was forwarded"),
    }
}

#[test]
fn a_long_list_of_announced_trailers_is_not_forwarded() {
    for (names, lines, is_kept) in [(3, 2, true), (30_000, 1, false), (90, 90, false)] {
        let mut headers = http::HeaderMap::new();
        for _ in 0..lines {
            headers.append("trailer", "a,".repeat(names).parse().unwrap());
        }
        crate::headers::remove_hop_by_hop(&mut headers);
        assert_eq!(headers.contains_key("trailer"), is_kept, "{lines} lines of {names}");
    }
}

#[tokio::test]
async fn trailers_of_a_request_cannot_forge_the_headers_of_the_proxy() {
    let (informers, Options { http, .. }, _supervisor) = proxy(18710).await;
    let endpoint = listen_as_endpoint(&informers).await;
    let mut client = TcpStream::connect(http).await.unwrap();
    let request = "POST /gone HTTP/1.1\r\nHost: shop.test\r\nTransfer-Encoding: chunked\r\nTrailer: x-forwarded-for\r\n\r\n\
        2\r\nhi\r\n0\r\nx-forwarded-for: forged\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let accepted = tokio::time::timeout(Duration::from_secs(60), endpoint.accept()).await;
    let (mut stream, mut seen) = (accepted.unwrap().unwrap().0, String::new());
    while !(seen.contains("\r\n0\r\n") && seen.ends_with("\r\n\r\n")) {
        seen.push(stream.read_u8().await.unwrap().into());
    }
    assert!(seen.ends_with("hi\r\n0\r\n\r\n"), "{seen}");
}

#[tokio::test]
async fn an_upload_that_is_reset_without_an_error_is_incomplete() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const POST: &[u8] = b"\0\0\x06\x01\x04\0\0\0\x01\x83\x87\x84\x01\x01x";
    const END_STREAM: &[u8] = b"\0\0\0\0\x01\0\0\0\x01";
    const RESET: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
    for (last_frame, is_complete) in [(END_STREAM, true), (RESET, false)] {
        let ((mut client, server), (sender, mut bodies)) = (tokio::io::duplex(1024), tokio::sync::mpsc::channel(1));
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            sender.try_send(request.into_body()).unwrap();
            std::future::pending::<http::Result<Response<String>>>()
        });
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let connection = http.serve_connection(TokioIo::new(server), service);
        spawn(&Supervisor::new(), "connection", async { drop(connection.await) });
        client.write_all(&[PREFACE_AND_SETTINGS, POST].concat()).await.unwrap();
        let body = SharedBody::new(bodies.recv().await.unwrap(), Some(crate::unread::Unread::default().reader()));
        client.write_all(last_frame).await.unwrap();
        assert_eq!(body.collect().await.is_ok(), is_complete);
    }
}

/// A request begins, uploads some bytes after 200 s, and gets its response some time after that.
#[tokio::test]
async fn a_request_times_out_only_after_five_minutes_without_progress_of_its_upload() {
    for (bytes, seconds, status) in [(64 << 10, 290, 200), (64 << 10, 310, 504), (100, 110, 504)] {
        let (forwarder, listener) = forwarder().await;
        let (body, mut client) = open_body(&listener, bytes + 1).await;
        let request = Request::post("http://shop.test/").body(body).unwrap();
        let respond_late = async {
            let mut endpoint = tokio::io::BufReader::new(listener.accept().await.unwrap().0);
            endpoint.read_u8().await.unwrap();
            skip_seconds(200).await;
            client.write_all(format!("{}$", "x".repeat(bytes)).as_bytes()).await.unwrap();
            while endpoint.read_u8().await.unwrap() != b'$' {}
            skip_seconds(seconds).await;
            // Fails if the request has timed out.
            endpoint.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.ok();
        };
        let (response, ()) = tokio::join!(forwarder.respond(request, PEER), respond_late);
        assert_eq!(response.status(), status, "{bytes} bytes, {seconds} s");
    }
}

async fn skip_seconds(seconds: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn an_endpoint_is_not_avoided_because_it_closes_a_connection_without_a_response() {
    let (forwarder, listener) = forwarder().await;
    let request = async || Request::get("http://shop.test/").body(open_body(&listener, 0).await.0).unwrap();
    let (first, second) = (request().await, request().await);
    let close = async { listener.accept().await.unwrap().0.read_u8().await.unwrap() };
    let (response, _) = tokio::join!(forwarder.respond(first, PEER), close);
    assert_eq!((response.status().as_u16(), forwarder.endpoints.has_failures()), (502, false));
    drop(listener);
    let response = forwarder.respond(second, PEER).await;
    assert_eq!((response.status().as_u16(), forwarder.endpoints.has_failures()), (502, true));
}

#[tokio::test]
async fn the_chunks_of_an_http1_upload_keep_no_input_buffer() {
    let (mut body, mut stream) = open_body(&TcpListener::bind("127.0.0.1:0").await.unwrap(), 2).await;
    stream.write_all(b"a").await.unwrap();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(first.is_unique(), "the connection shares the buffer of the chunk");
}
