//! HTTPS client for the servers that extend this one: webhooks, aggregated APIs and issuers of tokens.
//!
//! A [`Client`] belongs to one configured server and has its own connections and limits, so a server that hangs delays only
//! its own callers. Services are resolved to their endpoints here; no service proxy is needed. Redirects are never followed.

pub(crate) mod credentials;
mod pool;
mod target;
#[cfg(test)]
pub(crate) mod testing;
mod tls;
pub(crate) mod turns;

use crate::http::BoxError;
use crate::registry::Registry;
use ::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, USER_AGENT};
use ::http::{Request, Response, StatusCode};
use api_storage::FairSemaphore;
use api_streams::Io;
use bytes::Bytes;
use credentials::Credentials;
use daemon::Resolver;
use daemon::tls::Bounded;
use daemon::yielding::Yielding;
use futures::FutureExt;
use futures::future::Either;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use pool::{Connection, Pool};
use rustls::pki_types::ServerName;
use serde_json::Value;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use target::{Address, Target};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use pool::Body;
pub(crate) use target::read_service;
pub use tls::Trust;

/// Time limit for connecting, including the lookup of the host name and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent calls of one client that read a whole response. Further ones wait, within their time limit.
pub(crate) const CALLS_MAX: usize = 128;
/// Those of them that have read more than [`LARGE_BYTES`]. Further ones pause reading.
const LARGE_CALLS_MAX: usize = 4;
const LARGE_BYTES: usize = 128 << 10;
/// Concurrent lookups of the host name of one client. Further ones wait.
const LOOKUPS_MAX: usize = 4;
/// A server with a full set of calls that has sent no response for this time hangs; see [`Client::is_overloaded`].
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Failure of a request, with the messages of Go's client.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL, the CA bundle or the client certificate cannot be used.
    #[error("{0}")]
    Config(String),
    /// The Service or its port does not exist, or has no ready endpoint.
    #[error("{0}")]
    Service(String),
    /// The Service or its endpoints cannot be read. This is a failure of this server, not of the called one.
    #[error("failed to read the service from the store: {0}")]
    Store(String),
    #[error("dial tcp {address}: {}", dial_failure(.source))]
    Dial { address: String, source: std::io::Error },
    #[error("tls: {}", tls_failure(.0))]
    Tls(std::io::Error),
    #[error("context deadline exceeded")]
    Timeout,
    /// The call has timed out after a wait for other calls.
    #[error("too many calls wait for this server")]
    Busy,
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] ::http::Error),
    #[error("failed to read the response: {0}")]
    Body(BoxError),
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("the server responded with the status code {}", .0.as_u16())]
    Status(StatusCode),
    #[error("Post \"{url}\": {source}")]
    Post { url: String, source: Box<Error> },
}

impl Error {
    /// True if the connection broke, or the server has responded with 429 or 5xx.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Status(code) => code.is_server_error() || *code == StatusCode::TOO_MANY_REQUESTS,
            Self::Tls(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
            Self::Http(_) => true,
            Self::Body(error) => error.is::<hyper::Error>(),
            _ => false,
        }
    }

    /// True if the server has responded with success, but with more bytes than the caller allows.
    pub(crate) fn is_too_large(&self) -> bool {
        matches!(self.without_url(), Self::TooLarge(_))
    }

    pub(crate) fn is_of_the_store(&self) -> bool {
        matches!(self.without_url(), Self::Store(_))
    }

    fn without_url(&self) -> &Self {
        if let Self::Post { source, .. } = self { source } else { self }
    }
}

/// The cause of a failed connection as Go reports it, which clients such as `cmctl check api` match.
///
/// It is taken from the message, because errors from the tunnel of an agent have no code.
fn dial_failure(error: &std::io::Error) -> String {
    let message = error.to_string();
    match message.split_once(" (os error ") {
        Some((cause, _)) => format!("connect: {}", cause.to_lowercase()),
        None => message,
    }
}

/// The cause of a failed handshake. A wrong `caBundle` gets the message of Go, which the guides of operators quote.
fn tls_failure(error: &std::io::Error) -> String {
    use rustls::CertificateError::{BadSignature, UnknownIssuer};
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)) => {
            "failed to verify certificate: x509: certificate signed by unknown authority".to_owned()
        }
        _ => error.to_string(),
    }
}

