//! Requests that the server forwards to nodes, pods and other API servers, and the limit of their number.

use crate::auth::UserInfo;
use crate::auth::user::MASTERS;
use crate::cpu_use::pacer::Pacer;
use crate::http::query::escape;
use crate::http::usage::{HeldBytes, text_bytes};
use crate::http::{Body, BoxError, RequestContext};
use ::http::header::{HeaderName, HeaderValue, LOCATION};
use ::http::request::Parts;
use ::http::{Request, Response, StatusCode};
use api_machinery::status::Status;
use api_streams::headers;
use bytes::Bytes;
use http_body::Frame;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Timeout;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Forwarded requests of all users; each has a socket. Further ones get 429, except those of `system:masters`.
const FORWARDED_MAX: usize = 4096;
/// A user with fewer requests may exceed that limit up to its double, so that the streams of others do not stop controllers.
const FEW_REQUESTS: usize = 32;
/// Forwarded requests of one user; see [`UserInfo::owner`].
const FORWARDED_PER_USER_MAX: usize = 1024;
/// Approximate memory of the connection to a backend.
const BACKEND_BYTES: usize = 64 * 1024;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The head of the client's request with another URL; see [`with_query`].
///
/// # Errors
/// 400 if the URL is too long.
pub(crate) fn request(cx: &RequestContext, head: &Parts, url: String) -> Result<Request<()>, Status> {
    let mut headers = headers::forwarded(&head.headers);
    if let Some(address) = cx.address.map(|address| address.to_string()) {
        let hops: Vec<&str> = headers::items(&head.headers, FORWARDED_FOR).chain([address.as_str()]).collect();
        headers.extend(HeaderValue::try_from(hops.join(", ")).map(|hops| (FORWARDED_FOR, hops)));
    }
    let request = Request::builder().method(&head.method).uri(url).body(());
    let mut request = request.map_err(|error| Status::bad_request(error.to_string()))?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Percent-encodes `path` and appends `query`, which must already be encoded.
pub(crate) fn with_query(path: &str, query: &str) -> String {
    match query {
        "" => escape_path(path),
        query => format!("{}?{query}", escape_path(path)),
    }
}

pub(crate) fn escape_path(path: &str) -> String {
    escape(path, b"/:@$&+,;=")
}

/// kube-apiserver's 503 for a backend that does not respond.
pub(crate) fn unreachable(error: impl std::fmt::Display) -> Status {
    Status::service_unavailable(format!("error trying to reach service: {error}"))
}

/// Replaces a redirect by 502. Clients would send their credentials to its target (CVE-2020-8559, CVE-2022-3172).
pub(crate) fn without_redirect(response: Response<Body>) -> Response<Body> {
    if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
        let message = "the backend attempted to redirect this request, which is not permitted";
        return super::respond::text(StatusCode::BAD_GATEWAY, message);
    }
    response
}

/// Counts the forwarded requests of each user. Priority and fairness does not limit those that may run for days.
#[derive(Clone, Debug, Default)]
pub(crate) struct Forwarded(Arc<Mutex<HashMap<String, usize>>>);

impl Forwarded {
    /// # Errors
    /// 429 if there are too many.
    pub(crate) fn begin(&self, user: &UserInfo) -> Result<Counted, Status> {
        let mut counts = self.0.lock();
        let owner = user.owner();
        let own = counts.get(owner).copied().unwrap_or_default();
        let total_max = if own < FEW_REQUESTS { 2 * FORWARDED_MAX } else { FORWARDED_MAX };
        if !user.in_group(MASTERS) && (own >= FORWARDED_PER_USER_MAX || counts.values().sum::<usize>() >= total_max) {
            return Err(Status::too_many_requests("too many proxied connections, please try again later", 1));
        }
        counts.insert(owner.to_owned(), own + 1);
        Ok(Counted { all: self.clone(), user: owner.to_owned(), bytes: BACKEND_BYTES, held: None })
    }
}

/// A forwarded request; it counts until this is dropped.
#[derive(Debug)]
pub(crate) struct Counted {
    all: Forwarded,
    user: String,
    /// Memory that the request occupies.
    bytes: usize,
    /// Counts `bytes` as memory of the client's connection until the body of the response does.
    held: Option<HeldBytes>,
}

