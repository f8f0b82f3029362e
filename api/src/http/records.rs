//! Sends many TLS records with one system call. The kernel's work per call and per packet is a large part of the cost of a list.
//!
//! tokio-rustls sends the records of each write at once. Here they stay in the buffer of rustls until it is full or flushed.

use daemon::tls::Bounded;
use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_rustls::server::TlsStream;

/// Size of the buffer; the default of rustls.
const BUFFER_BYTES: usize = 64 * 1024;
/// Size of a large buffer. It holds one large frame of a list.
const LARGE_BUFFER_BYTES: usize = 288 * 1024;
/// Connections that have a large buffer at the same time; others send in smaller steps. The limit is needed because only
/// [`BUFFER_BYTES`] count as memory of a connection.
const LARGE_BUFFERS_MAX: usize = 32;

static LARGE_BUFFERS: Semaphore = Semaphore::const_new(LARGE_BUFFERS_MAX);

pub(super) struct Records<I> {
    tls: Bounded<TlsStream<I>>,
    /// False if each write is sent at once.
    waits_for_flush: bool,
    large_buffers: &'static Semaphore,
    /// Held from when the small buffer is full until all records are sent.
    large_buffer: Option<SemaphorePermit<'static>>,
    /// True from when the socket is full until all records are sent. The buffer is then only refilled to its small size: on a slow
    /// link, an HTTP/2 ping behind a large one would time out.
    is_behind: bool,
}

impl<I> Records<I> {
    pub(super) fn new(tls: TlsStream<I>, waits_for_flush: bool) -> Self {
        let tls = Bounded::new(tls);
        Self { tls, waits_for_flush, large_buffers: &LARGE_BUFFERS, large_buffer: None, is_behind: false }
    }

    pub(super) fn socket(&self) -> &I {
        self.tls.get_ref().get_ref().0
    }

    /// Encrypts as many bytes as fit into the buffer, and returns their number.
    fn buffer(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let is_large = self.large_buffer.is_some() && !self.is_behind;
        let (_, session) = self.tls.get_mut().get_mut();
        session.set_buffer_limit(Some(if is_large { LARGE_BUFFER_BYTES } else { BUFFER_BYTES }));
        session.writer().write_vectored(pieces)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Records<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Records<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.waits_for_flush {
            return Pin::new(&mut self.tls).poll_write_vectored(cx, bufs);
        }
        ready!(self.tls.poll_ready(cx))?;
        let mut bytes = self.buffer(bufs)?;
        if bytes == 0 && self.large_buffer.is_none() && !self.is_behind {
            self.large_buffer = self.large_buffers.try_acquire().ok();
            bytes = self.buffer(bufs)?;
        }
        if bytes > 0 {
            return Poll::Ready(Ok(bytes));
        }
        // The buffer is full. This sends its records, or waits for the client.
        let outcome = Pin::new(&mut self.tls).poll_write_vectored(cx, bufs);
        self.is_behind |= outcome.is_pending();
        outcome
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.tls).poll_flush(cx);
        self.is_behind = outcome.is_pending();
        ready!(outcome)?;
        self.large_buffer = None;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tls;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio_rustls::client;

    const SOCKET_BYTES: usize = 4096;

    async fn connect(large_buffers: &'static Semaphore) -> (Records<DuplexStream>, client::TlsStream<DuplexStream>) {
        let (server, client) = tls::tests::connect(rustls::crypto::aws_lc_rs::default_provider(), SOCKET_BYTES).await;
        (Records { large_buffers, ..Records::new(server, true) }, client)
    }

    /// Writes until the stream waits for its client, and returns the number of bytes.
    fn fill(server: &mut Records<DuplexStream>, content: &[u8]) -> usize {
        let mut written = 0;
        while let Some(bytes) = server.write(&content[written..][..1000]).now_or_never() {
            written += bytes.unwrap();
        }
        written
    }

    #[tokio::test]
    async fn records_are_sent_by_the_flush() {
        let (mut server, mut client) = connect(&LARGE_BUFFERS).await;
        server.write_u8(7).await.unwrap();
        assert!(client.read_u8().now_or_never().is_none());
        server.flush().await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    }

    #[tokio::test]
    async fn large_buffers_are_limited_and_released_when_their_client_has_read_them() {
        static ONE: Semaphore = Semaphore::const_new(1);
        let content: Vec<u8> = (0..3 * LARGE_BUFFER_BYTES).map(|at| (at % 251) as u8).collect();
        let (mut first, mut second) = (connect(&ONE).await, connect(&ONE).await);
        let (large, small) = (fill(&mut first.0, &content), fill(&mut second.0, &content));
        assert!((2 * BUFFER_BYTES..=LARGE_BUFFER_BYTES + SOCKET_BYTES).contains(&large), "{large}");
        assert!(small <= BUFFER_BYTES + SOCKET_BYTES, "{small}");

        for ((server, client), written) in [(&mut second, small), (&mut first, large)] {
            let mut received = vec![0; content.len()];
            let send = async {
                server.write_all(&content[written..]).await?;
                server.flush().await
            };
            tokio::try_join!(send, client.read_exact(&mut received)).unwrap();
            assert!(received == content);
        }
        assert_eq!(ONE.available_permits(), 1);
    }

    #[tokio::test]
    async fn key_updates_do_not_grow_a_full_buffer() {
        static NONE: Semaphore = Semaphore::const_new(0);
        let unsent_bytes = |server: &mut Records<DuplexStream>| {
            server.tls.get_mut().get_mut().1.process_new_packets().unwrap().tls_bytes_to_write()
        };
        for waits_for_flush in [true, false] {
            let (mut server, mut client) = connect(&NONE).await;
            server.waits_for_flush = waits_for_flush;
            fill(&mut server, &vec![0; LARGE_BUFFER_BYTES]);
            // A pending write can still move records to the socket. Without `Bounded`, the buffer would now accept more.
            fill(&mut server, &vec![0; LARGE_BUFFER_BYTES]);
            let full_bytes = unsent_bytes(&mut server);
            for _ in 0..100 {
                client.get_mut().1.refresh_traffic_keys().unwrap();
                client.write_u8(7).await.unwrap();
                client.flush().await.unwrap();
                assert_eq!(server.read_u8().await.unwrap(), 7);
                assert!(server.write_u8(0).now_or_never().is_none());
            }
            assert!(unsent_bytes(&mut server) <= full_bytes);
        }
    }

    #[tokio::test]
    async fn the_large_buffer_of_a_slow_client_is_not_refilled() {
        static ONE: Semaphore = Semaphore::const_new(1);
        let (mut server, mut client) = connect(&ONE).await;
        let content = vec![0; 3 * LARGE_BUFFER_BYTES];
        let (mut unread, mut buffer) = (content.len(), [0; SOCKET_BYTES]);
        let mut send = std::pin::pin!(server.write_all(&content));
        loop {
            tokio::select! {
                biased;
                bytes = client.read(&mut buffer) => unread -= bytes.unwrap(),
                sent = &mut send => break sent.unwrap(),
            }
        }
        assert!(unread < 2 * BUFFER_BYTES, "{unread}");
    }
}
