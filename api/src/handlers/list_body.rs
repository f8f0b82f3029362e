//! The body of a list, encoded while it is sent, so that a large list is never in memory twice.

use super::frame_size::{FRAME_BYTES, FrameSize};
use super::pace::Pace;
use crate::http::body::Kept;
use crate::http::{Body, BoxError};
use crate::registry::Kind;
use crate::registry::form::Form;
use api_machinery::list::{self, ListMeta};
use api_storage::{ListPage, Stored};
use bytes::{BufMut, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use rand::Rng;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

/// Bytes by which an item can be shorter than its `json_bytes_max`: kind and apiVersion are omitted.
const ITEM_DIFFERENCE_BYTES_MAX: usize = 256;

/// Items that are measured to estimate the memory of a list.
const MEASURED_ITEMS_MAX: usize = 64;

/// The list as a body.
pub(super) fn objects(kind: &Kind, page: ListPage) -> Body {
    let bytes: usize = page.items.iter().map(|item| item.json_bytes_max() + 1).sum();
    if bytes <= FRAME_BYTES {
        let mut out = begin_whole(kind, &page);
        page.items.iter().enumerate().for_each(|(at, item)| append(kind, at, item, &mut out));
        list::write_tail(&mut out);
        out.put_u8(b'\n');
        return Body::full(out.freeze());
    }
    let size = FrameSize::for_list(bytes);
    let mut out = BytesMut::with_capacity(size.capacity_bytes());
    head(kind, &page, &mut out);
    let form = kind.strategy.form();
    let spliced = page.items.len() * ITEM_DIFFERENCE_BYTES_MAX;
    let bytes_min = if form.is_some() { bytes / 2 } else { bytes.saturating_sub(spliced) };
    let occupied_bytes = size.bytes() + page.items.capacity() * size_of::<Arc<Stored>>();
    let items = Arc::new(Items(Mutex::new(page.items.into_iter())));
    let kept: Weak<dyn Kept> = Arc::<Items>::downgrade(&items);
    let frames = Frames { out, size, form: ItemForm::of(kind), items, bytes_min, first: true, done: false };
    Body::boxed(frames).occupying(occupied_bytes).keeping(Some(kept))
}

/// The list in one piece, without a final line feed.
pub(super) async fn whole(kind: &Kind, page: &ListPage, pace: &mut Pace) -> BytesMut {
    let mut out = begin_whole(kind, page);
    for (at, item) in page.items.iter().enumerate() {
        pace.before(item, out.len()).await;
        append(kind, at, item, &mut out);
    }
    list::write_tail(&mut out);
    out
}

/// The head of the list, with capacity for its items.
fn begin_whole(kind: &Kind, page: &ListPage) -> BytesMut {
    let bytes: usize = page.items.iter().map(|item| item.json_bytes_max() + 1).sum();
    let mut out = BytesMut::with_capacity(bytes + 256);
    head(kind, page, &mut out);
    out
}

fn append(kind: &Kind, at: usize, item: &Stored, out: &mut BytesMut) {
    if at > 0 {
        out.put_u8(b',');
    }
    write_item(ItemForm::of(kind), item, out);
}

fn head(kind: &Kind, page: &ListPage, out: &mut BytesMut) {
    list::write_head(&kind.api_version, &kind.info.list_kind, &meta(page), out);
}

pub(super) fn meta(page: &ListPage) -> ListMeta<'_> {
    ListMeta {
        resource_version: page.resource_version,
        continue_token: page.continue_token.as_deref().unwrap_or_default(),
        remaining_item_count: page.remaining_item_count,
    }
}

/// The JSON of the items of a list.
#[derive(Clone, Copy)]
enum ItemForm {
    /// Without kind and apiVersion.
    Plain,
    /// With them, for custom kinds.
    Whole,
    Converted(&'static Form),
}

impl ItemForm {
    fn of(kind: &Kind) -> Self {
        if kind.custom().is_some() { Self::Whole } else { kind.strategy.form().map_or(Self::Plain, Self::Converted) }
    }
}

fn write_item(form: ItemForm, item: &Stored, out: &mut BytesMut) {
    let form = match form {
        ItemForm::Plain => return item.write_json_item(out),
        ItemForm::Whole => return item.write_json(out),
        ItemForm::Converted(form) => form,
    };
    let mut json = BytesMut::new();
    item.write_json_item(&mut json);
    form.write(&json, "", out);
}

/// The items that are still to be sent. A client that reads slowly keeps old versions of them in memory, and objects that were
/// read from the store are in no cache at all.
struct Items(Mutex<std::vec::IntoIter<Arc<Stored>>>);

impl Kept for Items {
    fn kept_bytes(&self) -> usize {
        kept_bytes(self.0.lock().as_slice())
    }
}

/// Estimated memory that references to these objects keep. The samples are random, because a client could put small objects at
/// known positions.
pub(super) fn kept_bytes(items: &[Arc<Stored>]) -> usize {
    let step = items.len().div_ceil(MEASURED_ITEMS_MAX).max(1);
    let mut random = rand::rng();
    items.chunks(step).map(|part| part.len() * part[random.random_range(0..part.len())].kept_bytes()).sum()
}

struct Frames {
    out: BytesMut,
    size: FrameSize,
    form: ItemForm,
    items: Arc<Items>,
    /// Minimum length of the body before its first frame is sent. The decision to compress depends on it.
    bytes_min: usize,
    first: bool,
    done: bool,
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.done {
            return Poll::Ready(None);
        }
        let this = &mut *self;
        let mut items = this.items.0.lock();
        this.out.reserve(this.size.capacity_bytes().saturating_sub(this.out.len()));
        while this.out.len() < this.size.bytes() {
            let Some(item) = items.next() else {
                list::write_tail(&mut this.out);
                this.out.put_u8(b'\n');
                (this.done, this.bytes_min) = (true, 0);
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.out).freeze()))));
            };
            if !std::mem::take(&mut this.first) {
                this.out.put_u8(b',');
            }
            write_item(this.form, &item, &mut this.out);
        }
        this.bytes_min = 0;
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.out).freeze()))))
    }

    fn is_end_stream(&self) -> bool {
        self.done
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::default();
        hint.set_lower(self.bytes_min as u64);
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, NewObject, Resource, Storage};
    use serde_json::json;
    use store_client::MemoryStore;

    #[tokio::test]
    async fn the_order_of_large_and_small_items_does_not_hide_their_memory() {
        const LARGE_BYTES: usize = 100_000;
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let maps = storage.resource(Resource::new("", "v1", "configmaps", "ConfigMap", true));
        let mut pair = Vec::new();
        for (name, bytes) in [("small", 1), ("large", LARGE_BYTES)] {
            let value = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name, "namespace": "n"},
                "data": {"k": "x".repeat(bytes)}});
            let new = NewObject { value: &value, fields: Default::default() };
            pair.push(maps.create(Some("n"), name, new, None).await.expect("created"));
        }
        // Copies that no cache has.
        let items: Vec<_> = pair.iter().cycle().take(2 * MEASURED_ITEMS_MAX).map(|item| item.at_revision(1)).collect();
        assert!(kept_bytes(&items) > 2 * LARGE_BYTES);
    }
}
