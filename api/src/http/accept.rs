//! The accept loop: TCP, then TLS under a deadline, then HTTP, in a task for each connection.

use crate::http::connection::{self, Service};
use crate::http::connections::{Connections, ENFORCED_EVERY};
use crate::http::handshake::handshake;
use crate::http::peer::Peer;
use crate::http::tls::ServerTls;
use crate::metrics;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A TLS handshake that takes longer ends the connection.
pub const HANDSHAKE_DEADLINE_SECONDS: u64 = 10;
/// Delay after a failed accept, which usually means that no file descriptor is left.
const ACCEPT_PAUSE_MILLISECONDS: u64 = 50;
/// Connections that wait in the kernel until they are accepted.
const BACKLOG: u32 = 1024;

/// Listens on an address that this machine need not have yet.
pub(crate) fn listen_in_advance(address: std::net::SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    rustix::net::sockopt::set_ip_freebind(&socket, true)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts the connections of one listener and serves them.
pub struct Acceptor<S> {
    pub listener: TcpListener,
    /// Certificates and protocol versions.
    pub tls: Arc<ServerTls>,
    /// Handles the requests.
    pub service: Arc<S>,
    /// The connections of all listeners, and their limits.
    pub connections: Arc<Connections>,
    /// Cancelled to stop accepting. Open connections then end after their running requests.
    pub stop: CancellationToken,
    /// The tasks of the connections.
    pub tasks: TaskTracker,
}

impl<S: Service> Acceptor<S> {
    /// Accepts connections until `stop` is cancelled.
    pub async fn run(self) -> Result<(), std::convert::Infallible> {
        let mut enforcing = tokio::time::interval(ENFORCED_EVERY);
        enforcing.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                _ = enforcing.tick() => {
                    self.connections.enforce();
                    continue;
                }
                accepted = daemon::descriptors::accept(&self.listener) => accepted,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection; closing others");
                    self.connections.close_some();
                    tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MILLISECONDS)).await;
                    continue;
                }
            };
            let entry = self.connections.accept(address.ip());
            let (tls, service, stop) = (self.tls.current(), Arc::clone(&self.service), self.stop.clone());
            self.tasks.spawn(async move {
                let deadline = Duration::from_secs(HANDSHAKE_DEADLINE_SECONDS);
                let outcome = tokio::select! {
                    outcome = tokio::time::timeout(deadline, handshake(&tls, stream, entry.usage())) => outcome,
                    () = entry.usage().closed() => return,
                };
                entry.established();
                match outcome {
                    Ok(Ok(stream)) => {
                        let chain = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec).unwrap_or_default();
                        // TLS keeps them too. The memory is released with the connection.
                        entry.usage().hold(2 * chain.iter().map(|certificate| certificate.len()).sum::<usize>());
                        let peer = Arc::new(Peer::accepted(address, chain, Arc::clone(entry.usage())));
                        entry.set_peer(&peer);
                        connection::serve(stream, peer, entry.throttle(), service, stop).await;
                    }
                    Ok(Err(error)) => {
                        metrics::tls_handshake_error();
                        tracing::debug!(peer = %address, %error, "TLS handshake failed");
                    }
                    Err(_) => {
                        metrics::tls_handshake_error();
                        tracing::debug!(peer = %address, "TLS handshake timed out");
                    }
                }
            });
        }
    }
}
