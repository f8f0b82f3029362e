//! The part of SPDY/3.1 that a client of a container runtime needs: it opens streams, and sends and receives their data.
//!
//! Kubernetes uses SPDY without flow control. The headers from a runtime are skipped; only [`filter`] reads those of clients.

pub mod filter;
mod header_blocks;

use crate::relay::PIECE_BYTES;
use crate::{Io, headers};
use bytes::BufMut;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use std::io;
use tokio::io::{AsyncReadExt, BufReader, ReadHalf};

/// The header that names the protocol inside SPDY.
pub const PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// In the first word of a frame. Without this bit the word is the stream of a data frame.
const CONTROL: u32 = 1 << 31;
const VERSION: u32 = 3 << 16;
const SYN_STREAM: u32 = CONTROL | VERSION | 1;
const RST_STREAM: u32 = CONTROL | VERSION | 3;
const SETTINGS: u32 = CONTROL | VERSION | 4;
const PING: u32 = CONTROL | VERSION | 6;
pub(crate) const GOAWAY: u32 = CONTROL | VERSION | 7;
const WINDOW_UPDATE: u32 = CONTROL | VERSION | 9;
/// The fields before the headers in SYN_STREAM: stream, associated stream, priority and credential slot.
const SYN_FIELDS_BYTES: usize = 10;
/// In the second word, whose lower three bytes are the length: the sender closes the stream.
const FIN: u32 = 1 << 24;
/// The beginning of a zlib stream (RFC 1950).
const ZLIB_HEAD: [u8; 2] = [0x78, 0x01];

/// The headers of a request for SPDY with this protocol inside.
pub fn request(protocol: &'static str) -> HeaderMap {
    let mut headers = headers::upgrading(HeaderValue::from_static("SPDY/3.1"));
    headers.insert(PROTOCOL, HeaderValue::from_static(protocol));
    headers
}

/// The frames that open all streams of a connection, each with its `streamtype`. Ids must be odd and ascending.
pub(crate) fn open(streams: impl Iterator<Item = (u32, &'static str)>) -> Vec<u8> {
    let mut frames = Vec::new();
    for (id, stream_type) in streams {
        frames.extend(syn_stream(id, 0, &[("streamtype", stream_type.as_bytes())], frames.is_empty()));
    }
    frames
}

/// The frame that opens a stream. The headers must be shorter than 64 KiB.
fn syn_stream(id: u32, flags: u32, headers: &[(&str, &[u8])], is_first: bool) -> Vec<u8> {
    let mut plain = (headers.len() as u32).to_be_bytes().to_vec();
    for text in headers.iter().flat_map(|(name, value)| [name.as_bytes(), value]) {
        plain.put_u32(text.len() as u32);
        plain.put_slice(text);
    }
    let mut payload = id.to_be_bytes().to_vec();
    payload.resize(SYN_FIELDS_BYTES, 0);
    // The headers of all frames form one zlib stream. Each is a stored block, followed by an empty one, which flushes it.
    if is_first {
        payload.put_slice(&ZLIB_HEAD);
    }
    for block in [plain.as_slice(), &[]] {
        payload.put_u8(0);
        payload.put_u16_le(block.len() as u16);
        payload.put_u16_le(!(block.len() as u16));
        payload.put_slice(block);
    }
    frame(SYN_STREAM, flags, &payload)
}

/// A data frame; the data must be shorter than 16 MiB.
pub(crate) fn data(stream: u32, data: &[u8]) -> Vec<u8> {
    frame(stream, 0, data)
}

/// The frame that ends the data of a stream.
pub(crate) fn close(stream: u32) -> Vec<u8> {
    frame(stream, FIN, &[])
}

pub(crate) fn ping() -> Vec<u8> {
    frame(PING, 0, &1_u32.to_be_bytes())
}

pub(crate) fn frame(first: u32, flags: u32, payload: &[u8]) -> Vec<u8> {
    [&first.to_be_bytes(), &(flags | payload.len() as u32).to_be_bytes(), payload].concat()
}

/// Reads the data of all streams.
pub(crate) struct Reader {
    input: BufReader<ReadHalf<Io>>,
    buffer: Vec<u8>,
    /// The first word of the current frame.
    first: u32,
    /// Unread bytes of the current frame.
    left_bytes: usize,
}

impl Reader {
    pub(crate) fn new(input: ReadHalf<Io>) -> Self {
        Self { input: BufReader::new(input), buffer: Vec::new(), first: 0, left_bytes: 0 }
    }

    /// The next piece of data and its stream; `None` when the server ends the session.
    pub(crate) async fn next(&mut self) -> io::Result<Option<(u32, &[u8])>> {
        loop {
            while self.left_bytes == 0 {
                self.first = self.input.read_u32().await?;
                self.left_bytes = (self.input.read_u32().await? & (FIN - 1)) as usize;
            }
            self.buffer.resize(self.left_bytes.min(PIECE_BYTES), 0);
            self.left_bytes -= self.input.read_exact(&mut self.buffer).await?;
            match self.first {
                GOAWAY => return Ok(None),
                stream @ ..CONTROL => return Ok(Some((stream, &self.buffer))),
                _ => {}
            }
        }
    }
}
