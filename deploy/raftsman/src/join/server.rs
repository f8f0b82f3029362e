//! The cluster's side: tokens, and the port on which new servers use them.
//!
//! Anyone can connect to the port. Time, size and number of connections are limited; above the limit, the oldest connection
//! of the address with the most connections ends, so that one address cannot keep out new servers.

use super::{PATH, REQUEST_BYTES_MAX, Request, Response, Token, hash, security_flags, unhex};
use crate::config::Config;
use crate::files;
use crate::pki::{ENCRYPTION_FILE, Pki};
use anyhow::{Context, Result, bail, ensure};
use daemon::addresses::expendable;
use daemon::yielding::Yielding;
use daemon::{OnError, Supervisor, TaskKind};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use store::Members;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

/// Tokens that are valid at the same time.
const TOKENS_MAX: usize = 16;
/// Longest time for which a token is valid.
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Connections at the same time.
const CONNECTIONS_MAX: usize = 64;
/// Time for a connection from its begin to its end. The store may need some seconds to add a member.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for handshake and headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

const LISTENER: TaskKind = TaskKind { name: "join port", on_error: OnError::Log };

/// Creates tokens and admits the servers that have one.
pub(crate) struct Admission {
    settings: Settings,
    pki: Pki,
    members: Members,
    supervisor: Supervisor,
    /// Held while a server is admitted, one at a time.
    invitations: Mutex<Invitations>,
    /// Held while the certificates are read, so that unauthenticated connections use at most one thread.
    read_turn: Arc<Mutex<()>>,
}

/// The part of the server's configuration that new servers need.
struct Settings {
    server: String,
    bind_address: IpAddr,
    join_address: SocketAddr,
    peer_urls: Vec<String>,
    service_cidr: api::registry::alloc::Networks,
    service_node_port_range: String,
    virtual_address: Option<std::net::Ipv4Addr>,
    pod_pools: Vec<controllers::node_ipam::Pool>,
    access: crate::config::AccessSettings,
    /// False with another file of encryption keys. The one in the folder `pki` can then have keys that were replaced.
    uses_own_encryption_file: bool,
}

#[derive(Default)]
struct Invitations {
    valid: Vec<Invitation>,
    is_open: bool,
}

/// A token that was created.
struct Invitation {
    secret_hash: [u8; 32],
    /// The token ends when this CA is removed. Otherwise a leaked token would get the keys of the next one.
    ca_hash: [u8; 32],
    expires: Instant,
    /// Name and peer URL of the server that uses it. Only this one may use it again, if it did not get the response.
    used_by: Option<(String, String)>,
    /// Set when that server has become a member. Its removal ends the token, also if a new member gets its name and URL.
    member_id: Option<u64>,
}

/// A request that is not granted.
struct Rejection(StatusCode, String);

impl Admission {
    pub(crate) fn new(config: &Config, pki: &Pki, members: Members, supervisor: &Supervisor) -> Arc<Self> {
        let address = config.advertise_address;
        let settings = Settings {
            server: config.name.clone(),
            bind_address: config.bind_address,
            join_address: SocketAddr::new(address, config.join_port),
            peer_urls: config.peer_urls(),
            service_cidr: config.service_cidr,
            pod_pools: config.pod_pools.clone(),
            access: config.access.clone(),
            uses_own_encryption_file: config.encryption.file.as_ref().is_none_or(|file| *file == pki.encryption_file()),
            virtual_address: config.virtual_address,
            service_node_port_range: format!("{}-{}", config.node_ports.start(), config.node_ports.end()),
        };
        let (pki, supervisor) = (pki.clone(), supervisor.clone());
        Arc::new(Self { settings, pki, members, supervisor, invitations: Mutex::default(), read_turn: Arc::default() })
    }

