//! Buffers everything that a connection writes in one turn (one poll of its task), and sends it with one system call.
//!
//! HTTP/2 writes and flushes every DATA frame separately, so 50 watches on one connection would cost 50 system calls per
//! event. Here writes only fill a buffer, which [`Gathered::poll_turn`] sends at the end of the turn. Invariants: bytes keep
//! their order; they are sent in the turn in which they were written, unless the peer does not read; the buffer never holds
//! more than its limit and is freed when a turn ends with everything sent. A turn reads at most [`INPUT_BYTES_MAX`].

use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// Content of a full TLS record.
pub const RECORD_BYTES: usize = 16 * 1024;
/// Input that is read in one turn; then other tasks run. Otherwise a client that sends many tiny HTTP/2 frames could occupy
/// a thread for many milliseconds.
pub const INPUT_BYTES_MAX: usize = 64 * 1024;

/// A stream with buffered writes. Clones share the stream: hyper or h2 owns one, and the task of the connection uses the other to
/// begin and end turns. One task polls both, so the lock is never contended.
pub struct Gathered<I>(Arc<Mutex<Output<I>>>);

struct Output<I> {
    io: I,
    bytes: Vec<u8>,
    /// Number of `bytes` that are already sent.
    sent: usize,
    /// True if `io` may have buffered bytes and needs a flush.
    is_dirty: bool,
    /// Limit of `bytes`; 0 if writes do not wait for the end of the turn.
    bytes_max: usize,
    /// Input that may still be read within this turn.
    input_bytes_left: usize,
    /// See [`Gathered::pause_input_after`].
    bytes_until_pause: Option<usize>,
}

impl<I> Clone for Gathered<I> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<I: AsyncWrite + Unpin> Gathered<I> {
    /// Writes wait for the end of their turn, or until they add up to `bytes_max`. If the peer then does not read, the writer waits.
    /// HTTP/1.1 passes 0, because hyper has a buffer for it.
    pub fn new(io: I, bytes_max: usize) -> Self {
        let input_bytes_left = INPUT_BYTES_MAX;
        let output = Output {
            io,
            bytes: Vec::new(),
            sent: 0,
            is_dirty: false,
            bytes_max,
            input_bytes_left,
            bytes_until_pause: None,
        };
        Self(Arc::new(Mutex::new(output)))
    }

    /// One turn: calls `poll`, which polls the connection, and sends what that wrote.
    pub fn poll_turn<E: From<io::Error>>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<Result<(), E>>,
    ) -> Poll<Result<(), E>> {
        self.begin_turn();
        let outcome = poll(cx);
        match self.poll_send(cx) {
            Poll::Ready(Err(error)) if outcome.is_pending() => Poll::Ready(Err(error.into())),
            _ => outcome,
        }
    }

    /// Limits the input of this turn; call it inside [`Self::poll_turn`]. Further reads return `Pending` without registering a waker.
    pub fn pause_input_after(&self, bytes: usize) {
        self.0.lock().bytes_until_pause = Some(bytes);
    }

    pub fn inspect<T>(&self, read: impl FnOnce(&I) -> T) -> T {
        read(&self.0.lock().io)
    }

    fn begin_turn(&self) {
        let mut output = self.0.lock();
        (output.input_bytes_left, output.bytes_until_pause) = (INPUT_BYTES_MAX, None);
    }

    /// Sends the bytes that were written since the last call. Pending while the peer does not read.
    fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(cx)
    }
}

