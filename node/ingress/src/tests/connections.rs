//! Limits for the connections of clients and endpoints.

use super::*;

/// A frame type of HTTP/2.
const SETTINGS: u8 = 4;

#[tokio::test]
async fn key_updates_of_a_client_that_does_not_read_queue_no_responses() {
    const UPDATES: usize = 2000;
    // An encrypted TLS record of 22 bytes: the message (5), its content type (1) and the authentication tag (16).
    const KEY_UPDATE_HEADER: [u8; 5] = [23, 3, 3, 0, 22];
    async fn skip_head(stream: &mut (impl AsyncReadExt + Unpin)) {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
    }
    let (informers, Options { https, .. }, _supervisor) = proxy(18140).await;
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let metadata = json!({"namespace": "n", "name": "gone", "labels": {"kubernetes.io/service-name": "gone"}});
    informers.services.apply(from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap());
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [{"addresses": ["127.0.0.1"]}],
        "ports": [{"port": backend.local_addr().unwrap().port()}]});
    informers.slices.apply(from_value(slice).unwrap());
    let mut config = rustls::ClientConfig::clone(issue_certificate(&informers, "1").config());
    config.alpn_protocols.clear();
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
    let connect = async || tls.connect("shop.test".try_into().unwrap(), TcpStream::connect(https).await?).await;
    let mut client = until(async || connect().await.ok()).await;
    client.get_ref().0.set_nodelay(true).unwrap();

    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    client.write_all(format!("GET /gone HTTP/1.1\r\nHost: shop.test\r\n{upgrade}").as_bytes()).await.unwrap();
    client.flush().await.unwrap();
    let (mut from_proxy, mut to_proxy) = backend.accept().await.unwrap().0.into_split();
    skip_head(&mut from_proxy).await;
    to_proxy.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}").as_bytes()).await.unwrap();
    skip_head(&mut client).await;

    for _ in 0..UPDATES {
        while to_proxy.try_write(&[0; 16 * 1024]).is_ok() {}
        client.get_mut().1.refresh_traffic_keys().unwrap();
        client.write_u8(7).await.unwrap();
        client.flush().await.unwrap();
        assert_eq!(from_proxy.read_u8().await.unwrap(), 7);
    }
    to_proxy.shutdown().await.unwrap();
    let mut records = Vec::new();
    client.get_mut().0.read_to_end(&mut records).await.unwrap();
    // The first updates get a response, until the buffers of the kernel are full.
    let responses = records.windows(KEY_UPDATE_HEADER.len()).filter(|bytes| *bytes == KEY_UPDATE_HEADER).count();
    assert!(responses < UPDATES / 2, "{responses}");
}

#[tokio::test]
async fn a_connection_ends_before_its_header_table_keeps_megabytes() {
    const HEADERS: u8 = 1;
    const PING: u8 = 6;
    const UNKNOWN: u8 = 0xff;
    const END_STREAM_AND_HEADERS: u8 = 5;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let mut input = [daemon::frames::PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[])].concat();
    for request in 0..500 {
        input.extend(frame(UNKNOWN, 0, 0, &[0; 16 * 1024]));
        // `GET`, `https`, and a new entry of the table for the path `/`.
        input.extend(frame(HEADERS, END_STREAM_AND_HEADERS, 2 * request + 1, b"\x82\x87\x44\x01/"));
    }
    input.extend(frame(PING, 0, 0, b"the end."));

    let (informers, Options { https, .. }, _supervisor) = proxy(18110).await;
    let tls = issue_certificate(&informers, "1");
    let connect = async || tls.connect("shop.test".try_into().unwrap(), TcpStream::connect(https).await?).await;
    let mut stream = until(async || connect().await.ok()).await;
    // Fails if the server has already closed the connection.
    let _ = stream.write_all(&input).await;
    let _ = stream.flush().await;
    let mut output = Vec::new();
    while let Ok(1..) = stream.read_buf(&mut output).await {
        assert!(!output.windows(8).any(|bytes| bytes == b"the end."), "the server has read all frames");
    }
}

