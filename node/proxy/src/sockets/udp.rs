//! Relays UDP datagrams. Each address and port of a client is a flow with its own socket to a backend.

use super::Listener;
use node_sockets::{ERROR_PAUSE, any_address_for, bind, bind_when_free, spawn};
use rustix::net::SocketType;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::net::UdpSocket;
use tokio_util::sync::DropGuard;

/// A flow ends when its client has sent nothing for one to two times this long.
const IDLE_MIN: Duration = Duration::from_secs(30);
const DATAGRAM_BYTES_MAX: usize = 65_535;

struct Flow {
    backend: SocketAddr,
    /// The task for the replies owns it, so that it is closed when the flow loses its slot.
    socket: Weak<UdpSocket>,
    is_used: bool,
    _replies: DropGuard,
}

pub(super) async fn serve(listener: Arc<Listener>) {
    let socket = Arc::new(bind_when_free(listener.address, open).await);
    let mut flows: HashMap<SocketAddr, Flow> = HashMap::new();
    let mut sweeps = tokio::time::interval_at((Instant::now() + IDLE_MIN).into(), IDLE_MIN);
    loop {
        // Release unused capacity. The quota of flows does not count it, and a Service can have thousands of ports.
        flows.shrink_to(4 * (flows.len() + 1));
        let received = tokio::select! {
            received = receive(&socket) => received,
            _ = sweeps.tick() => {
                flows.retain(|_, flow| std::mem::take(&mut flow.is_used));
                continue;
            }
        };
        let Ok((datagram, client)) = received else {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        };
        let known = flows.remove(&client).filter(|flow| flow.socket.strong_count() > 0);
        let known = known.filter(|flow| listener.balancer.lock().keeps(client.ip(), flow.backend));
        if let Some(flow) = known.or_else(|| start_flow(&listener, &socket, client))
            && let Some(to_backend) = flow.socket.upgrade()
            && to_backend.send(&datagram).await.is_ok()
        {
            flows.insert(client, Flow { is_used: true, ..flow });
        }
    }
}

fn start_flow(listener: &Listener, frontend: &Arc<UdpSocket>, client: SocketAddr) -> Option<Flow> {
    let slot = listener.quota.take_or_evict(client.ip())?;
    let backend = listener.balancer.lock().select(client.ip(), Instant::now())?;
    daemon::descriptors::check_available().ok()?;
    let socket = Arc::new(open(any_address_for(backend)).ok()?);
    rustix::net::connect(&*socket, &backend).ok()?;
    let (replies, from, to) = (listener.supervisor.child(), Arc::clone(&socket), Arc::clone(frontend));
    let work = async move {
        loop {
            match receive(&from).await {
                // Datagrams may get lost.
                Ok((datagram, _)) => drop(to.send_to(&datagram, client).await),
                Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
            }
        }
    };
    spawn(&replies, "service flow", slot.hold(work));
    Some(Flow {
        backend,
        socket: Arc::downgrade(&socket),
        is_used: true,
        _replies: replies.token().clone().drop_guard(),
    })
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bind(address, SocketType::DGRAM)?.into())
}

/// Allocates a buffer only when a datagram has arrived, so that idle flows need none.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    socket.peek_sender().await?;
    let mut datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    let (_, sender) = socket.recv_buf_from(&mut datagram).await?;
    Ok((datagram, sender))
}
