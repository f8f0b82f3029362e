//! TCP keepalive, which ends idle connections to lost machines.

use rustix::net::sockopt;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;

/// Silence before the first probe (client-go: 30 s).
const IDLE: Duration = Duration::from_secs(30);
/// Time between probes, and their number: the defaults of Go. With those of Linux, the probes take 11 minutes.
const INTERVAL: Duration = Duration::from_secs(15);
const PROBES_MAX: u32 = 9;

/// Makes an idle connection fail 165 s after the last packet of its peer.
///
/// While sent data is not acknowledged, `net.ipv4.tcp_retries2` applies instead (about 15 minutes). `TCP_USER_TIMEOUT` would shorten
/// that, but would also end connections whose peer only pauses reading.
///
/// # Errors
/// The socket is closed.
pub fn enable(socket: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, IDLE)?;
    sockopt::set_tcp_keepintvl(socket, INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, PROBES_MAX)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

/// Checks a connection without reading from it. `take_error` would also return temporary ICMP errors.
///
/// # Errors
/// It was reset, has timed out, or both sides have closed it.
pub fn check_connected(socket: &TcpStream) -> io::Result<()> {
    socket.peer_addr().map(drop)
}
