//! Watch events. All watchers that get an event share one item and its encoded bytes.

use crate::error::StorageError;
use crate::resource::Resource;
use crate::stored::{EncodingKey, Encodings, Stored};
use api_machinery::gvk::GroupResource;
use api_machinery::status::Status;
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// Annotation of the bookmark that ends the initial events of a watch with `sendInitialEvents`.
pub const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";
/// Converted events that are kept with an event; a further one replaces the oldest.
const CONVERTED_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The object exists, or begins to match the selector.
    Added,
    /// The object has changed and still matches.
    Modified,
    /// The object was deleted, or no longer matches.
    Deleted,
    /// All events up to this revision have been delivered.
    Bookmark,
    /// The watch has failed and ends; the event contains the status.
    Error,
}

impl EventKind {
    /// The value of `type` in the encoded event.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
            Self::Bookmark => "BOOKMARK",
            Self::Error => "ERROR",
        }
    }
}

pub struct WatchItem {
    kind: EventKind,
    revision: i64,
    payload: Payload,
    previous: Option<Arc<Stored>>,
    wire: OnceLock<Bytes>,
    encodings: Encodings,
    /// Results of [`Self::converted`], each with the serial of its view; the oldest first.
    converted: Mutex<Vec<(u64, Arc<Self>)>>,
}

enum Payload {
    Object(Arc<Stored>),
    Bookmark { resource: Arc<Resource>, initial_events_end: bool },
    Error(Box<Status>),
}

impl WatchItem {
    pub(crate) fn object_event(kind: EventKind, object: Arc<Stored>) -> Arc<Self> {
        Self::new(kind, object.resource_version(), Payload::Object(object))
    }

    /// A MODIFIED event that also has the replaced state.
    pub(crate) fn replacement(object: Arc<Stored>, previous: Option<Arc<Stored>>) -> Arc<Self> {
        let mut item = Self::object_event(EventKind::Modified, object);
        Arc::get_mut(&mut item).expect("the item is not shared yet").previous = previous;
        item
    }

    pub(crate) fn bookmark(resource: &Arc<Resource>, revision: i64, initial_events_end: bool) -> Arc<Self> {
        let resource = Arc::clone(resource);
        Self::new(EventKind::Bookmark, revision, Payload::Bookmark { resource, initial_events_end })
    }

    pub(crate) fn error(error: &StorageError, resource: &Resource) -> Arc<Self> {
        let resource = GroupResource { group: &resource.group, resource: &resource.resource };
        Self::failure(error.status(resource, ""))
    }

    /// An ERROR event.
    pub fn failure(status: Status) -> Arc<Self> {
        Self::new(EventKind::Error, 0, Payload::Error(Box::new(status)))
    }

    fn new(kind: EventKind, revision: i64, payload: Payload) -> Arc<Self> {
        Arc::new(Self {
            kind,
            revision,
            payload,
            previous: None,
            wire: OnceLock::new(),
            encodings: Encodings::default(),
            converted: Mutex::default(),
        })
    }

    /// This event with a view ([`Stored::add_view`]) of its object or previous state. All watches that ask for the same result share it.
    pub fn converted(&self, kind: EventKind, view: &Arc<Stored>) -> Arc<Self> {
        let mut converted = self.converted.lock();
        if let Some((_, item)) = converted.iter().find(|(serial, item)| (*serial, item.kind) == (view.serial(), kind)) {
            return Arc::clone(item);
        }
        if converted.len() == CONVERTED_MAX {
            converted.remove(0);
        }
        let is_current = view.resource_version() == self.revision;
        let item =
            Self::object_event(kind, if is_current { Arc::clone(view) } else { view.at_revision(self.revision) });
        converted.push((view.serial(), Arc::clone(&item)));
        item
    }

    pub fn kind(&self) -> EventKind {
        self.kind
    }

    /// Revision of the event and of its object; 0 for an error.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The object of an ADDED, MODIFIED or DELETED event.
    pub fn object(&self) -> Option<&Arc<Stored>> {
        match &self.payload {
            Payload::Object(object) => Some(object),
            _ => None,
        }
    }

    /// The state before a MODIFIED event.
    pub fn previous(&self) -> Option<&Arc<Stored>> {
        self.previous.as_ref()
    }

