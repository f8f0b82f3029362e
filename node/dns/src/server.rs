//! Receives queries over UDP and TCP.

use crate::forward::Forwarder;
use crate::resolver::Resolver;
use crate::transport::{Transport, read_message, write_message};
use crate::turns::{Queue, Turns};
use crate::zone::Zone;
use crate::{Informers, Options};
use daemon::Supervisor;
use node_sockets::{ERROR_PAUSE, Quota, accept, spawn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

/// Limits for UDP queries in progress, and separately for TCP connections. Further ones are dropped, or replace one
/// of a client that has more.
const QUERIES_MAX: usize = 2048;
const QUERIES_PER_CLIENT_MAX: usize = 256;
const QUERY_BYTES_MAX: usize = 1232;
/// Time for the next query of a TCP connection and its response.
const EXCHANGE_MAX: Duration = Duration::from_secs(15);
/// The machine's name servers change when it joins another network.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the server. It responds with SERVFAIL for the cluster's domain until the informers are synced.
///
/// # Errors
/// The address cannot be bound.
pub async fn start(informers: Informers, options: Options, supervisor: &Supervisor) -> io::Result<()> {
    let (udp, tcp) = (UdpSocket::bind(options.listen).await?, TcpListener::bind(options.listen).await?);
    let forwarder = Forwarder::follow(&informers);
    forwarder.reload(&options).await;
    let resolver = Arc::new(Resolver { zone: Zone::new(informers, &options), forwarder: Arc::clone(&forwarder) });
    spawn(supervisor, "DNS over UDP", serve_udp(Arc::new(udp), Arc::clone(&resolver), supervisor.clone()));
    spawn(supervisor, "DNS over TCP", serve_tcp(tcp, resolver, supervisor.clone()));
    spawn(supervisor, "name servers", async move {
        loop {
            sleep(RELOAD_INTERVAL).await;
            forwarder.reload(&options).await;
        }
    });
    Ok(())
}

async fn serve_udp(socket: Arc<UdpSocket>, resolver: Arc<Resolver>, supervisor: Supervisor) {
    let quota = Quota::new(QUERIES_MAX, QUERIES_PER_CLIENT_MAX);
    let mut buffer = [0; QUERY_BYTES_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let Some(slot) = quota.take_or_evict(client.ip()) else {
            // Slow forwarded queries hold the slots. Names of the cluster need none, since their response is ready at once.
            let response = pin!(resolver.respond(&buffer[..length], Transport::Udp));
            if let Poll::Ready(Some(response)) = response.poll(&mut Context::from_waker(Waker::noop())) {
                let _ = socket.try_send_to(&response, client);
            }
            continue;
        };
        let (query, socket, resolver) = (buffer[..length].to_vec(), Arc::clone(&socket), Arc::clone(&resolver));
        let work = async move {
            if let Some(response) = resolver.respond(&query, Transport::Udp).await {
                // The client repeats its query if the response gets lost.
                let _ = socket.send_to(&response, client).await;
            }
        };
        spawn(&supervisor, "DNS query", slot.hold(work));
    }
}

async fn serve_tcp(listener: TcpListener, resolver: Arc<Resolver>, supervisor: Supervisor) {
    let quota = Quota::new(QUERIES_MAX, QUERIES_PER_CLIENT_MAX);
    let mut turns = Turns::default();
    loop {
        let (mut stream, slot) = accept(&listener, &quota).await;
        let (resolver, queue) = (Arc::clone(&resolver), turns.queue_of(slot.client()));
        let work = async move {
            while let Ok(Ok(())) = timeout(EXCHANGE_MAX, exchange(&mut stream, &resolver, &queue)).await {}
        };
        spawn(&supervisor, "DNS connection", slot.hold(work));
    }
}

async fn exchange(stream: &mut TcpStream, resolver: &Resolver, queue: &Queue) -> io::Result<()> {
    let query = read_message(stream, QUERY_BYTES_MAX).await?;
    queue.wait_for_turn().await;
    let response = resolver.respond(&query, Transport::Tcp).await.ok_or(io::ErrorKind::InvalidData)?;
    write_message(stream, &response).await
}
