//! `nodes/proxy`, `pods/proxy` and `services/proxy`: forwards a request to a kubelet, or to a port of a node or pod.

mod target;

use super::Call;
use super::kubelets::{AskError, Protocol};
use crate::auth::UserInfo;
use crate::auth::user::ANONYMOUS;
use crate::filters::request_info::RequestInfo;
use crate::http::forward::{self, escape_path};
use crate::http::{Body, BoxError, RequestBody, respond, upgrade};
use crate::registry::Registry;
use ::http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION,
};
use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use api_machinery::status::Status;
use api_streams::headers;
use api_streams::links::{Links, Page};
use bytes::Bytes;
use http_body::Frame;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::task::JoinSet;

const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::OPTIONS];
/// With these response headers, a backend would change how a browser treats the whole API server, even after the page is closed.
const ORIGIN_HEADERS: [&str; 3] = ["alt-svc", "clear-site-data", "service-worker-allowed"];
/// Input of a page that is rewritten in one turn of the user, whose request has no seat. Its links can make it 70 times as long.
const TURN_BYTES: usize = 8 * 1024;

impl Call<'_> {
    pub(super) async fn proxy(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let (info, method) = (&self.cx.info, &self.head.method);
        if !METHODS.contains(method) {
            return Err(Status::method_not_allowed());
        }
        let (prefix, path) = info.split_after_subresource();
        let is_upgrade = headers::upgrade(&self.head.headers).is_some();
        self.admit_connection(&format!("{}ProxyOptions", self.kind.info.kind), serde_json::json!({"path": path}))
            .await?;
        let target = self.proxy_target().await?;
        if target.protocol == Protocol::Kubelet {
            self.check_kubelet_request(path, is_upgrade).await?;
        }
        if path.is_empty() && !is_upgrade && matches!(*method, Method::GET | Method::HEAD) {
            // Relative links need the slash.
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
            set(response.headers_mut(), LOCATION, forward::with_query(&format!("{prefix}/"), info.query().raw()));
            return Ok(response);
        }
        let url = forward::with_query(if path.is_empty() { "/" } else { path }, info.query().raw());
        let mut request = forward::request(self.cx, self.head, url)?.map(|()| body.streamed());
        set(request.headers_mut(), HeaderName::from_static("x-forwarded-uri"), escape_path(info.path()));
        if target.protocol == Protocol::Kubelet {
            // Kubelets ignore this. An API server whose address a node reports as its own drops the rights of the certificate.
            request.headers_mut().insert("impersonate-user", HeaderValue::from_static(ANONYMOUS));
        }
        if names_html(request.headers(), ACCEPT) {
            // Links in compressed pages are not rewritten.
            request.headers_mut().remove(ACCEPT_ENCODING);
        }
        let reply =
            self.kubelets()?.send(self.cx.user.owner(), &target, request, None).await.map_err(|error| match error {
                AskError::Forbidden(_) => target::not_allowed(),
                error => forward::unreachable(error),
            })?;
        let mut response = upgrade::relay(self.head, reply)?;
        restrict_headers(response.headers_mut());
        let own = headers::items(&self.head.headers, HOST).take(1).map(str::to_owned);
        let links =
            Links { prefix: escape_path(prefix), hosts: own.chain([target.to_string(), target.host]).collect() };
        if info.resource() == "nodes" || !may_redirect(info, &self.head.headers, response.headers(), &links) {
            response = forward::without_redirect(response);
        }
        Ok(with_links(response, links, &self.handlers.registry, &self.cx.user))
    }

    /// Checks a request that is sent with the server's own certificate.
    async fn check_kubelet_request(&self, path: &str, is_upgrade: bool) -> Result<(), Status> {
        // No kubelet has these paths. A node that reports the address of an API server as its own must not gain access to it.
        if matches!(path.split('/').nth(1), Some("api" | "apis")) {
            return Err(Status::unknown_resource());
        }
        // Otherwise the right to read the metrics of nodes would allow commands in all containers.
        if is_upgrade { self.authorize_create().await } else { Ok(()) }
    }
}

