//! Passes a request to an endpoint, and its response back. Bodies are streamed.

use crate::Informers;
use crate::body::SharedBody;
use crate::connection::{self, Claim, Connector, claiming};
use crate::endpoints::Endpoints;
use crate::headers::{self, Peer};
use crate::response::deliver;
use crate::routes::{Routes, Target};
use api_client::Key;
use bytes::Bytes;
use daemon::Supervisor;
use http::header::UPGRADE;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use node_sockets::{Quota, Slot, spawn};
use parking_lot::RwLock;
use std::error::Error;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

/// Limits for requests in progress, including WebSockets. Further ones get 503.
const REQUESTS_MAX: usize = 8192;
const REQUESTS_PER_CLIENT_MAX: usize = 1024;
/// Fewer than the connections of a port, so that a Service that hangs leaves some of these to the others, too.
const REQUESTS_PER_SERVICE_MAX: usize = 3072;
/// The last slots of a Service and of the server. Busy clients do not get them, so that a few cannot lock out all others.
const RESERVED_REQUESTS: usize = 512;
/// Number of requests in progress at which a client counts as busy.
const BUSY_CLIENT_REQUESTS: usize = 16;
/// Time in which the machine of an endpoint must acknowledge a connection.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// Time in which it must acknowledge a repeatable request. Linux also ends a quiet connection after this time without a response to
/// a keepalive probe, however few probes it has sent.
const ACKNOWLEDGE_MAX: Duration = Duration::from_secs(4);
/// Probes within [`ACKNOWLEDGE_MAX`]. With only one, a single lost packet would end a long poll.
const PROBES: u32 = 3;
/// Time until the headers of the response, counted from the last progress of the upload.
const RESPONSE_MAX: Duration = Duration::from_secs(300);
/// Lifetime of unused connections to endpoints. Common servers close them after 5 s, and a request at that moment would fail.
const IDLE_MAX: Duration = Duration::from_secs(4);
const IDLE_PER_ENDPOINT_MAX: usize = 64;
/// Size of the buffers of a connection, which also limits the headers.
pub(crate) const BUFFER_BYTES_MAX: usize = 64 * 1024;

type Reply = Response<BoxBody<Bytes, hyper::Error>>;
/// The slots that a request holds until its response is sent.
pub(crate) type Slots = (Slot, Slot<Key>);

pub(crate) struct Forwarder {
    pub(crate) routes: RwLock<Routes>,
    pub(crate) endpoints: Endpoints,
    /// For repeatable requests: it also gives up an open connection after [`ACKNOWLEDGE_MAX`].
    impatient: Client<Connector, SharedBody>,
    patient: Client<Connector, SharedBody>,
    clients: Quota,
    services: Quota<Key>,
    supervisor: Supervisor,
}

impl Forwarder {
    pub(crate) fn new(informers: Informers, supervisor: &Supervisor) -> Self {
        Self {
            routes: RwLock::default(),
            endpoints: Endpoints::new(informers),
            impatient: client(Some(ACKNOWLEDGE_MAX)),
            patient: client(None),
            clients: Quota::per_network(REQUESTS_MAX, REQUESTS_PER_CLIENT_MAX),
            services: Quota::new(REQUESTS_MAX, REQUESTS_PER_SERVICE_MAX),
            supervisor: supervisor.clone(),
        }
    }

    pub(crate) async fn respond(&self, request: Request<SharedBody>, peer: Peer) -> Reply {
        // Boxed, because the task of an HTTP/2 stream keeps the size of this future until the client reads the response. Errors hold no
        // slots, so a client can have such a task for each stream of each connection.
        Box::pin(self.forward(request, peer)).await.unwrap_or_else(|status| {
            let mut reply = Response::new(Full::from(format!("{status}\n")).map_err(|never| match never {}).boxed());
            *reply.status_mut() = status;
            reply
        })
    }

    pub(crate) fn admit(&self, client: IpAddr, service: &Key) -> Option<Slots> {
        let is_busy = self.clients.held(client) >= BUSY_CLIENT_REQUESTS;
        if is_busy && self.services.available(service.clone()) <= RESERVED_REQUESTS {
            return None;
        }
        Some((self.clients.take(client)?, self.services.take(service.clone())?))
    }

