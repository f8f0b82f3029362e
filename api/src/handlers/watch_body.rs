//! The body of a watch. Events that are ready are sent together, and all watchers share the bytes of an event.
//!
//! An idle watch has no task and no buffer of its own: it costs no more than its connection.

use super::negotiate::Encoding;
use super::watch_custom::CustomEvents;
use super::watch_memory::WatchMemory;
use super::watch_table::TableFrames;
use super::{partial, protobuf, table};
use crate::http::body::Kept;
use crate::http::{BoxError, respond};
use crate::registry::Kind;
use crate::registry::form::Form;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use api_machinery::partial::MetaVersion;
use api_machinery::schema;
use api_machinery::status::Status;
use api_machinery::table::IncludeObject;
use api_storage::{EncodingKey, EventKind, Watch, WatchItem, WhenWoken};
use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Ready events are joined up to this size, into one chunk and one TLS record.
const JOINED_BYTES_MAX: usize = 16 * 1024;

/// Cache key of events in protobuf; the objects in them are shared with other responses.
const PROTOBUF: EncodingKey = EncodingKey("protobuf");

/// Encodes events that are not sent as they are stored.
#[derive(Clone)]
pub(super) struct Encoder {
    /// The kind in the path.
    pub(super) kind: Arc<Kind>,
    pub(super) encoding: Encoding,
    pub(super) view: EncodedView,
}

/// Representation of the objects in events.
#[derive(Clone, Copy)]
pub(super) enum EncodedView {
    /// The object as it is stored.
    Object,
    /// The object as converted by a form.
    Form(&'static Form),
    /// PartialObjectMetadata.
    Partial(MetaVersion),
    /// Tables of one row; the first has the columns.
    Table {
        /// The version of `meta.k8s.io` that the tables have.
        version: MetaVersion,
        include: IncludeObject,
        /// True until the columns have been sent.
        first: bool,
    },
}

impl EncodedView {
    /// True if each object is parsed, whatever the media type.
    pub(super) fn parses(self) -> bool {
        match self {
            Self::Table { .. } => true,
            Self::Form(form) => form.parses(),
            Self::Object | Self::Partial(_) => false,
        }
    }
}

/// The body of a watch's response.
pub(super) struct WatchBody {
    watch: Watch,
    custom: Option<Box<CustomEvents>>,
    encoder: Option<Encoder>,
    tables: Option<Box<TableFrames>>,
    closing: WhenWoken<WaitForCancellationFutureOwned>,
    /// Events of one wake-up that did not fit into the previous frames; empty while the watch is idle. They are encoded
    /// when their frame is sent, so that a slow client does not keep encoded events in memory.
    rest: std::vec::IntoIter<Arc<WatchItem>>,
    memory: Arc<WatchMemory>,
    done: bool,
}

impl WatchBody {
    pub(super) fn new(watch: Watch, encoder: Option<Encoder>, closing: CancellationToken) -> Self {
        let (rest, closing) = (Vec::new().into_iter(), WhenWoken::new(closing.cancelled_owned()));
        let memory = Arc::new(WatchMemory::new(&watch));
        Self { watch, custom: None, encoder, tables: None, closing, rest, memory, done: false }
    }

    pub(super) fn kept(&self) -> Weak<dyn Kept> {
        Arc::<WatchMemory>::downgrade(&self.memory)
    }

    pub(super) fn of_custom(self, custom: Option<Box<CustomEvents>>) -> Self {
        Self { custom, ..self }
    }

    pub(super) fn of_tables(self, tables: Option<Box<TableFrames>>) -> Self {
        Self { tables, ..self }
    }

    /// The next events, at least one; `false` when the watch is over.
    fn poll_events(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.rest.len() > 0 {
            return Poll::Ready(true);
        }
        if self.done {
            return Poll::Ready(false);
        }
        let mut items = Vec::new();
        let polled = match &mut self.custom {
            Some(custom) => custom.poll_batch(&mut self.watch, &self.memory, cx, &mut items),
            None => self.memory.poll_batch(&mut self.watch, cx, &mut items),
        };
        match polled {
            Poll::Ready(more) => {
                self.done = !more;
                self.rest = items.into_iter();
                Poll::Ready(more)
            }
            Poll::Pending if !self.has_unsent_initial_events() && Pin::new(&mut self.closing).poll(cx).is_ready() => {
                self.done = true;
                Poll::Ready(false)
            }
            Poll::Pending => Poll::Pending,
        }
    }

    /// True while initial events are left. They are not ordered by revision, so a client cannot resume the watch between them.
    fn has_unsent_initial_events(&self) -> bool {
        self.watch.is_initializing()
            || self.custom.as_ref().is_some_and(|custom| custom.converts_initial_events(&self.watch))
    }

