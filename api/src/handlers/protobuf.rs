//! Objects and lists in protobuf, made of their stored JSON. An object is encoded once per version, and shared by all
//! responses and watches.

use crate::http::{Body, respond};
use crate::registry::Kind;
use crate::registry::form::Form;
use ::http::{HeaderValue, Response, StatusCode};
use api_machinery::schema::{Schema, protobuf};
use api_machinery::status::Status;
use api_storage::{EncodingKey, ListPage, Stored};
use bytes::{Bytes, BytesMut};
use http_body::SizeHint;
use std::sync::Arc;

use super::list_body;
use super::list_frames::{Format, List};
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

/// True if [`object`] needs no conversion, because an earlier one is kept.
pub(super) fn is_encoded(shown: &Kind, stored: &Stored) -> bool {
    stored.encoding(message_key(shown)).is_some()
}

fn message_key(shown: &Kind) -> EncodingKey {
    if shown.strategy.form().is_some() { form_key(shown, Encoding::Protobuf) } else { MESSAGE }
}

/// The message of a stored object without its kind, as it is in lists.
fn message(shown: &Kind, stored: &Stored) -> Result<Bytes, Status> {
    let form = shown.strategy.form();
    let bytes = stored.encoded(message_key(shown), |stored| encode(shown, form, stored).unwrap_or_default());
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
pub(super) async fn list(shown: &Kind, page: Arc<ListPage>, pace: &mut Pace) -> Result<Response<Body>, Status> {
    let (key, mut items_bytes) = (message_key(shown), 0);
    for item in &page.items {
        items_bytes += if let Some(message) = item.encoding(key).filter(|message| !message.is_empty()) {
            protobuf::item_bytes(message)
        } else {
            // The messages belong to the objects, not to this list.
            pace.before(item, 0).await;
            protobuf::item_bytes(&message(shown, item)?)
        };
    }
    let head = protobuf::list_head(&shown.api_version, &shown.info.list_kind, &list_body::meta(&page), items_bytes);
    let bytes = head.len() + items_bytes;
    let list = List {
        head: head.as_slice().into(),
        items: Arc::unwrap_or_clone(page).items,
        format: Format::Protobuf(key),
        bytes,
        size_hint: SizeHint::with_exact(bytes as u64),
    };
    Ok(response(StatusCode::OK, Bytes::new()).map(|_| list.into_body(shown)))
}
