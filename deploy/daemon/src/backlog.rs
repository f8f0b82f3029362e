//! Limits the output buffer of an HTTP/1.1 connection whose peer does not read.
//!
//! hyper appends the head of a message to its buffer regardless of `max_buf_size`. It begins the next exchange without a flush if the
//! input of the previous one ended after its output. A peer could thus queue any number of messages that have no body.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Records if the latest write was pending, which means that hyper has unsent output. Clones share the state.
#[derive(Clone, Default)]
pub struct Backlog(Arc<AtomicBool>);

impl Backlog {
    pub fn record(&self, write: &Poll<io::Result<usize>>) {
        self.0.store(write.is_pending(), Relaxed);
    }

    pub fn is_empty(&self) -> bool {
        !self.0.load(Relaxed)
    }

    /// Runs the handler of a request, unless an earlier response is unsent.
    ///
    /// # Errors
    /// An earlier response is unsent. hyper then closes the connection.
    pub async fn admit<T>(self, response: impl Future<Output = Result<T, Infallible>>) -> io::Result<T> {
        if !self.is_empty() {
            return Err(io::Error::other("the client sends requests without reading the responses"));
        }
        response.await.map_err(|never| match never {})
    }
}

/// A stream that records its writes in a [`Backlog`].
pub struct Tracked<I> {
    io: I,
    backlog: Backlog,
}

pub fn track<I>(io: I) -> (Tracked<I>, Backlog) {
    let backlog = Backlog::default();
    (Tracked { io, backlog: backlog.clone() }, backlog)
}

impl<I: AsyncRead + Unpin> AsyncRead for Tracked<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Tracked<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.backlog.record(&outcome);
        outcome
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