/// The error of all calls if a `clientConfig` has a `caBundle` without certificates.
pub(crate) fn ca_bundle_error(config: &Value) -> Option<String> {
    config["caBundle"].as_str().filter(|bundle| !bundle.is_empty())?;
    tls::Settings::of(config).connector().err()
}

/// A client for one server.
pub struct Client {
    target: Target,
    settings: tls::Settings,
    authorization: Option<HeaderValue>,
    connector: OnceLock<Result<TlsConnector, String>>,
    resolver: Resolver,
    pool: Arc<Pool>,
    calls: FairSemaphore,
    large_calls: Semaphore,
    /// The time of the last response to a call.
    responded: Mutex<Option<Instant>>,
}

impl Client {
    /// A client for a `clientConfig`, or for the `spec` of an APIService. With invalid settings each request fails.
    pub fn of(config: &Value) -> Self {
        Self {
            target: Target::of(config),
            settings: tls::Settings::of(config),
            authorization: None,
            connector: OnceLock::new(),
            resolver: Resolver::new(LOOKUPS_MAX),
            pool: Arc::default(),
            calls: FairSemaphore::new(CALLS_MAX),
            large_calls: Semaphore::new(LARGE_CALLS_MAX),
            responded: Mutex::default(),
        }
    }

    /// Sets a client certificate.
    pub fn with_identity(mut self, cert_pem: &[u8], key_pem: &[u8]) -> Self {
        self.settings.identity = Some((cert_pem.to_vec(), key_pem.to_vec()));
        self
    }

    /// Sets the client certificate, and the `Authorization` header of [`Self::call`].
    pub(crate) fn with_credentials(mut self, credentials: &Credentials) -> Self {
        self.settings.identity.clone_from(&credentials.identity);
        self.authorization.clone_from(&credentials.authorization);
        self
    }

    /// Sets the name that the certificate of the server must have, instead of its host.
    pub(crate) fn with_server_name(mut self, name: Option<&str>) -> Self {
        self.settings.server_name = name.map(str::to_owned);
        self
    }

    /// The connector and the server name for a handshake. Fails if the settings are invalid.
    pub(crate) fn tls(&self) -> Result<(TlsConnector, ServerName<'static>), Error> {
        let connector = self.connector.get_or_init(|| self.settings.connector()).clone().map_err(Error::Config)?;
        let name = self.settings.server_name.as_ref().unwrap_or(&self.target.host).clone();
        Ok((connector, ServerName::try_from(name).map_err(|error| Error::Config(error.to_string()))?))
    }

    /// The value of the `Host` header.
    pub fn authority(&self) -> &str {
        &self.target.authority
    }

    /// The configured path.
    pub fn path(&self) -> &str {
        &self.target.path
    }

    /// True if further calls must wait although the server responds.
    pub(crate) fn is_overloaded(&self, now: Instant) -> bool {
        let responded = *self.responded.lock();
        self.calls.is_busy() && responded.is_some_and(|at| now < at + SILENCE_MAX)
    }

    /// Posts a review as JSON to the configured path, and returns the body of a successful response. Waiting calls take turns
    /// by their `owner`, if they have one.
    pub async fn post(
        &self,
        registry: &Registry,
        owner: Option<&str>,
        body: Bytes,
        timeout: Duration,
        response_bytes_max: usize,
    ) -> Result<Bytes, Error> {
        let path = format!("{}?timeout={}s", self.path(), timeout.as_secs());
        let request = Request::post(&path).body(body)?;
        let response = self.call_for(Some(registry), owner, request, timeout, response_bytes_max).await;
        response
            .map_err(|error| Error::Post { url: format!("https://{}{path}", self.authority()), source: error.into() })
    }

    /// Sends a request for JSON that may be repeated, and returns the body of a successful response. Only Services need the registry.
    pub async fn call(
        &self,
        registry: Option<&Registry>,
        request: Request<Bytes>,
        timeout: Duration,
        response_bytes_max: usize,
    ) -> Result<Bytes, Error> {
        self.call_for(registry, None, request, timeout, response_bytes_max).await
    }

