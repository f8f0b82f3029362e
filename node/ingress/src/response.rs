//! The response of an endpoint on its way to the client.

use crate::body::Release;
use crate::connection::Claim;
use crate::forward::Slots;
use bytes::Bytes;
use daemon::unsent::{FrameLimit, copy_headers, guard_headers, remove_forbidden_trailers};
use http::Response;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The endpoint is not read while this many chunks of its response are unsent.
const UNSENT_CHUNKS_MAX: usize = 8;

pub(crate) struct ResponseBody {
    body: Incoming,
    shared: Arc<Shared>,
    _release: Release,
    _claim: Claim,
}

/// Shared by the body and the unsent parts of the response. h2 drops these while it holds its lock, so a [`Release`] here would deadlock.
struct Shared {
    unsent: FrameLimit<UNSENT_CHUNKS_MAX>,
    slots: Slots,
}

pub(crate) fn deliver(
    mut response: Response<Incoming>,
    slots: Slots,
    release: Release,
    claim: Claim,
) -> Response<ResponseBody> {
    let shared = Arc::new(Shared { unsent: FrameLimit::default(), slots });
    copy_headers(response.headers_mut());
    guard_headers(response.headers_mut(), |_| Arc::clone(&shared));
    response.map(|body| ResponseBody { body, shared, _release: release, _claim: claim })
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Self { body, shared, .. } = self.get_mut();
        ready!(shared.unsent.poll_ready(context));
        let polled = Pin::new(body).poll_frame(context);
        if let Poll::Ready(Some(Err(error))) = &polled {
            tracing::debug!(client = %shared.slots.0.client(), %error, "the response of an endpoint is incomplete");
        }
        polled.map_ok(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                remove_forbidden_trailers(trailers);
                guard_headers(trailers, |_| Arc::clone(shared));
            }
            frame.map_data(|bytes| Bytes::from_owner(Chunk::new(&bytes, shared)))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// An unsent chunk. It is a copy, because even one byte would keep a whole input buffer.
struct Chunk {
    bytes: Vec<u8>,
    shared: Arc<Shared>,
}

impl Chunk {
    fn new(bytes: &[u8], shared: &Arc<Shared>) -> Self {
        shared.unsent.hold();
        Self { bytes: bytes.to_vec(), shared: Arc::clone(shared) }
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.shared.unsent.release();
    }
}
