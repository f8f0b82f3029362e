//! Response bodies: bytes that are already encoded, or that are encoded while they are sent.

use crate::audit::Ending;
use crate::filters::blocked::Permit;
use crate::filters::capacity::Slot;
use crate::http::delivery::Delivery;
use crate::http::segments::Segmented;
use crate::http::usage::Running;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::StreamBody;
use std::fmt;
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll, ready};

/// Any error of a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A longer body that is in memory is sent in pieces of this size, so that the server sees how fast the client reads it.
const PIECE_BYTES_MAX: usize = 1024 * 1024;

/// A response body: bytes in memory, or a stream. Rarely used parts are boxed, because each filter moves the response.
pub struct Body {
    kind: Kind,
    /// Memory that a stream occupies beside the frames it returns.
    stream_bytes: usize,
    /// The slot of a long-running request, held until the response ends.
    slot: Option<Box<Slot>>,
    /// The capacity that a long response occupies while it is sent.
    sending: Option<Box<Slot>>,
    permit: Option<Box<Permit>>,
    delivery: Option<Delivery>,
    kept: Option<Weak<dyn Kept>>,
    /// The audit event that the end of the response completes.
    ending: Option<Box<Ending>>,
}

/// Memory that a body keeps and that changes while it is sent, such as objects that are replaced in the meantime.
pub(crate) trait Kept: Send + Sync {
    fn kept_bytes(&self) -> usize;
}

pub(crate) type BoxedBody = Pin<Box<dyn http_body::Body<Data = Bytes, Error = BoxError> + Send>>;

enum Kind {
    Empty,
    Full(Bytes),
    Boxed(BoxedBody),
    Segmented(Box<dyn Segmented>),
}

impl Body {
    pub const fn empty() -> Self {
        Self::of(Kind::Empty)
    }

