//! The body of a list in JSON.

use super::list_frames::{Format, List};
use super::pace::Pace;
use crate::http::Body;
use crate::registry::Kind;
use crate::registry::form::Form;
use api_machinery::list::{self, ListMeta};
use api_storage::{ListPage, Stored};
use bytes::{BufMut, BytesMut};
use http_body::SizeHint;
use std::sync::Arc;

/// Usual maximum length of a list without its items.
const HEAD_BYTES: usize = 256;
/// Bytes by which an item can be shorter than its `json_bytes_max`: kind and apiVersion are omitted.
const ITEM_DIFFERENCE_BYTES_MAX: usize = 256;

/// The list as a body.
pub(super) fn objects(kind: &Kind, page: ListPage) -> Body {
    let bytes = items_bytes_max(&page.items);
    let spliced = page.items.len() * ITEM_DIFFERENCE_BYTES_MAX;
    let bytes_min = if kind.strategy.form().is_some() { bytes / 2 } else { bytes.saturating_sub(spliced) };
    let mut size_hint = SizeHint::default();
    size_hint.set_lower(bytes_min as u64);
    let format = Format::Json(ItemForm::of(kind));
    List { head: head(kind, &page), items: page.items, format, bytes, size_hint }.into_body(kind)
}

/// The list in one piece, without a final line feed.
pub(super) async fn whole(kind: &Kind, page: &ListPage, pace: &mut Pace) -> BytesMut {
    let mut out = head(kind, page);
    out.reserve(items_bytes_max(&page.items));
    for (at, item) in page.items.iter().enumerate() {
        pace.before(item, out.len()).await;
        ItemForm::of(kind).write(at == 0, item, &mut out);
    }
    list::write_tail(&mut out);
    out
}

/// Length of the items as stored JSON, with their separators.
pub(super) fn items_bytes_max(items: &[Arc<Stored>]) -> usize {
    items.iter().map(|item| item.json_bytes_max() + 1).sum()
}

fn head(kind: &Kind, page: &ListPage) -> BytesMut {
    let mut out = BytesMut::with_capacity(HEAD_BYTES);
    let mut meta = meta(page);
    if kind.custom().is_some() {
        // kube-apiserver always sends this field for custom kinds, so untyped clients may read it without a check.
        meta.continue_token = meta.continue_token.or(Some(""));
    }
    list::write_head(&kind.api_version, &kind.info.list_kind, &meta, &mut out);
    out
}

pub(super) fn meta(page: &ListPage) -> ListMeta<'_> {
    ListMeta {
        resource_version: page.resource_version,
        continue_token: page.continue_token.as_deref(),
        remaining_item_count: page.remaining_item_count,
    }
}

/// The JSON of the items of a list.
#[derive(Clone, Copy)]
pub(super) enum ItemForm {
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

    pub(super) fn write(self, is_first: bool, item: &Stored, out: &mut BytesMut) {
        if !is_first {
            out.put_u8(b',');
        }
        match self {
            Self::Plain => item.write_json_item(out),
            Self::Whole => item.write_json(out),
            Self::Converted(form) => {
                let mut json = BytesMut::new();
                item.write_json_item(&mut json);
                form.write(&json, "", out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::kept::{MEASURED_ITEMS_MAX, kept_bytes};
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
