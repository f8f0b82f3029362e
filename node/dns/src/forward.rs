//! Forwards queries for other domains. Responses are not cached, so that one pod cannot affect those that another one gets.

use crate::transport::{Transport, read_message, write_message};
use crate::zone::prefix_in;
use crate::{Informers, Options};
use k8s_openapi::api::core::v1::ConfigMap;
use node_sockets::{any_address_for, reset_on_close};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

const PORT: u16 = 53;
/// Time for one server. Clients usually wait for 5 s.
const RESPONSE_MAX: Duration = Duration::from_secs(2);
/// A query for the name servers of the root, with which CoreDNS also checks its servers. Any response counts.
const PROBE: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
/// A server gets the probe if a query takes longer than this.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of servers that get one query.
const ATTEMPTS_MAX: usize = 3;
/// Longest response over UDP. A longer one is passed on as truncated.
const DATAGRAM_BYTES_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Forwarder {
    of_machine: RwLock<Arc<[Server]>>,
    /// The servers of the ConfigMap by domain. The empty domain is for all other names.
    configured: RwLock<BTreeMap<String, Arc<[Server]>>>,
}

struct Server {
    address: SocketAddr,
    /// True after it has responded neither to a query nor to a probe. It is then asked last, so that it does not delay every query.
    is_down: AtomicBool,
    responses: AtomicU64,
}

impl Forwarder {
    pub(crate) fn follow(informers: &Informers) -> Arc<Self> {
        let forwarder = Arc::<Self>::default();
        let shared = Arc::clone(&forwarder);
        informers.settings.on_change(move |delta| match delta.states()[1].map(parse_settings).transpose() {
            Ok(servers) => *shared.configured.write() = servers.unwrap_or_default(),
            Err(error) => tracing::warn!(error, "failed to read the ConfigMap kube-dns; using the previous settings"),
        });
        forwarder
    }

    /// Reads the machine's name servers. The previous ones stay in use if the file is missing or cannot be read.
    pub(crate) async fn reload(&self, options: &Options) {
        let bytes = match tokio::fs::read(&options.resolv_conf).await {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                let file = options.resolv_conf.display();
                return tracing::warn!(%file, %error, "failed to read the name servers; using the previous ones");
            }
        };
        // Comments can have another encoding.
        let text = String::from_utf8_lossy(&bytes);
        let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
        let addresses: Vec<_> = servers.filter_map(parse_server).filter(|server| *server != options.listen).collect();
        if self.of_machine.read().iter().map(|server| &server.address).ne(&addresses) {
            *self.of_machine.write() = addresses.into_iter().map(Server::new).collect();
        }
    }

    /// Returns the response of the first server that sends one.
    pub(crate) async fn forward(&self, name: &str, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let servers = self.servers(name);
        let (down, up): (Vec<_>, Vec<_>) = servers.iter().partition(|server| server.is_down.load(Ordering::Relaxed));
        for server in up.into_iter().chain(down).take(ATTEMPTS_MAX) {
            let outcome = match servers.len() {
                1 => server.ask(query, transport).await,
                // Boxed, because queries for cluster names also allocate this future.
                _ => Box::pin(server.ask_with_probe(query, transport)).await,
            };
            match outcome {
                Ok(response) => return Some(response),
                Err(error) => tracing::debug!(server = %server.address, %error, "failed to forward a DNS query"),
            }
        }
        None
    }

    /// Probes the servers that are down. Those that respond get their position back.
    pub(crate) async fn probe_down_servers(&self) {
        let mut lists: Vec<_> = self.configured.read().values().cloned().collect();
        lists.push(Arc::clone(&self.of_machine.read()));
        for servers in lists {
            for server in servers.iter() {
                if server.is_down.load(Ordering::Relaxed) {
                    drop(server.ask(PROBE, Transport::Udp).await);
                }
            }
        }
    }

    fn servers(&self, name: &str) -> Arc<[Server]> {
        let configured = self.configured.read();
        let matching = configured.iter().filter(|(domain, _)| domain.is_empty() || prefix_in(name, domain).is_some());
        let closest = matching.max_by_key(|(domain, _)| domain.len());
        closest.map_or_else(|| Arc::clone(&self.of_machine.read()), |(_, servers)| Arc::clone(servers))
    }
}

