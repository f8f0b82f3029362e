//! Handles all requests of clients: gRPC calls and etcd's pages. As in etcd, the content type decides which of both a request is.
//!
//! gRPC's own errors get the messages of gRPC for Go, which clients and scripts of etcd compare.

use futures::future::BoxFuture;
use http::uri::Authority;
use http::{HeaderMap, Request, Response, Uri, Version, header};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};

use super::call_metrics::GRPC_STATUS;
use super::connection::Service;
use super::dispatch::Dispatch;
use super::exchange::Exchange;
use super::headers::{GRPC_TIMEOUT, REQUIRE_LEADER, deadline, is_grpc};
use super::key_calls::KeyCall;
use super::pages::{misdirected, page};
use super::services::check_leader;
use super::status::{deadline_exceeded, too_large};
use crate::local_store::LocalStore;
use crate::metrics::NetworkMetrics;

/// Handles the requests of a listener for clients. Cheap to clone.
#[derive(Clone)]
pub(super) struct HttpService {
    store: Arc<LocalStore>,
    /// `None` if only the pages are served.
    dispatch: Option<Dispatch>,
}

impl HttpService {
    /// Serves the pages and etcd's API.
    pub(super) fn new(store: &Arc<LocalStore>, stop: &CancellationToken) -> Self {
        Self { store: Arc::clone(store), dispatch: Some(Dispatch::new(store, stop)) }
    }

    /// Serves only the pages.
    pub(super) fn pages(store: &Arc<LocalStore>) -> Self {
        Self { store: Arc::clone(store), dispatch: None }
    }

    fn call(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + use<> {
        let uri = request.uri().clone();
        let counted = self.store.metrics().calls().begin(uri.path());
        // Counted from here, so that it passes before the deadline of the gRPC library, which responds with another code.
        let deadline = request.headers().get(GRPC_TIMEOUT).and_then(deadline);
        let leader =
            check_leader(&self.store, request.headers().get(REQUIRE_LEADER).is_some_and(|value| value == "true"));
        let reply = leader.map(|()| self.dispatch.as_ref().and_then(|dispatch| dispatch.call(request)));
        async move {
            let reply = match reply {
                Ok(Some(reply)) => with_deadline(deadline, reply).await,
                Ok(None) => Status::unimplemented("").into_http(),
                Err(status) => status.into_http(),
            };
            let reply = with_message_of_go(reply, &uri);
            match counted {
                Some(counted) => counted.follow(reply),
                None => reply,
            }
        }
    }
}

impl Service for HttpService {
    fn handle(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        if self.dispatch.is_some() && !has_allowed_host(&request, self.store.allowed_hosts()) {
            return Box::pin(std::future::ready(misdirected()));
        }
        if request.headers().get(header::CONTENT_TYPE).is_some_and(is_grpc) {
            return Box::pin(self.call(request));
        }
        let (store, method, uri) = (Arc::clone(&self.store), request.method().clone(), request.uri().clone());
        Box::pin(async move { page(&store, &method, &uri).await })
    }

    fn serve(&self, exchange: Exchange) -> BoxFuture<'static, ()> {
        match KeyCall::of(&exchange.request).filter(|_| self.dispatch.is_some()) {
            Some(call) => call.serve(&self.store, exchange),
            None => exchange.serve(|request| self.handle(request)),
        }
    }

    fn client_metrics(&self) -> Option<&NetworkMetrics> {
        self.dispatch.is_some().then(|| self.store.metrics().network())
    }
}

/// Protects against DNS rebinding. As in etcd, HTTP/2 is not checked: browsers use it only with TLS.
fn has_allowed_host(request: &Request<Body>, allowed: &[String]) -> bool {
    if allowed.is_empty() || request.version() == Version::HTTP_2 {
        return true;
    }
    let authority = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    authority.is_some_and(|authority| {
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        allowed.iter().any(|name| name.eq_ignore_ascii_case(host))
    })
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
            Err(_) => Ok(deadline_exceeded().into_http()),
        },
    };
    reply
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
    fn the_host_of_http_1_is_compared_without_its_port() {
        let allowed = ["store".to_owned(), "::1".to_owned()];
        for (host, want) in [("store", true), ("store:1", true), ("[::1]:1", true), ("store.test", false), ("", false)]
        {
            let mut request = Request::builder().header(header::HOST, host).body(Body::empty()).unwrap();
            assert_eq!(has_allowed_host(&request, &allowed), want, "{host}");
            *request.version_mut() = Version::HTTP_2;
            assert!(has_allowed_host(&request, &allowed), "{host}");
        }
    }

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
}
