//! The TLS handshake of a client. Its input counts as memory of the connection until the handshake ends.

use crate::auth::user::MASTERS;
use crate::http::tls::TlsConfig;
use crate::http::usage::{Usage, WorkingBytes};
use daemon::yielding::Yielding;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// Estimated copies that rustls keeps of each message: in its input buffer or parsed, and in the transcript.
const INPUT_COPIES: usize = 2;

pub(super) async fn handshake(tls: &TlsConfig, tcp: TcpStream, usage: &Arc<Usage>) -> io::Result<TlsStream<Socket>> {
    api_streams::configure(&tcp)?;
    let memory = WorkingBytes::new(Some(usage), 0);
    tls.accept(Socket {
        tcp: Yielding::new(tcp),
        handshake_memory: Arc::downgrade(&memory),
        usage: Arc::clone(usage),
        is_adapted_to_user: false,
    })
    .await
}

/// A TCP stream that counts its encrypted input, and removes the limit of unsent data for administrators.
pub(super) struct Socket {
    tcp: Yielding<TcpStream>,
    handshake_memory: Weak<WorkingBytes>,
    usage: Arc<Usage>,
    is_adapted_to_user: bool,
}

impl Socket {
    pub(super) fn check_connected(&self) -> io::Result<()> {
        daemon::keepalive::check_connected(self.tcp.get_ref())
    }

    /// Exempts `system:masters` from the limit of unsent data.
    fn adapt_to_user(&mut self) -> io::Result<()> {
        let Some(user) = self.usage.user().filter(|_| !self.is_adapted_to_user) else { return Ok(()) };
        self.is_adapted_to_user = true;
        if user.in_group(MASTERS) { api_streams::remove_unsent_limit(self.tcp.get_ref()) } else { Ok(()) }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buf))?;
        let bytes = buf.filled().len() - before;
        match self.handshake_memory.upgrade() {
            Some(memory) => memory.add(INPUT_COPIES * bytes),
            None => self.usage.received_encrypted(bytes),
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.adapt_to_user()?;
        Pin::new(&mut self.tcp).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.adapt_to_user()?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn other_tasks_run_while_a_client_sends_many_records() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let mut socket = Socket {
            tcp: Yielding::new(tcp),
            handshake_memory: Weak::new(),
            usage: Arc::default(),
            is_adapted_to_user: false,
        };
        let (input, mut buffer) = (vec![0_u8; 8 << 20], [0_u8; 4096]);
        let receive = async {
            let mut unread_bytes = input.len();
            while unread_bytes > 0 {
                let mut turn_bytes = socket.read(&mut buffer).await.unwrap();
                let mut read = || socket.read(&mut buffer).now_or_never();
                // If tokio-rustls has content to return, its caller does not see the pending read and reads again.
                while let Some(bytes) = read().or_else(&mut read) {
                    turn_bytes += bytes.unwrap();
                }
                assert!(turn_bytes <= 128 * 1024, "{turn_bytes}");
                unread_bytes -= turn_bytes;
            }
        };
        let (sent, ()) = tokio::join!(client.write_all(&input), receive);
        sent.unwrap();
    }

    #[tokio::test]
    async fn only_administrators_are_exempt_from_the_limit_of_unsent_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (group, stays_limited) in [("dev", true), (MASTERS, false)] {
            let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            api_streams::configure(&tcp).unwrap();
            let usage = Arc::new(Usage::default());
            let mut socket = Socket {
                tcp: Yielding::new(tcp),
                handshake_memory: Weak::new(),
                usage: Arc::clone(&usage),
                is_adapted_to_user: false,
            };
            let mut is_limited = async || {
                socket.write_all(b"x").await.unwrap();
                socket2::SockRef::from(socket.tcp.get_ref()).tcp_notsent_lowat().unwrap() > 0
            };
            assert!(is_limited().await);
            usage.set_user(&Arc::new(crate::auth::UserInfo::new("jane", [group])));
            assert_eq!(is_limited().await, stays_limited);
        }
    }
}