/// Removes [`ORIGIN_HEADERS`]. As in kube-apiserver, the server's `Cache-Control` comes before that of the backend: shared caches must not
/// store the response to an authenticated request.
fn restrict_headers(response: &mut HeaderMap) {
    for name in ORIGIN_HEADERS {
        response.remove(name);
    }
    let of_backend: Vec<_> = response.get_all(CACHE_CONTROL).iter().cloned().collect();
    response.insert(CACHE_CONTROL, respond::NO_CACHE);
    for value in of_backend {
        response.append(CACHE_CONTROL, value);
    }
}

/// True if a redirect may be passed to the client. It must lead to the same backend, because client-go sends its token to any host,
/// and repeats its request on any path of the API.
///
/// Requests for HTML are exempt, so that logins on other hosts work in browsers. A page can send these anywhere without a redirect.
pub(super) fn may_redirect(info: &RequestInfo, request: &HeaderMap, response: &HeaderMap, links: &Links) -> bool {
    let stays_inside = |location: &HeaderValue| {
        let url = location.to_str();
        url.is_ok_and(|url| links.stays_inside(info.path(), links.rewrite(url).as_deref().unwrap_or(url)))
    };
    let mut locations = response.get_all(LOCATION).iter();
    // Only the first location is rewritten.
    names_html(request, ACCEPT) || (locations.next().is_none_or(stays_inside) && locations.next().is_none())
}

pub(super) fn with_links(
    mut response: Response<Body>,
    links: Links,
    registry: &Arc<Registry>,
    user: &Arc<UserInfo>,
) -> Response<Body> {
    let is_complete = !matches!(response.status(), StatusCode::PARTIAL_CONTENT | StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    if let Some(location) = headers.get(LOCATION).and_then(|location| links.rewrite(location.to_str().ok()?)) {
        set(headers, LOCATION, location);
    }
    if !is_complete || !names_html(headers, CONTENT_TYPE) || headers.contains_key(CONTENT_ENCODING) {
        return response;
    }
    headers.remove(CONTENT_LENGTH);
    let (page, registry, user) = (Some(Page::new(links)), Arc::clone(registry), Arc::clone(user));
    response
        .map(|body| Body::boxed(Rewritten { body, page, input: Bytes::new(), turn: JoinSet::new(), registry, user }))
}

fn names_html(headers: &HeaderMap, name: HeaderName) -> bool {
    headers::items(headers, name).any(|media_type| media_type.starts_with("text/html"))
}

fn set(headers: &mut HeaderMap, name: HeaderName, url: String) {
    headers.insert(name, HeaderValue::try_from(url.into_bytes()).expect("a URL has no control characters"));
}

struct Rewritten {
    body: Body,
    /// `None` at the end.
    page: Option<Page>,
    /// The rest of the latest frame.
    input: Bytes,
    /// The task that waits for the next turn. Without a task, a client that stops reading would hold the turn.
    turn: JoinSet<()>,
    registry: Arc<Registry>,
    user: Arc<UserInfo>,
}

impl http_body::Body for Rewritten {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(page) = &mut this.page else { return Poll::Ready(None) };
        if this.turn.is_empty() {
            if this.input.is_empty() {
                let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else {
                    return Poll::Ready(this.page.take().map(|page| Ok(Frame::data(page.finish().into()))));
                };
                this.input = frame.into_data().unwrap_or_default();
            }
            let (registry, user) = (Arc::clone(&this.registry), Arc::clone(&this.user));
            this.turn.spawn(async move { registry.wait_for_turn(&user).await });
        }
        ready!(this.turn.poll_join_next(cx));
        let piece = this.input.split_to(this.input.len().min(TURN_BYTES));
        Poll::Ready(Some(Ok(Frame::data(page.push(&piece).into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_a_redirect_may_contain_utf8() {
        let mut headers = HeaderMap::new();
        set(&mut headers, LOCATION, "/?q=é".to_owned());
        assert_eq!(headers[LOCATION].as_bytes(), "/?q=é".as_bytes());
    }
}
