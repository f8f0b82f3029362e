//! Sends logs and watches over WebSocket.

use super::Call;
use super::negotiate::Encoding;
use crate::http::body::Kept;
use crate::http::shared_frames::Share;
use crate::http::usage::Usage;
use crate::http::{Body, delivery, upgrade};
use ::http::{HeaderMap, Response};
use api_machinery::status::{Status, reason};
use api_streams::websocket::{self, Format};
use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};
use tokio::sync::OwnedSemaphorePermit;

const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";

/// Removes the first message from a frame of a body.
type Split = fn(&mut Bytes) -> Bytes;

impl Call<'_> {
    pub(super) fn wants_websocket(&self) -> bool {
        websocket::is_requested(&self.head.headers)
    }

    /// The headers that complete the handshake.
    pub(super) fn accept_websocket(&self, protocol: Option<&str>) -> Result<HeaderMap, Status> {
        websocket::accept(&self.head.headers, protocol).map_err(|error| Status::bad_request(error.to_string()))
    }

    pub(super) fn log_over_websocket(&self, log: Body) -> Result<Response<Body>, Status> {
        let offered = || websocket::protocols(&self.head.headers);
        let protocol = offered().find(|protocol| [BINARY, BASE64].contains(protocol));
        if protocol.is_none() && offered().next().is_some() {
            let message = format!("requested protocol(s) are not supported; supports [{BINARY} {BASE64}]");
            return Err(Status::failure(403, reason::FORBIDDEN, message));
        }
        let format = if protocol == Some(BASE64) { Format::Base64 } else { Format::Binary };
        // kube-apiserver begins with an empty message.
        self.send_messages(protocol, format, Some(Bytes::new()), log, std::mem::take)
    }

    /// Sends one message per event. As in kube-apiserver, any subprotocol is accepted and has no effect.
    pub(super) fn watch_over_websocket(&self, events: Body, encoding: Encoding) -> Result<Response<Body>, Status> {
        let protocol = websocket::protocols(&self.head.headers).next();
        match encoding {
            Encoding::Protobuf => self.send_messages(protocol, Format::Binary, None, events, first_protobuf_event),
            _ => self.send_messages(protocol, Format::Text, None, events, first_line),
        }
    }

    fn send_messages(
        &self,
        protocol: Option<&str>,
        format: Format,
        first: Option<Bytes>,
        body: Body,
        split: Split,
    ) -> Result<Response<Body>, Status> {
        let occupied_bytes = body.occupied_bytes();
        let messages = Messages::new(body, split, self.cx.connection.clone().unwrap_or_default());
        let kept = Arc::downgrade(&messages.unsent);
        let messages = stream::try_unfold(messages, Messages::next);
        let messages = stream::iter(first.map(Ok)).chain(messages).boxed();
        let session = move |client| websocket::send_all(client, format, messages);
        let response = upgrade::switch(self.head, self.accept_websocket(protocol)?, session)?;
        Ok(response.map(|body| body.occupying(occupied_bytes).keeping(Some(kept))))
    }
}

struct Messages {
    body: Body,
    split: Split,
    /// The rest of the latest frame.
    frame: Bytes,
    unsent: Arc<Unsent>,
    usage: Arc<Usage>,
    /// Memory of the user for the latest frame.
    reserved: Option<OwnedSemaphorePermit>,
}

impl Messages {
    fn new(body: Body, split: Split, usage: Arc<Usage>) -> Self {
        let unsent = Arc::new(Unsent::of(&body));
        Self { body, split, frame: Bytes::new(), unsent, usage, reserved: None }
    }

    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        while self.frame.is_empty() {
            self.unsent.set_frame(&self.frame);
            self.reserved = None;
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            self.frame = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
            // As for other responses; see `Delivery::count`.
            if self.frame.is_unique() {
                self.reserved = delivery::reserve(&self.usage, self.frame.len());
            }
            if self.usage.is_closed() {
                return Err(io::Error::other("the server has closed the connection"));
            }
            self.unsent.set_frame(&self.frame);
        }
        Ok(Some(((self.split)(&mut self.frame), self)))
    }
}

/// The frame that is being sent, and what the body keeps. They count as memory of the connection.
struct Unsent {
    /// The length of the frame, and the part that counts instead if watches share it.
    frame: Mutex<(usize, Option<Share>)>,
    of_body: Option<Weak<dyn Kept>>,
}

impl Unsent {
    fn of(body: &Body) -> Self {
        Self { frame: Mutex::default(), of_body: body.kept() }
    }

    fn set_frame(&self, frame: &Bytes) {
        *self.frame.lock() = (frame.len(), Share::of(frame));
    }
}

impl Kept for Unsent {
    fn kept_bytes(&self) -> usize {
        let of_body = self.of_body.as_ref().and_then(Weak::upgrade).map_or(0, |kept| kept.kept_bytes());
        let (frame_bytes, share) = &*self.frame.lock();
        share.as_ref().map_or(*frame_bytes, Share::kept_bytes) + of_body
    }
}

fn first_line(frame: &mut Bytes) -> Bytes {
    frame.split_to(memchr::memchr(b'\n', frame).map_or(frame.len(), |end| end + 1))
}

/// An event without the length before it. The frames of a watch consist of whole events.
fn first_protobuf_event(frame: &mut Bytes) -> Bytes {
    let length = frame.get_u32();
    frame.split_to(length as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::BoxError;
    use crate::http::usage::USER_RESPONSE_BYTES_MAX;
    use http_body_util::Full;

    #[tokio::test]
    async fn a_large_event_is_divided_among_the_websockets_that_have_not_sent_it() {
        let event = Bytes::from(vec![b'x'; 100_000]);
        let messages = || Messages::new(Body::full(event.clone()), first_line, Arc::default());
        let begin = async || messages().next().await.unwrap().unwrap().1;
        let (fast, slow) = (begin().await, begin().await);
        assert_eq!(slow.unsent.kept_bytes(), 50_000);
        assert!(fast.next().await.unwrap().is_none());
        assert_eq!(slow.unsent.kept_bytes(), 100_000);
    }

    #[tokio::test]
    async fn unshared_events_of_websockets_cannot_exceed_the_limit_of_their_user() {
        const EVENT_BYTES: usize = 8 << 20;
        let usage = Arc::<Usage>::default();
        let begin = || {
            let body = Body::boxed(Full::new(Bytes::from(vec![0; EVENT_BYTES])).map_err(BoxError::from));
            Messages::new(body, std::mem::take, Arc::clone(&usage)).next()
        };
        let mut unread = Vec::new();
        for _ in 0..USER_RESPONSE_BYTES_MAX / EVENT_BYTES {
            unread.push(begin().await.unwrap().unwrap().1);
        }
        assert!(begin().await.is_err() && usage.is_closed());
    }
}
