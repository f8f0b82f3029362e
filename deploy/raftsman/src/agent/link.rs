//! API clients whose server, CA and certificates can be replaced while they are in use.

use super::request::Identity;
use futures::stream;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Uri};
use http_body_util::{BodyExt, StreamBody};
use kube::client::Body;
use kube::config::AuthInfo;
use kube::{Client, Config};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::BoxError;

/// A name in the certificate of every API server, at whichever address it is reached.
pub(super) const SERVER_NAME: &str = "kubernetes.default.svc";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection ends after this time without an acknowledgement. The agent's health probes miss dead connections if the server's
/// address or name already leads to another machine.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for tunnels. It is longer because it also expires while a user reads no output, for example in a pager.
const TUNNEL_WRITE_TIMEOUT: Duration = Duration::from_secs(295);
/// Longest wait for the headers of a response. API servers end a request after 60 s. Behind a load balancer, a frozen server still
/// acknowledges data, and the probes can reach another one.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(70);
/// Longest wait for the next part of a response. The agent's watches last at most 290 s.
const BODY_TIMEOUT: Duration = Duration::from_secs(300);
const ABANDONED: &str = "the API server does not respond; connecting again";

/// The agent's connections to the API servers. Clones share them.
#[derive(Clone)]
pub(super) struct Link(Arc<Mutex<State>>);

struct State {
    /// The server that the agent was started with, the CA, and the credentials of identities without a certificate.
    given: Config,
    certificates: HashMap<Identity, AuthInfo>,
    server: Uri,
    /// Cancelled when the agent leaves this server.
    abandoned: CancellationToken,
    /// Each has a pool of connections.
    clients: HashMap<(Uri, Identity), Client>,
}

impl Link {
    pub(super) fn new(mut given: Config) -> Self {
        given.connect_timeout = Some(CONNECT_TIMEOUT);
        given.write_timeout = Some(WRITE_TIMEOUT);
        given.default_retry = false;
        given.headers.push((USER_AGENT, HeaderValue::from_static("kubelet")));
        let (server, abandoned) = (given.cluster_url.clone(), CancellationToken::new());
        Self(Arc::new(Mutex::new(State {
            given,
            certificates: HashMap::new(),
            server,
            abandoned,
            clients: HashMap::new(),
        })))
    }

    /// A client of whichever server is in use. Its requests and watches fail as soon as the agent leaves their server, since a
    /// machine that has lost power closes no connection.
    pub(super) fn client(&self, identity: Identity) -> Client {
        let link = self.clone();
        let send = move |request: Request<Body>| {
            let mut state = link.0.lock();
            let server = state.server.clone();
            let (client, abandoned) = (state.client(server, identity), state.abandoned.clone());
            async move {
                let response = wait_for(client?.send(request), HEADERS_TIMEOUT, &abandoned).await??;
                let next = |(mut body, abandoned): (Body, CancellationToken)| async move {
                    let frame = wait_for(body.frame(), BODY_TIMEOUT, &abandoned).await?.transpose()?;
                    Ok::<_, BoxError>(frame.map(|frame| (frame, (body, abandoned))))
                };
                Ok::<_, BoxError>(response.map(|body| StreamBody::new(stream::try_unfold((body, abandoned), next))))
            }
        };
        let service = tower::ServiceBuilder::new().layer(crate::server::clients::retries()).service_fn(send);
        Client::new(service, "default")
    }

    /// A client of one server, with the present certificate. It repeats no request.
    pub(super) fn client_of(&self, server: &Uri, identity: Identity) -> kube::Result<Client> {
        self.0.lock().client(server.clone(), identity)
    }

    /// A client for opening one tunnel.
    pub(super) fn tunnel_client(&self, server: &Uri) -> kube::Result<Client> {
        let mut config = self.0.lock().config(server.clone(), Identity::Machine);
        config.write_timeout = Some(TUNNEL_WRITE_TIMEOUT);
        crate::https::client(config)
    }

