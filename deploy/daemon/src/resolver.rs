//! Resolves host names with a limited number of threads, and connects to their addresses.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// Time after which the next address of a host is tried. It allows for one lost packet.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// Looks up host names with the system's resolver. Each lookup occupies one of the process's threads for blocking work until the
/// resolver returns, which can be long after the caller has given up. Without a limit, a name server that does not respond could
/// therefore block all of these threads.
#[derive(Clone, Debug)]
pub struct Resolver {
    slots: Arc<Semaphore>,
}

impl Resolver {
    /// A resolver for at most `lookups_max` concurrent lookups. Further ones wait.
    pub fn new(lookups_max: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(lookups_max)) }
    }

    /// The addresses of a host name or IP address. An IP address needs no lookup.
    ///
    /// # Errors
    /// The name cannot be resolved.
    pub async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Self::resolve_in(Arc::clone(&self.slots).acquire_owned(), host, port).await
    }

    /// As [`Self::resolve`], with the caller's own limit: a lookup waits for `slot` and holds it until it ends.
    pub async fn resolve_in<S: Send + 'static>(
        slot: impl Future<Output = S>,
        host: &str,
        port: u16,
    ) -> io::Result<Vec<SocketAddr>> {
        Self::resolve_by(slot, host, port, |host| Ok((host, 0).to_socket_addrs()?.map(|found| found.ip()).collect()))
            .await
    }

    async fn resolve_by<S: Send + 'static>(
        slot: impl Future<Output = S>,
        host: &str,
        port: u16,
        look_up: impl FnOnce(&str) -> io::Result<Vec<IpAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, port)]);
        }
        let slot = slot.await;
        let host = host.to_owned();
        let found = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            look_up(&host)
        });
        let found = found.await.map_err(io::Error::other)??;
        Ok(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }
}

/// Connects to the first address of a host that accepts. The caller limits the total time.
///
/// # Errors
/// That of the last address.
pub async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let (last, others) = addresses.split_last().ok_or_else(|| io::Error::other("the host has no address"))?;
    for address in others {
        if let Ok(Ok(stream)) = tokio::time::timeout(ATTEMPT_MAX, TcpStream::connect(address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(last).await
}

/// False for link-local addresses, which cloud metadata services use, and for multicast and unspecified ones.
pub fn is_dialable(ip: IpAddr) -> bool {
    // `::ffff:169.254.169.254` leads to the same place as `169.254.169.254`.
    let ip = ip.to_canonical();
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(link_local || ip.is_multicast() || ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    #[tokio::test]
    async fn slow_name_servers_block_a_limited_number_of_threads() {
        let resolver = Resolver::new(2);
        let slot = || Arc::clone(&resolver.slots).acquire_owned();
        let begun = Arc::new(AtomicUsize::new(0));
        let (release, released) = mpsc::sync_channel::<()>(0);
        let released = Arc::new(parking_lot::Mutex::new(released));
        let ask = || {
            let (begun, released) = (Arc::clone(&begun), Arc::clone(&released));
            let look_up = move |_: &str| {
                begun.fetch_add(1, Ordering::SeqCst);
                let _ = released.lock().recv();
                Ok(Vec::new())
            };
            tokio::time::timeout(Duration::from_millis(10), Resolver::resolve_by(slot(), "slow.test", 80, look_up))
        };
        for _ in 0..10 {
            assert!(ask().await.is_err(), "the caller's own time limit is over");
        }
        assert!(begun.load(Ordering::SeqCst) <= 2);
        let address = Resolver::resolve_by(slot(), "192.0.2.1", 80, |_| Err(io::Error::other("not asked"))).await;
        assert_eq!(address.unwrap(), ["192.0.2.1:80".parse().unwrap()], "an address needs no thread");
        drop(release);
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_one() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let silent = socket.listen(0).unwrap();
        let working = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [silent.local_addr().unwrap(), working.local_addr().unwrap()];
        // Fills the backlog, so that the kernel ignores further attempts.
        let _queued = TcpStream::connect(addresses[0]).await.unwrap();
        let mut connecting = std::pin::pin!(connect(&addresses));
        tokio::time::pause();
        assert!(futures::FutureExt::now_or_never(connecting.as_mut()).is_none());
        tokio::time::advance(Duration::from_secs(3)).await;
        tokio::time::resume();
        let stream = tokio::time::timeout(Duration::from_secs(10), connecting).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }
}
