//! Client for kubelets, and for other ports of nodes and pods. It is used for requests that have been authorized here.
//!
//! Connections to kubelets use TLS with the server's client certificate and by default verify that of the kubelet. Redirects
//! are returned and never followed. Addresses that no node or pod can have are rejected before a connection is made.

use crate::config::KubeletClient;
use crate::cpu_use::pacer::paced;
use crate::outbound::Trust;
use crate::outbound::turns::Turns;
use crate::tunnels::{self, Tunnels};
use ::http::header::{HOST, HeaderValue};
use ::http::{Request, Response};
use api_machinery::{machines, meta, value};
use api_streams::Io;
use api_streams::client::{self, Reply};
use api_streams::tls::Verifier;
use daemon::certificates::Roots;
use daemon::resolver::{Resolver, is_dialable};
use parking_lot::RwLock;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Time limit for connecting, including the lookup of the host name and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent handshakes of one owner with one kubelet. Further ones wait, within [`CONNECT_TIMEOUT`]. A node agent closes the
/// oldest handshake when it has 256, and cannot know whose request it serves.
const HANDSHAKES_MAX: usize = 8;
/// Concurrent lookups of the names of nodes. Nodes with an IP address need none.
const LOOKUPS_MAX: usize = 16;
/// Longest host name in DNS. Nodes report their addresses themselves.
const HOST_BYTES_MAX: usize = 253;
/// The kubelet port if the node's status has none.
const PORT: u16 = 10250;
/// Bytes of a kubelet's error response that are read and returned; kube-apiserver's limit.
const ERROR_BYTES_MAX: usize = 50_000;
/// Time limit for the beginning of a kubelet's response, and for the body of an error response.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error of a request to a kubelet.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The node has no usable address.
    #[error("no preferred addresses found; known addresses: []")]
    NoAddress,
    /// The address is not one that a node can have.
    #[error("the address {0} of the node is not allowed")]
    Forbidden(String),
    /// Connecting took too long.
    #[error("dial tcp {0}: i/o timeout")]
    Timeout(String),
    /// The kubelet has accepted the request but did not respond.
    #[error("net/http: timeout awaiting response headers")]
    NoResponse,
    /// Connecting failed.
    #[error("dial tcp {address}: {source}")]
    Dial {
        /// Host and port.
        address: String,
        source: std::io::Error,
    },
    /// HTTP failed.
    #[error(transparent)]
    Http(#[from] client::Error),
    /// The request is invalid.
    #[error(transparent)]
    Request(#[from] ::http::Error),
}

/// Client for all kubelets. Its clones share the identity.
#[derive(Clone)]
pub struct Kubelets {
    tls: Arc<RwLock<Connectors>>,
    is_insecure: bool,
    resolver: Resolver,
    tunnels: Arc<Tunnels>,
    /// By node and owner. The limit of forwarded requests bounds these queues.
    handshakes: Arc<Turns<HANDSHAKES_MAX, { usize::MAX }>>,
}

/// Both send the client certificate.
#[derive(Clone)]
struct Connectors {
    verifying: TlsConnector,
    insecure: TlsConnector,
}

/// A port of a node, or of a pod on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The name of the node.
    pub(crate) node: String,
    /// IP address or host name.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) protocol: Protocol,
    /// The name in the certificate of the kubelet, if it is not the host.
    pub(crate) name: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTPS with verified certificates on both sides.
    Kubelet,
    /// HTTPS without a client certificate and, as in kube-apiserver, without verification.
    Https,
    Http,
}

impl Endpoint {
    /// The address in the status of a node, preferably its internal IP address. `None` if there is no usable one.
    pub(crate) fn of(node: &Value) -> Option<Self> {
        let host = address(node).filter(|host| host.len() <= HOST_BYTES_MAX)?.to_owned();
        let port = value::i64_at(node, &["status", "daemonEndpoints", "kubeletEndpoint", "Port"]);
        let port = port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0).unwrap_or(PORT);
        let name = meta::label(node, machines::AGENT_LABEL).map(|_| machines::serving_name(meta::name(node)));
        Some(Self { node: meta::name(node).to_owned(), host, port, protocol: Protocol::Kubelet, name })
    }

    fn failed(&self, source: std::io::Error) -> AskError {
        AskError::Dial { address: self.to_string(), source }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl std::fmt::Debug for Kubelets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Kubelets")
    }
}

