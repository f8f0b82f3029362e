//! Decides which requests are repeated when the server is overloaded or has timed out.

use http::{Method, Request, Response, StatusCode};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use tower::BoxError;
use tower::retry::Policy;

/// True if a request may be sent again after this status. The server may have applied a write that has timed out, and a second
/// attempt could then change a new object with the same name.
pub(crate) fn may_repeat(method: &Method, status: StatusCode) -> bool {
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => true,
        StatusCode::GATEWAY_TIMEOUT => method.is_safe(),
        _ => false,
    }
}

/// A policy of kube, except that a write is not repeated after a timeout.
#[derive(Clone)]
pub struct Retries(pub RetryPolicy);

impl<B> Policy<Request<Body>, Response<B>, BoxError> for Retries {
    type Future = tokio::time::Sleep;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Response<B>, BoxError>,
    ) -> Option<Self::Future> {
        let is_final = result.as_ref().is_ok_and(|response| !may_repeat(request.method(), response.status()));
        if is_final { None } else { self.0.retry(request, result) }
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        Policy::<_, Response<B>, _>::clone_request(&mut self.0, request)
    }
}
