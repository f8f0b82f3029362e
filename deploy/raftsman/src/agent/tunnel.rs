//! Keeps a spare connection to each server, through which it reaches this node and its pods. [`api::tunnels`] has the protocol.

use super::link::Link;
use super::{RETRY_INTERVAL, in_time};
use anyhow::{Result, ensure};
use api::tunnels::{DIAL_TIMEOUT, KUBELET, PATH, PROTOCOL, read_line, write_line};
use api_streams::{Io, Stall};
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kube::client::Body;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// Connections of one server. Above this, [`Connections::close_one`] frees a slot. It exceeds the 4,096 forwarded requests that a few
/// users can have in a server.
const CONNECTIONS_MAX: usize = 5120;

/// Runs until the future is dropped. `given` is the server that the agent was started with.
pub(super) async fn run(link: Link, given: Uri, mut known: watch::Receiver<Vec<Uri>>, kubelet: SocketAddr) {
    // Dropping a set ends its task.
    let mut running: HashMap<Uri, JoinSet<()>> = HashMap::new();
    loop {
        let servers: Vec<Uri> = known.borrow_and_update().iter().chain([&given]).cloned().collect();
        running.retain(|server, _| servers.contains(server));
        for server in servers {
            running.entry(server.clone()).or_insert_with(|| JoinSet::from_iter([serve(link.clone(), server, kubelet)]));
        }
        if known.changed().await.is_err() {
            return;
        }
    }
}

async fn serve(link: Link, server: Uri, kubelet: SocketAddr) {
    let mut connections = Connections::default();
    loop {
        match next_target(&link, &server, kubelet).await {
            Ok((tunnel, target)) => connections.start(|stall| relay(tunnel, target, stall)),
            Err(error) => {
                tracing::debug!(%server, error = crate::message(&error), "the tunnel has failed; connecting again");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// The connections that one server has made through its tunnel.
#[derive(Default)]
struct Connections {
    tasks: JoinSet<io::Result<()>>,
    oldest_first: Vec<(AbortHandle, Arc<Stall>)>,
}

impl Connections {
    fn start<F: Future<Output = io::Result<()>> + Send + 'static>(&mut self, relay: impl FnOnce(Arc<Stall>) -> F) {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|(task, _)| !task.is_finished());
        if self.oldest_first.len() >= CONNECTIONS_MAX {
            self.close_one();
        }
        let stall = Arc::<Stall>::default();
        self.oldest_first.push((self.tasks.spawn(relay(Arc::clone(&stall))), stall));
    }

    /// Closes the connection that has waited longest for its target, since the server may have abandoned it. Without one, closes the
    /// oldest, which may be from before a crash of the server.
    fn close_one(&mut self) {
        let stalled = self.oldest_first.iter().enumerate().filter_map(|(at, (_, stall))| Some((stall.since()?, at)));
        let (task, _) = self.oldest_first.remove(stalled.min().map_or(0, |(_, at)| at));
        task.abort();
    }
}

/// Opens a spare connection and waits until the server uses it.
async fn next_target(link: &Link, server: &Uri, kubelet: SocketAddr) -> Result<(Io, SocketAddr)> {
    let request = Request::get(PATH).header(CONNECTION, "Upgrade").header(UPGRADE, PROTOCOL).body(Body::empty())?;
    let upgraded = in_time(async {
        let response = link.tunnel_client(server)?.send(request).await?;
        ensure!(response.status() == StatusCode::SWITCHING_PROTOCOLS, "the response is {}", response.status());
        Ok(hyper::upgrade::on(response).await?)
    });
    let mut tunnel: Io = Box::new(TokioIo::new(upgraded.await?));
    loop {
        let line = read_line(&mut tunnel).await?;
        match line.as_str() {
            "" => write_line(&mut tunnel, "").await?,
            KUBELET => return Ok((tunnel, kubelet)),
            address => return Ok((tunnel, address.parse()?)),
        }
    }
}

async fn relay(mut tunnel: Io, target: SocketAddr, stall: Arc<Stall>) -> io::Result<()> {
    let connected = tokio::select! {
        connected = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(target)) => connected?,
        // The server sends nothing before the response, so this is the end of the tunnel.
        _ = tunnel.read_u8() => return Ok(()),
    };
    match connected {
        Ok(connection) => {
            api_streams::configure(&connection)?;
            write_line(&mut tunnel, "").await?;
            api_streams::splice_observed(tunnel, Box::new(connection), &stall).await
        }
        Err(error) => write_line(&mut tunnel, &error.to_string()).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::{AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_are_closed_before_older_ones() {
        let (mut connections, mut ends) = (Connections::default(), Vec::new());
        for number in 0..CONNECTIONS_MAX + 2 {
            let ((mut server, tunnel), (to_target, target)) = (duplex(2), duplex(1));
            // The target accepts one byte.
            server.write_all(if number == 7 { b"ab" } else { b"a" }).await.unwrap();
            ends.push((server, target));
            let (tunnel, to_target): (Io, Io) = (Box::new(tunnel), Box::new(to_target));
            connections.start(|stall| async move { api_streams::splice_observed(tunnel, to_target, &stall).await });
            tokio::time::sleep(Duration::from_secs(1)).await;
            if number >= CONNECTIONS_MAX {
                let closed = if number == CONNECTIONS_MAX { 7 } else { 0 };
                assert!(ends[closed].0.write(b"").await.is_err(), "{closed}");
            }
        }
    }

    #[tokio::test]
    async fn a_dial_ends_when_the_server_closes_the_tunnel() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let target = listener.local_addr().unwrap();
        // Fills the backlog, so that the next connection gets no response.
        let _queued = [TcpStream::connect(target).await.unwrap(), TcpStream::connect(target).await.unwrap()];
        let (_, tunnel) = duplex(1);
        relay(Box::new(tunnel), target, Arc::default()).await.unwrap();
    }
}
