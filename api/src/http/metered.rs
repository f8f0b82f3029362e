//! A stream that counts received and sent bytes in the [`Usage`] of its connection, and notes if the peer does not read.
//! Input above a limit ends the connection.

use crate::http::connection::RESET_BYTES_MAX;
use crate::http::frame_counters::{FrameCounters, TRAILER_BYTES_MAX};
use crate::http::usage::Usage;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) struct Metered<I> {
    io: I,
    usage: Arc<Usage>,
    is_blocked: bool,
    /// `None` for HTTP/1.1.
    counters: Option<FrameCounters>,
}

impl<I> Metered<I> {
    pub(crate) fn new(io: I, usage: Arc<Usage>, is_http2: bool) -> Self {
        Self { io, usage, is_blocked: false, counters: is_http2.then(FrameCounters::default) }
    }

    pub(super) fn get_ref(&self) -> &I {
        &self.io
    }

    fn received(&mut self, input: &[u8]) -> io::Result<()> {
        if !self.usage.received(input.len()) {
            return Err(io::Error::other("the client sent too much without authentication"));
        }
        let Some(counters) = &mut self.counters else { return Ok(()) };
        if counters.read(input) > TRAILER_BYTES_MAX {
            return Err(io::Error::other("the client sent too many trailers"));
        }
        // The service cannot check this: it does not see the streams that h2 rejects itself.
        if counters.reset_bytes() > RESET_BYTES_MAX {
            return Err(io::Error::other("too many streams were reset"));
        }
        counters.count_queued_frames(self.usage.bytes_since_unread_body());
        self.usage.set_retained_bytes(counters.retained_bytes());
        self.usage.set_table_bytes(counters.table_bytes());
        self.usage.set_reset_bytes(counters.reset_bytes());
        Ok(())
    }

