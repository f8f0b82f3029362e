//! Serves `Register` of the device plugin API, with the small part of HTTP/2 (RFC 9113) that this one method needs.
//!
//! hyper cannot serve it: plugins that use grpc-go send the path of the socket as `:authority`, which hyper rejects as malformed.
//! This server does not decode request headers at all, since the socket has no other method.

use super::device_api::RegisterRequest;
use daemon::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A connection is closed after this many bytes. It is the initial window of flow control, which therefore needs no updates.
const CONNECTION_BYTES_MAX: u64 = 65_535;
/// The default of `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_BYTES_MAX: usize = 16_384;
/// Longer error messages are cut.
const ERROR_BYTES_MAX: usize = 1024;
/// The flag for compression and the length, which precede a message of gRPC.
const PREFIX_BYTES: usize = 5;

const SETTINGS: u8 = 4;
const PING: u8 = 6;

const ACK: u8 = 1;
const PADDED: u8 = 8;

/// A request that has arrived completely.
pub(super) struct Call {
    stream: u32,
    pub(super) request: Result<RegisterRequest, String>,
}

pub(super) struct Connection {
    socket: tokio::io::Take<UnixStream>,
    /// The parts of requests that have arrived, by stream.
    bodies: BTreeMap<u32, Vec<u8>>,
}

impl Connection {
    pub(super) async fn open(mut socket: UnixStream) -> io::Result<Self> {
        socket.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
        let mut preface = [0u8; PREFACE.len()];
        socket.read_exact(&mut preface).await?;
        if preface != PREFACE {
            return Err(io::Error::other("the client does not use HTTP/2"));
        }
        Ok(Self { socket: socket.take(CONNECTION_BYTES_MAX), bodies: BTreeMap::new() })
    }

    /// Waits for a request. The end of the connection is an error.
    pub(super) async fn receive(&mut self) -> io::Result<Call> {
        loop {
            let [high, middle, low, kind] = self.socket.read_u32().await?.to_be_bytes();
            let flags = self.socket.read_u8().await?;
            let stream = self.socket.read_u32().await? & (u32::MAX >> 1);
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(io::Error::other("a frame is too long"));
            }
            let mut payload = vec![0; length];
            self.socket.read_exact(&mut payload).await?;
            match kind {
                SETTINGS if flags & ACK == 0 => self.send(&frame(SETTINGS, ACK, 0, &[])).await?,
                PING if flags & ACK == 0 => self.send(&frame(PING, ACK, 0, &payload)).await?,
                DATA => {
                    let data = without_padding(flags, &payload).ok_or_else(|| io::Error::other("invalid padding"))?;
                    self.bodies.entry(stream).or_default().extend_from_slice(data);
                    if flags & END_STREAM != 0 {
                        return Ok(Call { stream, request: decode(&self.bodies.remove(&stream).unwrap_or_default()) });
                    }
                }
                _ => {}
            }
        }
    }

    /// Sends an empty message, or the error with the code `Unknown`.
    pub(super) async fn respond(&mut self, call: &Call, result: Result<(), String>) -> io::Result<()> {
        let head = [header(":status", "200"), header("content-type", "application/grpc")].concat();
        let last = |headers: &[u8]| frame(HEADERS, END_HEADERS | END_STREAM, call.stream, headers);
        let frames = match result {
            Ok(()) => [
                frame(HEADERS, END_HEADERS, call.stream, &head),
                frame(DATA, 0, call.stream, &[0; PREFIX_BYTES]),
                last(&header("grpc-status", "0")),
            ]
            .concat(),
            Err(error) => last(&[head, header("grpc-status", "2"), header("grpc-message", &escaped(&error))].concat()),
        };
        self.send(&frames).await
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.socket.get_mut().write_all(bytes).await
    }
}

fn without_padding(flags: u8, payload: &[u8]) -> Option<&[u8]> {
    if flags & PADDED == 0 {
        return Some(payload);
    }
    let (padding, rest) = payload.split_first()?;
    rest.get(..rest.len().checked_sub(usize::from(*padding))?)
}

fn decode(body: &[u8]) -> Result<RegisterRequest, String> {
    let message = body.get(PREFIX_BYTES..).filter(|_| body[0] == 0).ok_or("the request is empty or compressed")?;
    RegisterRequest::decode(message).map_err(|error| error.to_string())
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = (payload.len() as u32).to_be_bytes();
    let mut bytes = vec![high, middle, low, kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// A literal header field without indexing (RFC 7541, section 6.2.2).
fn header(name: &str, value: &str) -> Vec<u8> {
    /// A length from this value on continues in a varint.
    const SHORT_MAX: usize = 127;
    let mut bytes = vec![0];
    for text in [name, value] {
        bytes.push(text.len().min(SHORT_MAX) as u8);
        if let Some(rest) = text.len().checked_sub(SHORT_MAX) {
            prost::encode_length_delimiter(rest, &mut bytes).expect("a vector grows");
        }
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

/// Percent-encodes the value of `grpc-message`.
fn escaped(text: &str) -> String {
    let one = |byte: u8| match byte.is_ascii_graphic() && byte != b'%' {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text[..text.floor_char_boundary(ERROR_BYTES_MAX)].bytes().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(frames: &[Vec<u8>]) -> io::Result<Call> {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(PREFACE).await.unwrap();
        client.write_all(&frames.concat()).await.unwrap();
        client.shutdown().await.unwrap();
        Connection::open(server).await.unwrap().receive().await
    }

    #[tokio::test]
    async fn a_request_with_a_path_as_authority_is_read_from_several_frames() {
        let request = RegisterRequest { resource_name: "a/b".into(), ..RegisterRequest::default() };
        let message = request.encode_to_vec();
        let frames = [
            frame(SETTINGS, 0, 0, &[]),
            frame(HEADERS, END_HEADERS, 1, &header(":authority", "/var/lib/kubelet/device-plugins/kubelet.sock")),
            frame(DATA, PADDED, 1, &[2, 0, 0, 0, 0, message.len() as u8, 0, 0]),
            frame(PING, 0, 0, &[0; 8]),
            frame(DATA, END_STREAM, 1, &message),
        ];
        assert_eq!(receive(&frames).await.unwrap().request, Ok(request));
    }

    #[tokio::test]
    async fn invalid_and_endless_requests_end_the_connection() {
        assert!(receive(&[frame(DATA, PADDED | END_STREAM, 1, &[9, 0])]).await.is_err());
        assert!(receive(&[frame(DATA, END_STREAM, 1, &[0; FRAME_BYTES_MAX + 1])]).await.is_err());
        let frames = [0, 0, 0, END_STREAM].map(|flags| frame(DATA, flags, 1, &[0; FRAME_BYTES_MAX]));
        assert!(receive(&frames).await.is_err());
    }
}