    async fn call_for(
        &self,
        registry: Option<&Registry>,
        owner: Option<&str>,
        mut request: Request<Bytes>,
        timeout: Duration,
        response_bytes_max: usize,
    ) -> Result<Bytes, Error> {
        for (name, value) in
            [(ACCEPT, "application/json, */*"), (CONTENT_TYPE, "application/json"), (USER_AGENT, "kube-apiserver")]
        {
            request.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        request.headers_mut().extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        // Outside of the timeout, so that a slow store does not appear as a failure of the called server.
        self.target.refresh(registry).boxed().await?;
        let call = async {
            let _permit = match owner {
                Some(owner) => Either::Left(self.calls.acquire_for(owner).await),
                None => Either::Right(self.calls.acquire().await),
            };
            let response = self.exchange(registry, self.authority(), request, true).await?;
            *self.responded.lock() = Some(Instant::now());
            if !response.status().is_success() {
                return Err(Error::Status(response.status()));
            }
            let (mut body, mut bytes) = (response.into_body(), Vec::new());
            let mut large_permit = None;
            while let Some(frame) = body.frame().await {
                bytes.extend_from_slice(&frame.map_err(Error::Body)?.into_data().unwrap_or_default());
                if bytes.len() > response_bytes_max {
                    return Err(Error::TooLarge(response_bytes_max));
                }
                if bytes.len() > LARGE_BYTES && large_permit.is_none() {
                    large_permit = self.large_calls.acquire().await.ok();
                }
            }
            Ok(bytes.into())
        };
        let call: futures::future::BoxFuture<'_, Result<Bytes, Error>> = Box::pin(call);
        tokio::time::timeout(timeout, call).await.map_err(|_| {
            // If the server has vanished, each of its idle connections would make another call time out.
            self.pool.close_idle_for(timeout);
            Error::Timeout
        })?
    }

    /// Sends a request whose URI is a path with a query. The caller limits the time and the number of such requests.
    /// New connections through a tunnel take turns by their `owner`.
    pub async fn send(
        &self,
        registry: &Registry,
        owner: &str,
        request: Request<Bytes>,
    ) -> Result<Response<Body>, Error> {
        let may_repeat = request.method().is_safe();
        self.target.refresh(Some(registry)).await?;
        self.exchange(Some(registry), owner, request, may_repeat).await
    }

    /// Opens a connection that is not shared, for upgrades.
    pub async fn connect(&self, registry: &Registry, owner: &str) -> Result<Bounded<TlsStream<Yielding<Io>>>, Error> {
        self.target.refresh(Some(registry)).await?;
        self.dial(Some(registry), owner, &self.target.choose(Some(registry)).await?).await
    }

    async fn exchange(
        &self,
        registry: Option<&Registry>,
        owner: &str,
        mut request: Request<Bytes>,
        may_repeat: bool,
    ) -> Result<Response<Body>, Error> {
        request.headers_mut().insert(HOST, HeaderValue::from_str(self.authority()).map_err(::http::Error::from)?);
        let address = self.target.choose(registry).await?;
        if let Some(idle) = self.pool.take(&address) {
            match idle.send(request.clone(), &self.pool).await {
                // The server can close an idle connection at any moment.
                Err(_) if may_repeat => {}
                outcome => return Ok(outcome?),
            }
        }
        let stream = self.dial(registry, owner, &address).await?;
        Ok(Connection::new(address, stream).await?.send(request, &self.pool).await?)
    }

    async fn dial(
        &self,
        registry: Option<&Registry>,
        owner: &str,
        (host, port, node): &Address,
    ) -> Result<Bounded<TlsStream<Yielding<Io>>>, Error> {
        let (connector, name) = self.tls()?;
        let failed = |source| Error::Dial { address: format!("{host}:{port}"), source };
        let connect = async {
            let addresses = self.resolver.resolve(host, *port).await.map_err(failed)?;
            if let (Some(registry), Some(node), [address]) = (registry, node, &addresses[..])
                && let Some(tunneled) = registry.tunnels.dial(owner, node, address.to_string()).await
            {
                return api_streams::tls::connect(&connector, name, tunneled.map_err(failed)?)
                    .await
                    .map_err(Error::Tls);
            }
            let tcp = daemon::resolver::connect(&addresses).await.map_err(failed)?;
            api_streams::configure(&tcp).map_err(failed)?;
            api_streams::tls::connect(&connector, name, Box::new(tcp) as Io).await.map_err(Error::Tls)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| failed(std::io::ErrorKind::TimedOut.into()))?
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Client({})", self.authority())
    }
}

#[cfg(test)]
mod tests;
