//! Copies bytes between a client and a backend, and ends both connections without losing output.

use parking_lot::Mutex;
use socket2::SockRef;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Size of the buffer of each direction: one TLS record.
pub(crate) const PIECE_BYTES: usize = 16 * 1024;
/// Limit of unsent data per socket; writes wait above it. By default the kernel keeps megabytes, from a pool that all TCP connections of
/// the machine share. Data in flight does not count.
const UNSENT_BYTES_MAX: u32 = 64 * 1024;
/// Time for which a client may keep its connection after the end of the output.
const LINGER: Duration = Duration::from_secs(5 * 60);
/// A session ends if the backend accepts no input for this time (kubelet: `streamingConnectionIdleTimeout`).
const STALLED_MAX: Duration = Duration::from_secs(4 * 60 * 60);

/// A byte stream in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection of any kind.
pub type Io = Box<dyn Duplex>;

/// Shows whether a session waits for its backend to accept input. Meanwhile it cannot notice that its client is gone.
#[derive(Debug, Default)]
pub struct Stall(Mutex<Option<Instant>>);

impl Stall {
    /// The start of the current wait.
    pub fn since(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

/// Makes a socket send keystrokes without delay, keep little unsent data, and fail when its peer has disappeared.
///
/// # Errors
/// The socket is closed.
pub fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    daemon::keepalive::enable(socket)
}

/// Restores the kernel's default for unsent data after [`configure`], for a trusted peer. Long responses then need fewer writes.
///
/// # Errors
/// The socket is closed.
pub fn remove_unsent_limit(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(0)
}

/// Copies bytes in both directions until the client closes its connection, or has got all output of the backend.
///
/// # Errors
/// The connection of the client has failed.
pub async fn splice(client: Io, backend: Io) -> io::Result<()> {
    splice_observed(client, backend, &Stall::default()).await
}

/// As [`splice`], and keeps `stall` up to date.
///
/// # Errors
/// The connection of the client has failed.
pub async fn splice_observed(client: Io, backend: Io, stall: &Stall) -> io::Result<()> {
    let (mut from_client, to_client) = tokio::io::split(client);
    let (from_backend, to_backend) = tokio::io::split(backend);
    let input = async {
        let (mut to_backend, mut buffer) = (Input::new(to_backend), vec![0; PIECE_BYTES]);
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            *stall.0.lock() = Some(Instant::now());
            to_backend.send(&buffer[..length]).await?;
            *stall.0.lock() = None;
        }
        Ok(())
    };
    both(input, copy_output(from_backend, to_client)).await
}

pub(crate) async fn copy_output(mut backend: ReadHalf<Io>, mut client: WriteHalf<Io>) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    while let Ok(length @ 1..) = backend.read(&mut buffer).await {
        write(&mut client, &buffer[..length]).await?;
    }
    client.shutdown().await
}

/// Runs both directions of a session. The input is read beyond the end of the output: if a ping reaches a closed socket, the kernel
/// resets the connection and discards the output that the client has not read yet.
pub(crate) async fn both(
    input: impl Future<Output = io::Result<()>>,
    output: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let mut input = pin!(input);
    tokio::select! {
        ended = &mut input => return ended,
        ended = output => ended?,
    }
    tokio::time::timeout(LINGER, input).await?
}

pub(crate) async fn write(to: &mut WriteHalf<Io>, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// The input of a backend. Once the backend has closed its connection, input is discarded, because output may still be on its way.
pub(crate) struct Input(Option<WriteHalf<Io>>);

impl Input {
    pub(crate) fn new(backend: WriteHalf<Io>) -> Self {
        Self(Some(backend))
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(backend) = &mut self.0
            && tokio::time::timeout(STALLED_MAX, write(backend, bytes)).await?.is_err()
        {
            self.0 = None;
        }
        Ok(())
    }
}
