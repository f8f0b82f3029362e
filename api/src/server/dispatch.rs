//! Passes each request through the filters to its handler, in the order of kube-apiserver.

mod documents;

use crate::audit::{Arrival, Audit};
use crate::auth::UserInfo;
use crate::auth::authz::Authorizer;
use crate::auth::tokens::{Notice, Tokens};
use crate::cpu_use::{self, CpuUse};
use crate::filters::authenticate::Authenticator;
use crate::filters::blocked::{self, Blocked};
use crate::filters::capacity::{Capacity, Claim, Rejected};
use crate::filters::request_info::{BadPath, RequestInfo};
use crate::filters::{
    accept_limit, audit_id, authorize, body_limit, compress, contain, deadline, impersonate, warnings,
};
use crate::handlers::{self, Handlers};
use crate::health::Health;
use crate::http::connection::{Service, UNREAD_BYTES_MAX};
use crate::http::usage::{self, HeldBytes};
use crate::http::{Body, Peer, RequestBody, RequestContext, respond};
use crate::metrics::{self, Labels};
use crate::outbound::turns::Turns;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::registry::{Registry, write_threads};
use crate::server::checks::Shutdown;
use ::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderValue, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS,
};
use ::http::{Method, Request, Response, StatusCode, Uri, Version};
use api_machinery::gotext::quote;
use api_machinery::status::Status;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

/// Approximate memory of a request that waits for authentication, for seats or for another machine, without its parts of variable size.
const REQUEST_BYTES: usize = 8 * 1024;
/// Longest URL and headers with which a request may skip its turn; see [`Caller::skips_turn`].
const SHORT_HEAD_BYTES_MAX: usize = 4096;
/// Time of each poll of the filters that is not charged. It is enough for an ordinary request, but not for the signature of a token.
pub(super) const FILTERS_FREE_PER_POLL: Duration = Duration::from_micros(40);

/// The state that all requests share: filters, handlers, discovery and health.
pub struct App {
    /// The time that requests take before and after their handlers, by [`Caller::client`]. It includes those that fail authentication.
    pub(crate) filter_cpu: Arc<CpuUse>,
    pub(crate) authenticator: Authenticator,
    /// `None` without an audit policy.
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) capacity: Capacity,
    pub(crate) blocked: Arc<Blocked>,
    /// The address of this server in discovery documents.
    pub(crate) advertise: Option<SocketAddr>,
    /// Limits requests for OpenAPI documents to one thread.
    pub(crate) openapi_turn: Arc<tokio::sync::Mutex<()>>,
    /// Lets only one request per user wait for `openapi_turn`. Seats limit these queues.
    pub(crate) openapi_user_turns: Turns<1, { usize::MAX }>,
    pub(crate) compressor: Arc<compress::Compressor>,
    pub(crate) handlers: Handlers,
    pub(crate) registry: Arc<Registry>,
    pub(crate) tokens: Arc<Tokens>,
    /// The URL in the OpenID configuration at which third parties find the keys of service-account tokens.
    pub(crate) jwks_uri: String,
    pub(crate) health: Health,
    pub(crate) shutdown: Shutdown,
    /// Cancelled to end watches and other streams.
    pub(crate) streams: CancellationToken,
    /// Cancelled to stop accepting. Open connections then end after their running requests.
    pub(crate) stop: CancellationToken,
    /// The tasks of writes, which continue when their client disconnects.
    pub(crate) writes: TaskTracker,
}

/// The future of each filter stores the request again, and these futures are copied when they are nested.
type BoxedRequest = Box<Request<RequestBody>>;

/// The client of a request.
enum Caller {
    /// A connection, whose requests have to be authenticated.
    Peer(Arc<Peer>),
    /// A client in this process.
    Local(Arc<UserInfo>),
}

