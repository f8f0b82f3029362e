//! Lets other tasks run while a peer sends input that is expensive to skip.
//!
//! rustls skips key updates, and hyper skips informational responses and the padding of chunk sizes, until a read is pending. tokio
//! causes that only after 128 reads, which can be 8 MiB.

use crate::gather::INPUT_BYTES_MAX;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that yields after each [`INPUT_BYTES_MAX`] of input. With TLS it must wrap the socket, because key updates have no content.
#[derive(Debug)]
pub struct Yielding<I> {
    io: I,
    /// Input since a read was last pending.
    turn_bytes: usize,
    /// True if the next read must return `Pending`, too. One `Pending` may not make the task yield: if tokio-rustls has already
    /// decrypted content, it returns that instead, and its caller reads again.
    yields_again: bool,
}

impl<I> Yielding<I> {
    pub fn new(io: I) -> Self {
        Self { io, turn_bytes: 0, yields_again: false }
    }

    pub fn get_ref(&self) -> &I {
        &self.io
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Yielding<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let turn_bytes = std::mem::take(&mut self.turn_bytes);
        if turn_bytes >= INPUT_BYTES_MAX || self.yields_again {
            self.yields_again = !self.yields_again;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        self.turn_bytes = turn_bytes + buf.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Yielding<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
