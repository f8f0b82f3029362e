//! The frames of a list in JSON or protobuf. They are generated while they are sent, so that a large list is never in memory twice.

use super::frame_size::{FRAME_BYTES, FrameSize};
use super::list_body::{ItemForm, items_bytes_max};
use crate::http::body::Kept;
use crate::http::segments::{SEGMENT_BYTES, SegmentKey, Segmented};
use crate::http::{Body, BoxError, respond};
use crate::registry::Kind;
use crate::registry::kept::kept_bytes;
use api_machinery::list;
use api_machinery::schema::protobuf;
use api_storage::{EncodingKey, Stored};
use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::vec;

/// Average distance between two objects that [`is_boundary`] selects.
const BOUNDARY_DISTANCE_BYTES: u64 = 2 * SEGMENT_BYTES as u64;
/// About the number of pods in a large frame; see [`Stored::preload`].
const PRELOADED_ITEMS: usize = 64;

pub(super) enum Format {
    Json(ItemForm),
    /// All items must already have the encoding with this key.
    Protobuf(EncodingKey),
}

/// A list that is ready to be sent.
pub(super) struct List {
    /// The bytes before the first item.
    pub(super) head: BytesMut,
    pub(super) items: Vec<Arc<Stored>>,
    pub(super) format: Format,
    /// Approximate length of the body.
    pub(super) bytes: usize,
    /// Known bounds of that length. The decision to compress depends on them.
    pub(super) size_hint: SizeHint,
}

impl List {
    pub(super) fn into_body(self, kind: &Kind) -> Body {
        let Self { mut head, items, format, bytes, size_hint } = self;
        if bytes <= FRAME_BYTES {
            head.reserve(bytes);
            items.iter().enumerate().for_each(|(at, item)| format.write_item(at == 0, item, &mut head));
            format.write_tail(&mut head);
            return Body::full(respond::compact(head));
        }
        let size = FrameSize::for_list(bytes);
        let occupied_bytes = size.bytes() + items.capacity() * size_of::<Arc<Stored>>();
        let items = Arc::new(Items(Mutex::new(items.into_iter())));
        let kept: Weak<dyn Kept> = Arc::<Items>::downgrade(&items);
        let api_version = kind.api_version.to_string();
        let frames = Frames {
            head,
            items,
            format,
            api_version,
            size,
            size_hint,
            segment_items: None,
            is_first: true,
            has_ended: false,
        };
        Body::segmented(frames).occupying(occupied_bytes).keeping(Some(kept))
    }
}

impl Format {
    fn write_item(&self, is_first: bool, item: &Stored, out: &mut BytesMut) {
        match self {
            Self::Json(form) => form.write(is_first, item, out),
            Self::Protobuf(key) => protobuf::write_item(item.encoding(*key).expect("each item has a message"), out),
        }
    }

    fn write_tail(&self, out: &mut BytesMut) {
        if let Self::Json(_) = self {
            list::write_tail(out);
            out.put_u8(b'\n');
        }
    }
}

/// The items that are still to be sent. A client that reads slowly keeps old versions of them in memory, and objects that were
/// read from the store are in no cache at all.
struct Items(Mutex<vec::IntoIter<Arc<Stored>>>);

impl Kept for Items {
    fn kept_bytes(&self) -> usize {
        kept_bytes(self.0.lock().as_slice())
    }
}

struct Frames {
    /// Empty after the first frame.
    head: BytesMut,
    items: Arc<Items>,
    format: Format,
    api_version: String,
    size: FrameSize,
    size_hint: SizeHint,
    /// Number of items in the next frame, if `begin_segment` has set it.
    segment_items: Option<usize>,
    /// True until the first item is written or skipped.
    is_first: bool,
    has_ended: bool,
}

impl Frames {
    fn next_frame(&mut self) -> Bytes {
        self.size_hint = SizeHint::default();
        let mut out = std::mem::take(&mut self.head);
        let mut items = self.items.0.lock();
        if let Some(count) = self.segment_items.take() {
            out.reserve(items_bytes_max(&items.as_slice()[..count]));
            for item in items.by_ref().take(count) {
                self.format.write_item(std::mem::take(&mut self.is_first), &item, &mut out);
            }
            return out.freeze();
        }
        if items.len() > 0 {
            out.reserve(self.size.capacity_bytes().saturating_sub(out.len()));
        }
        Stored::preload(items.as_slice().iter().take(PRELOADED_ITEMS));
        while out.len() < self.size.bytes()
            && let Some(item) = items.next()
        {
            self.format.write_item(std::mem::take(&mut self.is_first), &item, &mut out);
        }
        if items.len() == 0 {
            self.format.write_tail(&mut out);
            self.has_ended = true;
        }
        out.freeze()
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready((!self.has_ended).then(|| Ok(Frame::data(self.next_frame()))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }

    fn size_hint(&self) -> SizeHint {
        self.size_hint
    }
}

impl Segmented for Frames {
    fn begin_segment(&mut self) -> Option<SegmentKey> {
        // The head has the revision of this list, so it gets a frame of its own.
        if !self.head.is_empty() {
            self.segment_items = Some(0);
            return None;
        }
        let items = self.items.0.lock();
        // No later list can have an object that only this one refers to, such as one that was read from the store.
        if Arc::strong_count(items.as_slice().first()?) == 1 {
            return None;
        }
        let segment = first_segment(items.as_slice())?;
        self.segment_items = Some(segment.len());
        Some(SegmentKey {
            api_version: self.api_version.clone(),
            is_protobuf: matches!(self.format, Format::Protobuf(_)),
            is_first: self.is_first,
            objects: segment.iter().map(|item| item.serial()).collect(),
        })
    }

    fn skip_segment(&mut self) {
        let count = self.segment_items.take().expect("a segment was begun");
        self.is_first = false;
        self.items.0.lock().by_ref().take(count).for_each(drop);
    }
}

/// The items of the next segment; `None` if there are no items.
fn first_segment(items: &[Arc<Stored>]) -> Option<&[Arc<Stored>]> {
    let mut bytes = 0;
    items
        .split_inclusive(|item| {
            bytes += item.json_bytes_max();
            bytes >= SEGMENT_BYTES || is_boundary(item)
        })
        .next()
}

/// True for a pseudo-random selection of objects, which end a segment wherever they are in a list. So a created or deleted object
/// changes only the segments up to the next boundary.
fn is_boundary(item: &Stored) -> bool {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(item.resource_version());
    hash % BOUNDARY_DISTANCE_BYTES < item.json_bytes_max() as u64
}
