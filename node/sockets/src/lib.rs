//! Accepts connections within limits. Shared by the service proxy, the DNS server and the Ingress server, whose clients are
//! not trusted.

mod quota;

pub use quota::{Quota, Slot};

use daemon::{OnError, Supervisor, TaskKind};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// Pause after an error of a socket, for example because the process has too many open files.
pub const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// Connections that wait in the kernel to be accepted.
const BACKLOG: i32 = 1024;
/// Time between attempts to bind an address that another program uses.
const BIND_INTERVAL: Duration = Duration::from_secs(1);
/// Idle time after which the kernel checks that a client still exists, so that its slot is released if it does not.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Data that waits in the kernel until a client accepts it; further writes block. It can outlast the connection and its slot, and would
/// otherwise grow to megabytes. Data in flight does not count, so a long round-trip time does not lower the throughput.
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Runs a task until it ends or the supervisor shuts down. A panic is logged and does not affect other tasks.
pub fn spawn(supervisor: &Supervisor, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let token = supervisor.token().clone();
    supervisor.spawn(TaskKind { name, on_error: OnError::Log }, async move {
        token.run_until_cancelled(task).await;
        Ok::<(), Infallible>(())
    });
}

/// Binds a socket, also to an address that no link has.
pub fn bind(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, kind == SocketType::STREAM)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind(address, SocketType::STREAM)?;
    rustix::net::listen(&socket, BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Calls `bind` until it succeeds. Warns once if the first retry fails, too.
pub async fn bind_when_free<T>(address: SocketAddr, bind: impl Fn(SocketAddr) -> io::Result<T>) -> T {
    if let Ok(socket) = bind(address) {
        return socket;
    }
    // A cancelled task of this process may not have closed its socket yet.
    tokio::time::sleep(ERROR_PAUSE).await;
    let mut is_logged = false;
    loop {
        match bind(address) {
            Ok(socket) => return socket,
            Err(error) if !is_logged => tracing::warn!(%address, %error, "failed to listen; retrying"),
            Err(_) => {}
        }
        is_logged = true;
        tokio::time::sleep(BIND_INTERVAL).await;
    }
}

/// Returns the next connection that is within the quota, and closes those that are not. Serve it in [`Slot::hold`].
pub async fn accept(listener: &TcpListener, quota: &Quota) -> (TcpStream, Slot) {
    loop {
        match daemon::descriptors::accept(listener).await {
            Ok((stream, client)) => {
                if let Some(slot) = quota.take_or_evict(client.ip().to_canonical())
                    && configure(&stream).is_ok()
                {
                    return (stream, slot);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// The address to bind for sending datagrams to `target` from any port.
pub fn any_address_for(target: SocketAddr) -> SocketAddr {
    if target.is_ipv4() { ([0_u8; 4], 0).into() } else { ([0_u8; 16], 0).into() }
}

/// Makes the kernel end a connection whose client accepts no data for this long.
pub fn limit_stalls(stream: &TcpStream, limit: Duration) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(stream, u32::try_from(limit.as_millis()).map_err(io::Error::other)?)?)
}

/// Limits the data that the kernel keeps for a peer that does not read. Accepted connections already have this limit.
pub fn limit_unsent(stream: &TcpStream) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

/// Makes the socket end with a TCP reset, which discards unsent data and avoids TIME_WAIT.
pub fn reset_on_close(stream: &TcpStream) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(stream, Some(Duration::ZERO))?)
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    limit_unsent(stream)?;
    stream.set_nodelay(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn clients_that_hold_all_slots_do_not_lock_out_another_one() {
        let (listener, quota): (_, Quota) = (listen(([127, 0, 0, 1], 0).into()).unwrap(), Quota::new(4, 2));
        let mut open = Vec::new();
        for host in [2_u8, 2, 3, 3, 4] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
            let mut client = socket.connect(listener.local_addr().unwrap()).await.unwrap();
            let accepted = tokio::select! {
                accepted = accept(&listener, &quota) => accepted,
                _ = client.read_u8() => panic!("the connection of client {host} was closed"),
            };
            open.push((client, accepted));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_whose_socket_is_about_to_close_is_bound_soon() {
        let start = tokio::time::Instant::now();
        let attempt = |_: SocketAddr| -> io::Result<()> {
            if start.elapsed().is_zero() { Err(io::ErrorKind::AddrInUse.into()) } else { Ok(()) }
        };
        bind_when_free(([127, 0, 0, 1], 80).into(), attempt).await;
        assert!(start.elapsed() < BIND_INTERVAL);
    }

    #[tokio::test]
    async fn the_kernel_keeps_little_for_a_client_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(64 * 1024).unwrap();
        let _client = client.connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _slot) = accept(&listener, &Quota::new(1, 1)).await;
        stream.writable().await.unwrap();
        let bytes: usize = std::iter::from_fn(|| stream.try_write(&[0; 16 * 1024]).ok()).sum();
        assert!(bytes < 512 * 1024, "{bytes}");
    }
}