    /// The status of an ERROR event.
    pub fn status(&self) -> Option<&Status> {
        match &self.payload {
            Payload::Error(status) => Some(status),
            _ => None,
        }
    }

    /// True for the bookmark that ends the initial events.
    pub fn is_initial_events_end(&self) -> bool {
        matches!(self.payload, Payload::Bookmark { initial_events_end: true, .. })
    }

    /// The event as one line of JSON, encoded on the first call.
    pub fn wire(&self) -> Bytes {
        self.wire.get_or_init(|| self.encode_wire()).clone()
    }

    /// Length of [`Self::wire`], at most; for bookmarks and errors roughly.
    pub fn wire_bytes_max(&self) -> usize {
        const AROUND_THE_OBJECT_BYTES: usize = 40;
        AROUND_THE_OBJECT_BYTES
            + match &self.payload {
                Payload::Object(object) => object.json_bytes_max(),
                Payload::Bookmark { .. } | Payload::Error(_) => 256,
            }
    }

    /// Memory of the encodings and converted events, and the [`Stored::kept_bytes`] of both states.
    pub fn kept_bytes(&self) -> usize {
        let states: usize = self.object().into_iter().chain(self.previous()).map(Stored::kept_bytes).sum();
        let converted: usize =
            self.converted.lock().iter().map(|(_, item)| item.kept_bytes() / Arc::strong_count(item)).sum();
        states + converted + self.wire.get().map_or(0, Bytes::len) + self.encodings.bytes()
    }

    /// A derived encoding, such as a Table event. Made on the first call and then shared.
    pub fn encoded(&self, key: EncodingKey, make: impl FnOnce(&Self) -> Bytes) -> Bytes {
        self.encodings.get_or_make(key, || make(self)).clone()
    }

    fn encode_wire(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.wire_bytes_max());
        out.put_slice(b"{\"type\":\"");
        out.put_slice(self.kind.as_str().as_bytes());
        out.put_slice(b"\",\"object\":");
        match &self.payload {
            Payload::Object(object) => object.write_json(&mut out),
            Payload::Error(status) => out.put_slice(&status.to_json()),
            Payload::Bookmark { resource, initial_events_end } => {
                put_bookmark(&mut out, resource, self.revision, *initial_events_end);
            }
        }
        out.put_slice(b"}\n");
        out.freeze()
    }
}

impl std::fmt::Debug for WatchItem {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.object() {
            Some(object) => write!(formatter, "{} {object:?}", self.kind.as_str()),
            None => write!(formatter, "{} @{}", self.kind.as_str(), self.revision),
        }
    }
}

fn put_bookmark(out: &mut BytesMut, resource: &Resource, revision: i64, initial_events_end: bool) {
    let mut metadata = serde_json::json!({ "resourceVersion": revision.to_string() });
    if initial_events_end {
        metadata["annotations"] = serde_json::json!({ INITIAL_EVENTS_END: "true" });
    }
    let object = serde_json::json!({
        "kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata,
    });
    out.put_slice(object.to_string().as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bookmark_contains_the_kind_and_the_revision() {
        let resource = Arc::new(Resource::new("apps", "v1", "deployments", "Deployment", true));
        assert_eq!(
            WatchItem::bookmark(&resource, 7, true).wire(),
            "{\"type\":\"BOOKMARK\",\"object\":{\"apiVersion\":\"apps/v1\",\"kind\":\"Deployment\",\"metadata\":\
             {\"annotations\":{\"k8s.io/initial-events-end\":\"true\"},\"resourceVersion\":\"7\"}}}\n"
        );
    }

    #[test]
    fn an_error_event_carries_the_status() {
        let resource = Resource::new("", "v1", "pods", "Pod", true);
        let item = WatchItem::error(&StorageError::WatchExpired { requested: 1, oldest: 5 }, &resource);
        let wire: serde_json::Value = serde_json::from_slice(&item.wire()).unwrap();
        assert_eq!(wire["type"], "ERROR");
        assert_eq!(wire["object"]["code"], 410);
        assert_eq!(wire["object"]["reason"], "Expired");
        assert_eq!(wire["object"]["message"], "too old resource version: 1 (5)");
    }
}