impl Counted {
    /// Also counts the head of the request. The connection to the backend keeps its buffer, and proxies keep the path and the host.
    pub(crate) fn with_head(mut self, cx: &RequestContext, head: &Parts) -> Self {
        self.bytes += 2 * (cx.info.path().len() + cx.info.query().raw().len() + text_bytes(&head.headers));
        self.held = cx.connection.as_ref().map(|usage| usage.hold_until_dropped(self.bytes));
        self
    }

    /// Counts the request until its response ends. A response that waits for its backend fails when `closing` is cancelled,
    /// or after `limit`. Its body uses the CPU budget of the current request.
    pub(crate) fn until_end(
        mut self,
        mut response: Response<Body>,
        closing: &CancellationToken,
        limit: Option<Duration>,
    ) -> Response<Body> {
        if response.body().is_whole() {
            return response;
        }
        daemon::unsent::copy_headers(response.headers_mut());
        let closing = Box::pin(tokio::time::timeout(limit.unwrap_or(Duration::MAX), closing.clone().cancelled_owned()));
        self.held = None;
        let (bytes, pacer) = (self.bytes, Pacer::current());
        response.map(|body| Body::boxed(CountedBody { body, pacer, closing, _counted: self }).occupying(bytes))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.all.0.lock();
        if let Some((user, count @ 2..)) = counts.remove_entry(&self.user) {
            counts.insert(user, count - 1);
        }
    }
}

