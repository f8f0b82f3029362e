//! HTTP/2 connections to the API server, over TLS with the administrator's certificate.

use crate::kubeconfig::Target;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Flow control window of a connection. It is far larger than that of a stream, so that a stream that is not read does
/// not block the others.
const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;

/// Flow control window of a stream in Go's HTTP/2 client.
pub(crate) const GO_STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const APPLY: &str = "application/apply-patch+yaml";

/// A connection to the API server. Its background task runs in the set that was passed to `open`.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    authority: String,
    pub(crate) token: Option<String>,
    pub(crate) accepts_gzip: bool,
}

impl Connection {
    /// Connects. `stream_window_bytes` is the flow control window of a stream.
    pub(crate) async fn open(target: &Target, stream_window_bytes: u32, drivers: &mut JoinSet<()>) -> Result<Self> {
        let tcp = TcpStream::connect(&target.authority).await?;
        tcp.set_nodelay(true)?;
        let tls = tokio_rustls::TlsConnector::from(target.tls.clone()).connect(target.name.clone(), tcp).await?;
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(stream_window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(tls))
            .await?;
        // Ignore errors here: every request on the connection reports them.
        drivers.spawn(async move { drop(driver.await) });
        Ok(Self { sender, authority: target.authority.clone(), token: target.token.clone(), accepts_gzip: false })
    }

    /// Opens several connections.
    pub(crate) async fn open_many(
        target: &Target,
        count: usize,
        stream_window_bytes: u32,
        drivers: &mut JoinSet<()>,
    ) -> Result<Vec<Self>> {
        let mut connections = Vec::with_capacity(count);
        for _ in 0..count {
            connections.push(Self::open(target, stream_window_bytes, drivers).await?);
        }
        Ok(connections)
    }

    /// Sends a request and returns the response, whose body is still to be read. A PATCH is a server-side apply.
    pub(crate) async fn send(
        &mut self,
        method: Method,
        path: &str,
        accept: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let content_type = if method == Method::PATCH { APPLY } else { JSON };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.authority))
            .header("accept", accept)
            .header("user-agent", "raftsman-load");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if self.accepts_gzip {
            request = request.header("accept-encoding", "gzip");
        }
        if !body.is_empty() {
            request = request.header("content-type", content_type);
        }
        self.sender.ready().await?;
        Ok(self.sender.send_request(request.body(Full::new(body))?).await?)
    }

    /// Sends a request and returns the length of the response body. Error responses are returned as errors.
    pub(crate) async fn count(&mut self, method: Method, path: &str, accept: &str, body: Bytes) -> Result<u64> {
        let response = self.send(method, path, accept, body).await?;
        let status = response.status();
        let mut body = response.into_body();
        if !status.is_success() {
            bail!("{path}: {status}: {}", String::from_utf8_lossy(&body.collect().await?.to_bytes()));
        }
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            bytes += frame.context("the response is incomplete")?.data_ref().map_or(0, |data| data.len() as u64);
        }
        Ok(bytes)
    }

    /// Sends a request and returns the status and the whole body.
    pub(crate) async fn fetch(&mut self, method: Method, path: &str, body: Bytes) -> Result<(StatusCode, Bytes)> {
        let response = self.send(method, path, JSON, body).await?;
        Ok((response.status(), response.into_body().collect().await?.to_bytes()))
    }
}
