use crate::body::SharedBody;
use crate::forward::Forwarder;
use crate::headers::Peer;
use crate::routes::Routes;
use crate::{Informers, Options, is_served, start};
use api_client::{Informer, Key};
use bytes::Bytes;
use daemon::Supervisor;
use http::{Request, Response};
use http_body_util::BodyExt;
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use node_sockets::spawn;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, from_value, json};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn rule(host: &str, kind: &str, path: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    json!({"host": host, "http": {"paths": [{"pathType": kind, "path": path, "backend": backend}]}})
}

// proves: NW-14
#[test]
fn the_most_specific_host_and_path_of_the_oldest_ingress_win() {
    let ingress = |year: u16, spec: Value| {
        let metadata = json!({"namespace": "n", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let rules = [
        rule("a.test", "Prefix", "/foo/", "prefix"),
        rule("a.test", "Exact", "/foo", "exact"),
        rule("a.test", "ImplementationSpecific", "/foo/bar", "longer"),
        rule("*.test", "Prefix", "/", "wildcard"),
        rule("", "Prefix", "/any", "any"),
    ];
    let routes = Routes::new(vec![
        ingress(2022, json!({"defaultBackend": {"service": {"name": "default"}}})),
        ingress(2021, json!({"rules": [rule("a.test", "Prefix", "/foo", "newer")]})),
        ingress(2020, json!({"rules": rules})),
    ]);
    for (host, path, wanted) in [
        ("A.test.", "/foo", "exact"),
        ("a.test", "/foo/", "prefix"),
        ("a.test", "/foo/barn", "prefix"),
        ("a.test", "/foo/bar/x", "longer"),
        ("a.test", "/food", ""),
        ("a.test", "/any", ""),
        ("b.test", "/", "wildcard"),
        ("c.b.test", "/any", "any"),
        ("test", "/", "default"),
    ] {
        assert_eq!(routes.find(host, path).map_or("", |target| &target.service.name), wanted, "{host}{path}");
    }
}

#[test]
fn another_spelling_of_a_path_does_not_bypass_its_rule() {
    let rules = [
        rule("a.test", "Prefix", "/", "app"),
        rule("a.test", "Prefix", "/admin", "guard"),
        rule("a.test", "Exact", "/v1/metrics/", "guard"),
        rule("a.test", "Prefix", "/a%20b", "escaped"),
        rule("a.test", "Prefix", "/~joe", "plain"),
        rule("a.test", "Prefix", "/%7Ejoe", "escaped"),
    ];
    let ingress = json!({"metadata": {"namespace": "n"}, "spec": {"rules": rules}});
    let routes = Routes::new(vec![from_value(ingress).unwrap()]);
    for (path, wanted) in [
        ("/%61dmin", ""),
        ("//admin", ""),
        ("/./%2e/admin/x", ""),
        ("/admin%2Fx", ""),
        ("/v1//metrics/", ""),
        ("/v1/metrics/.", ""),
        ("/v1/metrics/", "guard"),
        ("/admin//a%2Fb", "guard"),
        ("/a%20b/c", "escaped"),
        ("/~joe/c", "plain"),
        ("/%7Ejoe/c", "escaped"),
        ("/.admin", "app"),
        ("/%2561dmin", "app"),
        ("//x/%ff%zz%", "app"),
    ] {
        assert_eq!(routes.find("a.test", path).map_or("", |target| &target.service.name), wanted, "{path}");
    }
}

#[test]
fn a_rule_that_ends_with_a_dot_leaves_its_folder_to_other_rules() {
    let mut rules = vec![rule("a.test", "Prefix", "/", "app"), rule("a.test", "Prefix", "/admin", "guard")];
    for host in ["a.test", "b.test"] {
        rules.extend(["/.", "/admin/."].map(|path| rule(host, "ImplementationSpecific", path, "dot")));
    }
    let spec = json!({"rules": rules, "defaultBackend": {"service": {"name": "default"}}});
    let routes = Routes::new(vec![from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap()]);
    for (host, path, wanted) in [
        ("a.test", "/", "app"),
        ("a.test", "/.", "dot"),
        ("a.test", "/admin/", "guard"),
        ("a.test", "/%61dmin/", ""),
        ("a.test", "/./admin", ""),
        ("b.test", "/", "default"),
        ("b.test", "/x", "default"),
    ] {
        assert_eq!(routes.find(host, path).map_or("", |target| &target.service.name), wanted, "{host}{path}");
    }
}

#[test]
fn a_newer_ingress_does_not_replace_the_wildcard_certificate_of_a_host() {
    let ingress = |year: u16, host: &str, secret: &str| {
        let metadata = json!({"namespace": "n", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let spec = json!({"rules": [rule("shop.test", "Prefix", "/", "web")], "tls": [{"hosts": [host], "secretName": secret}]});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let routes = Routes::new(vec![
        ingress(2020, "*.test", "wildcard"),
        ingress(2021, "shop.test", "newer"),
        ingress(2022, "news.test", "news"),
    ]);
    for (host, wanted) in [("shop.test", "wildcard"), ("other.test", "wildcard"), ("news.test", "news")] {
        assert_eq!(crate::routes::for_host(&routes.secrets, host), Some(&Key::new("n", wanted)), "{host}");
    }
}

#[test]
fn the_hosts_and_paths_of_a_namespace_are_limited() {
    let ingress = |namespace: &str, year: u16, host: &str| {
        let metadata = json!({"namespace": namespace, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let tls = json!({"secretName": "s", "hosts": vec![host; 60_000]});
        let spec = json!({"rules": [rule(host, "Prefix", "/", "web")], "tls": [tls]});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let routes = Routes::new(vec![ingress("a", 2021, "new"), ingress("a", 2020, "old"), ingress("b", 2022, "other")]);
    for (host, is_kept) in [("old", true), ("new", false), ("other", true)] {
        assert_eq!(routes.find(host, "/").is_some(), is_kept, "{host}");
        assert_eq!(routes.secrets.contains_key(host), is_kept, "{host}");
    }
}

#[test]
fn ingresses_of_other_controllers_are_left_alone() {
    let classes = Informer::detached();
    let served = |class| is_served(&from_value(json!({"spec": {"ingressClassName": class}})).unwrap(), classes.index());
    let names = [None, Some("raftsman"), Some("mine"), Some("nginx")];
    assert_eq!(names.map(served), [true, true, false, false]);
    for (name, controller) in [("mine", "raftsman.io/ingress"), ("nginx", "k8s.io/ingress-nginx")] {
        let metadata = json!({"name": name, "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}});
        classes.apply(from_value(json!({"metadata": metadata, "spec": {"controller": controller}})).unwrap());
    }
    assert_eq!(names.map(served), [false, true, true, false]);
}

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
    const SETTINGS: u8 = 4;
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

#[tokio::test]
async fn neither_a_service_nor_an_ipv6_network_takes_all_slots() {
    let forwarder = Forwarder::new(informers(), &Supervisor::new());
    let admit = |network: u16, host: u16, service: &str| {
        forwarder.admit([0x2001, 0xdb8, 0, network, 0, 0, 0, host].into(), &Key::new("n", service))
    };
    let of_network: Vec<_> = (0..2000).filter_map(|host| admit(0, host, "web")).collect();
    assert_eq!(of_network.len(), 1024);
    drop(of_network);
    let hanging: Vec<_> = (0..9000).filter_map(|network| admit(network, 1, "hanging")).collect();
    assert_eq!(hanging.len(), 3072);
    assert!(admit(0, 1, "web").is_some());
}

#[tokio::test]
async fn a_namespace_gets_only_a_part_of_the_reusable_connections() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let (informers, listener) = (informers(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let mut ingresses = Vec::new();
    for namespace in ["busy", "other"] {
        let metadata = json!({"namespace": namespace, "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
        informers.services.apply(from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap());
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [{"addresses": ["127.0.0.1"]}],
            "ports": [{"port": listener.local_addr().unwrap().port()}]});
        informers.slices.apply(from_value(slice).unwrap());
        let ingress = json!({"metadata": metadata, "spec": {"rules": [rule(namespace, "Prefix", "/", "web")]}});
        ingresses.push(from_value(ingress).unwrap());
    }
    let (forwarder, body) = (Forwarder::new(informers, &Supervisor::new()), empty_body(&listener).await);
    *forwarder.routes.write() = Routes::new(ingresses);
    let send = async |client: u8, host: &str, upgrade: &str| {
        let request = Request::post("/").header("host", host).header("upgrade", upgrade).body(body.clone()).unwrap();
        forwarder.respond(request, Peer { address: [192, 0, 2, client].into(), is_tls: false, port: 80 }).await
    };
    let is_reused = async |host: &str| {
        let (_, mut endpoint) = tokio::join!(send(0, host, ""), respond(&listener, "Content-Length: 0\r\n\r\n"));
        tokio::select! {
            read = endpoint.read_u8() => read.is_ok(),
            response = send(0, host, "") => panic!("unexpected response {}", response.status()),
        }
    };
    // Requests for WebSockets do not count.
    for (upgrade, keeps_reuse) in [("websocket", true), ("", false)] {
        let mut unfinished = Vec::new();
        for client in (1..=4).cycle().take(2100) {
            unfinished
                .push(tokio::join!(send(client, "busy", upgrade), respond(&listener, "Content-Length: 1\r\n\r\n")));
        }
        assert!(is_reused("other").await);
        assert_eq!(is_reused("busy").await, keeps_reuse, "{upgrade:?}");
    }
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

#[tokio::test]
async fn a_few_busy_clients_leave_slots_for_others() {
    // The first case reaches the limit of a Service, the second that of the server.
    for services in [1, 10] {
        let forwarder = Forwarder::new(informers(), &Supervisor::new());
        let admit =
            |host: u8| forwarder.admit([192, 0, 2, host].into(), &Key::new("n", format!("s{}", host % services)));
        let mut slow = Vec::new();
        for host in 0..30 {
            slow.extend(std::iter::from_fn(|| admit(host)));
        }
        assert!(admit(100).is_some(), "{} requests to {services} Services", slow.len());
    }
}

#[tokio::test]
async fn an_endpoint_is_not_read_while_many_of_its_chunks_are_unsent() {
    let chunks = "1\r\na\r\n".repeat(100);
    let (_forwarder, response) = forwarded(&format!("Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n")).await;
    let (mut body, mut unsent) = (response.into_body(), Vec::new());
    for _ in 0..1000 {
        tokio::select! {
            biased;
            Some(frame) = body.frame() => unsent.push(frame.unwrap()),
            () = tokio::task::yield_now() => {}
        }
    }
    let mut count = unsent.len();
    assert!(count < 50, "{count}");
    drop(unsent);
    while let Some(Ok(_)) = body.frame().await {
        count += 1;
    }
    assert_eq!(count, 100);
}

#[tokio::test]
async fn the_headers_and_chunks_of_an_endpoint_keep_no_input_buffer() {
    // The two values are 6 bytes apart in the input, and so are the two chunks.
    let (_forwarder, mut response) =
        forwarded("A: 1\r\nB: 2\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n").await;
    let first = response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
    let second = response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
    assert_ne!(first.as_ptr().wrapping_add(6), second.as_ptr());
    let [first, second] = ["a", "b"].map(|name| response.headers()[name].as_bytes().as_ptr());
    assert_ne!(first.wrapping_add(6), second);
}

#[tokio::test]
async fn a_request_keeps_its_slots_until_its_response_is_sent() {
    let (large, service) = ("a".repeat(8000), Key::new("n", "gone"));
    for rest in [
        "Content-Length: 1\r\n\r\na".to_owned(),
        format!("Large: {large}\r\nContent-Length: 0\r\n\r\n"),
        format!("Transfer-Encoding: chunked\r\n\r\n0\r\nLarge: {large}\r\n\r\n"),
    ] {
        let (forwarder, response) = forwarded(&rest).await;
        let _others: Vec<_> = std::iter::from_fn(|| forwarder.admit(CLIENT, &service)).collect();
        let (head, mut body) = response.into_parts();
        let unsent = (head, body.frame().await);
        drop(body);
        assert!(forwarder.admit(CLIENT, &service).is_none(), "{rest:.20}");
        drop(unsent);
        assert!(forwarder.admit(CLIENT, &service).is_some(), "{rest:.20}");
    }
}

#[tokio::test]
async fn trailers_of_an_endpoint_that_would_reset_the_stream_are_removed() {
    let (_forwarder, mut response) =
        forwarded("Transfer-Encoding: chunked\r\n\r\n0\r\nUpgrade: a\r\nX: b\r\n\r\n").await;
    let sent = response.body_mut().frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent["x"], "b");
}

#[tokio::test]
async fn streams_with_protocol_errors_count_as_reset() {
    use daemon::frames::{DATA, END_STREAM, HEADERS, PREFACE};
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_HEADERS: u8 = 4;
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
async fn a_response_keeps_no_capacity_for_removed_headers() {
    let removed = "Keep-Alive: a\r\n".repeat(90);
    let (_forwarder, response) = forwarded(&format!("{removed}A: 1\r\nA: 2\r\nContent-Length: 0\r\n\r\n")).await;
    assert_eq!(response.headers().len(), 3);
    assert!(response.headers().capacity() < 10, "{}", response.headers().capacity());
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

#[test]
fn routes_are_built_on_a_thread_for_blocking_work() {
    let (started, has_started) = tokio::sync::watch::channel(false);
    // This runtime starts threads only for blocking work.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().on_thread_start(move || started.send_modify(|value| *value = true));
    let runtime = builder.build().unwrap();
    runtime.block_on(async { drop(proxy(18130).await) });
    assert!(*has_started.borrow());
}

#[test]
fn the_task_of_an_unread_response_does_not_keep_the_state_of_forwarding() {
    fn output_bytes<A, B, C, Output>(_: impl FnOnce(A, B, C) -> Output) -> usize {
        size_of::<Output>()
    }
    let bytes = output_bytes(Forwarder::respond);
    assert!(bytes < 1024, "{bytes}");
}

pub(crate) fn informers() -> Informers {
    Informers {
        ingresses: Informer::detached(),
        classes: Informer::detached(),
        services: Informer::detached(),
        slices: Informer::detached(),
        pods: Informer::detached(),
        secrets: Informer::detached(),
        sandboxes: tokio::sync::watch::Sender::default().subscribe(),
    }
}

/// Creates the Service `gone`, and returns its only endpoint.
async fn listen_as_endpoint(informers: &Informers) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let metadata = json!({"namespace": "n", "name": "gone", "labels": {"kubernetes.io/service-name": "gone"}});
    informers.services.apply(from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap());
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": listener.local_addr().unwrap().port()}],
        "endpoints": [{"addresses": ["127.0.0.1"]}]});
    informers.slices.apply(from_value(slice).unwrap());
    listener
}

/// Forwards a request of [`CLIENT`] to an endpoint that sends `rest` after its status line.
async fn forwarded(rest: &str) -> (Forwarder, Response<BoxBody<Bytes, hyper::Error>>) {
    let informers = informers();
    let listener = listen_as_endpoint(&informers).await;
    let request = Request::get("http://shop.test/").body(empty_body(&listener).await).unwrap();

    let forwarder = Forwarder::new(informers, &Supervisor::new());
    let ingress =
        json!({"metadata": {"namespace": "n"}, "spec": {"rules": [rule("shop.test", "Prefix", "/", "gone")]}});
    *forwarder.routes.write() = Routes::new(vec![from_value(ingress).unwrap()]);
    let peer = Peer { address: CLIENT, is_tls: false, port: 80 };
    let (response, ()) = tokio::join!(forwarder.respond(request, peer), async { drop(respond(&listener, rest).await) });
    (forwarder, response)
}

/// Accepts a connection, and responds to its first request with a status line and `rest`.
async fn respond(listener: &TcpListener, rest: &str) -> TcpStream {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut request = Vec::<u8>::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await.unwrap();
    stream
}

/// The body of an empty response, because only hyper can create an `Incoming`.
async fn empty_body(listener: &TcpListener) -> SharedBody {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let uri: http::Uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
    let (empty, _) = tokio::join!(client.get(uri), respond(listener, "Content-Length: 0\r\n\r\n"));
    SharedBody::new(empty.unwrap().into_body(), None)
}

/// Sets a new certificate in the Secret. Returns an HTTP/2 client that trusts only this one.
fn issue_certificate(informers: &Informers, version: &str) -> tokio_rustls::TlsConnector {
    let issued = rcgen::generate_simple_self_signed(["shop.test".to_owned(), "other.test".to_owned()]).unwrap();
    let [certificate, key] = [issued.cert.pem(), issued.signing_key.serialize_pem()].map(|pem| ByteString(pem.into()));
    let secret = json!({"metadata": {"namespace": "n", "name": "tls", "resourceVersion": version},
            "data": {"tls.crt": certificate, "tls.key": key}});
    informers.secrets.apply(from_value(secret).unwrap());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(issued.cert.der().clone()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let mut config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    tokio_rustls::TlsConnector::from(Arc::new(config))
}

/// Starts a proxy on this port and the next one, for a Service with a living and a dead endpoint.
async fn proxy(port: u16) -> (Informers, Options, Supervisor) {
    let informers = informers();
    let (supervisor, backend) = (Supervisor::new(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let rules = [rule("shop.test", "Prefix", "/web", "web"), rule("shop.test", "Exact", "/gone", "gone")];
    let metadata = json!({"namespace": "n", "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
    let spec = json!({"rules": rules, "tls": [{"hosts": ["shop.test"], "secretName": "tls"}]});
    informers.ingresses.apply(from_value(json!({"metadata": metadata, "spec": spec})).unwrap());
    informers.services.apply(from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap());
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": backend.local_addr().unwrap().port()}],
        "endpoints": [{"addresses": ["127.0.0.1"]}, {"addresses": ["127.99.99.99"]}]});
    informers.slices.apply(from_value(slice).unwrap());
    spawn(&supervisor, "backend", async move {
        while let Ok((stream, _)) = backend.accept().await {
            let http = hyper::server::conn::http1::Builder::new();
            let connection = http.serve_connection(TokioIo::new(stream), hyper::service::service_fn(echo));
            spawn(&Supervisor::new(), "backend", async { drop(connection.with_upgrades().await) });
        }
    });
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let [http, https] = [port, port + 1].map(|port| SocketAddr::from(([127, a | 128, b, c], port)));
    let options = Options { http, https, virtual_address: Some([127, (a & 63) | 64, b, c].into()) };
    start(informers.clone(), options, &supervisor);
    until(async || TcpStream::connect(http).await.ok()).await;
    (informers, options, supervisor)
}

/// Responds with the request or, after an upgrade, with the first byte.
async fn echo(request: Request<Incoming>) -> http::Result<Response<String>> {
    if request.headers().contains_key("upgrade") {
        spawn(&Supervisor::new(), "echo", async {
            let mut stream = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
        });
        return Response::builder().status(101).header("upgrade", "websocket").body(String::new());
    }
    let (request, body) = request.into_parts();
    let body = text(body).await;
    Ok(Response::new(format!("{} {} {body} {:?}", request.method, request.uri, request.headers)))
}

async fn text(body: Incoming) -> String {
    String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap()
}

async fn until<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    for _ in 0..3000 {
        if let Some(value) = attempt().await {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out");
}
