//! Limits the memory that h2 keeps for a response until its client reads it.

use futures::task::AtomicWaker;
use http::{HeaderMap, HeaderValue};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};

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
pub fn copy_headers(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}
