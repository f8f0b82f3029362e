//! Measures the output buffer of an HTTP/2 connection, which h2 does not limit and never shrinks.
//!
//! h2 enlarges the buffer for each HEADERS frame that does not fit, and empties it only when all of it is written. A stream without
//! a response body is closed once its headers are in the buffer. So a client that does not read can add any number of HEADERS frames.
//!
//! The rest of a header block that waits for CONTINUATION frames is outside the buffer. It counts only as the client reads it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size of the buffer of a new connection.
const INITIAL_BYTES: usize = 16 * 1024;

/// A stream that reports the growth of the buffer. h2 must write directly to this stream, because the measurement relies on the order of
/// h2's calls: each write offers the rest of the buffer, then the rest of at most one DATA payload. A flush follows when both are written.
pub struct Measured<I, F> {
    io: I,
    report: F,
    /// Bytes of the buffer that were written since the last flush.
    written_bytes: usize,
    /// True if only a payload is left to write. It is no part of the buffer.
    writes_payload: bool,
    peak_bytes: usize,
}

impl<I, F: FnMut(usize)> Measured<I, F> {
    /// Calls `report` with the memory that the connection keeps beyond its initial buffer, whenever that has grown.
    pub fn new(io: I, report: F) -> Self {
        Self { io, report, written_bytes: 0, writes_payload: false, peak_bytes: INITIAL_BYTES }
    }

    fn measure(&mut self, unwritten_bytes: usize) {
        let bytes = self.written_bytes + unwritten_bytes;
        if bytes > self.peak_bytes {
            self.peak_bytes = bytes;
            // Twice, because the HPACK encoder keeps a buffer for the largest header block.
            (self.report)(2 * (bytes - INITIAL_BYTES));
        }
    }
}

impl<I: AsyncRead + Unpin, F: Unpin> AsyncRead for Measured<I, F> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin, F: FnMut(usize) + Unpin> AsyncWrite for Measured<I, F> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Some((buffer, payload)) = bufs.split_first().filter(|_| !self.writes_payload) else {
            return Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        };
        self.measure(buffer.len());
        let bytes = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, bufs))?;
        self.written_bytes += bytes.min(buffer.len());
        self.writes_payload = bytes >= buffer.len() && !payload.is_empty();
        Poll::Ready(Ok(bytes))
    }

    /// Always true, so that h2 offers its buffer and a payload in one call.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        (self.written_bytes, self.writes_payload) = (0, false);
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{Request, Response};
    use std::cell::Cell;

    const MIB: u32 = 1024 * 1024;

    /// The reported memory after a client has read ten responses, one after the other, in frames of at most `frame_bytes`.
    async fn reported_bytes(header_bytes: usize, body_bytes: usize, frame_bytes: u32) -> usize {
        let (reported, (client, server)) = (Cell::new(0), tokio::io::duplex(1000));
        let serve = async {
            let mut connection =
                h2::server::handshake(Measured::new(server, |bytes| reported.set(bytes))).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                // HPACK encodes `X` in 8 bits, so compression keeps the length.
                let response = Response::builder().header("x", "X".repeat(header_bytes)).body(()).unwrap();
                respond.send_response(response, false).unwrap().send_data(vec![0; body_bytes].into(), true).unwrap();
            }
        };
        let mut builder = h2::client::Builder::new();
        builder.max_frame_size(frame_bytes).initial_window_size(16 * MIB).initial_connection_window_size(16 * MIB);
        let (mut sender, connection) = builder.handshake::<_, Bytes>(client).await.unwrap();
        let read = async {
            for _ in 0..10 {
                let (response, _) = sender.send_request(Request::get("https://x/").body(()).unwrap(), true).unwrap();
                let mut body = response.await.unwrap().into_body();
                while body.data().await.transpose().unwrap().is_some() {}
            }
        };
        tokio::select! {
            biased;
            () = read => reported.get(),
            () = serve => panic!("the server has ended"),
            outcome = connection => panic!("the client has ended: {outcome:?}"),
        }
    }

    #[tokio::test]
    async fn bodies_and_headers_that_fit_into_the_buffer_do_not_count() {
        for body_bytes in [0, 100, 256, 1_000_000] {
            assert_eq!(reported_bytes(10_000, body_bytes, MIB).await, 0, "{body_bytes}");
        }
    }

    #[tokio::test]
    async fn the_largest_header_block_counts_even_if_it_has_several_frames() {
        for frame_bytes in [16 * 1024, MIB] {
            let bytes = reported_bytes(INITIAL_BYTES + 40_000, 1_000_000, frame_bytes).await;
            assert!((80_000..81_000).contains(&bytes), "{bytes} with frames of {frame_bytes}");
        }
    }
}