    async fn forward(&self, mut request: Request<SharedBody>, peer: Peer) -> Result<Reply, StatusCode> {
        let client = hyper::upgrade::on(&mut request);
        let (mut request, body) = request.into_parts();
        let release = body.release_on_drop();
        let is_chunked = !body.is_end_stream() && body.size_hint().exact().is_none();
        let host = headers::prepare(&mut request, peer, is_chunked).ok_or(StatusCode::BAD_REQUEST)?;
        let target = self.routes.read().find(host.host(), request.uri.path()).cloned().ok_or(StatusCode::NOT_FOUND)?;
        let slots = self.admit(peer.address, &target.service).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let (mut response, claim) = tokio::select! {
            biased;
            sent = self.send(&request, &body, &target) => sent?,
            () = body.until_idle_for(RESPONSE_MAX) => return Err(StatusCode::GATEWAY_TIMEOUT),
        };
        // The version of the endpoint must not end the client's connection.
        *response.version_mut() = http::Version::HTTP_11;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            request.headers.get(UPGRADE).ok_or(StatusCode::BAD_GATEWAY)?;
            spawn(
                &self.supervisor,
                "Ingress WebSocket",
                tunnel(client, hyper::upgrade::on(&mut response), slots, claim),
            );
            return Ok(response.map(BodyExt::boxed));
        }
        headers::remove_hop_by_hop(response.headers_mut());
        Ok(deliver(response, slots, release, claim).map(BodyExt::boxed))
    }

    /// Tries the next endpoint if the request was not sent, or if it is harmless to repeat.
    async fn send(
        &self,
        request: &Parts,
        body: &SharedBody,
        target: &Target,
    ) -> Result<(Response<Incoming>, Claim), StatusCode> {
        let is_repeatable = request.method.is_safe() && body.is_end_stream() && !request.headers.contains_key(UPGRADE);
        let client = if is_repeatable { &self.impatient } else { &self.patient };
        // The connection of a WebSocket is never reused, so it must not count for the limit of its namespace.
        let namespace = (!request.headers.contains_key(UPGRADE)).then_some(target.service.namespace.as_str());
        let query = request.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut status = StatusCode::SERVICE_UNAVAILABLE;
        for endpoint in self.endpoints.select(target) {
            let mut attempt = Request::from_parts(request.clone(), body.clone());
            let uri = format!("{}{}{query}", connection::origin(endpoint, namespace), request.uri.path());
            *attempt.uri_mut() = uri.parse().map_err(|_| StatusCode::URI_TOO_LONG)?;
            let connection = capture_connection(&mut attempt);
            let is_connected = || connection.connection_metadata().is_some();
            let response = claiming(&connection, client.request(attempt));
            let error = match self.endpoints.observe(endpoint, is_connected, response).await {
                (Ok(response), claim) => return Ok((response, claim)),
                (Err(error), _) => error,
            };
            tracing::debug!(service = %target.service, %endpoint, ?error, "failed to forward a request of an Ingress");
            status = StatusCode::BAD_GATEWAY;
            if !is_repeatable && !error.is_connect() {
                break;
            }
            if is_unreachable(&error) {
                self.endpoints.record_failure(endpoint);
            }
        }
        Err(status)
    }
}

/// True if connecting failed, the connection timed out, or there is no route. A closed connection does not count: some servers
/// close it for certain requests, which any client can send.
fn is_unreachable(error: &hyper_util::client::legacy::Error) -> bool {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let mut kinds = causes.filter_map(|cause| cause.downcast_ref::<std::io::Error>()).map(std::io::Error::kind);
    error.is_connect()
        || kinds.any(|kind| {
            matches!(kind, ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
        })
}

fn client(unacknowledged_max: Option<Duration>) -> Client<Connector, SharedBody> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_MAX));
    connector.set_tcp_user_timeout(unacknowledged_max);
    // Detects the loss of a machine that has already acknowledged the request.
    let between_probes = unacknowledged_max.map_or(CONNECT_MAX, |max| max / (PROBES + 1));
    connector.set_keepalive(Some(between_probes));
    connector.set_keepalive_interval(Some(between_probes));
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_MAX)
        .pool_max_idle_per_host(IDLE_PER_ENDPOINT_MAX)
        .http1_max_buf_size(BUFFER_BYTES_MAX)
        .build(connection::connector(connector))
}

async fn tunnel(client: OnUpgrade, endpoint: OnUpgrade, _slots: Slots, _claim: Claim) {
    if let Ok((client, endpoint)) = tokio::try_join!(client, endpoint) {
        // Both sides notice an error by the end of their connection.
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(endpoint)).await;
    }
}
