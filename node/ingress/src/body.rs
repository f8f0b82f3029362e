//! The body of a request on its way to an endpoint.

use crate::unread::Reader;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// Bytes that count as progress of an upload.
const PROGRESS_BYTES_MIN: usize = 64 * 1024;

/// The body of a request, which stays available for the next attempt if a connection fails before it is read.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<Option<Source>>>);

struct Source {
    body: Incoming,
    /// Only HTTP/2 requests have one.
    reader: Option<Reader>,
    /// The start of the request, or the last time that a further [`PROGRESS_BYTES_MIN`] had been forwarded.
    progress_at: Instant,
    bytes_since_progress: usize,
}

/// Frees the unread HTTP/2 frames of a request when it ends. hyper keeps the body for as long as the endpoint does not read, even
/// after the client has gone.
pub(crate) struct Release(SharedBody);

impl SharedBody {
    pub(crate) fn new(body: Incoming, reader: Option<Reader>) -> Self {
        Self(Arc::new(Mutex::new(Some(Source { body, reader, progress_at: Instant::now(), bytes_since_progress: 0 }))))
    }

    /// Waits until the upload has made no progress for `limit`. The time keeps running after the upload is complete.
    pub(crate) async fn until_idle_for(&self, limit: Duration) {
        let deadline = || self.0.lock().as_ref().map(|source| source.progress_at + limit);
        while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
            tokio::time::sleep_until(deadline).await;
        }
    }

    pub(crate) fn release_on_drop(&self) -> Release {
        Release(self.clone())
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        drop(self.0.0.lock().take_if(|source| source.reader.is_some()));
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut source = self.0.lock();
        let Some(Source { body, reader, progress_at, bytes_since_progress }) = &mut *source else {
            return Poll::Ready(Some(Err(io::Error::other("the request has ended before its body"))));
        };
        let polled = Pin::new(&mut *body).poll_frame(context).map_err(io::Error::other);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            *bytes_since_progress += frame.data_ref().map_or(0, Bytes::len);
            if *bytes_since_progress >= PROGRESS_BYTES_MIN {
                (*progress_at, *bytes_since_progress) = (Instant::now(), 0);
            }
        }
        // A chunk is copied, because it can wait for the endpoint, and would keep its whole input buffer.
        let copy = |chunk: Bytes| match reader {
            Some(reader) => reader.read(&chunk),
            None => Bytes::copy_from_slice(&chunk),
        };
        polled.map_ok(|frame| frame.map_data(copy))
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|source| source.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().as_ref().map(|source| source.body.size_hint()).unwrap_or_default()
    }
}
