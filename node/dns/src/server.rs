//! Receives queries over UDP and TCP.

use crate::backlog::Backlog;
use crate::forward::Forwarder;
use crate::resolver::Resolver;
use crate::transport::{Transport, read_message, write_message};
use crate::turns::Queue;
use crate::zone::Zone;
use crate::{Informers, Options};
use daemon::Supervisor;
use node_sockets::{ERROR_PAUSE, Quota, accept, reset_on_close, spawn};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};

/// Limits for forwarded UDP queries, and separately for TCP connections. Further ones are dropped, or replace one
/// of a client that has more.
const QUERIES_MAX: usize = 2048;
const QUERIES_PER_CLIENT_MAX: usize = 256;
const QUERY_BYTES_MAX: usize = 1232;
/// Maximum number of datagrams that are read before the next response. The kernel's queue holds about as many.
const READS_MAX: usize = 256;
/// Longest time for which UDP queries are served without yielding to other tasks.
const BUSY_MAX: Duration = Duration::from_millis(5);
/// Time for the next query of a TCP connection and its response.
const EXCHANGE_MAX: Duration = Duration::from_secs(15);
/// Time for a client to accept the last responses of a TCP connection, and the interval at which that is checked.
const CLOSE_MAX: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(50);
/// The machine's name servers change when it joins another network. Servers that are down are probed after each reload.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the server. It responds with SERVFAIL for the cluster's domain until the informers are synced.
///
/// # Errors
/// The address cannot be bound.
pub async fn start(informers: Informers, options: Options, supervisor: &Supervisor) -> io::Result<()> {
    let (udp, tcp) = (UdpSocket::bind(options.listen).await?, TcpListener::bind(options.listen).await?);
    let forwarder = Forwarder::follow(&informers);
    forwarder.reload(&options).await;
    let resolver = Arc::new(Resolver::new(Zone::new(informers, &options), Arc::clone(&forwarder)));
    spawn(supervisor, "DNS over UDP", serve_udp(Arc::new(udp), Arc::clone(&resolver), supervisor.clone()));
    spawn(supervisor, "DNS over TCP", serve_tcp(tcp, resolver, supervisor.clone()));
    spawn(supervisor, "name servers", async move {
        loop {
            sleep(RELOAD_INTERVAL).await;
            forwarder.reload(&options).await;
            forwarder.probe_down_servers().await;
        }
    });
    Ok(())
}

async fn serve_udp(socket: Arc<UdpSocket>, resolver: Arc<Resolver>, supervisor: Supervisor) {
    let quota = Quota::new(QUERIES_MAX, QUERIES_PER_CLIENT_MAX);
    let serve = |client: SocketAddr, query: Vec<u8>| {
        let (began, socket, resolver) = (Instant::now(), Arc::clone(&socket), Arc::clone(&resolver));
        let mut work = Box::pin(async move {
            if let Some(response) = resolver.respond(&query, Transport::Udp, client.ip()).await {
                // The client repeats its query if the response gets lost.
                let _ = socket.send_to(&response, client).await;
            }
        });
        // Poll once here: a query for a cluster name completes at once, and needs neither a slot nor a task.
        let poll = || work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending();
        // A panic must end only this query, because nothing restarts the server.
        let is_pending = catch_unwind(AssertUnwindSafe(poll)).unwrap_or(false);
        if is_pending && let Some(slot) = quota.take_or_evict(client.ip()) {
            spawn(&supervisor, "DNS query", slot.hold(work));
        }
        began.elapsed()
    };
    let mut backlog = Backlog::default();
    loop {
        // Without `unconstrained`, tokio would suspend sending after 128 responses.
        if unconstrained(serve_batch(&socket, &mut backlog, &serve)).await.is_err() {
            sleep(ERROR_PAUSE).await;
        }
        tokio::task::yield_now().await;
    }
}

/// Waits for queries, and serves them for up to [`BUSY_MAX`].
async fn serve_batch(
    socket: &UdpSocket,
    backlog: &mut Backlog,
    serve: &impl Fn(SocketAddr, Vec<u8>) -> Duration,
) -> io::Result<()> {
    if backlog.is_empty() {
        socket.readable().await?;
    }
    let (began, mut buffer) = (Instant::now(), [0_u8; QUERY_BYTES_MAX]);
    loop {
        for _ in 0..READS_MAX {
            match socket.try_recv_from(&mut buffer) {
                Ok((length, client)) => backlog.push(client, &buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if !backlog.serve_next(serve) || began.elapsed() >= BUSY_MAX {
            return Ok(());
        }
    }
}

async fn serve_tcp(listener: TcpListener, resolver: Arc<Resolver>, supervisor: Supervisor) {
    let quota = Quota::new(QUERIES_MAX, QUERIES_PER_CLIENT_MAX);
    loop {
        let (stream, slot) = accept(&listener, &quota).await;
        let (resolver, client) = (Arc::clone(&resolver), slot.client());
        let queue = resolver.turns.lock().queue_of(client);
        let work = async move { drop(serve_connection(stream, &resolver, client, &queue).await) };
        spawn(&supervisor, "DNS connection", slot.hold(work));
    }
}

/// Leaves no unsent responses in the kernel when it ends or is dropped, because no quota would count them.
async fn serve_connection(mut stream: TcpStream, resolver: &Resolver, client: IpAddr, queue: &Queue) -> io::Result<()> {
    reset_on_close(&stream)?;
    while let Ok(Ok(())) = timeout(EXCHANGE_MAX, exchange(&mut stream, resolver, client, queue)).await {}
    stream.shutdown().await?;
    let began = Instant::now();
    // The socket loses its peer when both sides have closed it and all data is acknowledged.
    while stream.peer_addr().is_ok() && began.elapsed() < CLOSE_MAX {
        sleep(CLOSE_POLL).await;
    }
    Ok(())
}

async fn exchange(stream: &mut TcpStream, resolver: &Resolver, client: IpAddr, queue: &Queue) -> io::Result<()> {
    let query = read_message(stream, QUERY_BYTES_MAX).await?;
    queue.wait_for_turn().await;
    let response = resolver.respond(&query, Transport::Tcp, client).await.ok_or(io::ErrorKind::InvalidData)?;
    write_message(stream, &response).await
}
