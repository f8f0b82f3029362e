//! Limits the output buffer of a TLS stream whose peer may be hostile.
//!
//! At each attempt to write, rustls queues its response to a key update of the peer, even if its buffer is full. A peer that does
//! not read could add a record with each packet. A flush queues nothing.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A TLS stream that, once its output buffer is full, accepts no writes until the buffer is empty.
pub struct Bounded<S> {
    tls: S,
    /// True after a pending write, until [`Self::poll_ready`] finds the buffer empty.
    is_full: bool,
}

impl<S> Bounded<S> {
    pub fn new(tls: S) -> Self {
        Self { tls, is_full: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.tls
    }

    /// The TLS stream. Wait for [`Self::poll_ready`] before writing to it directly.
    pub fn get_mut(&mut self) -> &mut S {
        &mut self.tls
    }
}

impl<S: AsyncWrite + Unpin> Bounded<S> {
    /// Ready when a write may be attempted.
    pub fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_full {
            ready!(Pin::new(&mut self.tls).poll_flush(cx))?;
            self.is_full = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Bounded<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Bounded<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_ready(cx))?;
        let outcome = Pin::new(&mut self.tls).poll_write_vectored(cx, bufs);
        self.is_full = outcome.is_pending();
        outcome
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}
