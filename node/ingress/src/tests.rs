//! Helpers that start a proxy and its endpoints. The tests are in the submodules.

mod connections;
mod requests;
mod responses;
mod routing;
mod slots;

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
const PEER: Peer = Peer { address: CLIENT, is_tls: false, port: 80 };

fn rule(host: &str, kind: &str, path: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    json!({"host": host, "http": {"paths": [{"pathType": kind, "path": path, "backend": backend}]}})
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
    let (forwarder, listener) = forwarder().await;
    let request = Request::get("http://shop.test/").body(open_body(&listener, 0).await.0).unwrap();
    let (response, ()) = tokio::join!(forwarder.respond(request, PEER), async { drop(respond(&listener, rest).await) });
    (forwarder, response)
}

/// Returns a forwarder for the host `shop.test`, and its only endpoint.
async fn forwarder() -> (Forwarder, TcpListener) {
    let informers = informers();
    let listener = listen_as_endpoint(&informers).await;
    let forwarder = Forwarder::new(informers, &Supervisor::new());
    let ingress =
        json!({"metadata": {"namespace": "n"}, "spec": {"rules": [rule("shop.test", "Prefix", "/", "gone")]}});
    *forwarder.routes.write() = Routes::new(vec![from_value(ingress).unwrap()]);
    (forwarder, listener)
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

/// Returns a body of this length, and the stream that supplies it. It is that of a response, because only hyper can create an `Incoming`.
async fn open_body(listener: &TcpListener, bytes: usize) -> (SharedBody, TcpStream) {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let uri: http::Uri = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
    let length = format!("Content-Length: {bytes}\r\n\r\n");
    let (response, stream) = tokio::join!(client.get(uri), respond(listener, &length));
    (SharedBody::new(response.unwrap().into_body(), None), stream)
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