    pub(super) fn server(&self) -> Uri {
        self.0.lock().server.clone()
    }

    /// Ends all running requests, and sends further ones to this server.
    pub(super) fn switch_to(&self, server: Uri) {
        let mut state = self.0.lock();
        state.server = server;
        state.clients.clear();
        std::mem::take(&mut state.abandoned).cancel();
    }

    /// The certificates of the cluster CA, DER.
    pub(super) fn authorities(&self) -> Vec<Vec<u8>> {
        self.0.lock().given.root_cert.clone().unwrap_or_default()
    }

    pub(super) fn trust(&self, authorities: Vec<Vec<u8>>) {
        let mut state = self.0.lock();
        state.given.root_cert = Some(authorities);
        state.clients.clear();
    }

    pub(super) fn use_certificate(&self, identity: Identity, certificate: AuthInfo) {
        let mut state = self.0.lock();
        state.certificates.insert(identity, certificate);
        state.clients.clear();
    }

    #[cfg(test)]
    pub(super) fn has_certificate(&self, identity: Identity) -> bool {
        self.0.lock().certificates.contains_key(&identity)
    }
}

impl State {
    fn client(&mut self, server: Uri, identity: Identity) -> kube::Result<Client> {
        let key = (server.clone(), identity);
        if let Some(client) = self.clients.get(&key) {
            return Ok(client.clone());
        }
        let client = crate::https::client(self.config(server, identity))?;
        self.clients.insert(key, client.clone());
        Ok(client)
    }

    fn config(&self, server: Uri, identity: Identity) -> Config {
        let mut config = self.given.clone();
        if server != config.cluster_url {
            (config.cluster_url, config.tls_server_name) = (server, Some(SERVER_NAME.to_owned()));
        }
        if let Some(certificate) = self.certificates.get(&identity) {
            config.auth_info = certificate.clone();
        }
        config
    }
}

/// Waits for a part of a response. Fails after `limit`, or when the agent leaves the server.
async fn wait_for<F: Future>(part: F, limit: Duration, abandoned: &CancellationToken) -> Result<F::Output, BoxError> {
    abandoned.run_until_cancelled(timeout(limit, part)).await.and_then(Result::ok).ok_or_else(|| ABANDONED.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::sockopt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tower::ServiceExt;

    #[tokio::test]
    async fn the_kernel_ends_connections_to_a_vanished_server() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link::new(Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap()));
        let connector = crate::https::tcp_connector(&link.0.lock().given);
        let socket = connector.oneshot(link.server()).await.unwrap().into_inner();
        assert!(sockopt::socket_keepalive(&socket).unwrap());
        assert!(sockopt::tcp_keepidle(&socket).unwrap() < Duration::from_secs(20));
        assert_eq!(sockopt::tcp_user_timeout(&socket).unwrap(), 20_000);
    }

    #[tokio::test]
    async fn requests_to_a_frozen_server_fail() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        config.accept_invalid_certs = true;
        let client = Link::new(config).client(Identity::Node);
        let send = || client.send(Request::get("/").body(Body::empty()).unwrap());
        let freeze_after = async |output: &str| {
            let (mut connection, _) = listener.accept().await.unwrap();
            connection.read_u8().await.unwrap();
            connection.write_all(output.as_bytes()).await.unwrap();
            connection
        };
        let (response, _first) = tokio::join!(send(), freeze_after("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n"));
        let mut headers = Box::pin(send());
        let _second = tokio::select! {
            connection = freeze_after("") => connection,
            _ = &mut headers => panic!("the request ended before it arrived"),
        };
        tokio::time::pause();
        let body = response.unwrap().into_body().collect_bytes();
        assert!(tokio::time::timeout(Duration::from_secs(120), headers).await.unwrap().is_err());
        assert!(tokio::time::timeout(Duration::from_secs(600), body).await.unwrap().is_err());
    }
}