    fn encode(&mut self, item: &Arc<WatchItem>) -> Bytes {
        tracing::debug_span!("wire").in_scope(|| match &mut self.encoder {
            None => item.wire(),
            Some(encoder) => encoder.encode(item),
        })
    }

    /// A frame with this event and as many of the next ones as fit.
    fn join(&mut self, first: &Arc<WatchItem>) -> Bytes {
        let first = self.encode(first);
        let Some(mut next) = self.next_within(first.len()) else { return first };
        let mut joined = BytesMut::with_capacity(JOINED_BYTES_MAX.min(first.len() * (self.rest.len() + 2)));
        joined.put_slice(&first);
        loop {
            joined.put_slice(&self.encode(&next));
            next = match self.next_within(joined.len()) {
                Some(next) => next,
                None => return respond::compact(joined),
            };
        }
    }

    /// Takes the next event if it fits into a frame that already has `frame_bytes`.
    fn next_within(&mut self, frame_bytes: usize) -> Option<Arc<WatchItem>> {
        let bytes_max = self.rest.as_slice().first()?.wire_bytes_max();
        // An encoder makes most events much shorter, so that only large ones are left for another frame.
        let bytes_max = if self.encoder.is_some() && bytes_max <= JOINED_BYTES_MAX { 1 } else { bytes_max };
        if frame_bytes + bytes_max > JOINED_BYTES_MAX { None } else { self.rest.next() }
    }
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        loop {
            if let Some(tables) = &mut this.tables
                && let Some(frame) = ready!(tables.poll(cx))
            {
                this.memory.set_unsent(this.rest.as_slice());
                return Poll::Ready(Some(frame.map(Frame::data).map_err(BoxError::from)));
            }
            if !ready!(this.poll_events(cx)) {
                return Poll::Ready(None);
            }
            let (Some(tables), Some(encoder)) = (&mut this.tables, &mut this.encoder) else { break };
            let is_unshared = this.watch.unshared_bytes() > 0;
            if !this.rest.as_slice().first().is_some_and(|item| encoder.needs_turn(item, is_unshared)) {
                break;
            }
            this.memory.count_small(this.rest.as_slice());
            tables.begin(encoder.clone(), &mut this.rest);
            if let EncodedView::Table { first, .. } = &mut encoder.view {
                *first = false;
            }
        }
        let Some(first) = this.rest.next() else { return Poll::Ready(None) };
        let frame = this.join(&first);
        this.memory.set_unsent(this.rest.as_slice());
        Poll::Ready(Some(Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.done && self.rest.len() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

impl Encoder {
    /// True if the event is left to [`TableFrames`]. `is_unshared` is true if no other watch has its object, so that no message
    /// is cached with it.
    fn needs_turn(&self, item: &WatchItem, is_unshared: bool) -> bool {
        if self.view.parses() {
            return true;
        }
        if self.encoding != Encoding::Protobuf || item.wire_bytes_max() <= BRIEF_OBJECT_BYTES_MAX {
            return false;
        }
        match (self.view, item.object()) {
            (EncodedView::Partial(_), Some(object)) => object.metadata_bytes() > BRIEF_OBJECT_BYTES_MAX,
            _ => is_unshared,
        }
    }

    pub(super) fn encode(&mut self, item: &Arc<WatchItem>) -> Bytes {
        let encoding = self.encoding;
        let kind = &*self.kind;
        let is_protobuf = encoding == Encoding::Protobuf;
        if let Some(status) = item.status() {
            return if is_protobuf { failure(status) } else { item.wire() };
        }
        match &mut self.view {
            view @ (EncodedView::Object | EncodedView::Form(_)) if is_protobuf => {
                let key =
                    if matches!(view, EncodedView::Form(_)) { protobuf::form_key(kind, encoding) } else { PROTOBUF };
                item.encoded(key, |item| match item.object().map(|object| protobuf::object(kind, object)) {
                    Some(Ok(object)) => schema::protobuf::event(item.kind().as_str(), &object).into(),
                    Some(Err(status)) => failure(&status),
                    None => frame(encoding, item, &table::bookmark(&kind.api_version, &kind.info.kind, item)),
                })
            }
            // The versions of a custom resource share their storage, which does not know the watched one.
            EncodedView::Object if item.object().is_none() => {
                frame(encoding, item, &table::bookmark(&kind.api_version, &kind.info.kind, item))
            }
            EncodedView::Object => item.wire(),
            EncodedView::Form(form) => item.encoded(protobuf::form_key(kind, encoding), |item| {
                let object = match item.object() {
                    Some(object) => {
                        let mut out = BytesMut::new();
                        form.write(&object.to_json(), &kind.api_version, &mut out);
                        out.freeze()
                    }
                    None => table::bookmark(&kind.api_version, &kind.info.kind, item),
                };
                frame(encoding, item, &object)
            }),
            EncodedView::Partial(version) => item.encoded(partial::event_key(*version, is_protobuf), |item| {
                let object = match item.object() {
                    Some(object) => object.to_partial_json(*version),
                    None => table::bookmark(version.api_version(), "PartialObjectMetadata", item),
                };
                frame(encoding, item, &object)
            }),
            EncodedView::Table { version, include, first } => {
                let (version, include, now) = (*version, *include, jiff::Timestamp::now());
                let rows = table::Rows { kind, version, of_scales: false, include, now };
                let columns = std::mem::take(first);
                let encode = |item: &WatchItem| {
                    rows.event(item, columns).map_or_else(|| item.wire(), |table| frame(encoding, item, &table))
                };
                // A table needs the whole object. All watches share it, so that a large object is parsed only once. Tables
                // of a form have another apiVersion and are rare: they are not shared.
                // The columns of a custom kind can change.
                if columns || kind.custom().is_some() || kind.strategy.form().is_some() {
                    encode(item)
                } else {
                    item.encoded(table::event_key(version, include), encode)
                }
            }
        }
    }
}

/// An event with an object that was encoded as JSON for it.
fn frame(encoding: Encoding, item: &WatchItem, object: &[u8]) -> Bytes {
    if encoding == Encoding::Protobuf {
        return match protobuf::from_json(object) {
            Ok(object) => schema::protobuf::event(item.kind().as_str(), &object).into(),
            Err(status) => failure(&status),
        };
    }
    let mut out = BytesMut::with_capacity(object.len() + 40);
    out.put_slice(b"{\"type\":\"");
    out.put_slice(item.kind().as_str().as_bytes());
    out.put_slice(b"\",\"object\":");
    out.put_slice(object);
    out.put_slice(b"}\n");
    out.freeze()
}

/// The protobuf event for an object that cannot be encoded; the client lists all objects again.
fn failure(status: &Status) -> Bytes {
    let status = protobuf::from_json(&status.to_json()).unwrap_or_default();
    schema::protobuf::event(EventKind::Error.as_str(), &status).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, NewObject, Resource, Storage, WatchOptions};
    use http_body_util::BodyExt;
    use serde_json::json;
    use store_client::MemoryStore;

    /// A watch whose initial events are ConfigMaps with data of these lengths.
    async fn watch_of(lengths: impl IntoIterator<Item = usize>) -> (Storage, Watch) {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let maps = storage.resource(Resource::new("", "v1", "configmaps", "ConfigMap", true));
        for (name, bytes) in ('a'..='z').map(String::from).zip(lengths) {
            let value = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name, "namespace": "n"},
                "data": {"k": "x".repeat(bytes)}});
            let new = NewObject { value: &value, fields: Default::default() };
            maps.create(Some("n"), &name, new, None).await.expect("created");
        }
        let watch = maps.watch(WatchOptions::default()).await.expect("a watch");
        (storage, watch)
    }

