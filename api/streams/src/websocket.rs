//! The server's side of WebSocket (RFC 6455): the handshake, and sessions that send a stream or carry another protocol.

pub(crate) mod frames;

use crate::relay::{Input, PIECE_BYTES, both};
use crate::{Io, headers};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http::header::{
    HeaderMap, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
};
use std::io;
use tokio::io::AsyncReadExt;

/// Appended to the client's key before it is hashed.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    #[error("missing or bad WebSocket Version")]
    Version,
    #[error("mismatch challenge/response")]
    Key,
    #[error("missing or bad WebSocket-Protocol")]
    Protocol,
}

/// The encoding of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Binary,
    /// The messages are UTF-8.
    Text,
    Base64,
}

/// True if the headers request an upgrade to WebSocket.
pub fn is_requested(request: &HeaderMap) -> bool {
    headers::upgrade(request).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The subprotocols that the client offers, the preferred one first; none if it does not request WebSocket.
pub fn protocols(request: &HeaderMap) -> impl Iterator<Item = &str> {
    is_requested(request).then(|| headers::items(request, SEC_WEBSOCKET_PROTOCOL)).into_iter().flatten()
}

/// The headers of the response that accepts a request with one of its subprotocols.
///
/// # Errors
/// The request is invalid.
pub fn accept(request: &HeaderMap, protocol: Option<&str>) -> Result<HeaderMap, HandshakeError> {
    let key = request.get(SEC_WEBSOCKET_KEY).ok_or(HandshakeError::Key)?;
    if !headers::items(request, SEC_WEBSOCKET_VERSION).any(|version| version == "13") {
        return Err(HandshakeError::Version);
    }
    let proof = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat()));
    let mut response = headers::upgrading(HeaderValue::from_static("websocket"));
    response.insert(SEC_WEBSOCKET_ACCEPT, proof.try_into().expect("base64 is valid in a header"));
    if let Some(protocol) = protocol {
        response.insert(SEC_WEBSOCKET_PROTOCOL, protocol.try_into().map_err(|_| HandshakeError::Protocol)?);
    }
    Ok(response)
}

/// Sends each item as a message, and ignores the messages of the client.
///
/// # Errors
/// The connection or the stream has failed.
pub async fn send_all(client: Io, format: Format, mut messages: BoxStream<'_, io::Result<Bytes>>) -> io::Result<()> {
    let (mut reader, writer) = frames::split(client);
    let input = async {
        while reader.next().await?.is_some() {}
        Ok(())
    };
    let output = async {
        while let Some(message) = messages.next().await.transpose()? {
            match format {
                Format::Binary => writer.send(frames::BINARY, &message).await?,
                Format::Text => writer.send(frames::TEXT, &message).await?,
                Format::Base64 => writer.send(frames::TEXT, BASE64_STANDARD.encode(message).as_bytes()).await?,
            }
        }
        writer.close().await
    };
    both(input, output).await
}

/// Carries the bytes of the backend's connection in binary messages, in both directions.
///
/// # Errors
/// The connection of the client has failed.
pub async fn tunnel(client: Io, backend: Io) -> io::Result<()> {
    let (mut reader, writer) = frames::split(client);
    let (mut from_backend, to_backend) = tokio::io::split(backend);
    let input = async {
        let mut to_backend = Input::new(to_backend);
        while let Some(piece) = reader.next().await? {
            to_backend.send(piece.data).await?;
        }
        Ok(())
    };
    let output = async {
        let mut buffer = vec![0; PIECE_BYTES];
        while let Ok(length @ 1..) = from_backend.read(&mut buffer).await {
            writer.send(frames::BINARY, &buffer[..length]).await?;
        }
        writer.close().await
    };
    both(input, output).await
}