impl Kubelets {
    /// Creates a client with this identity.
    ///
    /// # Errors
    /// A message that names the invalid PEM.
    pub fn new(client: &KubeletClient) -> Result<Self, String> {
        let certificates = |pem: &[u8], what: &str| -> Result<Vec<CertificateDer<'static>>, String> {
            daemon::certificates::from_pem(pem).map_err(|error| format!("{what}: {error}"))
        };
        let roots = Roots::new(&certificates(&client.ca_pem, "CA of the agents")?)
            .map_err(|error| format!("CA of the agents: {error}"))?;
        let chain = certificates(&client.cert_pem, "client certificate")?;
        let key = daemon::certificates::private_key(&client.key_pem).map_err(|error| format!("client key: {error}"))?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = Verifier { provider: Arc::clone(&provider), check: Some(Arc::new(Trust::from(roots))) };
        let mut config = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain, key)
            .map_err(|error| format!("client certificate: {error}"))?;
        // A resumed session is not verified: its certificate may have expired, or the insecure copy may have accepted it.
        config.resumption = rustls::client::Resumption::disabled();
        let mut insecure = config.clone();
        insecure.dangerous().set_certificate_verifier(Arc::new(Verifier { provider, check: None }));
        let [verifying, insecure] = [config, insecure].map(|config| TlsConnector::from(Arc::new(config)));
        let tls = Arc::new(RwLock::new(Connectors { verifying, insecure }));
        let resolver = Resolver::new(LOOKUPS_MAX);
        Ok(Self { tls, is_insecure: false, resolver, tunnels: Arc::default(), handshakes: Arc::default() })
    }

    /// If true, accepts every certificate of a kubelet. Agents and loopback addresses are still verified.
    pub(crate) fn insecure(self, is_insecure: bool) -> Self {
        Self { is_insecure, ..self }
    }

    fn is_verified(&self, endpoint: &Endpoint) -> bool {
        let is_loopback = || endpoint.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        endpoint.protocol == Protocol::Kubelet && (!self.is_insecure || endpoint.name.is_some() || is_loopback())
    }

    /// Prefers these tunnels to direct connections.
    pub(crate) fn through(self, tunnels: &Arc<Tunnels>) -> Self {
        Self { tunnels: Arc::clone(tunnels), ..self }
    }

    /// Uses the identity and the CA of another client for new connections.
    pub fn replace(&self, other: &Self) {
        let new = other.tls.read().clone();
        *self.tls.write() = new;
    }

    /// Sends a GET request; see [`Self::send`].
    pub(crate) async fn get(
        &self,
        owner: &str,
        endpoint: &Endpoint,
        path_and_query: &str,
        response_time: Option<Duration>,
    ) -> Result<Response<client::Body>, AskError> {
        let request = Request::get(path_and_query).body(client::RequestBody::default())?;
        match self.send(owner, endpoint, request, response_time).await? {
            Reply::Response(response) => Ok(response),
            Reply::Upgraded(..) => Err(client::Error::Upgrade(101).into()),
        }
    }

    /// Sends a request on a new connection. The response must begin within `response_time`, if that is set.
    /// `owner` selects the queues for the handshake and in [`Tunnels::dial`].
    pub(crate) async fn send(
        &self,
        owner: &str,
        endpoint: &Endpoint,
        mut request: Request<client::RequestBody>,
        response_time: Option<Duration>,
    ) -> Result<Reply, AskError> {
        let host = HeaderValue::try_from(endpoint.to_string()).map_err(::http::Error::from)?;
        request.headers_mut().entry(HOST).or_insert(host);
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.connect(owner, endpoint))).await;
        let io = connected.map_err(|_| AskError::Timeout(endpoint.to_string()))??;
        let reply = paced(client::send(io, request));
        let reply = tokio::time::timeout(response_time.unwrap_or(Duration::MAX), reply).await;
        Ok(reply.map_err(|_| AskError::NoResponse)??)
    }

    async fn connect(&self, owner: &str, endpoint: &Endpoint) -> Result<Io, AskError> {
        let _turn = if endpoint.protocol == Protocol::Kubelet {
            self.handshakes.take_by_key(&format!("{}/{owner}", endpoint.node), Duration::MAX).await.ok()
        } else {
            None
        };
        let io = self.dial(owner, endpoint).await?;
        let tls = match endpoint.protocol {
            Protocol::Kubelet if self.is_verified(endpoint) => self.tls.read().verifying.clone(),
            Protocol::Kubelet => self.tls.read().insecure.clone(),
            Protocol::Https => api_streams::tls::UNVERIFIED.clone(),
            Protocol::Http => return Ok(io),
        };
        let name = endpoint.name.as_ref().unwrap_or(&endpoint.host);
        let name = ServerName::try_from(name.clone()).map_err(|_| AskError::NoAddress)?;
        Ok(Box::new(api_streams::tls::connect(&tls, name, io).await.map_err(|error| endpoint.failed(error))?))
    }

    /// Opens the byte stream below TLS. All connections to nodes and their pods are made here.
    async fn dial(&self, owner: &str, endpoint: &Endpoint) -> Result<Io, AskError> {
        let failed = |error| endpoint.failed(error);
        // Resolved once, so that the checked address is also the one that is connected to.
        let resolved = self.resolver.resolve(&endpoint.host, endpoint.port).await.map_err(failed)?;
        let resolved = resolved.first().ok_or(AskError::NoAddress)?;
        // Only a kubelet, which proves its identity, may be on the server's loopback interface.
        let is_private = resolved.ip().to_canonical().is_loopback() && !self.is_verified(endpoint);
        if is_private || !is_dialable(resolved.ip()) {
            return Err(AskError::Forbidden(endpoint.host.clone()));
        }
        let target =
            if endpoint.protocol == Protocol::Kubelet { tunnels::KUBELET.to_owned() } else { resolved.to_string() };
        if let Some(tunneled) = self.tunnels.dial(owner, &endpoint.node, target).await {
            return tunneled.map_err(failed);
        }
        let tcp = TcpStream::connect(resolved).await.map_err(failed)?;
        api_streams::configure(&tcp).map_err(failed)?;
        Ok(Box::new(tcp))
    }
}

