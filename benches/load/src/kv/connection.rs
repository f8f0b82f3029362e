//! Minimal gRPC client for unary calls, over HTTP/2 without TLS.

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
/// Flow control window. Responses are small.
const WINDOW_BYTES: u32 = 1 << 20;
/// Trailer with the status code of a gRPC call, and its value for success.
const STATUS: &str = "grpc-status";
const OK: &str = "0";

/// A connection to a store. Its background task runs in the set that was passed to `open`.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    authority: Authority,
    headers: HeaderMap,
}

impl Connection {
    pub(crate) async fn open(authority: &str, drivers: &mut JoinSet<()>) -> Result<Self> {
        let tcp = TcpStream::connect(authority).await?;
        tcp.set_nodelay(true)?;
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(TokioIo::new(tcp))
            .await?;
        // Ignore errors here: every request on the connection reports them.
        drivers.spawn(async move { drop(driver.await) });
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        Ok(Self { sender, authority: authority.parse()?, headers })
    }

    /// Calls the method at `path` and returns its response, a gRPC message.
    pub(crate) async fn call(&mut self, path: &'static str, body: Bytes) -> Result<BytesMut> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.path_and_query(PathAndQuery::from_static(path)).build()?;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.headers.clone();
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        if !response.status().is_success() {
            bail!("HTTP status {}", response.status());
        }
        let mut message = BytesMut::new();
        if response.headers().contains_key(STATUS) {
            return check(response.headers()).map(|()| message);
        }
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let frame = frame.context("the response is incomplete")?;
            if let Some(trailers) = frame.trailers_ref() {
                return check(trailers).map(|()| message);
            }
            message.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        }
        bail!("the response has no trailers")
    }
}

fn check(trailers: &HeaderMap) -> Result<()> {
    let text = |name| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match text(STATUS) {
        OK => Ok(()),
        status => bail!("gRPC status {status}: {}", text("grpc-message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_error_is_reported_with_its_message() {
        let mut trailers = HeaderMap::new();
        trailers.insert(STATUS, HeaderValue::from_static("8"));
        trailers.insert("grpc-message", HeaderValue::from_static("etcdserver: too many requests"));
        assert_eq!(check(&trailers).unwrap_err().to_string(), "gRPC status 8: etcdserver: too many requests");
        trailers.insert(STATUS, HeaderValue::from_static("0"));
        assert!(check(&trailers).is_ok());
        assert!(check(&HeaderMap::new()).is_err());
    }
}
