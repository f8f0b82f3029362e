//! The objects in requests and responses, as JSON, within a budget of memory.

use crate::handlers::negotiate::Encoding;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use ::http::HeaderMap;
use ::http::header::CONTENT_TYPE;
use api_machinery::codec::{self, Format};
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::{Schema, protobuf};
use api_machinery::status::Status;
use bytes::Bytes;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Length of one object in an event. A request with a longer one gets 413; that of a response is left out.
pub(super) const OBJECT_BYTES_MAX: usize = 16 << 20;
/// Length of all responses in events that are not finished. Above this, further ones are left out.
const OBJECTS_BYTES_MAX: usize = 128 << 20;
/// The kind of a Status or a discovery document is within this many bytes of its beginning.
const HEAD_BYTES: usize = 64;

/// Memory for the responses in all unfinished events.
#[derive(Debug, Default)]
pub(super) struct Budget(AtomicUsize);

/// JSON that counts towards the budget until it is dropped.
pub(super) struct Held {
    budget: Arc<Budget>,
    json: Bytes,
}

impl Budget {
    /// `None` if the object is too large, or there are too many.
    pub(super) fn hold(self: &Arc<Self>, json: Bytes) -> Option<Held> {
        let fits = json.len() <= OBJECT_BYTES_MAX && self.reserve(json.len());
        fits.then(|| Held { budget: Arc::clone(self), json })
    }

    fn reserve(&self, bytes: usize) -> bool {
        let fits = self.0.fetch_add(bytes, Relaxed) + bytes <= OBJECTS_BYTES_MAX;
        if !fits {
            self.release(bytes);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Relaxed);
    }
}

impl Held {
    pub(super) fn json(&self) -> &[u8] {
        &self.json
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.budget.release(self.json.len());
    }
}

/// A copy of a response that is produced while it is sent. Its memory counts towards the budget until it is dropped.
pub(super) struct Collected {
    budget: Arc<Budget>,
    content: Vec<u8>,
    reserved_bytes: usize,
}

impl Collected {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self { budget: Arc::clone(budget), content: Vec::new(), reserved_bytes: 0 }
    }

    /// Returns false if the response is too long, or if there are too many objects. Then the copy is incomplete.
    pub(super) fn append(&mut self, part: &[u8]) -> bool {
        let bytes = self.content.len() + part.len();
        if bytes > OBJECT_BYTES_MAX {
            return false;
        }
        if bytes > self.reserved_bytes {
            let capacity = bytes.next_power_of_two();
            if !self.budget.reserve(capacity - self.reserved_bytes) {
                return false;
            }
            self.reserved_bytes = capacity;
            self.content.reserve_exact(capacity - self.content.len());
        }
        self.content.extend_from_slice(part);
        true
    }

    /// The content, which does not count towards the budget any more.
    pub(super) fn into_bytes(mut self) -> Bytes {
        std::mem::take(&mut self.content).into()
    }

    /// True if the event can take too long for a thread of the runtime. JSON is parsed, too, to check it and to remove `managedFields`.
    pub(super) fn is_slow_to_convert(&self) -> bool {
        self.content.len() > BRIEF_OBJECT_BYTES_MAX
    }

    /// Counts further memory until the complete copy is dropped. Returns false if there is no capacity.
    pub(super) fn reserve_extra(&mut self, bytes: usize) -> bool {
        let fits = self.budget.reserve(bytes);
        if fits {
            self.reserved_bytes += bytes;
        }
        fits
    }
}

impl Drop for Collected {
    fn drop(&mut self) {
        self.budget.release(self.reserved_bytes);
    }
}

/// The body of a response as JSON. `None` if it is no object. In the response for a resource, other fields may precede the kind.
pub(super) fn to_json(headers: &HeaderMap, body: &Bytes, is_resource: bool) -> Option<Bytes> {
    let media_type = media_type(headers)?;
    match media_type {
        // Other documents, such as the version, are no objects.
        "application/json" => {
            let searched = if is_resource { &body[..] } else { head(body) };
            memchr::memmem::find(searched, b"\"kind\"").map(|_| body.clone())
        }
        "application/yaml" => codec::decode(Format::Yaml, body).ok().map(|decoded| codec::encode(&decoded.value)),
        _ if media_type == Encoding::Protobuf.content_type() => {
            let any = GroupVersionKind::new("", "", "");
            protobuf::decode(Schema::built_in(), body, &any).ok().map(|value| codec::encode(&value))
        }
        _ => None,
    }
}

/// True for YAML and protobuf, for which [`to_json`] fails if the body is incomplete or needs too much memory.
pub(super) fn needs_decoding(headers: &HeaderMap) -> bool {
    media_type(headers).is_some_and(|name| name == "application/yaml" || name == Encoding::Protobuf.content_type())
}

/// True if the body should be an object in JSON and cannot be parsed. Other documents, such as those of OpenAPI, are not parsed.
pub(super) fn is_invalid_json(headers: &HeaderMap, body: &Bytes, is_resource: bool) -> bool {
    media_type(headers) == Some("application/json")
        && (is_resource || to_json(headers, body, false).is_some())
        && serde_json::from_slice::<serde::de::IgnoredAny>(body).is_err()
}

/// The Status in the body of a response, if it has one.
pub(super) fn status(headers: &HeaderMap, body: &Bytes) -> Option<Status> {
    memchr::memmem::find(head(body), b"Status")?;
    let json = to_json(headers, body, false)?;
    serde_json::from_slice::<Value>(&json).ok().filter(|value| value["kind"] == "Status")?;
    serde_json::from_slice(&json).ok()
}

fn media_type(headers: &HeaderMap) -> Option<&str> {
    Some(headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?.trim())
}

fn head(body: &[u8]) -> &[u8] {
    &body[..body.len().min(HEAD_BYTES)]
}
