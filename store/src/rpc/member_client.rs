//! A connection on which this member calls another one, without tonic and hyper.
//!
//! Those crates pass a call through three further tasks, copy its payload, and send headers, message and end in separate writes. Here the
//! caller queues the whole request, and the task of the connection sends it with one write.

use bytes::buf::Chain;
use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use h2::client::{Builder, SendRequest};
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Uri, header};
use hyper_util::client::legacy::connect::HttpConnector;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::connection::BoxError;
use super::http2::until_unresponsive;
use super::tls::ClientTls;
use super::unary::{PREFIX_BYTES, read};
use crate::error::describe;
use crate::peer::proto::{Envelope, Reply};
use crate::peer::{CallError, MESSAGE_BYTES_MAX, PeerService};

/// How long making a TCP connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is probed this often, and ends when a probe has no response for so long (etcd's read timeout between
/// members). After a partition, a connection that was kept would wait for TCP's next retransmission: up to two minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 flow-control window of a connection: bytes under way before the receiver must have read some.
const WINDOW_BYTES: u32 = 8 << 20;
/// The number of [`Envelope::payload`] in `peer.proto`.
const PAYLOAD_FIELD: u32 = 5;
/// Capacity for the part of a request before its payload.
const HEAD_BYTES: usize = 64;

/// A request in two parts, so that its payload is not copied.
type Encoded = Chain<Bytes, Bytes>;

/// Reads and writes the socket. Ends when the connection breaks, or when its clients are dropped and their calls have ended.
pub(crate) type Driver = BoxFuture<'static, ()>;

/// Sends calls over one connection. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MemberClient {
    sender: SendRequest<Encoded>,
    uri: Uri,
}

impl MemberClient {
    /// Connects to a peer URL. Reads the certificate files if the URL begins with `https`.
    pub(crate) async fn connect(url: &str, tls: Option<&ClientTls>) -> Result<(Self, Driver), BoxError> {
        let mut parts = url.parse::<Uri>()?.into_parts();
        parts.path_and_query = Some(PathAndQuery::from_static(PeerService::PATH));
        let uri = Uri::from_parts(parts)?;
        // While a new member replays the log, it sees earlier URLs such as `DEFAULT_PEER_URL`, where any local user can listen.
        if tls.is_some() && uri.scheme_str() != Some("https") {
            return Err(format!("{url} is not https, but this member uses TLS").into());
        }
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let socket = connector.call(uri.clone()).await?.into_inner();
        if uri.scheme_str() != Some("https") {
            return Self::start(socket, uri).await;
        }
        let config = tls.ok_or("this member has no certificate for other members")?.current()?;
        let name = ServerName::try_from(uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())?;
        let secured = timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, socket)).await??;
        Self::start(secured, uri).await
    }

    async fn start(
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        uri: Uri,
    ) -> Result<(Self, Driver), BoxError> {
        let (sender, mut connection) = Builder::new()
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_window_size(WINDOW_BYTES)
            .enable_push(false)
            .handshake(io)
            .await?;
        let unresponsive = until_unresponsive(connection.ping_pong(), KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT);
        let driver = async move {
            // The calls report the errors.
            tokio::select! {
                biased;
                _ = connection => {}
                () = unresponsive => {}
            }
        };
        Ok((Self { sender, uri }, Box::pin(driver)))
    }

    /// Returns the payload of the response. Dropping the future cancels the call.
    ///
    /// # Errors
    /// [`CallError::NotConnected`] if the connection takes no more calls.
    pub(crate) async fn call(mut self, envelope: Envelope, response_bytes_max: usize) -> Result<Bytes, CallError> {
        let message = encode(envelope)?;
        let mut head = Request::post(self.uri).body(()).expect("method and URI are valid");
        head.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") });
        head.headers_mut().insert(header::TE, const { HeaderValue::from_static("trailers") });
        let (response, mut stream) =
            self.sender.send_request(head, false).map_err(|error| CallError::NotConnected(describe(&error)))?;
        let broken = |error: h2::Error| CallError::Unreachable(describe(&error));
        stream.send_data(message, true).map_err(broken)?;
        let mut response = response.await.map_err(broken)?;
        // A member sends an error in the headers, and a message only on success.
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(CallError::Rejected(status.message().to_owned()));
        }
        let reply = read(response.body_mut(), response_bytes_max).await.map_err(|status| match status.code() {
            Code::ResourceExhausted => CallError::Rejected(status.message().to_owned()),
            _ => CallError::Unreachable(status.message().to_owned()),
        })?;
        Reply::decode(reply).map(|reply| reply.payload).map_err(|error| CallError::Unreachable(error.to_string()))
    }
}

/// The message with its gRPC prefix.
fn encode(mut envelope: Envelope) -> Result<Encoded, CallError> {
    let length = envelope.encoded_len();
    if length > MESSAGE_BYTES_MAX {
        return Err(CallError::Rejected(format!("the request has {length} bytes, the limit is {MESSAGE_BYTES_MAX}")));
    }
    let payload = std::mem::take(&mut envelope.payload);
    let mut head = Vec::with_capacity(PREFIX_BYTES + HEAD_BYTES);
    head.put_u8(0);
    head.put_u32(length as u32);
    envelope.encode_raw(&mut head);
    if !payload.is_empty() {
        encode_key(PAYLOAD_FIELD, WireType::LengthDelimited, &mut head);
        encode_varint(payload.len() as u64, &mut head);
    }
    Ok(Bytes::from(head).chain(payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_bytes_that_prost_writes() {
        for bytes in [0, 1, 200, 100_000] {
            let envelope = Envelope { cluster_id: 1, from: 2, to: 3, method: 4, payload: vec![7; bytes].into() };
            let mut encoded = encode(envelope.clone()).unwrap();
            assert_eq!((encoded.get_u8(), encoded.get_u32() as usize), (0, envelope.encoded_len()));
            assert_eq!(encoded.copy_to_bytes(encoded.remaining()), envelope.encode_to_vec());
        }
    }
}