    /// Creates a token, and opens the port if it is closed. Returns the URL for `--join` and the token.
    ///
    /// # Errors
    /// The cluster has no quorum, this server has no address for others, there are too many valid tokens, or the port cannot be opened.
    pub(crate) async fn invite(self: &Arc<Self>, ttl: Duration) -> Result<(String, Token)> {
        check_ttl(ttl)?;
        if let Err(error) = self.members.confirm_quorum().await {
            bail!(
                "no server can join, because no quorum responded ({error}). Start the other servers, and run `raftsman member add` \
                 when `raftsman member list` shows a leader. If a majority is lost permanently, stop this server and run \
                 `raftsman member reset`"
            );
        }
        self.check_own_urls()?;
        let ca = CertificateDer::from_pem_slice(self.pki.signer("ca")?.certificate.as_bytes())?;
        let token = Token { secret: rand::random(), ca_hash: hash(&ca) };
        let mut invitations = self.invitations.lock().await;
        invitations.remove_expired();
        ensure!(invitations.valid.len() < TOKENS_MAX, "{TOKENS_MAX} tokens are valid already: wait until one expires");
        if !invitations.is_open {
            let address = SocketAddr::new(self.settings.bind_address, self.settings.join_address.port());
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("cannot open the port for new servers, {address}"))?;
            let admission = Arc::clone(self);
            let stop = self.supervisor.token().clone();
            self.supervisor.spawn(LISTENER, async move {
                stop.run_until_cancelled(admission.accept(listener)).await;
                Ok::<(), Infallible>(())
            });
            invitations.is_open = true;
        }
        let expires = Instant::now() + ttl;
        invitations.valid.push(Invitation {
            secret_hash: hash(&token.secret),
            ca_hash: token.ca_hash,
            expires,
            used_by: None,
            member_id: None,
        });
        Ok((format!("https://{}", self.settings.join_address), token))
    }

    /// Fails if a join would publish a peer URL such as `https://0.0.0.0:2380`. With other voters, a server keeps its URLs.
    fn check_own_urls(&self) -> Result<()> {
        let is_wildcard = |url: &String| url.contains("//0.0.0.0:") || url.contains("//[::]:");
        ensure!(
            !self.members.is_only_voter() || !self.settings.peer_urls.iter().any(is_wildcard),
            "other servers cannot reach this one at {}: start it with --advertise-address, and name that address in \
             --listen-peer-urls or --initial-cluster if you use them",
            self.settings.peer_urls.join(",")
        );
        Ok(())
    }

    /// The chain has the CA's certificate, by whose hash new servers recognize the cluster; both while the CA is replaced.
    fn tls(&self) -> Result<TlsAcceptor> {
        let pair = self.pki.pair(&format!("{}.apiserver", self.settings.server))?;
        let ca = self.pki.ca_certificate()?;
        let chain = pair.certificate + &ca;
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = daemon::certificates::private_key(pair.key.as_bytes())?;
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Accepts connections until the last token has expired.
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let (mut connections, mut running) = (JoinSet::new(), VecDeque::<(IpAddr, AbortHandle)>::new());
        loop {
            let mut invitations = self.invitations.lock().await;
            invitations.remove_expired();
            let Some(expires) = invitations.valid.iter().map(|invitation| invitation.expires).max() else {
                // Closed before the next token may open it.
                drop(listener);
                invitations.is_open = false;
                tracing::info!("closed the port for new servers: no token is valid");
                return;
            };
            drop(invitations);
            let accepted = tokio::time::timeout_at(expires, daemon::descriptors::accept(&listener)).await;
            let (connection, client) = match accepted {
                Ok(Ok((connection, client))) => (connection, client.ip()),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "failed to accept a connection on the port for new servers");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
                Err(_) => continue,
            };
            while connections.try_join_next().is_some() {}
            running.retain(|(_, connection)| !connection.is_finished());
            if running.len() >= CONNECTIONS_MAX
                && let Some((_, connection)) = running.remove(expendable(running.iter().map(|(client, _)| *client)))
            {
                connection.abort();
            }
            let admission = Arc::clone(&self);
            let served = async move {
                let served = tokio::time::timeout(CONNECTION_TIMEOUT, admission.serve(connection)).await;
                if let Ok(Err(error)) = served {
                    tracing::debug!("a connection to the port for new servers ended: {error:#}");
                }
            };
            running.push_back((client, connections.spawn(served)));
        }
    }

    async fn serve(self: Arc<Self>, connection: TcpStream) -> Result<()> {
        // Read again for each connection, because certificates can be replaced while the port is open.
        let (turn, admission) = (Arc::clone(&self.read_turn).lock_owned().await, Arc::clone(&self));
        let read = move || {
            let _turn = turn;
            admission.tls()
        };
        let tls = tokio::task::spawn_blocking(read).await??;
        let connection = tokio::time::timeout(HEADER_TIMEOUT, tls.accept(Yielding::new(connection))).await??;
        let service = hyper::service::service_fn(move |request| {
            let admission = Arc::clone(&self);
            async move { Ok::<_, Infallible>(admission.respond(request).await) }
        });
        let mut server = hyper::server::conn::http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(false).max_buf_size(16 << 10);
        Ok(server.serve_connection(TokioIo::new(connection), service).await?)
    }

    async fn respond(&self, request: hyper::Request<Incoming>) -> hyper::Response<Full<Bytes>> {
        let (status, body) = match self.handle(request).await {
            Ok(response) => (StatusCode::OK, serde_json::to_vec(&response).unwrap_or_default()),
            Err(Rejection(status, reason)) => (status, reason.into_bytes()),
        };
        let mut response = hyper::Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        response
    }

    async fn handle(&self, request: hyper::Request<Incoming>) -> Result<Response, Rejection> {
        if request.method() != Method::POST || request.uri().path() != PATH {
            return Err(Rejection(StatusCode::NOT_FOUND, "not found".to_owned()));
        }
        let invalid = |reason: String| Rejection(StatusCode::BAD_REQUEST, reason);
        let body = api_streams::body::read(request.into_body(), REQUEST_BYTES_MAX).await;
        let body = body.map_err(|error| invalid(error.to_string()))?;
        let request: Request = serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
        self.admit(&request).await
    }

    /// Adds a server to the cluster, if it has a valid token.
    async fn admit(&self, request: &Request) -> Result<Response, Rejection> {
        let secret = unhex::<16>(&request.secret).unwrap_or_default();
        let mut invitations = self.invitations.lock().await;
        invitations.remove_expired();
        let known = invitations.valid.iter_mut().find(|invitation| invitation.secret_hash == hash(&secret));
        let Some(invitation) = known else {
            return Err(Rejection(StatusCode::UNAUTHORIZED, "the token is unknown or has expired".to_owned()));
        };
        let server = (request.name.clone(), request.peer_url.clone());
        if invitation.used_by.as_ref().is_some_and(|used_by| *used_by != server) {
            return Err(Rejection(StatusCode::FORBIDDEN, "another server has used this token".to_owned()));
        }
        let existing = self.members.id_of(&request.name, &request.peer_url);
        if invitation.member_id.is_some() && invitation.member_id != existing {
            return Err(Rejection(StatusCode::FORBIDDEN, "the server that used this token was removed".to_owned()));
        }
        let rejected = |error: anyhow::Error| Rejection(StatusCode::CONFLICT, format!("{error:#}"));
        self.check_ca(invitation).and_then(|()| self.check_security_flags(request)).map_err(rejected)?;
        self.check_encryption(request).map_err(rejected)?;
        // Before the member is added: this request ends if the client disconnects, and the store may add the member all the same.
        let unused = invitation.used_by.replace(server.clone()).is_none();
        match self.add(&server, existing).await {
            Ok(id) => invitation.member_id = Some(id),
            Err(error) => {
                let may_be_added = error.downcast_ref().is_some_and(store_client::Error::outcome_unknown);
                if unused && !may_be_added {
                    invitation.used_by = None;
                }
                return Err(rejected(error));
            }
        }
        tracing::info!(server = request.name, url = request.peer_url, "a new server joins");
        self.response().map_err(rejected)
    }

    fn check_ca(&self, invitation: &Invitation) -> Result<()> {
        let trusted = daemon::certificates::from_pem(self.pki.ca_certificate()?.as_bytes())?;
        ensure!(trusted.iter().any(|ca| hash(ca) == invitation.ca_hash), "the CA of this token was removed");
        Ok(())
    }

    fn check_security_flags(&self, request: &Request) -> Result<()> {
        let mut missing = security_flags(self.settings.access.given());
        missing.retain(|flag| request.security_flags.as_ref().is_some_and(|own| !own.contains(flag)));
        ensure!(
            missing.is_empty(),
            "the new server lacks security settings of the server {:?}: {}. Copy these settings and their files, and run the command \
             again with the same token",
            self.settings.server,
            missing.join(", ")
        );
        Ok(())
    }

    /// Checks that both servers have encryption keys, or neither. Otherwise one would store objects that the other cannot read.
    fn check_encryption(&self, request: &Request) -> Result<()> {
        let (server, uses_own_file) = (&self.settings.server, self.settings.uses_own_encryption_file);
        match request.names_encryption_file {
            Some(false) if !uses_own_file => bail!(
                "the server {server:?} has --encryption-provider-config. Copy this setting and its file, and run the command again \
                 with the same token"
            ),
            Some(true) if uses_own_file && !self.pki.encryption_file().is_file() => bail!(
                "the server {server:?} has no encryption keys. Run the command again without --encryption-provider-config"
            ),
            _ => Ok(()),
        }
    }

    /// Adds a member to the store and returns its id, unless an earlier request has added it as `existing`. A server that has started
    /// has all keys already: a client that sends its name and URL must not get them.
    async fn add(&self, (name, peer_url): &(String, String), existing: Option<u64>) -> Result<u64> {
        Pki::check_name(name)?;
        // The other voters may have been removed since the token was created.
        self.check_own_urls()?;
        // Also for an existing member, whose first attempt may have failed because of an old URL.
        self.members.serve_others(&self.settings.peer_urls).await?;
        if let Some(id) = existing {
            ensure!(!self.members.has_started(name), "the server {name:?} has joined already");
            return Ok(id);
        }
        if self.members.peer_urls().iter().any(|(member, _)| member == name) {
            bail!("the cluster has a server named {name:?} already: choose another --name, or replace that server");
        }
        Ok(self.members.add(name, vec![peer_url.clone()], true).await?)
    }

    fn response(&self) -> Result<Response> {
        let mut files = BTreeMap::new();
        for name in ["ca", "store-ca"] {
            let pair = self.pki.pair(name)?;
            files.insert(format!("{name}.crt"), pair.certificate);
            files.insert(format!("{name}.key"), pair.key);
            if let Some(cross_signed) = self.pki.cross_signed(name) {
                files.insert(format!("{name}-cross.crt"), cross_signed);
            }
        }
        files.insert("service-account.key".to_owned(), self.pki.service_account_key()?);
        let encryption = self.pki.encryption_file();
        if self.settings.uses_own_encryption_file && encryption.is_file() {
            files.insert(ENCRYPTION_FILE.to_owned(), files::read_private(&encryption)?);
        }
        let members = self.members.peer_urls();
        let pairs = members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let pools = || self.settings.pod_pools.iter();
        let ipv4_range = pools().map(|pool| pool.range(0)).find(|range| range.addr().is_ipv4());
        // Only as far as they are set, so that the previous release can read the settings of the new server.
        let crate::config::Settings {
            service_account_issuer,
            api_audiences,
            service_account_extend_token_expiration,
            service_account_max_token_expiration,
            service_account_jwks_uri,
            kubelet_insecure_tls,
            ..
        } = self.settings.access.given().clone();
        Ok(Response {
            files,
            initial_cluster: pairs.collect::<Vec<_>>().join(","),
            service_cidr: self.settings.service_cidr,
            service_node_port_range: self.settings.service_node_port_range.clone(),
            virtual_address: self.settings.virtual_address,
            service_account_issuer,
            api_audiences,
            service_account_extend_token_expiration,
            service_account_max_token_expiration,
            service_account_jwks_uri,
            kubelet_insecure_tls,
            cluster_cidr: pools().map(|pool| pool.network()).collect(),
            node_cidr_mask_size: ipv4_range.map(|range| range.prefix_len()),
        })
    }
}