    #[tokio::test]
    async fn a_closing_watch_sends_all_of_its_initial_events() {
        let ((_storage, watch), closing) = (watch_of([100_000; 2]).await, CancellationToken::new());
        closing.cancel();
        let sent = WatchBody::new(watch, None, closing).collect().await.expect("no error").to_bytes();
        assert_eq!(memchr::memchr_iter(b'\n', &sent).count(), 2);
    }

    #[tokio::test]
    async fn an_event_is_not_encoded_before_the_client_has_taken_those_before_it() {
        let (_storage, watch) = watch_of([1, 2 * JOINED_BYTES_MAX]).await;
        let mut body = WatchBody::new(watch, None, CancellationToken::new());
        let first = body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
        assert!(first.len() < JOINED_BYTES_MAX);
        assert_eq!(body.rest.len(), 1);
    }

    #[tokio::test]
    async fn a_frame_that_ends_before_a_large_event_keeps_no_capacity_for_the_later_ones() {
        let (_storage, watch) = watch_of([1_000, 1, JOINED_BYTES_MAX].into_iter().chain([1; 20])).await;
        let mut body = WatchBody::new(watch, None, CancellationToken::new());
        let first = body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
        let capacity = first.try_into_mut().expect("a joined frame").capacity();
        assert!(capacity < JOINED_BYTES_MAX / 2, "{capacity}");
    }
}
