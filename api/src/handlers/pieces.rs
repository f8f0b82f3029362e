//! A response body that is generated in pieces while it is sent.

use crate::http::{Body, BoxError};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll};

/// A body of these pieces with a total length of at least `bytes_min`.
pub(super) fn body<I, E>(pieces: I, bytes_min: usize) -> Body
where
    I: Iterator<Item = Result<Bytes, E>> + Unpin + Send + 'static,
    E: Into<BoxError>,
{
    Body::boxed(Pieces { pieces, bytes_min, must_yield: false })
}

struct Pieces<I> {
    pieces: I,
    /// The decision to compress, made before the first piece, depends on it.
    bytes_min: usize,
    /// True after each piece. Compressed pieces rarely fill the socket, so the task would otherwise run for long without yielding.
    must_yield: bool,
}

impl<I, E> http_body::Body for Pieces<I>
where
    I: Iterator<Item = Result<Bytes, E>> + Unpin,
    E: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if std::mem::take(&mut self.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.bytes_min = 0;
        self.must_yield = true;
        Poll::Ready(self.pieces.next().map(|piece| piece.map(Frame::data).map_err(Into::into)))
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::default();
        hint.set_lower(self.bytes_min as u64);
        hint
    }
}