    /// A body that is completely in memory.
    pub fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        if bytes.is_empty() { Self::empty() } else { Self::of(Kind::Full(bytes)) }
    }

    /// A body that is produced while it is sent.
    pub fn boxed<B>(body: B) -> Self
    where
        B: http_body::Body<Data = Bytes, Error = BoxError> + Send + 'static,
    {
        Self::of(Kind::Boxed(Box::pin(body)))
    }

    pub(crate) fn segmented(body: impl Segmented + 'static) -> Self {
        Self::of(Kind::Segmented(Box::new(body)))
    }

    /// The segments of the body, if it has some. `None` while the audit log copies the response, because it would miss skipped ones.
    pub(crate) fn segments(&mut self) -> Option<&mut dyn Segmented> {
        let is_copied = self.ending.as_ref().is_some_and(|ending| ending.copies_response());
        match &mut self.kind {
            Kind::Segmented(body) if !is_copied => Some(body.as_mut()),
            _ => None,
        }
    }

    const fn of(kind: Kind) -> Self {
        Self {
            kind,
            stream_bytes: 0,
            slot: None,
            sending: None,
            permit: None,
            delivery: None,
            kept: None,
            ending: None,
        }
    }

    /// Declares the memory that a stream occupies beside the frames it returns.
    pub(crate) fn occupying(mut self, bytes: usize) -> Self {
        self.stream_bytes = bytes;
        self
    }

    /// Sets the memory that the body keeps.
    pub(crate) fn keeping(mut self, kept: Option<Weak<dyn Kept>>) -> Self {
        self.kept = kept;
        self
    }

    /// The memory that the body keeps, if it is not constant.
    pub(crate) fn kept(&self) -> Option<Weak<dyn Kept>> {
        self.kept.clone()
    }

    /// Memory that the body occupies beside the frames it returns.
    pub(crate) fn occupied_bytes(&self) -> usize {
        match &self.kind {
            Kind::Full(bytes) if bytes.len() > PIECE_BYTES_MAX => bytes.len(),
            _ => self.stream_bytes,
        }
    }

    /// Makes this the body of a long-running request.
    pub(crate) fn long_running(mut self, slot: Slot) -> Self {
        self.slot = Some(Box::new(slot));
        self
    }

    /// Frees the capacity of a request whose response is ready. Long responses keep it while they are sent.
    pub(crate) fn ready(mut self, slot: Slot) -> Self {
        self.sending = slot.is_kept_for(http_body::Body::size_hint(&self).lower()).then(|| Box::new(slot));
        self
    }

    /// Ends a stream when an administrator blocks the request.
    pub(crate) fn permitted(mut self, permit: Option<Permit>) -> Self {
        if let Some(permit) = permit.filter(|_| !self.is_whole()) {
            self.stream_bytes += permit.memory_bytes();
            self.permit = Some(Box::new(permit));
        }
        self
    }

    /// True for the body of a long-running request.
    pub(crate) fn is_long_running(&self) -> bool {
        self.slot.is_some()
    }

    /// Counts the request as running, and the response as memory of its connection, until the client has read it.
    pub(crate) fn delivered(mut self, running: Running) -> Self {
        self.kept.take().into_iter().for_each(|kept| running.usage().keep(kept));
        let delivery = Delivery::new(running, self.is_long_running(), self.occupied_bytes());
        if let Err(error) = delivery.check_open() {
            // An empty body could reach the client as a complete response.
            return Self::boxed(StreamBody::new(futures::stream::iter([Err(error.into())])));
        }
        self.delivery = Some(delivery);
        self
    }

    /// True if the body is completely in memory.
    pub fn is_whole(&self) -> bool {
        matches!(self.kind, Kind::Empty | Kind::Full(_))
    }

    /// The content, if it is completely in memory.
    pub(crate) fn whole(&self) -> Option<Bytes> {
        match &self.kind {
            Kind::Empty => Some(Bytes::new()),
            Kind::Full(bytes) => Some(bytes.clone()),
            Kind::Boxed(_) | Kind::Segmented(_) => None,
        }
    }

    /// Completes an audit event at the end of the response.
    pub(crate) fn audited(mut self, ending: Ending) -> Self {
        self.stream_bytes += ending.memory_bytes();
        self.ending = Some(Box::new(ending));
        self
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Some(delivery) = &mut this.delivery {
            delivery.check_open()?;
            delivery.proceed();
            ready!(delivery.poll_ready(cx));
        }
        if this.permit.as_mut().is_some_and(|permit| permit.is_revoked(cx)) {
            this.kind = Kind::Empty;
            // After a normal end, the client would take a log or the initial events of a watch for complete.
            return Poll::Ready(Some(Err("an administrator has blocked the request".into())));
        }
        let frame = match &mut this.kind {
            Kind::Empty => None,
            Kind::Full(bytes) => {
                let piece = bytes.split_to(bytes.len().min(PIECE_BYTES_MAX));
                if bytes.is_empty() {
                    this.kind = Kind::Empty;
                }
                Some(Ok(Frame::data(piece)))
            }
            Kind::Boxed(body) => ready!(body.as_mut().poll_frame(cx)),
            Kind::Segmented(body) => ready!(Pin::new(body).poll_frame(cx)),
        };
        if let (Some(Ok(frame)), Some(ending)) = (&frame, &mut this.ending) {
            frame.data_ref().into_iter().for_each(|bytes| ending.sent(bytes));
        }
        Poll::Ready(match (frame, &mut this.delivery) {
            (Some(Ok(mut frame)), Some(delivery)) => {
                if let Some(trailers) = frame.trailers_mut() {
                    daemon::unsent::remove_forbidden_trailers(trailers);
                    delivery.count_trailers(trailers);
                }
                let frame = frame.map_data(|bytes| delivery.count(bytes));
                delivery.check_open()?;
                Some(Ok(frame))
            }
            (frame, _) => frame,
        })
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Empty => true,
            Kind::Full(_) => false,
            Kind::Boxed(body) => body.is_end_stream(),
            Kind::Segmented(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Empty => SizeHint::with_exact(0),
            Kind::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Kind::Boxed(body) => body.size_hint(),
            Kind::Segmented(body) => body.size_hint(),
        }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Body")
    }
}