impl Server {
    fn new(address: SocketAddr) -> Self {
        Self { address, is_down: AtomicBool::new(false), responses: AtomicU64::new(0) }
    }

    async fn ask(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let response = timeout(RESPONSE_MAX, exchange(self.address, query, transport)).await??;
        self.responses.fetch_add(1, Ordering::Relaxed);
        self.is_down.store(false, Ordering::Relaxed);
        Ok(response)
    }

    /// As [`Self::ask`], but marks the server as down if it responds to nothing meanwhile. Without the probe, one pod's query for a slow
    /// name would move all pods of a quiet node to the next server.
    async fn ask_with_probe(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let responses = self.responses.load(Ordering::Relaxed);
        let probe = async {
            sleep(PROBE_DELAY).await;
            drop(self.ask(PROBE, Transport::Udp).await);
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = self.ask(query, transport) => outcome,
            never = probe => never,
        };
        if outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.is_down.store(self.responses.load(Ordering::Relaxed) == responses, Ordering::Relaxed);
        }
        outcome
    }
}

/// Each query has its own socket, whose random port protects against forged responses.
async fn exchange(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    daemon::descriptors::check_available()?;
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        // A normal close would keep the port in TIME_WAIT for a minute, so a pod could use up all ports of the machine.
        reset_on_close(&stream)?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream, u16::MAX.into()).await;
    }
    let socket = UdpSocket::bind(any_address_for(server)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut response).await?;
        // The first two bytes are the ID; the third one has the flag TC.
        if response[..length].get(..2) == query.get(..2) {
            response[2] |= u8::from(length == DATAGRAM_BYTES_MAX) << 1;
            response.truncate(length);
            return Ok(response);
        }
    }
}

fn parse_settings(settings: &ConfigMap) -> Result<BTreeMap<String, Arc<[Server]>>, String> {
    let text = |key: &str| settings.data.as_ref()?.get(key).map(String::as_str);
    let mut domains: BTreeMap<String, Vec<String>> =
        serde_json::from_str(text("stubDomains").unwrap_or("{}")).map_err(|error| format!("stubDomains: {error}"))?;
    let upstream = serde_json::from_str(text("upstreamNameservers").unwrap_or("[]"));
    domains.insert(String::new(), upstream.map_err(|error| format!("upstreamNameservers: {error}"))?);
    let parse = |(domain, servers): (&String, &Vec<String>)| {
        let addresses = servers.iter().map(|text| parse_server(text).ok_or_else(|| format!("{text:?} is no address")));
        let servers = addresses.map(|address| address.map(Server::new)).collect::<Result<_, String>>()?;
        Ok((domain.trim_matches('.').to_ascii_lowercase(), servers))
    };
    domains.iter().filter(|(_, servers)| !servers.is_empty()).map(parse).collect()
}

fn parse_server(text: &str) -> Option<SocketAddr> {
    text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, PORT))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn servers_after_reload(forwarder: &Forwarder, resolv_conf: &std::path::Path) -> Vec<String> {
        let options = Options { resolv_conf: resolv_conf.into(), ..crate::tests::options(([0; 4], 0).into(), "local") };
        forwarder.reload(&options).await;
        forwarder.servers("example.org").iter().map(|server| server.address.to_string()).collect()
    }

    #[tokio::test]
    async fn a_comment_in_another_encoding_does_not_hide_the_name_servers() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"# B\xfcro\nnameserver 192.0.2.1\n").unwrap();
        assert_eq!(servers_after_reload(&Forwarder::default(), file.path()).await, ["192.0.2.1:53"]);
    }

    #[tokio::test]
    async fn the_name_servers_are_kept_while_their_file_cannot_be_read() {
        let (forwarder, folder) = (Forwarder::default(), tempfile::tempdir().unwrap());
        let (file, missing) = (folder.path().join("resolv.conf"), folder.path().join("missing"));
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        for path in [&file, folder.path(), &missing] {
            assert_eq!(servers_after_reload(&forwarder, path).await, ["192.0.2.1:53"], "{path:?}");
        }
        std::fs::write(&file, "").unwrap();
        assert!(servers_after_reload(&forwarder, &file).await.is_empty());
    }
}
