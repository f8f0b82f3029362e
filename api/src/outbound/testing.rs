//! An HTTPS server on the loopback interface that tests use as a webhook.

use ::http::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderValue};
use ::http::{Request, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body::Frame;
use http_body_util::{BodyExt, Either, Full, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::Poll;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// A received request.
pub(crate) struct Seen {
    pub path: String,
    pub body: Value,
    pub authorization: Option<HeaderValue>,
    /// The port of the client, which identifies its connection.
    pub port: u16,
}

/// Has a self-signed certificate for 127.0.0.1 and the Service `hook` in the namespace `default`. Stops when it is dropped.
pub(crate) struct Server {
    pub port: u16,
    pub ca_pem: String,
    seen: Arc<Mutex<Vec<Seen>>>,
    _task: JoinSet<()>,
}

impl Server {
    /// `respond` gets the path and the body. Requests for `/hang` get no response, nor those for which it returns `"hang"`.
    /// Those for `/fail` get a 500, as do those for which it returns `"unready"`. For `"too large"` they get a 413.
    /// Those for a path that ends with `/unread` get the beginning of a 404, and their body is not read.
    pub(crate) async fn start(respond: impl Fn(&str, &Value) -> Value + Send + Sync + 'static) -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params =
            rcgen::CertificateParams::new(["127.0.0.1".to_owned(), "hook.default.svc".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap();
        let config =
            rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
                .unwrap();
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // With the large segments of the loopback interface, the kernel could buffer a whole body that is not read.
        socket2::SockRef::from(&listener).set_tcp_mss(1400).unwrap();
        let (port, seen) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
        let (shared, mut task) = (Arc::new((respond, Arc::clone(&seen))), JoinSet::new());
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((tcp, client)) = listener.accept().await {
                let Ok(stream) = tls.accept(tcp).await else { continue };
                let shared = Arc::clone(&shared);
                let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                    let shared = Arc::clone(&shared);
                    async move {
                        let path = request.uri().path().to_owned();
                        if path.ends_with("/unread") {
                            let never_ends = futures::stream::poll_fn(move |_| {
                                let _unread = &request;
                                Poll::<Option<Result<Frame<Bytes>, Infallible>>>::Pending
                            });
                            return Response::builder().status(404).body(Either::Left(StreamBody::new(never_ends)));
                        }
                        let authorization = request.headers().get(AUTHORIZATION).cloned();
                        let body =
                            serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap_or_default();
                        let content = shared.0(&path, &body);
                        let text = content.to_string();
                        // For `cut`, the connection ends before the announced length. `map_frame` hides the real one from hyper.
                        let length = text.len() + usize::from(content == "cut");
                        let response = Full::new(Bytes::from(text)).map_frame(|frame| frame);
                        shared.1.lock().push(Seen { path: path.clone(), body, authorization, port: client.port() });
                        if path == "/hang" || content == "hang" {
                            std::future::pending::<()>().await;
                        }
                        let fails = path == "/fail" || content == "unready";
                        let status = if content == "too large" { 413 } else { 200 };
                        Response::builder()
                            .status(if fails { 500 } else { status })
                            .header(CONTENT_LENGTH, length)
                            .body(Either::Right(response))
                    }
                });
                connections
                    .spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { port, ca_pem: certificate.pem(), seen, _task: task }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("https://127.0.0.1:{}{path}", self.port)
    }

    /// A `clientConfig` for a path.
    pub(crate) fn config(&self, path: &str) -> Value {
        json!({"url": self.url(path), "caBundle": STANDARD.encode(&self.ca_pem)})
    }

    /// The requests since the last call.
    pub(crate) fn take(&self) -> Vec<Seen> {
        std::mem::take(&mut self.seen.lock())
    }
}

/// A certificate for 127.0.0.1 that an intermediate CA has signed.
pub(crate) struct Chain {
    pub root: CertificateDer<'static>,
    pub issuer: CertificateDer<'static>,
    pub leaf: CertificateDer<'static>,
}

impl Chain {
    pub(crate) fn new() -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let [root, issuer] = ["root", "issuer"].map(|name| {
            let mut params = rcgen::CertificateParams::default();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params
        });
        let leaf = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let [root, issuer, leaf] = [(&root, &root), (&issuer, &root), (&leaf, &issuer)]
            .map(|(own, signer)| own.signed_by(&key, &rcgen::Issuer::from_params(signer, &key)).unwrap().der().clone());
        Self { root, issuer, leaf }
    }
}
