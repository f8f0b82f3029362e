//! Limits the memory that h2 keeps for a response until its client reads it.

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::{HeaderMap, HeaderValue};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};

/// Memory of one header beside its name and value.
pub const HEADER_OVERHEAD_BYTES: usize = 128;
/// Headers that need less memory get no guard, which saves an allocation for almost all responses.
const GUARDED_HEADER_BYTES_MIN: usize = 4 * 1024;
/// Fields that HTTP/2 forbids in a response (RFC 9113, 8.2.2).
const CONNECTION_FIELDS: [&str; 6] =
    ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

/// Counts the unsent frames of one response. h2 limits only their bytes, but each frame takes a slot in a queue that never shrinks,
/// and a backend chooses their lengths.
#[derive(Debug, Default)]
pub struct FrameLimit<const MAX: usize> {
    frames: AtomicUsize,
    waker: AtomicWaker,
}

impl<const MAX: usize> FrameLimit<MAX> {
    /// Waits until fewer than `MAX` frames are unsent. Only one task may wait.
    pub fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let is_full = || self.frames.load(SeqCst) >= MAX;
        if !is_full() {
            return Poll::Ready(());
        }
        self.waker.register(cx.waker());
        if is_full() { Poll::Pending } else { Poll::Ready(()) }
    }

    pub fn hold(&self) {
        self.frames.fetch_add(1, SeqCst);
    }

    pub fn release(&self) {
        if self.frames.fetch_sub(1, SeqCst) == MAX {
            self.waker.wake();
        }
    }
}

/// Copies the values out of their input buffer, which the HPACK table of the client's connection would otherwise keep.
/// The map is replaced too: hyper reuses that of the request, and [`guard_headers`] does not count unused capacity.
pub fn copy_headers(headers: &mut HeaderMap) {
    let copy = |value: &HeaderValue| HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
    *headers = headers.iter().map(|(name, value)| (name.clone(), copy(value))).collect();
}

/// Removes the trailers that h2 rejects. It would reset the stream.
pub fn remove_forbidden_trailers(trailers: &mut HeaderMap) {
    let allowed = trailers.iter().filter(|(name, _)| !CONNECTION_FIELDS.contains(&name.as_str()));
    // A new map, because the old one would keep its capacity.
    *trailers = allowed.map(|(name, value)| (name.clone(), value.clone())).collect();
}

/// Makes large headers own a guard until they are encoded. h2 queues them without flow control, so they can outlive the body.
/// `guard` gets their memory in bytes.
pub fn guard_headers<G: Send + 'static>(headers: &mut HeaderMap, guard: impl FnOnce(usize) -> G) {
    let bytes: usize =
        headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES).sum();
    if bytes < GUARDED_HEADER_BYTES_MIN {
        return;
    }
    let Some(first) = headers.values_mut().next() else { return };
    if let Ok(guarded) = HeaderValue::from_maybe_shared(with_guard(first.clone(), guard(bytes))) {
        *first = guarded;
        // Keeps the value out of the HPACK table, which would keep the guard.
        first.set_sensitive(true);
    }
}

/// Returns bytes that keep `guard` until they and all their slices are dropped.
pub fn with_guard(content: impl AsRef<[u8]> + Send + 'static, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded { content, _guard: guard })
}

struct Guarded<C, G> {
    content: C,
    _guard: G,
}

impl<C: AsRef<[u8]>, G> AsRef<[u8]> for Guarded<C, G> {
    fn as_ref(&self) -> &[u8] {
        self.content.as_ref()
    }
}
