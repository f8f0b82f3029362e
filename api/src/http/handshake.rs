//! The TLS handshake of a client. Its input counts as memory of the connection until the handshake ends.

use crate::http::usage::{Usage, WorkingBytes};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Estimated copies that rustls keeps of each message: in its input buffer or parsed, and in the transcript.
const INPUT_COPIES: usize = 2;

pub(super) async fn handshake(tls: TlsAcceptor, tcp: TcpStream, usage: &Usage) -> io::Result<TlsStream<Socket>> {
    api_streams::configure(&tcp)?;
    let memory = WorkingBytes::new(Some(usage), 0);
    tls.accept(Socket { tcp, handshake_memory: Arc::downgrade(&memory) }).await
}

/// A TCP stream that counts its input during the handshake.
pub(super) struct Socket {
    tcp: TcpStream,
    handshake_memory: Weak<WorkingBytes>,
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buf))?;
        if let Some(memory) = self.handshake_memory.upgrade() {
            memory.add(INPUT_COPIES * (buf.filled().len() - before));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