impl Invitations {
    fn remove_expired(&mut self) {
        let now = Instant::now();
        self.valid.retain(|invitation| invitation.expires > now);
    }
}

/// Fails if a token would be valid for too long.
pub(crate) fn check_ttl(ttl: Duration) -> Result<()> {
    ensure!(ttl <= TTL_MAX, "a token is valid for at most {} h", TTL_MAX.as_secs() / 3600);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::tests::admission;

    #[test]
    fn a_joined_server_does_not_publish_the_address_of_its_first_start() {
        let text = "initial-cluster = 'default=https://192.0.2.1:1'\nlisten-peer-urls = 'https://192.0.2.2:1'";
        let config = toml::from_str::<crate::config::Settings>(text).unwrap().resolve().unwrap();
        assert_eq!(config.peer_urls(), ["https://192.0.2.1:1"]);
        assert_eq!(Config { has_joined: true, ..config }.peer_urls(), ["https://192.0.2.2:1"]);
    }

    #[tokio::test]
    async fn a_token_is_reserved_while_its_server_is_added() {
        let folder = tempfile::tempdir().unwrap();
        let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
        let (_, token) = admission.invite(Duration::from_secs(60)).await.unwrap();
        let request = |name: &str| {
            let peer_url = "https://127.0.0.1:1".to_owned();
            Request {
                secret: hex::encode(token.secret),
                name: name.to_owned(),
                peer_url,
                security_flags: None,
                names_encryption_file: None,
            }
        };
        // The client disconnects while the store adds its member.
        let first = request("b");
        tokio::select! {
            biased;
            _ = admission.admit(&first) => panic!("no member is added at once"),
            () = std::future::ready(()) => {}
        }
        let Err(Rejection(status, _)) = admission.admit(&request("c")).await else { panic!("two servers joined") };
        assert_eq!(status, StatusCode::FORBIDDEN);
        assert!(admission.admit(&first).await.is_ok(), "the same server may try again");
        member.shut_down().await;
    }
}
