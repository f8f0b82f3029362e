//! Protects a container runtime from the SPDY frames of a client.
//!
//! Runtimes with an old version of the library spdystream trust every count and length, so one frame of 12 bytes crashes containerd 1.6.
//! All versions queue 50 data frames of up to 16 MiB. So each frame is checked and encoded again, and long data frames are split.

use super::header_blocks::{Inflater, known_headers};
use super::{
    CONTROL, FIN, GOAWAY, PING, RST_STREAM, SETTINGS, SYN_FIELDS_BYTES, SYN_STREAM, WINDOW_UPDATE, frame, syn_stream,
};
use crate::Io;
use crate::relay::{Input, both, copy_output};
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, ReadHalf};

/// Longer data frames are split. client-go sends at most this much.
const DATA_BYTES_MAX: usize = 32 * 1024;
/// A longer control frame ends the session.
const CONTROL_BYTES_MAX: usize = 4096;

/// As [`splice`](crate::splice), for a connection with SPDY.
///
/// # Errors
/// The connection of the client has failed, or the client has sent a frame that is invalid or that Kubernetes does not use.
pub async fn run(client: Io, runtime: Io) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_runtime, to_runtime) = tokio::io::split(runtime);
    let filter = Filter {
        client: BufReader::new(from_client),
        runtime: Input::new(to_runtime),
        inflater: Inflater::new(),
        last_stream: 0,
    };
    both(filter.run(), copy_output(from_runtime, to_client)).await
}

struct Filter {
    client: BufReader<ReadHalf<Io>>,
    runtime: Input,
    inflater: Inflater,
    /// The id of the newest stream, or 0.
    last_stream: u32,
}