#[tokio::test]
async fn a_connection_ends_before_unread_response_headers_keep_megabytes() {
    use daemon::frames::{END_HEADERS, END_STREAM, HEADERS, PREFACE};
    // HEAD https://shop.test/gone
    const BLOCK: &[u8] = b"\x02\x04HEAD\x87\x04\x05/gone\x01\x09shop.test";
    // SETTINGS_MAX_FRAME_SIZE is 8 MiB.
    const LARGE_FRAMES: &[u8] = &[0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, 5, 0, 0x80, 0, 0];
    const REQUESTS: u16 = 1000;
    let (informers, Options { https, .. }, _supervisor) = proxy(18170).await;
    let (listener, tls) = (listen_as_endpoint(&informers).await, issue_certificate(&informers, "1"));
    let connect = async || tls.connect("shop.test".try_into().unwrap(), TcpStream::connect(https).await?).await;
    let mut stream = until(async || connect().await.ok()).await;
    stream.write_all(&[PREFACE, LARGE_FRAMES].concat()).await.unwrap();
    let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nX: {}\r\n\r\n", "X".repeat(50_000));
    let respond_once = async || {
        let (mut endpoint, _) = listener.accept().await?;
        endpoint.read_buf(&mut Vec::with_capacity(4096)).await?;
        endpoint.write_all(response.as_bytes()).await
    };
    for request in 0..REQUESTS {
        let [high, low] = (2 * request + 1).to_be_bytes();
        let head = [0, 0, BLOCK.len() as u8, HEADERS, END_STREAM | END_HEADERS, 0, 0, high, low];
        if stream.write_all(&[&head, BLOCK].concat()).await.is_err() {
            assert!(request > 20, "the connection ended below the limit, after {request} requests");
            return;
        }
        // Fails or times out once the proxy has closed the connection of the client.
        let _ = tokio::time::timeout(Duration::from_secs(1), respond_once()).await;
    }
    panic!("the server has accepted all requests");
}

#[tokio::test]
async fn the_connection_to_an_endpoint_that_does_not_read_ends_after_its_request() {
    let (informers, Options { http, .. }, supervisor) = proxy(18120).await;
    let listener = listen_as_endpoint(&informers).await;

    let mut client = TcpStream::connect(http).await.unwrap();
    client.write_all(b"PUT /gone HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 1000000000000\r\n\r\n").await.unwrap();
    spawn(&supervisor, "client", async move { while client.write_all(&[0; 8192]).await.is_ok() {} });
    let (mut endpoint, _) = listener.accept().await.unwrap();
    endpoint.read_u8().await.unwrap();
    endpoint.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
    until(async || endpoint.take_error().unwrap()).await;
}

#[tokio::test]
async fn streams_with_protocol_errors_count_as_reset() {
    use daemon::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE};
    const RST_STREAM: u8 = 3;
    const GOAWAY: u8 = 7;
    let (informers, Options { https, .. }, _supervisor) = proxy(18150).await;
    let tls = issue_certificate(&informers, "1");
    let connect = async || tls.connect("shop.test".try_into().unwrap(), TcpStream::connect(https).await?).await;
    let mut stream = until(async || connect().await.ok()).await;
    let mut input = [PREFACE.to_vec(), vec![0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]].concat();
    // The server resets 1,000 streams and the client the others. Only their sum reaches the limit.
    for request in 0..2200_u16 {
        let [high, low] = (2 * request + 1).to_be_bytes();
        let is_valid = request >= 1000;
        // `https`, `/`, and either `GET` or another header.
        input.extend([0, 0, 3, HEADERS, END_HEADERS | if is_valid { END_STREAM } else { 0 }, 0, 0, high, low]);
        input.extend([0x87, 0x84, if is_valid { 0x82 } else { 0x95 }]);
        stream.write_all(&std::mem::take(&mut input)).await.unwrap();
        loop {
            let mut head = [0_u8; 9];
            stream.read_exact(&mut head).await.unwrap();
            stream.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
            match head[3] {
                GOAWAY => {
                    assert!(request > 2000, "{request}");
                    return;
                }
                DATA | RST_STREAM => break,
                _ => {}
            }
        }
        if is_valid {
            input.extend([0, 0, 4, RST_STREAM, 0, 0, 0, high, low, 0, 0, 0, 8]);
        }
    }
    panic!("the server has sent no GOAWAY");
}

#[tokio::test]
async fn a_silent_response_ends_when_a_client_with_further_input_is_gone() {
    let (informers, Options { http, .. }, _supervisor) = proxy(18730).await;
    let (listener, mut client) = (listen_as_endpoint(&informers).await, TcpStream::connect(http).await.unwrap());
    client.write_all(b"GET /gone HTTP/1.1\r\nHost: shop.test\r\n\r\nX").await.unwrap();
    let mut endpoint = respond(&listener, "Content-Length: 1\r\n\r\n").await;
    client.read_u8().await.unwrap();
    // After a normal close, the reset comes later, as the response to a keepalive.
    node_sockets::reset_on_close(&client).unwrap();
    drop(client);
    assert!(tokio::time::timeout(Duration::from_secs(60), endpoint.read_u8()).await.unwrap().is_err());
}