/// The message in a kubelet's error response; empty if it is too long or too slow.
pub(super) async fn error_text(response: Response<client::Body>) -> String {
    let body = api_streams::body::read(response.into_body(), ERROR_BYTES_MAX);
    let body = tokio::time::timeout(RESPONSE_TIMEOUT, body).await.ok().and_then(Result::ok);
    String::from_utf8_lossy(&body.unwrap_or_default()).into_owned()
}

/// The node's address, preferably its internal IP address.
fn address(node: &Value) -> Option<&str> {
    let addresses = value::items_at(node, &["status", "addresses"]);
    ["InternalIP", "Hostname", "InternalDNS", "ExternalIP", "ExternalDNS"].iter().find_map(|kind| {
        addresses.iter().find(|address| address["type"] == **kind).and_then(|address| address["address"].as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// True if a byte arrives from a kubelet that sends this many session tickets and further entries in its chain.
    async fn can_read_after(tickets: usize, entries: usize) -> bool {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let (cert_pem, key_pem) = (own.cert.pem().into_bytes(), own.signing_key.serialize_pem().into_bytes());
        let kubelets = Kubelets::new(&KubeletClient { ca_pem: cert_pem.clone(), cert_pem, key_pem }).unwrap();
        let mut chain = vec![own.cert.der().clone()];
        chain.resize(1 + entries, CertificateDer::from(vec![0_u8]));
        let mut config =
            rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(
                    chain,
                    rustls::pki_types::PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into()),
                )
                .unwrap();
        config.send_tls13_tickets = tickets;
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let endpoint = Endpoint {
            node: "n".to_owned(),
            host: "127.0.0.1".to_owned(),
            port,
            protocol: Protocol::Kubelet,
            name: None,
        };
        let serve = async {
            let mut stream = acceptor.accept(listener.accept().await?.0).await?;
            stream.write_u8(1).await?;
            stream.flush().await?;
            Ok::<_, std::io::Error>(stream)
        };
        let read = async { kubelets.connect("user", &endpoint).await.ok()?.read_u8().await.ok() };
        let (_stream, byte) = tokio::join!(Box::pin(serve), Box::pin(read));
        byte.is_some()
    }

    #[tokio::test]
    async fn a_flood_of_session_tickets_or_certificates_ends_the_connection() {
        assert!(can_read_after(16, 0).await);
        assert_eq!([can_read_after(200, 0).await, can_read_after(2, 1000).await], [false, false]);
    }

    #[tokio::test]
    async fn only_kubelets_on_other_machines_can_be_exempt_from_verification() {
        let own = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
        let (cert_pem, key_pem) = (own.cert.pem().into_bytes(), own.signing_key.serialize_pem().into_bytes());
        let strict = Kubelets::new(&KubeletClient { ca_pem: cert_pem.clone(), cert_pem, key_pem }).unwrap();
        let insecure = strict.clone().insecure(true);
        let at = |host: &str| {
            Endpoint::of(&json!({"status": {"addresses": [{"type": "InternalIP", "address": host}]}})).unwrap()
        };
        assert!(strict.is_verified(&at("192.0.2.1")) && !insecure.is_verified(&at("192.0.2.1")));
        assert!(insecure.is_verified(&Endpoint { name: Some("agent".to_owned()), ..at("192.0.2.1") }));
        assert!(insecure.is_verified(&at("127.0.0.1")));
        assert!(matches!(insecure.dial("user", &at("::ffff:127.0.0.1")).await, Err(AskError::Forbidden(_))));
    }

    #[tokio::test]
    async fn the_handshakes_of_one_user_with_a_kubelet_are_limited() {
        let own = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
        let (cert_pem, key_pem) = (own.cert.pem().into_bytes(), own.signing_key.serialize_pem().into_bytes());
        let kubelets = Kubelets::new(&KubeletClient { ca_pem: cert_pem.clone(), cert_pem, key_pem }).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let at = |node: &str, host: &str| Endpoint {
            node: node.to_owned(),
            host: host.to_owned(),
            port,
            protocol: Protocol::Kubelet,
            name: None,
        };
        let silent = at("n", "127.0.0.1");
        let mut running: Vec<_> = (0..HANDSHAKES_MAX).map(|_| Box::pin(kubelets.connect("a", &silent))).collect();
        for handshake in &mut running {
            assert!(futures::poll!(handshake).is_pending());
        }
        // This address is rejected as soon as it is dialled.
        let is_dialled = |owner, node| kubelets.connect(owner, &at(node, "0.0.0.0")).now_or_never().is_some();
        assert_eq!([is_dialled("a", "n"), is_dialled("b", "n"), is_dialled("a", "other")], [false, true, true]);
        running.truncate(HANDSHAKES_MAX - 1);
        assert!(is_dialled("a", "n"));
    }

    #[test]
    fn addresses_that_no_node_has_are_not_dialled() {
        for bad in
            ["169.254.169.254", "0.0.0.0", "224.0.0.1", "fe80::1", "::", "255.255.255.255", "::ffff:169.254.169.254"]
        {
            assert!(!is_dialable(bad.parse().expect("an address")), "{bad}");
        }
        for good in ["10.0.0.1", "127.0.0.1", "192.168.1.1", "fd00::1"] {
            assert!(is_dialable(good.parse().expect("an address")), "{good}");
        }
    }

    #[test]
    fn the_internal_address_comes_before_the_name() {
        let node = json!({"status": {"addresses": [{"type": "Hostname", "address": "n"},
            {"type": "InternalIP", "address": "10.0.0.9"}]}});
        assert_eq!(Endpoint::of(&node).map(|endpoint| endpoint.to_string()).as_deref(), Some("10.0.0.9:10250"));
        assert_eq!(Endpoint::of(&json!({})), None);
        let long = json!({"status": {"addresses": [{"type": "Hostname", "address": "n".repeat(HOST_BYTES_MAX + 1)}]}});
        assert_eq!(Endpoint::of(&long), None);
    }
}