impl Filter {
    async fn run(mut self) -> io::Result<()> {
        while !self.client.fill_buf().await?.is_empty() {
            let (first, second) = (self.client.read_u32().await?, self.client.read_u32().await?);
            let (flags, length) = (second & FIN, (second & (FIN - 1)) as usize);
            if first < CONTROL {
                self.pass_data(first, flags, length).await?;
            } else {
                self.pass_control(first, flags, length).await?;
            }
            // Yield regularly: dropped frames cause no I/O.
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn pass_data(&mut self, stream: u32, flags: u32, mut length: usize) -> io::Result<()> {
        loop {
            let piece = self.read(length.min(DATA_BYTES_MAX)).await?;
            length -= piece.len();
            if length == 0 {
                return self.runtime.send(&frame(stream, flags, &piece)).await;
            }
            self.runtime.send(&frame(stream, 0, &piece)).await?;
        }
    }

    async fn pass_control(&mut self, kind: u32, flags: u32, length: usize) -> io::Result<()> {
        let invalid =
            || io::Error::new(io::ErrorKind::InvalidData, format!("invalid SPDY frame {kind:#x} of {length} bytes"));
        if length > CONTROL_BYTES_MAX {
            return Err(invalid());
        }
        let payload = self.read(length).await?;
        let checked = match (kind, length) {
            (SYN_STREAM, _) => {
                // Decompression can take long.
                tokio::task::yield_now().await;
                self.open(flags, &payload).ok_or_else(invalid)?
            }
            // spdystream ignores the lengths of some of these, and would read further bytes as the next frame.
            (PING, 4) | (RST_STREAM | GOAWAY, 8) => frame(kind, 0, &payload),
            // Runtimes have no flow control.
            (SETTINGS | WINDOW_UPDATE, _) => return Ok(()),
            _ => return Err(invalid()),
        };
        self.runtime.send(&checked).await
    }

    /// Encodes a SYN_STREAM frame again; `None` if it is invalid.
    fn open(&mut self, flags: u32, payload: &[u8]) -> Option<Vec<u8>> {
        let id = u32::from_be_bytes(*payload.first_chunk()?);
        let previous = std::mem::replace(&mut self.last_stream, id);
        // spdystream starts a goroutine for each invalid id.
        if id <= previous || id >= CONTROL || id.is_multiple_of(2) {
            return None;
        }
        let block = self.inflater.inflate(payload.get(SYN_FIELDS_BYTES..)?)?;
        Some(syn_stream(id, flags, &known_headers(&block)?, previous == 0))
    }

    async fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.client.read_exact(&mut bytes).await?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spdy::header_blocks::dictionary;
    use crate::spdy::{close, data, ping};
    use crate::tests::pipe;
    use flate2::{Compress, Compression, FlushCompress};
    use tokio::io::AsyncWriteExt;

    /// Returns the bytes that reach the runtime, and the error of the session.
    async fn filtered(sent: &[u8]) -> (Vec<u8>, Option<io::ErrorKind>) {
        let ((mut client, served), (mut runtime, backend), mut received) = (pipe(), pipe(), Vec::new());
        client.write_all(sent).await.unwrap();
        client.shutdown().await.unwrap();
        let error = run(served, backend).await.err().map(|error| error.kind());
        runtime.read_to_end(&mut received).await.unwrap();
        (received, error)
    }

    /// Opens streams with these header blocks, compressed as by client-go.
    fn opening(streams: &[(u32, &[u8])]) -> Vec<u8> {
        let mut zlib = Compress::new(Compression::best(), true);
        assert_eq!(
            zlib.set_dictionary(&dictionary()).unwrap(),
            0xe3c6_a7c2,
            "the checksum of the protocol's dictionary"
        );
        let open = |(id, block): &(u32, &[u8])| {
            let mut compressed = Vec::with_capacity(CONTROL_BYTES_MAX);
            zlib.compress_vec(block, &mut compressed, FlushCompress::Sync).unwrap();
            frame(SYN_STREAM, 0, &[&id.to_be_bytes()[..], &[0; 6], &compressed].concat())
        };
        streams.iter().flat_map(open).collect()
    }

    #[tokio::test]
    async fn streams_keep_their_known_headers_and_their_data() {
        let block = b"\0\0\0\x02\0\0\0\x06accept\0\0\0\0\0\0\0\x04port\0\0\0\x0280";
        let unchanged = [ping(), data(3, b"short"), close(3), frame(RST_STREAM, 0, &[1; 8])].concat();
        let long = vec![7; DATA_BYTES_MAX + 1];
        let sent = [
            opening(&[(1, block), (3, block)]),
            frame(SETTINGS, 0, &[0xff; 4]),
            unchanged.clone(),
            frame(1, FIN, &long),
        ];
        let open = |id| syn_stream(id, 0, &[("port", b"80")], id == 1);
        let wanted = [open(1), open(3), unchanged, data(1, &long[1..]), frame(1, FIN, &[7])].concat();
        assert!(filtered(&sent.concat()).await == (wanted.clone(), None));
        assert!(filtered(&wanted).await == (wanted, None), "the API server uses no dictionary");
    }

    #[tokio::test]
    async fn invalid_frames_do_not_reach_the_runtime() {
        let long_value = [&b"\0\0\0\x01\0\0\0\x04port\0\x10\0\0"[..], &vec![b'1'; 1 << 20]].concat();
        for (name, sent) in [
            ("false count", opening(&[(1, &[0xff; 4])])),
            ("false length", opening(&[(1, b"\0\0\0\x01\xff\xff\xff\xff")])),
            ("long value", opening(&[(1, &long_value)])),
            ("bytes after the headers", opening(&[(1, &[0; 8])])),
            ("even id", opening(&[(2, &[0; 4])])),
            ("no headers", frame(SYN_STREAM, 0, &[0, 0, 0, 1])),
            ("frame inside a ping", frame(PING, 0, &[vec![1; 4], frame(SETTINGS, 0, &[0xff; 4])].concat())),
            ("other version", frame(CONTROL | 4, 0, &[0xff; 4])),
            ("long control frame", frame(SETTINGS, 0, &[0; CONTROL_BYTES_MAX + 1])),
        ] {
            assert_eq!(filtered(&sent).await, (Vec::new(), Some(io::ErrorKind::InvalidData)), "{name}");
        }
    }

    #[tokio::test]
    async fn the_ids_of_streams_must_ascend() {
        for second in [1, 3] {
            let outcome = filtered(&opening(&[(3, &[0; 4]), (second, &[0; 4])])).await;
            assert_eq!(outcome, (syn_stream(3, 0, &[], true), Some(io::ErrorKind::InvalidData)));
        }
    }
}
