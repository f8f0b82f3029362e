//! Ends an HTTP/2 connection after a request unless its client has authenticated, as kube-apiserver does (CVE-2023-44487).

use crate::http::connection::STREAMS_PER_CONNECTION_MAX;
use crate::http::usage::Usage;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use tokio_util::sync::CancellationToken;

/// Requests that a client can have sent before it reads the GOAWAY; more close the connection at once. The limit is needed because h2
/// accepts further streams until the client acknowledges a ping.
const REQUESTS_MAX: u32 = 2 * STREAMS_PER_CONNECTION_MAX;

/// The unauthenticated requests of one connection.
pub(super) struct Unauthenticated {
    usage: Arc<Usage>,
    /// Cancelled to shut down the connection gracefully.
    stop: CancellationToken,
    requests: AtomicU32,
}

/// A request that may still authenticate its connection. It is dropped when the response is ready or the client resets the stream.
pub(super) struct Attempt(Arc<Unauthenticated>);

impl Unauthenticated {
    pub(super) fn new(usage: Arc<Usage>, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self { usage, stop, requests: AtomicU32::new(0) })
    }

    /// `None` if an earlier request has authenticated the connection.
    pub(super) fn attempt(self: &Arc<Self>) -> Option<Attempt> {
        self.usage.user().is_none().then(|| Attempt(Arc::clone(self)))
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Unauthenticated { usage, stop, requests } = &*self.0;
        if usage.user().is_some() {
            return;
        }
        stop.cancel();
        if requests.fetch_add(1, Relaxed) >= REQUESTS_MAX {
            usage.close();
        }
    }
}