struct CountedBody {
    body: Body,
    pacer: Pacer,
    closing: Pin<Box<Timeout<WaitForCancellationFutureOwned>>>,
    _counted: Counted,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self { body, pacer, .. } = &mut *self;
        match pacer.poll(cx, |cx| Pin::new(body).poll_frame(cx)) {
            Poll::Pending => {
                self.closing.as_mut().poll(cx).map(|_| Some(Err("stopped waiting for the backend".into())))
            }
            // Copied, because even a chunk of one byte keeps a whole input buffer of the backend's connection in memory.
            ready => ready.map_ok(|frame| frame.map_data(|chunk| Bytes::copy_from_slice(&chunk))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filters::capacity::Slot;
    use crate::filters::request_info::RequestInfo;
    use crate::http::usage::Usage;
    use futures::{FutureExt, StreamExt};
    use http_body_util::{BodyExt, StreamBody};

    fn backend_response(chunks: Vec<Bytes>) -> Response<Body> {
        let frames = chunks.into_iter().map(|chunk| Ok::<_, BoxError>(Frame::data(chunk)));
        Response::new(Body::boxed(StreamBody::new(futures::stream::iter(frames))))
    }

    fn deliver(response: Response<Body>, usage: &Arc<Usage>) -> Response<Body> {
        let counted = Forwarded::default().begin(&UserInfo::service_account("a", "first", "")).unwrap();
        let response = counted.until_end(response, &CancellationToken::new(), None);
        response.map(|body| body.long_running(Slot::Public).delivered(usage.begin()))
    }

    fn begin_with_long_head(usage: &Arc<Usage>) -> Counted {
        let (head, ()) = Request::get("/").header("host", "h".repeat(100_000)).body(()).unwrap().into_parts();
        let user = Arc::new(UserInfo::service_account("a", "first", ""));
        let mut cx = RequestContext::new(RequestInfo::new(&head.method, &head.uri).unwrap(), user);
        cx.connection = Some(Arc::clone(usage));
        Forwarded::default().begin(&cx.user).unwrap().with_head(&cx, &head)
    }

    #[tokio::test]
    async fn a_forwarded_request_counts_as_memory_before_its_response_begins() {
        let usage = Arc::new(Usage::default());
        let _counted = begin_with_long_head(&usage);
        assert!(usage.held_bytes() > BACKEND_BYTES + 200_000);
    }

    #[tokio::test]
    async fn the_head_of_a_forwarded_request_counts_during_its_response() {
        let usage = Arc::new(Usage::default());
        let counted = begin_with_long_head(&usage);
        let response = counted.until_end(backend_response(vec![Bytes::new()]), &CancellationToken::new(), None);
        assert_eq!(usage.held_bytes(), 0, "the body counts from now on");
        let _body = response.into_body().long_running(Slot::Public).delivered(usage.begin());
        assert!(usage.held_bytes() > BACKEND_BYTES + 200_000);
    }

    #[tokio::test]
    async fn an_unsent_chunk_is_counted_and_keeps_no_input_buffer() {
        let (buffer, usage) = (Bytes::from(vec![b'a'; 8192]), Arc::new(Usage::default()));
        let mut body = deliver(backend_response(vec![buffer.slice(..1)]), &usage).into_body();
        let unsent = body.frame().await.unwrap().unwrap().into_data().unwrap();
        drop(body);
        assert!(buffer.is_unique());
        assert_eq!((&unsent[..], usage.held_bytes()), (&b"a"[..], BACKEND_BYTES + 1));
    }

    #[tokio::test]
    async fn a_backend_is_not_read_while_many_of_its_chunks_are_unsent() {
        for chunk in [Bytes::from_static(b"a"), Bytes::new()] {
            let mut body = deliver(backend_response(vec![chunk; 1000]), &Arc::default()).into_body();
            let mut unsent = Vec::new();
            while let Some(Some(frame)) = body.frame().now_or_never() {
                unsent.push(frame);
            }
            assert!(unsent.len() < 100, "{}", unsent.len());
            // This set polls the body again only after it was woken.
            let mut waiting = futures::stream::FuturesUnordered::new();
            waiting.push(body.frame());
            assert!(waiting.next().now_or_never().is_none());
            unsent.truncate(unsent.len() - 1);
            assert!(matches!(waiting.next().now_or_never(), Some(Some(Some(Ok(_))))));
        }
    }

    #[tokio::test]
    async fn unsent_trailers_count_after_the_end_of_the_body() {
        let (usage, text) = (Arc::new(Usage::default()), "a".repeat(16_000));
        let mut trailers = ::http::HeaderMap::new();
        trailers.insert("x", HeaderValue::from_str(&text).unwrap());
        let frames = futures::stream::iter([Ok::<_, BoxError>(Frame::<Bytes>::trailers(trailers))]);
        let mut body = deliver(Response::new(Body::boxed(StreamBody::new(frames))), &usage).into_body();
        let unsent = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        drop(body);
        assert_eq!(unsent["x"], text);
        assert!(usage.held_bytes() > text.len());
        drop(unsent);
        assert_eq!(usage.held_bytes(), 0);
    }

    #[tokio::test]
    async fn trailers_that_would_reset_the_stream_are_removed() {
        let mut trailers = ::http::HeaderMap::new();
        for name in ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade", "x", "x"] {
            trailers.append(name, HeaderValue::from_static("a"));
        }
        let frames = futures::stream::iter([Ok::<_, BoxError>(Frame::<Bytes>::trailers(trailers))]);
        let mut body = deliver(Response::new(Body::boxed(StreamBody::new(frames))), &Arc::default()).into_body();
        let sent = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!((sent.len(), sent.get_all("x").iter().count()), (2, 2));
    }

    #[test]
    fn the_service_accounts_of_a_namespace_share_a_limit() {
        let forwarded = Forwarded::default();
        let begin = |namespace: &str, name: &str| forwarded.begin(&UserInfo::service_account(namespace, name, ""));
        let _open: Vec<_> = (0..FORWARDED_PER_USER_MAX).map(|_| begin("a", "first").unwrap()).collect();
        assert!(begin("a", "second").is_err() && begin("b", "first").is_ok());
    }

    #[test]
    fn one_user_cannot_take_all_connections_and_administrators_always_get_one() {
        let forwarded = Forwarded::default();
        let begin = |name: usize, group| forwarded.begin(&UserInfo::new(name.to_string(), [group]));
        let mut open = Vec::new();
        for user in 0..FORWARDED_MAX / FORWARDED_PER_USER_MAX {
            open.extend((0..FORWARDED_PER_USER_MAX).map(|_| begin(user, "users").unwrap()));
            assert_eq!(begin(user, "users").unwrap_err().code, 429);
        }
        open.extend((0..FEW_REQUESTS).map(|_| begin(99, "users").unwrap()));
        assert!(begin(99, "users").is_err() && begin(99, MASTERS).is_ok());
        drop(open);
        assert!(forwarded.0.lock().is_empty());
    }

    #[tokio::test]
    async fn the_headers_of_a_backend_keep_no_input_buffer() {
        let buffer = Bytes::from(vec![b'a'; 8192]);
        let mut response = backend_response(Vec::new());
        response.headers_mut().insert("x", HeaderValue::from_maybe_shared(buffer.slice(..1)).unwrap());
        let response = deliver(response, &Arc::default());
        assert!(buffer.is_unique());
        assert_eq!(response.headers()["x"], "a");
    }
}