    fn sent(&mut self, pieces: &[IoSlice<'_>], mut bytes: usize) {
        self.usage.sent(bytes);
        let Some(counters) = &mut self.counters else { return };
        for piece in pieces {
            let sent_bytes = bytes.min(piece.len());
            counters.sent(&piece[..sent_bytes]);
            bytes -= sent_bytes;
        }
        self.usage.set_reset_bytes(counters.reset_bytes());
    }

    fn written(&mut self, pieces: &[IoSlice<'_>], outcome: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = outcome {
            self.sent(pieces, bytes);
        }
        self.report(outcome)
    }

    fn report<T>(&mut self, outcome: Poll<T>) -> Poll<T> {
        if outcome.is_pending() != self.is_blocked {
            self.is_blocked = outcome.is_pending();
            self.usage.set_blocked(self.is_blocked);
        }
        outcome
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Metered<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.counters.is_none() {
            self.usage.count_input_buffer(buf.capacity());
        }
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        Poll::Ready(self.received(&buf.filled()[before..]))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Metered<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.io).poll_write(cx, buf);
        self.written(&[IoSlice::new(buf)], outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.written(bufs, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.io).poll_flush(cx);
        self.report(outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::UserInfo;
    use crate::http::usage::UnreadBody;
    use daemon::frames::{CONTINUATION, DATA, END_HEADERS, HEADERS, PUSH_PROMISE};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn acknowledgements_of_a_long_watch_do_not_count_as_an_incomplete_request() {
        // Go's client sends two frames of 13 bytes for every 4 KiB that it has read.
        const EVENT_BYTES: usize = 4096;
        const ACKNOWLEDGEMENT_BYTES: usize = 26;
        let usage = Arc::new(Usage::default());
        usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
        let (io, mut client) = tokio::io::duplex(EVENT_BYTES);
        let mut server = Metered::new(io, Arc::clone(&usage), true);
        let _watch = usage.begin();
        let mut buffer = [0; EVENT_BYTES];
        for _ in 0..1_000 {
            server.write_all(&buffer).await.expect("there is space");
            client.read_exact(&mut buffer).await.expect("it was sent");
            client.write_all(&buffer[..ACKNOWLEDGEMENT_BYTES]).await.expect("there is space");
            server.read_exact(&mut buffer[..ACKNOWLEDGEMENT_BYTES]).await.expect("it was sent");
        }
        assert_eq!(usage.memory_bytes(), ACKNOWLEDGEMENT_BYTES, "the last one");
        client.write_all(&buffer).await.expect("there is space");
        server.read_exact(&mut buffer).await.expect("it was sent");
        assert_eq!(usage.memory_bytes(), ACKNOWLEDGEMENT_BYTES + EVENT_BYTES, "the beginning of a request");
    }

    /// The memory of a connection after frames of these types and lengths. Each HEADERS frame opens a new stream.
    async fn memory_after(frames: &[(u8, u16)]) -> usize {
        let mut input = daemon::frames::PREFACE.to_vec();
        let mut stream = 1_u32;
        for (at, (kind, length)) in frames.iter().enumerate() {
            let ends_block = *kind != DATA && !matches!(frames.get(at + 1), Some((CONTINUATION, _)));
            stream += 2 * u32::from(*kind == HEADERS);
            let [high, low] = length.to_be_bytes();
            input.extend([0, high, low, *kind, if ends_block { END_HEADERS } else { 0 }]);
            input.extend(stream.to_be_bytes());
            input.extend(std::iter::repeat_n(b'x', usize::from(*length)));
        }
        let usage = Arc::new(Usage::default());
        usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
        let mut server = Metered::new(input.as_slice(), Arc::clone(&usage), true);
        server.read_to_end(&mut Vec::new()).await.expect("the input is within the limits");
        drop(usage.begin());
        usage.memory_bytes()
    }

    #[tokio::test]
    async fn the_queue_for_short_frames_counts_as_memory_of_the_connection() {
        const FRAMES: usize = 6_000;
        assert_eq!(memory_after(&[(DATA, 200)]).await, 0, "a short body");
        assert!(memory_after(&[(DATA, 1); FRAMES]).await >= FRAMES * 256);
    }

    #[test]
    fn an_incomplete_header_block_counts_with_its_decoded_size() {
        // An index into the static table of HPACK: one byte for a whole header.
        const AGE: u8 = 0x95;
        for (first, last) in [(HEADERS, CONTINUATION), (PUSH_PROMISE, CONTINUATION), (HEADERS, DATA)] {
            let usage = Arc::new(Usage::default());
            let mut server = Metered::new((), Arc::clone(&usage), true);
            let mut receive = |input: &[u8]| {
                server.received(input).expect("the input is within the limits");
                usage.memory_bytes()
            };
            receive(daemon::frames::PREFACE);
            receive(&[0, 0x10, 0, first, 0, 0, 0, 0, 1]);
            assert!(receive(&[AGE; 0x1000]) > 300_000);
            assert!(receive(&[0, 0, 1, last, END_HEADERS, 0, 0, 0, 1]) > 300_000, "h2 waits for the payload");
            assert!(receive(&[AGE]) < 5_000);
        }
    }

    #[tokio::test]
    async fn large_header_blocks_count_as_memory_of_the_connection() {
        const FULL: u16 = 16 * 1024;
        let large = [vec![(HEADERS, FULL)], vec![(CONTINUATION, FULL); 7]].concat();
        let ordinary = [(HEADERS, FULL), (DATA, FULL)].repeat(200);
        assert_eq!(memory_after(&ordinary).await, 0);

        let kept = memory_after(&large.repeat(100)).await;
        assert!(kept >= 100 * large.len() * usize::from(FULL), "{kept}");
        assert_eq!(memory_after(&[large.repeat(100), ordinary].concat()).await, kept, "the entries may still exist");

        let long_token = [(HEADERS, FULL), (CONTINUATION, 1_000)];
        let full_table = memory_after(&long_token.repeat(200)).await;
        assert!(full_table < 256 * 1024, "{full_table}");
        assert_eq!(memory_after(&long_token.repeat(400)).await, full_table);
    }

    #[test]
    fn trailers_count_with_their_decoded_size() {
        const END_STREAM: u8 = 1;
        let usage = Arc::new(Usage::default());
        let mut server = Metered::new((), Arc::clone(&usage), true);
        let mut input = daemon::frames::PREFACE.to_vec();
        input.extend([0, 0, 0, HEADERS, END_HEADERS, 0, 0, 0, 1]);
        input.extend([0, 0x0e, 0, HEADERS, END_HEADERS | END_STREAM, 0, 0, 0, 1]);
        // Each byte is a whole header from the static table of HPACK.
        input.extend([0x95_u8; 0x0e00]);
        server.received(&input).expect("the input is within the limits");
        assert!(usage.memory_bytes() > 300_000);
    }

    #[test]
    fn the_queue_for_unread_frames_counts_after_their_request_has_ended() {
        const FRAMES: usize = 200;
        let retained_bytes = |length: u16, is_unread: bool| {
            let usage = Arc::new(Usage::default());
            usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
            let mut server = Metered::new((), Arc::clone(&usage), true);
            let mut receive = |input: &[u8]| server.received(input).expect("the input is within the limits");
            let [high, low] = length.to_be_bytes();
            let frame = [vec![0, high, low, DATA, 0, 0, 0, 0, 1], vec![0; usize::from(length)]].concat();
            receive(daemon::frames::PREFACE);
            let body = is_unread.then(|| UnreadBody::new(Arc::clone(&usage)));
            receive(&frame.repeat(FRAMES));
            drop(body);
            receive(&frame);
            drop(usage.begin());
            usage.memory_bytes()
        };
        assert!(retained_bytes(1024, true) >= FRAMES * 256);
        assert_eq!(retained_bytes(1024, false), 0, "the frames were read as they arrived");
        assert_eq!(retained_bytes(16 * 1024, true), 0, "flow control allows few full frames");
    }

    /// Opens these streams, numbered from 0, and resets each at once.
    fn cancelled_requests(numbers: std::ops::Range<u32>) -> Vec<u8> {
        const RST_STREAM: u8 = 3;
        let mut input = Vec::new();
        for number in numbers {
            for kind in [HEADERS, RST_STREAM] {
                input.extend([0, 0, 4, kind, 0]);
                input.extend((2 * number + 1).to_be_bytes());
                input.extend([0, 0, 0, 8]);
            }
        }
        input
    }

    #[test]
    fn reset_streams_count_until_the_connection_ends() {
        let usage = Arc::new(Usage::default());
        let mut server = Metered::new((), Arc::clone(&usage), true);
        server.received(daemon::frames::PREFACE).unwrap();
        server.received(&cancelled_requests(0..100)).unwrap();
        assert!(usage.table_bytes() >= 100 * 300);
    }

    #[test]
    fn many_resets_end_a_connection_even_if_no_request_reaches_the_service() {
        let mut server = Metered::new((), Arc::default(), true);
        server.received(daemon::frames::PREFACE).unwrap();
        server.received(&cancelled_requests(0..2000)).unwrap();
        assert!(server.received(&cancelled_requests(2000..2100)).is_err());
    }

    #[test]
    fn cancelled_watches_do_not_reduce_the_connections_that_a_client_may_have() {
        let usage = Arc::new(Usage::default());
        let mut server = Metered::new((), Arc::clone(&usage), true);
        let request = [vec![0, 1, 0, HEADERS, END_HEADERS, 0, 0, 0, 1], vec![0; 256]].concat();
        server.received(daemon::frames::PREFACE).unwrap();
        server.received(&request.repeat(2000)).unwrap();
        let full_table = usage.table_bytes();
        server.received(&cancelled_requests(1..1200)).unwrap();
        assert_eq!(usage.table_bytes(), full_table);
    }

    #[tokio::test]
    async fn resets_of_the_server_count_unless_ordinary_clients_cause_them() {
        const RST_STREAM: u8 = 3;
        // NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, REFUSED_STREAM.
        for (code, resets) in [(0, 0), (1, 1), (2, 1), (3, 1), (5, 0), (7, 0)] {
            let reset = vec![0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
            // The first copy is the payload of the DATA frame.
            let output = [vec![0, 0, 13, DATA, 0, 0, 0, 0, 1], reset.repeat(2)].concat();
            let usage = Arc::new(Usage::default());
            let (io, mut client) = tokio::io::duplex(5);
            let mut server = Metered::new(io, Arc::clone(&usage), true);
            let (mut pieces, mut received) = (bytes::Buf::chain(&output[..7], &output[7..]), output.clone());
            tokio::try_join!(server.write_all_buf(&mut pieces), client.read_exact(&mut received)).unwrap();
            assert_eq!(usage.reset_bytes(), resets * daemon::frames::RESET_STREAM_BYTES, "{code}");
        }
    }

    #[tokio::test]
    async fn an_input_buffer_of_http1_that_a_body_has_enlarged_counts_as_memory() {
        let usage = Arc::new(Usage::default());
        let mut server = Metered::new(tokio::io::empty(), Arc::clone(&usage), false);
        for (buffer_bytes, counted_bytes) in [(8 << 10, 0), (128 << 10, 120 << 10), (8 << 10, 120 << 10)] {
            assert_eq!(server.read(&mut vec![0; buffer_bytes]).await.expect("no error"), 0);
            assert_eq!(usage.memory_bytes(), counted_bytes);
        }
    }
}
