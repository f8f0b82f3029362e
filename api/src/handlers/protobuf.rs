//! Objects and lists in protobuf, made of their stored JSON. An object is encoded once per version, and shared by all
//! responses and watches.

use crate::http::body::Kept;
use crate::http::{Body, BoxError, respond};
use crate::registry::Kind;
use crate::registry::form::Form;
use ::http::{HeaderValue, Response, StatusCode};
use api_machinery::list::ListMeta;
use api_machinery::schema::{Schema, protobuf};
use api_machinery::status::Status;
use api_storage::{EncodingKey, ListPage, Stored};
use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use super::frame_size::{FRAME_BYTES, FrameSize};
use super::list_body::kept_bytes;
use super::negotiate::Encoding;
use super::pace::Pace;

const MESSAGE: EncodingKey = EncodingKey("protobuf");

/// Cache key of objects and events that the form of a kind has converted. A stored kind has at most one form besides v1beta2.
pub(super) fn form_key(shown: &Kind, encoding: Encoding) -> EncodingKey {
    EncodingKey(match (shown.info.version.as_str(), encoding) {
        ("v1beta2", Encoding::Protobuf) => "protobuf.v1beta2",
        ("v1beta2", _) => "v1beta2",
        (_, Encoding::Protobuf) => "protobuf.Form",
        _ => "Form",
    })
}

/// Converts the JSON of any built-in type.
///
/// # Errors
/// 500 if the JSON does not fit the schema.
pub(super) fn from_json(json: &[u8]) -> Result<Bytes, Status> {
    protobuf::encode(Schema::built_in(), json).map(Bytes::from).map_err(Status::internal_error)
}

/// The response with these bytes.
pub(super) fn response(code: StatusCode, bytes: Bytes) -> Response<Body> {
    respond::with_type(code, HeaderValue::from_static(Encoding::Protobuf.content_type()), bytes)
}

/// A stored object as a whole, as it is in responses and watch events.
///
/// # Errors
/// 500 if the stored JSON does not fit the schema.
pub(super) fn object(shown: &Kind, stored: &Stored) -> Result<Bytes, Status> {
    let message = message(shown, stored)?;
    Ok(protobuf::envelope(&shown.api_version, &shown.info.kind, &message).into())
}

/// The message of a stored object without its kind, as it is in lists.
fn message(shown: &Kind, stored: &Stored) -> Result<Bytes, Status> {
    let form = shown.strategy.form();
    let key = if form.is_some() { form_key(shown, Encoding::Protobuf) } else { MESSAGE };
    let bytes = stored.encoded(key, |stored| encode(shown, form, stored).unwrap_or_default());
    // Every object has at least a name.
    if bytes.is_empty() {
        let error = format!("failed to encode {stored:?} as protobuf");
        tracing::error!("{error}");
        return Err(Status::internal_error(error));
    }
    Ok(bytes)
}

fn encode(shown: &Kind, form: Option<&Form>, stored: &Stored) -> Option<Bytes> {
    let schema = shown.schema();
    let definition = shown.definition(&schema)?;
    let mut json = stored.to_json();
    if let Some(form) = form {
        let mut out = BytesMut::with_capacity(json.len());
        form.write(&json, &shown.api_version, &mut out);
        json = out.freeze();
    }
    // Copied, because the result stays in the cache and the buffer has grown by doubling.
    protobuf::message(&schema, definition, &json).ok().map(|message| Bytes::copy_from_slice(&message))
}

/// A list. Its length comes first in protobuf, so all items are encoded before the first byte is sent; they are copied
/// into the response only while it is sent.
///
/// # Errors
/// 500 if a stored object does not fit the schema.
pub(super) async fn list(
    shown: &Kind,
    meta: ListMeta<'_>,
    page: &ListPage,
    pace: &mut Pace,
) -> Result<Response<Body>, Status> {
    let mut items = Vec::with_capacity(page.items.len());
    for item in &page.items {
        // The messages belong to the objects, not to this list.
        pace.before(item, 0).await;
        items.push(message(shown, item)?);
    }
    let head = protobuf::list_head(&shown.api_version, &shown.info.list_kind, &meta, &items);
    let bytes = head.len() + items.iter().map(|item| protobuf::item_bytes(item)).sum::<usize>();
    let size = FrameSize::for_list(bytes);
    let occupied_bytes = size.bytes() + items.capacity() * (size_of::<Bytes>() + size_of::<Arc<Stored>>());
    let items = Arc::new(Items(Mutex::new((items.into_iter(), page.items.clone().into_iter()))));
    let kept: Weak<dyn Kept> = Arc::<Items>::downgrade(&items);
    let mut frames = Frames { out: head, size, items, bytes };
    let body = if bytes <= FRAME_BYTES {
        Body::full(frames.next_frame())
    } else {
        Body::boxed(frames).occupying(occupied_bytes).keeping(Some(kept))
    };
    let mut response = response(StatusCode::OK, Bytes::new());
    *response.body_mut() = body;
    Ok(response)
}

/// The messages that are still to be sent, and their objects, which share them with other responses.
struct Items(Mutex<(std::vec::IntoIter<Bytes>, std::vec::IntoIter<Arc<Stored>>)>);

impl Kept for Items {
    fn kept_bytes(&self) -> usize {
        kept_bytes(self.0.lock().1.as_slice())
    }
}

/// The frames of a list.
struct Frames {
    /// Bytes for the next frame.
    out: Vec<u8>,
    size: FrameSize,
    items: Arc<Items>,
    /// Number of bytes that have not been sent.
    bytes: usize,
}

impl Frames {
    fn next_frame(&mut self) -> Bytes {
        let mut items = self.items.0.lock();
        self.out.reserve(self.bytes.min(self.size.capacity_bytes()));
        while self.out.len() < self.size.bytes() {
            let (Some(item), _) = (items.0.next(), items.1.next()) else { break };
            protobuf::write_item(&item, &mut self.out);
        }
        self.bytes -= self.out.len();
        Bytes::from(std::mem::take(&mut self.out))
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::data(self.next_frame()))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes as u64)
    }
}
