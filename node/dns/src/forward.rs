//! Forwards queries for other domains. Responses are not cached, so that one pod cannot affect those that another one gets.

use crate::transport::{Transport, read_message, write_message};
use crate::zone::prefix_in;
use crate::{Informers, Options};
use k8s_openapi::api::core::v1::ConfigMap;
use node_sockets::any_address_for;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};

const PORT: u16 = 53;
/// Time for one server. Clients usually wait for 5 s.
const RESPONSE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of servers that get one query.
const ATTEMPTS_MAX: usize = 3;
/// Longest response over UDP. A longer one is passed on as truncated.
const DATAGRAM_BYTES_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Forwarder {
    of_machine: RwLock<Arc<Servers>>,
    /// The servers of the ConfigMap by domain. The empty domain is for all other names.
    configured: RwLock<BTreeMap<String, Arc<Servers>>>,
}

#[derive(Default)]
struct Servers {
    addresses: Vec<SocketAddr>,
    /// Position of the server that responded last, so that a dead one does not delay every query.
    preferred: AtomicUsize,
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

    /// Reads the machine's name servers.
    pub(crate) async fn reload(&self, options: &Options) {
        let text = tokio::fs::read_to_string(&options.resolv_conf).await.unwrap_or_default();
        let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
        let addresses: Vec<_> = servers.filter_map(parse_server).filter(|server| *server != options.listen).collect();
        if self.of_machine.read().addresses != addresses {
            *self.of_machine.write() = Arc::new(Servers { addresses, ..Servers::default() });
        }
    }

    /// Returns the response of the first server that sends one.
    pub(crate) async fn forward(&self, name: &str, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let servers = self.servers(name);
        let (first, count) = (servers.preferred.load(Ordering::Relaxed), servers.addresses.len());
        for attempt in 0..count.min(ATTEMPTS_MAX) {
            let position = (first + attempt) % count;
            let server = servers.addresses[position];
            match tokio::time::timeout(RESPONSE_MAX, exchange(server, query, transport)).await {
                Ok(Ok(response)) => {
                    servers.preferred.store(position, Ordering::Relaxed);
                    return Some(response);
                }
                error => tracing::debug!(%server, ?error, "failed to forward a DNS query"),
            }
        }
        None
    }

    fn servers(&self, name: &str) -> Arc<Servers> {
        let configured = self.configured.read();
        let matching = configured.iter().filter(|(domain, _)| domain.is_empty() || prefix_in(name, domain).is_some());
        let closest = matching.max_by_key(|(domain, _)| domain.len());
        closest.map_or_else(|| Arc::clone(&self.of_machine.read()), |(_, servers)| Arc::clone(servers))
    }
}

/// Each query has its own socket, whose random port protects against forged responses.
async fn exchange(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    daemon::descriptors::check_available()?;
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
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

fn parse_settings(settings: &ConfigMap) -> Result<BTreeMap<String, Arc<Servers>>, String> {
    let text = |key: &str| settings.data.as_ref()?.get(key).map(String::as_str);
    let mut domains: BTreeMap<String, Vec<String>> =
        serde_json::from_str(text("stubDomains").unwrap_or("{}")).map_err(|error| format!("stubDomains: {error}"))?;
    let upstream = serde_json::from_str(text("upstreamNameservers").unwrap_or("[]"));
    domains.insert(String::new(), upstream.map_err(|error| format!("upstreamNameservers: {error}"))?);
    let parse = |(domain, servers): (&String, &Vec<String>)| {
        let addresses = servers.iter().map(|text| parse_server(text).ok_or_else(|| format!("{text:?} is no address")));
        let servers = Servers { addresses: addresses.collect::<Result<_, String>>()?, ..Servers::default() };
        Ok((domain.trim_matches('.').to_ascii_lowercase(), Arc::new(servers)))
    };
    domains.iter().filter(|(_, servers)| !servers.is_empty()).map(parse).collect()
}

fn parse_server(text: &str) -> Option<SocketAddr> {
    text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, PORT))).ok()
}
