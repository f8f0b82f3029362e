//! Keeps a spare connection to each server, through which it reaches this node and its pods. [`api::tunnels`] has the protocol.

use super::link::Link;
use super::request::Identity;
use super::{RETRY_INTERVAL, in_time};
use anyhow::{Result, ensure};
use api::tunnels::{DIAL_TIMEOUT, KUBELET, PATH, PROTOCOL, read_line, write_line};
use api_streams::Io;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kube::client::Body;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// Connections of one server. Above this the oldest one is closed, which may be from before a crash of the server.
const CONNECTIONS_MAX: usize = 4096;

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
    let (mut connections, mut oldest_first) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        match next_target(&link, &server, kubelet).await {
            Ok((tunnel, target)) => oldest_first.push_back(connections.spawn(relay(tunnel, target))),
            Err(error) => {
                tracing::debug!(%server, error = crate::message(&error), "the tunnel has failed; connecting again");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        while connections.try_join_next().is_some() {}
        oldest_first.retain(|connection| !connection.is_finished());
        if oldest_first.len() > CONNECTIONS_MAX {
            oldest_first.pop_front().iter().for_each(AbortHandle::abort);
        }
    }
}

/// Opens a spare connection and waits until the server uses it.
async fn next_target(link: &Link, server: &Uri, kubelet: SocketAddr) -> Result<(Io, SocketAddr)> {
    let request = Request::get(PATH).header(CONNECTION, "Upgrade").header(UPGRADE, PROTOCOL).body(Body::empty())?;
    let upgraded = in_time(async {
        let response = link.client_of(server, Identity::Machine)?.send(request).await?;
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

async fn relay(mut tunnel: Io, target: SocketAddr) -> io::Result<()> {
    match tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(target)).await? {
        Ok(connection) => {
            api_streams::configure(&connection)?;
            write_line(&mut tunnel, "").await?;
            api_streams::splice(tunnel, Box::new(connection)).await
        }
        Err(error) => write_line(&mut tunnel, &error.to_string()).await,
    }
}