impl<I: AsyncWrite + Unpin> Output<I> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        self.bytes = Vec::new();
        if self.is_dirty {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.is_dirty = false;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.bytes.len() {
            self.is_dirty = true;
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.bytes[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent += bytes,
            }
        }
        self.bytes.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_gather(&mut self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.bytes_max == 0 {
            self.is_dirty = true;
            return Pin::new(&mut self.io).poll_write_vectored(cx, pieces);
        }
        let wanted: usize = pieces.iter().map(|piece| piece.len()).sum();
        while self.bytes.len() + wanted >= self.bytes_max {
            if let taken @ 1.. = ready!(self.poll_write_full(cx, pieces))? {
                return Poll::Ready(Ok(taken));
            }
        }
        let before = self.bytes.len();
        if before + wanted > self.bytes.capacity() {
            // Grows by doubling, but not beyond the limit.
            self.bytes.reserve_exact((before + wanted).max(2 * before).min(self.bytes_max) - before);
        }
        pieces.iter().for_each(|piece| self.bytes.extend_from_slice(piece));
        Poll::Ready(Ok(wanted))
    }

    /// Writes the buffer together with the part of the pieces that would fill it, so that this part is not copied. Returns the
    /// number of bytes that were taken from the pieces.
    fn poll_write_full(&mut self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // HTTP/2 writes two pieces: the header of a frame and its content.
        let mut slices = [&self.bytes[self.sent..], &[], &[]];
        let mut free = self.bytes_max - self.bytes.len();
        for (slice, piece) in slices[1..].iter_mut().zip(pieces.iter().filter(|piece| !piece.is_empty())) {
            *slice = &piece[..piece.len().min(free)];
            free -= slice.len();
        }
        self.is_dirty = true;
        match ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &slices.map(IoSlice::new)))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            bytes => self.sent += bytes,
        }
        let Some(taken) = self.sent.checked_sub(self.bytes.len()) else { return Poll::Ready(Ok(0)) };
        self.bytes.clear();
        self.sent = 0;
        Poll::Ready(Ok(taken))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Gathered<I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut output = self.0.lock();
        if let Some(bytes) = output.bytes_until_pause {
            if bytes == 0 {
                return Poll::Pending;
            }
            let mut limited = (&mut output.io).take(bytes as u64);
            let outcome = Pin::new(&mut limited).poll_read(cx, buf);
            output.bytes_until_pause = usize::try_from(limited.limit()).ok();
            return outcome;
        }
        if output.input_bytes_left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let outcome = Pin::new(&mut output.io).poll_read(cx, buf);
        output.input_bytes_left = output.input_bytes_left.saturating_sub(buf.filled().len() - before);
        outcome
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Gathered<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().poll_gather(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_gather(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing; the end of the turn flushes.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut output = self.0.lock();
        ready!(output.poll_send(cx))?;
        Pin::new(&mut output.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Counts writes; accepts at most `capacity` bytes.
    #[derive(Default)]
    struct Socket {
        writes: usize,
        capacity: usize,
        bytes: Vec<u8>,
    }

    impl AsyncWrite for Socket {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            let taken = buf.len().min(self.capacity);
            if taken == 0 {
                return Poll::Pending;
            }
            self.writes += 1;
            self.capacity -= taken;
            self.bytes.extend_from_slice(&buf[..taken]);
            Poll::Ready(Ok(taken))
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bufs: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.poll_write(cx, &bufs.iter().flat_map(|buf| buf.to_vec()).collect::<Vec<u8>>())
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn writes_of_one_turn_reach_the_socket_as_one_write_and_the_buffer_is_freed() {
        let mut gathered = Gathered::new(Socket { capacity: usize::MAX, ..Socket::default() }, RECORD_BYTES);
        for piece in ["one ", "two ", "three"] {
            gathered.write_all(piece.as_bytes()).await.expect("the buffer has space");
            gathered.flush().await.expect("nothing to do");
        }
        assert_eq!(gathered.0.lock().io.writes, 0);
        poll_fn(|cx| gathered.poll_send(cx)).await.expect("the socket accepts it");
        let output = gathered.0.lock();
        assert_eq!((output.io.writes, &output.io.bytes[..]), (1, &b"one two three"[..]));
        assert_eq!(output.bytes.capacity(), 0);
    }

    #[tokio::test]
    async fn if_the_peer_does_not_read_the_writer_waits_at_the_limit_and_no_bytes_are_lost() {
        let mut gathered = Gathered::new(Socket { capacity: 10, ..Socket::default() }, RECORD_BYTES);
        let wanted: Vec<u8> = (0..RECORD_BYTES + 100).map(|at| at as u8).collect();
        let (first, rest) = wanted.split_at(RECORD_BYTES - 1);
        assert_eq!(gathered.write(first).await.expect("there is room"), first.len());
        assert!(gathered.write(rest).now_or_never().is_none());
        assert!(poll_fn(|cx| gathered.poll_send(cx)).now_or_never().is_none());
        gathered.0.lock().io.capacity = usize::MAX;
        gathered.write_all(rest).await.expect("the buffer has space again");
        gathered.shutdown().await.expect("the socket accepts it");
        assert_eq!(gathered.0.lock().io.bytes, wanted);
    }

    /// Writes frames of two pieces. The socket accepts `step_bytes` more whenever the writer has to wait.
    fn write_frames(bytes: &[u8], frame_bytes: usize, bytes_max: usize, step_bytes: usize) -> Gathered<Socket> {
        let mut gathered = Gathered::new(Socket::default(), bytes_max);
        for frame in bytes.chunks(frame_bytes) {
            let mut pieces = &mut [IoSlice::new(&frame[..1]), IoSlice::new(&frame[1..])][..];
            while !pieces.is_empty() {
                match gathered.write_vectored(pieces).now_or_never() {
                    Some(written) => IoSlice::advance_slices(&mut pieces, written.unwrap()),
                    None => gathered.0.lock().io.capacity = step_bytes,
                }
                assert!(gathered.0.lock().bytes.capacity() <= bytes_max);
            }
        }
        gathered
    }

    #[test]
    fn large_frames_are_written_as_full_records_and_only_their_excess_is_copied() {
        let gathered = write_frames(&vec![0; 4 * (RECORD_BYTES + 9)], RECORD_BYTES + 9, RECORD_BYTES, usize::MAX);
        let output = gathered.0.lock();
        assert_eq!((output.io.writes, output.io.bytes.len()), (4, 4 * RECORD_BYTES));
        assert!(output.bytes.capacity() < 100);
    }

    #[test]
    fn bytes_keep_their_order_wherever_the_socket_ends_a_write() {
        let wanted: Vec<u8> = (0..100).collect();
        for frame_bytes in 1..20 {
            for step_bytes in 1..20 {
                let mut gathered = write_frames(&wanted, frame_bytes, 8, step_bytes);
                gathered.0.lock().io.capacity = usize::MAX;
                gathered.shutdown().now_or_never().unwrap().unwrap();
                assert_eq!(gathered.0.lock().io.bytes, wanted);
            }
        }
    }

    #[tokio::test]
    async fn direct_writes_go_straight_to_the_socket() {
        let mut gathered = Gathered::new(Socket { capacity: usize::MAX, ..Socket::default() }, 0);
        gathered.write_all(b"one ").await.expect("the socket accepts it");
        gathered.write_all(b"two").await.expect("the socket accepts it");
        let output = gathered.0.lock();
        assert_eq!((output.io.writes, &output.io.bytes[..]), (2, &b"one two"[..]));
    }

    #[tokio::test]
    async fn a_turn_reads_a_limited_amount_and_the_next_one_continues() {
        let (mut far, near) = tokio::io::duplex(4 * INPUT_BYTES_MAX);
        let mut gathered = Gathered::new(near, RECORD_BYTES);
        far.write_all(&vec![0; 3 * INPUT_BYTES_MAX]).await.expect("the buffer has space");
        let mut piece = vec![0; INPUT_BYTES_MAX / 2];
        for _ in 0..2 {
            assert_eq!(gathered.read(&mut piece).now_or_never().expect("ready").expect("read"), piece.len());
        }
        assert!(gathered.read(&mut piece).now_or_never().is_none());
        gathered.begin_turn();
        assert_eq!(gathered.read(&mut piece).now_or_never().expect("ready").expect("read"), piece.len());
    }

    #[tokio::test]
    async fn input_is_not_changed() {
        let (mut far, near) = tokio::io::duplex(64);
        let mut gathered = Gathered::new(near, RECORD_BYTES);
        far.write_all(b"hello").await.expect("the buffer has space");
        let mut read = [0; 5];
        gathered.read_exact(&mut read).await.expect("it was sent");
        assert_eq!(&read, b"hello");
    }

    #[tokio::test]
    async fn paused_input_continues_in_the_next_turn() {
        let (near, mut far) = tokio::io::duplex(64);
        let (mut stream, mut buffer) = (Gathered::new(near, 0), [0; 64]);
        far.write_all(b"12345").await.unwrap();
        stream.pause_input_after(2);
        assert_eq!(stream.read(&mut buffer).await.unwrap(), 2);
        assert!(stream.read(&mut buffer).now_or_never().is_none());
        stream.begin_turn();
        assert_eq!(stream.read(&mut buffer).await.unwrap(), 3);
    }
}
