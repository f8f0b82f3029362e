//! Handles all requests of clients: gRPC calls and etcd's pages. As in etcd, the content type decides which of both a request is.
//!
//! gRPC's own errors get the messages of gRPC for Go, which clients and scripts of etcd compare.

use futures::FutureExt;
use http::{HeaderMap, Request, Response, Uri, header};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use super::call_metrics::GRPC_STATUS;
use super::connection::Service;
use super::dispatch::Dispatch;
use super::pages::page;
use super::status::too_large;
use crate::local_store::LocalStore;

const GRPC_TYPE: &[u8] = b"application/grpc";
const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Handles the requests of a listener for clients. Cheap to clone.
#[derive(Clone)]
pub(super) struct HttpService {
    store: Arc<LocalStore>,
    /// `None` if only the pages are served.
    dispatch: Option<Dispatch>,
}

impl HttpService {
    /// Serves the pages and etcd's API.
    pub(super) fn new(store: &Arc<LocalStore>) -> Self {
        Self { store: Arc::clone(store), dispatch: Some(Dispatch::new(store)) }
    }

    /// Serves only the pages.
    pub(super) fn pages(store: &Arc<LocalStore>) -> Self {
        Self { store: Arc::clone(store), dispatch: None }
    }

    fn call(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + use<> {
        let uri = request.uri().clone();
        let follow = self.store.metrics().calls().call(uri.path());
        let limit = request.headers().get(GRPC_TIMEOUT).and_then(|value| timeout(value.as_bytes()));
        // Counted from here, so that it passes before the deadline of the gRPC library, which responds with another code.
        let deadline = limit.map(|limit| Instant::now() + limit);
        let reply = self.dispatch.as_ref().and_then(|dispatch| dispatch.call(request));
        async move {
            let reply = match reply {
                Some(reply) => with_deadline(deadline, reply).await,
                None => Status::unimplemented("").into_http(),
            };
            follow(with_message_of_go(reply, &uri))
        }
    }
}

impl Service for HttpService {
    fn handle(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send + use<> {
        let kind = request.headers().get(header::CONTENT_TYPE);
        if kind.is_some_and(|kind| kind.as_bytes().starts_with(GRPC_TYPE)) {
            return self.call(request).left_future();
        }
        let (store, method, uri) = (Arc::clone(&self.store), request.method().clone(), request.uri().clone());
        // Boxed, because the future of every call would have the size of this one, and is moved several times.
        Box::pin(async move { page(&store, &method, &uri).await }).right_future()
    }
}

/// The response, or DEADLINE_EXCEEDED when the client's deadline passes. The gRPC library would return CANCELLED.
async fn with_deadline(
    deadline: Option<Instant>,
    reply: impl Future<Output = Result<Response<Body>, Infallible>>,
) -> Response<Body> {
    let Ok(reply) = match deadline {
        None => reply.await,
        Some(deadline) => match tokio::time::timeout_at(deadline, reply).await {
            Ok(reply) => reply,
            Err(_) => Ok(Status::deadline_exceeded("context deadline exceeded").into_http()),
        },
    };
    reply
}

/// Reads gRPC's timeout of a call: at most eight digits and a unit.
fn timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last().filter(|(_, digits)| digits.len() <= 8)?;
    let count: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(count * 3_600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Replaces the message of an error that the gRPC library itself returned by that of gRPC for Go.
fn with_message_of_go(reply: Response<Body>, uri: &Uri) -> Response<Body> {
    match error_status(reply.headers()) {
        None => reply,
        Some(status) if status.code() == Code::Unimplemented && status.message().is_empty() => {
            Status::unimplemented(unknown_method(uri.path())).into_http()
        }
        Some(status) => too_large(status).into_http(),
    }
}

fn error_status(head: &HeaderMap) -> Option<Status> {
    if !head.contains_key(GRPC_STATUS) {
        return None;
    }
    Status::from_header_map(head)
}

/// Error message for a call of an unknown `path`.
fn unknown_method(path: &str) -> String {
    const SERVED: [&str; 6] = [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "grpc.health.v1.Health",
    ];
    match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if SERVED.contains(&service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_methods_get_the_messages_of_grpc_for_go() {
        assert_eq!(unknown_method("/etcdserverpb.KV/Nope"), "unknown method Nope for service etcdserverpb.KV");
        assert_eq!(unknown_method("/etcdserverpb.Auth/AuthStatus"), "unknown service etcdserverpb.Auth");
        assert_eq!(unknown_method("/nonsense"), "malformed method name: \"/nonsense\"");
    }

    #[tokio::test]
    async fn a_call_past_its_deadline_fails_with_deadline_exceeded() {
        let reply = with_deadline(Some(Instant::now()), std::future::pending()).await;
        let status = error_status(reply.headers()).expect("it failed");
        assert_eq!((status.code(), status.message()), (Code::DeadlineExceeded, "context deadline exceeded"));
        let reply = with_deadline(Some(Instant::now()), std::future::ready(Ok(Response::new(Body::empty())))).await;
        assert!(error_status(reply.headers()).is_none(), "the response was ready in time");
    }

    #[test]
    fn a_timeout_has_digits_and_a_unit() {
        for (value, expected) in [
            ("2S", Some(Duration::from_secs(2))),
            ("150m", Some(Duration::from_millis(150))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3_600))),
            ("123456789m", None),
            ("5", None),
            ("m", None),
            ("", None),
        ] {
            assert_eq!(timeout(value.as_bytes()), expected, "{value}");
        }
    }
}