impl Service for App {
    fn serve(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<Body>> + Send {
        // Counted before the task of the request starts, so that the connection sends responses together.
        let running = peer.usage.begin();
        let request = Box::new(request);
        async move {
            let closing = self.shutdown.has_begun() && request.version() <= Version::HTTP_11;
            let mut response = self.respond(Caller::Peer(peer), request).await;
            if closing && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response.map(|body| body.delivered(running))
        }
    }
}

impl Caller {
    /// The address of the client. Clients in this process have the one that they would have on the loopback interface.
    fn address(&self) -> IpAddr {
        match self {
            Self::Peer(peer) => peer.address.ip(),
            Self::Local(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// The user of the connection's first authenticated request. Before that, a user that stands for the client's network.
    fn client(&self) -> Option<Arc<UserInfo>> {
        let Self::Peer(peer) = self else { return None };
        Some(peer.usage.shared_user().unwrap_or_else(|| {
            let name = format!("network:{}", daemon::addresses::network(peer.address.ip()));
            Arc::new(UserInfo { name, ..UserInfo::default() })
        }))
    }

    /// True once per connection, for a short request. So a new client can authenticate although it shares the address of an attacker.
    fn skips_turn(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let Self::Peer(peer) = self else { return false };
        let url_bytes = uri.path_and_query().map_or(0, |url| url.as_str().len());
        url_bytes + usage::text_bytes(headers) <= SHORT_HEAD_BYTES_MAX && !peer.has_skipped_turn.swap(true, Relaxed)
    }

    /// Counts a request with its method, URL and decoded query as memory of the connection, until the returned value is dropped.
    fn hold(&self, method: &Method, uri: &Uri, query_bytes: usize) -> Option<HeldBytes> {
        let authority_bytes = uri.authority().map_or(0, |authority| authority.as_str().len());
        let url_bytes = authority_bytes + uri.path_and_query().map_or(0, |url| url.as_str().len());
        self.hold_bytes(REQUEST_BYTES + method.as_str().len() + url_bytes + query_bytes)
    }

    fn hold_bytes(&self, bytes: usize) -> Option<HeldBytes> {
        let Self::Peer(peer) = self else { return None };
        Some(peer.usage.hold_until_dropped(bytes))
    }

    /// True if the client has so many unread responses that further requests get 429, or if its connection is closed.
    fn reads_too_little(&self) -> bool {
        matches!(self, Self::Peer(peer) if peer.usage.held_bytes() >= UNREAD_BYTES_MAX || peer.usage.is_closed())
    }
}

impl App {
    pub(crate) async fn serve_local(
        self: Arc<Self>,
        user: Arc<UserInfo>,
        request: Request<RequestBody>,
    ) -> Response<Body> {
        self.respond(Caller::Local(user), Box::new(request)).await
    }

    async fn respond(self: Arc<Self>, caller: Caller, request: BoxedRequest) -> Response<Body> {
        let id = audit_id::of(request.headers());
        let (is_get, is_head) = (request.method() == Method::GET, request.method() == Method::HEAD);
        let outcome = {
            // Pinned, so that the spans do not copy the future.
            let filtered = pin!(self.filtered(&caller, &id, request));
            let measured = pin!(self.filter_cpu.measure_for(caller.client().as_ref(), filtered));
            measured.instrument(tracing::debug_span!("filters")).instrument(tracing::debug_span!("http")).await
        };
        let mut response = outcome.unwrap_or_else(|status| respond::status(&status));
        if is_get && caller.reads_too_little() {
            response = Rejected::IN_FLIGHT.response();
        }
        let headers = response.headers_mut();
        audit_id::write(id, headers);
        if !headers.contains_key(CACHE_CONTROL) {
            headers.insert(CACHE_CONTROL, respond::NO_CACHE);
        }
        if is_head { without_body(response) } else { response }
    }

    /// Runs the filters in kube-apiserver's order, then the handler.
    async fn filtered(
        self: &Arc<Self>,
        caller: &Caller,
        id: &HeaderValue,
        mut request: BoxedRequest,
    ) -> Result<Response<Body>, Status> {
        let started = Instant::now();
        if caller.reads_too_little() {
            return Ok(Rejected::IN_FLIGHT.response());
        }
        // CONNECT over HTTP/2 has no path, and must not wait: hyper keeps its frames until the response, and no limit counts them.
        if request.method() == Method::CONNECT && request.version() == Version::HTTP_2 {
            return Err(Status::method_not_allowed());
        }
        if is_ambiguous(request.headers()) {
            return Err(Status::bad_request("Content-Length and Transfer-Encoding in one request"));
        }
        accept_limit::check(request.headers())?;
        // Removed, so that handlers cannot parse the URL differently from authorization.
        let mut uri = std::mem::take(request.uri_mut());
        if cpu_use::needs_turn() && !caller.skips_turn(&uri, request.headers()) {
            uri = without_input_buffer(uri);
            let _held = caller.hold(request.method(), &uri, 0);
            cpu_use::wait_if_over_budget().await;
        }
        let info = match RequestInfo::new(request.method(), &uri) {
            Ok(info) => info,
            Err(error @ BadPath::SpecialVerbAlone) => return Ok(unreadable(uri.path(), &error)),
            Err(error) => return Err(Status::bad_request(error.to_string())),
        };
        let _held = caller.hold(request.method(), &uri, info.query().memory_bytes());
        let user = match caller {
            Caller::Local(user) => Ok((Arc::clone(user), None)),
            Caller::Peer(peer) => self.authenticator.authenticate(peer, &info, request.headers_mut()).await,
        };
        if info.has_long_selectors() {
            if let Ok((user, _)) = &user {
                uri = without_input_buffer(uri);
                Box::pin(self.registry.wait_for_turn(user)).await;
            } else {
                info.ignore_selected_name();
            }
        }
        let audit = self.audit.as_ref().and_then(|audit| {
            let arrival = Arrival { id, uri: &uri, info: &info, headers: request.headers(), address: caller.address() };
            audit.begin(&arrival, user.as_ref().ok().map(|(user, _)| user))
        });
        // Dropped before the request waits again: the URL keeps an input buffer alive, which `hold` does not count.
        drop(uri);
        let count = |status: &Status| metrics::request(&info, Labels::default(), status.http_code(), None);
        let (user, notice) = match user.inspect_err(count) {
            Ok(authenticated) => authenticated,
            Err(status) => {
                if let Some(audit) = audit {
                    audit.unauthenticated(&status).await;
                }
                return Err(status);
            }
        };
        if let (Some(audit), Some(notice)) = (&audit, &notice) {
            notice.annotate(audit, &user);
        }
        if let Some(audit) = &audit
            && let Err(response) = audit.received().await
        {
            return Ok(response);
        }
        let (verb, is_long_running) = (info.verb(), info.is_long_running());
        // Anonymous clients can enlarge a health response with `?exclude=`, and no CPU limit covers its compression.
        let gzip = compress::wanted(request.headers()) && !authorize::is_health_or_version(info.path());
        let acting = match self.blocked.check_impersonator(&info, &user, request.headers()) {
            Ok(()) => impersonate::apply(&self.authorizer, Arc::clone(&user), &info, request.headers_mut()).await,
            Err(status) => Err(status),
        };
        let response = match acting.inspect_err(count) {
            Ok((acting, mode)) => {
                if let Some(audit) = audit.as_ref().filter(|_| !Arc::ptr_eq(&acting, &user)) {
                    audit.impersonated(&acting, mode);
                }
                let mut cx = RequestContext::new(info, acting).audited(audit.clone());
                if let Some(warning) = notice.as_ref().and_then(Notice::warning) {
                    cx.warn(warning);
                }
                cx.address = Some(caller.address());
                if let Caller::Peer(peer) = caller {
                    cx.connection = Some(Arc::clone(&peer.usage));
                }
                // With the same id, the audit events of both servers can be matched. Only the extension logs the bodies.
                if self.handlers.extension(&cx).is_some() {
                    request.headers_mut().insert(audit_id::AUDIT_ID, id.clone());
                }
                self.unblocked(Arc::new(cx), &user, started, request).await
            }
            Err(status) => unsniffed(respond::status(&status)),
        };
        let response = match audit {
            Some(audit) => {
                let bytes = response.body().whole().map_or(0, |body| body.len());
                let _response = caller.hold_bytes(bytes);
                if verb.is_read() {
                    self.wait_to_audit(&user, bytes).await;
                }
                audit.respond(is_long_running, response).await
            }
            None => response,
        };
        Ok(compress::apply(gzip, verb, response, &self.compressor, &user))
    }

    /// Waits for a turn if the objects of an event are long. A response may be parsed for it, even if the handler has only copied it.
    async fn wait_to_audit(&self, user: &UserInfo, bytes: usize) {
        if bytes > BRIEF_OBJECT_BYTES_MAX {
            // Boxed, because it would enlarge the futures of all requests.
            Box::pin(self.registry.wait_for_turn(user)).await;
        }
    }

    /// Runs a request, unless an administrator has blocked its `sender` or the user that the sender impersonates.
    async fn unblocked(
        self: &Arc<Self>,
        cx: Arc<RequestContext>,
        sender: &Arc<UserInfo>,
        started: Instant,
        request: BoxedRequest,
    ) -> Response<Body> {
        let (info, both) = (&cx.info, [&**sender, &*cx.user]);
        let users = if Arc::ptr_eq(sender, &cx.user) { &both[..1] } else { &both[..] };
        // Before the check, so that the permit notices a rule that is added in between.
        let mut permit = self.blocked.permit(info, users, request.headers());
        if let Err(status) = users.iter().try_for_each(|user| self.blocked.check(info, user, request.headers())) {
            metrics::request(info, Labels::default(), status.http_code(), None);
            return handlers::reject(info.query(), request.headers(), &status);
        }
        if let Err(status) = users.iter().try_for_each(|user| self.blocked.check_create(info, user, request.headers()))
        {
            cx.blocked_create.get_or_init(|| Box::new(status));
        }
        if let (Some(permit), Some(connection)) = (&permit, &cx.connection) {
            connection.permits.add(permit);
        }
        let labels = self.labels(&cx);
        let pending = metrics::Pending::new(&cx, labels, started);
        let response =
            blocked::unless_revoked(&mut permit, info, pin!(self.limited(Arc::clone(&cx), labels, request))).await;
        pending.finish(response.status().as_u16());
        response.map(|body| body.permitted(permit))
    }

    /// Runs the handler with a deadline and within the capacity of the server.
    async fn limited(
        self: &Arc<Self>,
        cx: Arc<RequestContext>,
        labels: Labels<'_>,
        request: BoxedRequest,
    ) -> Response<Body> {
        let limit = match deadline::of(&cx.info) {
            Ok(limit) => limit,
            Err(status) => return respond::status(&status),
        };
        let claim = self.capacity.claim(&cx, labels);
        let outcome = match limit {
            Some(limit) if is_write(&cx.info) => self.written(&cx, &claim, limit, request).await,
            limit => self.read(&cx, &claim, limit, request).await,
        };
        let mut response = outcome.unwrap_or_else(Rejected::response);
        claim.mark(response.headers_mut());
        response
    }

    /// Runs a read or a long-running request.
    ///
    /// # Errors
    /// There is no capacity.
    async fn read(
        &self,
        cx: &RequestContext,
        claim: &Claim<'_>,
        limit: Option<Duration>,
        mut request: BoxedRequest,
    ) -> Result<Response<Body>, Rejected> {
        let is_forwarded = self.handlers.extension(cx).is_some();
        // Extensions also get the body of a read.
        if let Some(limit) = limit
            && is_forwarded
        {
            let body = std::mem::take(request.body_mut());
            let Ok(buffered) = Box::pin(tokio::time::timeout(limit, body_limit::buffer(body))).await else {
                return Ok(deadline::exceeded());
            };
            *request.body_mut() = buffered;
        }
        let mut slot = claim.enter(limit).await?;
        // As in kube-apiserver, a forwarded watch frees its seats now. It has no deadline, and its client can delay the extension's
        // response with an incomplete body.
        if is_forwarded {
            slot.begin_stream();
        }
        let left = limit.map(|limit| limit.saturating_sub(slot.waited()));
        let response = contain::read(left, pin!(self.measured_read(cx, request))).await;
        slot.begin_stream();
        // A rejected watch has a whole body. It must not count as a watch until its client reads that.
        let is_stream = limit.is_none() && !response.body().is_whole();
        Ok(response.map(|body| if is_stream { body.long_running(slot) } else { body.ready(slot) }))
    }

    /// Runs a read within the CPU budget of its user. Health checks stay in [`Self::filter_cpu`], because all anonymous clients
    /// would share one budget.
    async fn measured_read(&self, cx: &RequestContext, request: BoxedRequest) -> Response<Body> {
        let is_health = authorize::is_health_or_version(cx.info.path());
        let handler = pin!(async {
            if !is_health {
                cpu_use::wait_if_over_budget().await;
            }
            self.authorized(cx, request).await
        });
        if is_health { handler.await } else { self.registry.handler_cpu.measure(cx, handler).await }
    }

    /// Runs a write. It takes its capacity when its body is complete, and keeps it until it ends, even if its client
    /// disconnects.
    ///
    /// # Errors
    /// There is no capacity.
    async fn written(
        self: &Arc<Self>,
        cx: &Arc<RequestContext>,
        claim: &Claim<'_>,
        limit: Duration,
        mut request: BoxedRequest,
    ) -> Result<Response<Body>, Rejected> {
        claim.check()?;
        let end = tokio::time::Instant::now() + limit;
        // Other requests are rejected without reading their body.
        if self.handlers.serves(cx) && authorize::allows(&self.authorizer, cx).await {
            let body = std::mem::take(request.body_mut());
            let Ok(buffered) = tokio::time::timeout_at(end, body_limit::buffer(body)).await else {
                return Ok(deadline::exceeded());
            };
            *request.body_mut() = buffered;
        }
        let slot = claim.enter(Some(limit)).await?;
        let (app, cx) = (Arc::clone(self), Arc::clone(cx));
        cx.audit.iter().for_each(|audit| audit.leave_to_task());
        let write = async move {
            let response = app.registry.handler_cpu.measure(&cx, pin!(app.audited_write(&cx, end, request))).await;
            // After the event is written, so that a slow disk cannot collect events of clients that have disconnected.
            drop(slot);
            response
        };
        Ok(contain::write(end, &self.writes, Box::pin(write).in_current_span()).await)
    }

    /// Runs a write whose deadline is `end`, and completes its audit event.
    async fn audited_write(
        &self,
        cx: &RequestContext,
        end: tokio::time::Instant,
        request: BoxedRequest,
    ) -> Response<Body> {
        let write = pin!(async {
            // The body counts only as memory of its connection, so the wait ends when the connection closes.
            let turn = usage::unless_closed(cx.connection.as_deref(), cpu_use::wait_if_over_budget());
            if cpu_use::needs_turn() && Box::pin(tokio::time::timeout_at(end, turn)).await != Ok(Some(())) {
                return deadline::exceeded();
            }
            self.authorized(cx, request).await
        });
        // Catches panics, which are audited, too.
        let response = contain::read(None, write_threads::run(end, write)).await;
        let Some(audit) = &cx.audit else { return response };
        let bytes = response.body().whole().map_or(0, |body| body.len());
        let turn = self.wait_to_audit(&cx.user, audit.request_bytes() + bytes);
        Box::pin(Arc::clone(audit).complete_write(response, cx.connection.as_ref(), turn)).await
    }

    /// Authorizes the request and runs its handler.
    async fn authorized(&self, cx: &RequestContext, request: BoxedRequest) -> Response<Body> {
        let decision = authorize::check(&self.authorizer, cx).await;
        cx.is_authorized.store(decision.is_ok(), Relaxed);
        let outcome = match decision {
            Err(status) => Ok(unsniffed(handlers::reject(cx.info.query(), request.headers(), &status))),
            Ok(()) if cx.info.path() == crate::tunnels::PATH => {
                let usage = cx.connection.clone().unwrap_or_default();
                self.registry.tunnels.accept(&cx.user, usage, &request.into_parts().0)
            }
            Ok(()) if cx.info.has_empty_segment() => Ok(documents::not_found()),
            Ok(()) if let Some(extension) = self.handlers.extension(cx) => {
                Box::pin(self.handlers.forward(extension, cx, *request)).await
            }
            Ok(()) if cx.info.is_resource() => Ok(self.handlers.serve(cx, *request).await),
            Ok(()) => {
                let (head, _) = request.into_parts();
                let found = Box::pin(self.document(cx, &head)).await;
                Ok(found.unwrap_or_else(|status| handlers::reject(cx.info.query(), &head.headers, &status)))
            }
        };
        let mut response = outcome.unwrap_or_else(|status: Status| respond::status(&status));
        warnings::write(cx, response.headers_mut());
        response
    }

    /// Metric labels of the request. They are empty for resources and paths that are not served, because clients choose
    /// those names.
    fn labels<'a>(&self, cx: &'a RequestContext) -> Labels<'a> {
        let info = &cx.info;
        if !info.is_resource() {
            let known = ["metrics", "version", "livez", "readyz", "healthz", "openapi", "apis", "api"];
            let first = info.path().trim_start_matches('/').split('/').next().unwrap_or_default();
            let subresource = known.into_iter().find(|known| *known == first).unwrap_or_default();
            return Labels { subresource, ..Labels::default() };
        }
        let Some(kind) = cx.kind(&self.registry) else {
            return Labels::default();
        };
        let kind = &kind.info;
        let subresource = kind.subresource(info.subresource()).map_or("", |subresource| subresource.name);
        Labels { group: &kind.group, version: &kind.version, resource: &kind.resource, subresource }
    }
}

/// True if the request continues in a task when its client disconnects. Only seats limit these tasks, and requests for health and
/// version take none, whatever their method.
fn is_write(info: &RequestInfo) -> bool {
    !info.verb().is_read() && !authorize::is_health_or_version(info.path())
}

/// The response to HEAD: no body, and the length that the body would have if it is known.
fn without_body(response: Response<Body>) -> Response<Body> {
    let length = http_body::Body::size_hint(response.body()).exact();
    let mut response = response.map(|_| Body::empty());
    if let Some(length) = length {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response
}

/// Adds the header that keeps browsers from guessing another media type, as in kube-apiserver's 403 responses.
fn unsniffed(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// kube-apiserver's response to a path that should name a resource but does not.
fn unreadable(path: &str, error: &BadPath) -> Response<Body> {
    let text = format!("Internal Server Error: {}: failed to create RequestInfo: {error}, {path}\n", quote(path));
    respond::text(StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// True if the length of the body is ambiguous. A proxy could then see different requests than this server (request
/// smuggling).
fn is_ambiguous(headers: &HeaderMap) -> bool {
    headers.contains_key(TRANSFER_ENCODING) && headers.contains_key(CONTENT_LENGTH)
}

/// A copy of a URL for a request that waits. The original keeps an input buffer of its connection in memory.
fn without_input_buffer(uri: Uri) -> Uri {
    Uri::try_from(uri.to_string()).unwrap_or(uri)
}

#[cfg(test)]
mod cpu_tests;
#[cfg(test)]
mod header_tests;
#[cfg(test)]
mod selector_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_without_seats_do_not_outlive_their_client() {
        let is_write_to = |path: &str| is_write(&RequestInfo::from_parts(&Method::POST, path, "").expect("a path"));
        assert!(is_write_to("/api/v1/namespaces"));
        for path in ["/healthz", "/livez/ping", "/version"] {
            assert!(!is_write_to(path), "{path}");
        }
    }
}
