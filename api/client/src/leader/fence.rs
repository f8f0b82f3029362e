//! Rejects writes of a process whose Lease may have expired.
//!
//! A controller does not notice that leadership is lost while it works on a key or while its process is stopped. Therefore
//! the fence closes [`super::RENEW_DEADLINE`] after the last renewal, by the monotonic clock, which continues while a
//! process is stopped. Other candidates may take the Lease only [`super::LEASE_DURATION`] after that renewal: a request that
//! was sent just before the fence closed has the time in between to arrive.

use futures::future::{Either, MapErr, Ready, ready};
use futures::{FutureExt, TryFutureExt};
use http::{Method, Request};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Context, Poll};
use thiserror::Error;
use tokio::time::Instant;
use tower::{BoxError, Service};

/// Permission to write, which expires unless it is extended. Clones are cheap and share their state.
#[derive(Clone, Debug)]
pub struct Fence {
    /// `None` never expires.
    valid_until: Arc<Mutex<Option<Instant>>>,
}

/// Error of a write that was not sent.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("this process is no longer the leader: its Lease was not renewed in time")]
pub struct NotLeading;

impl Fence {
    /// A fence that never closes, for clients that need no Lease.
    pub fn open() -> Self {
        Self { valid_until: Arc::new(Mutex::new(None)) }
    }

    pub(super) fn until(end: Instant) -> Self {
        Self { valid_until: Arc::new(Mutex::new(Some(end))) }
    }

    /// Checks that writes may be sent now.
    ///
    /// # Errors
    /// The Lease was lost, released, or not renewed in time.
    pub fn check(&self) -> Result<(), NotLeading> {
        if self.valid_until.lock().is_some_and(|end| Instant::now() >= end) { Err(NotLeading) } else { Ok(()) }
    }

    /// Wraps a service so that it rejects writes when the fence is closed.
    pub fn guard<S>(&self, service: S) -> Fenced<S> {
        Fenced { service, fence: self.clone() }
    }

    /// Rejects writes from now on.
    pub fn close(&self) {
        self.extend(Instant::now());
    }

    pub(super) fn end(&self) -> Option<Instant> {
        *self.valid_until.lock()
    }

    pub(super) fn extend(&self, end: Instant) {
        *self.valid_until.lock() = Some(end);
    }
}

/// A service behind a [`Fence`].
#[derive(Clone, Debug)]
pub struct Fenced<S> {
    service: S,
    fence: Fence,
}

type Rejected<T> = Ready<Result<T, BoxError>>;

impl<S, B> Service<Request<B>> for Fenced<S>
where
    S: Service<Request<B>>,
    S::Error: Into<BoxError>,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = Either<Rejected<S::Response>, MapErr<S::Future, fn(S::Error) -> BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.service.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let reads = matches!(*request.method(), Method::GET | Method::HEAD);
        match self.fence.check() {
            Err(error) if !reads => ready(Err(error.into())).left_future(),
            _ => self.service.call(request).map_err(Into::into as fn(S::Error) -> BoxError).right_future(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;
    use std::time::Duration;
    use tower::{ServiceExt, service_fn};

    #[tokio::test(start_paused = true)]
    async fn a_closed_fence_permits_reads_but_no_writes() {
        let fence = Fence::until(Instant::now() + Duration::from_secs(10));
        let service = fence.guard(service_fn(|_: Request<()>| async { Ok::<_, Infallible>("sent") }));
        let send = async |method: Method| {
            let request = Request::builder().method(method).body(()).unwrap();
            service.clone().oneshot(request).await.map_err(|error| error.to_string())
        };
        assert_eq!(send(Method::PATCH).await, Ok("sent"));
        tokio::time::advance(Duration::from_secs(10)).await;
        for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            assert_eq!(send(method).await, Err(NotLeading.to_string()));
        }
        assert_eq!(send(Method::GET).await, Ok("sent"));
        assert_eq!(Fence::open().check(), Ok(()));
    }
}
