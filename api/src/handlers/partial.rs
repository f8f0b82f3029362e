//! PartialObjectMetadata and its list: the metadata of objects, cut out of their bytes without parsing them.

use super::list_body;
use super::pace::Pace;
use crate::registry::Object;
use api_machinery::partial::{self, MetaVersion};
use api_machinery::{codec, list};
use api_storage::{EncodingKey, ListPage};
use bytes::{BufMut, Bytes, BytesMut};

/// Cache key of an event with the metadata of its object.
pub(super) const fn event_key(version: MetaVersion, is_protobuf: bool) -> EncodingKey {
    match (version, is_protobuf) {
        (MetaVersion::V1, false) => EncodingKey("PartialObjectMetadata"),
        (MetaVersion::V1Beta1, false) => EncodingKey("PartialObjectMetadata.v1beta1"),
        (MetaVersion::V1, true) => EncodingKey("protobuf.PartialObjectMetadata"),
        (MetaVersion::V1Beta1, true) => EncodingKey("protobuf.PartialObjectMetadata.v1beta1"),
    }
}

/// The metadata of one object.
pub(super) fn object(version: MetaVersion, object: &Object) -> Bytes {
    match object {
        Object::Stored(object) => object.to_partial_json(version),
        Object::Unstored(object) => codec::encode(&partial::from_value(version, object)),
    }
}

/// A list of metadata. Yields to other tasks between items.
pub(super) async fn list(version: MetaVersion, page: &ListPage, pace: &mut Pace) -> BytesMut {
    let (api_version, kind) = (version.api_version(), "PartialObjectMetadataList");
    let mut out = BytesMut::with_capacity(256 + page.items.len() * 512);
    if page.items.is_empty() {
        list::write_null(api_version, kind, &list_body::meta(page), &mut out);
        return out;
    }
    list::write_head(api_version, kind, &list_body::meta(page), &mut out);
    for (at, item) in page.items.iter().enumerate() {
        if at > 0 {
            out.put_u8(b',');
        }
        pace.before(item, out.len()).await;
        out.put_slice(&item.to_partial_json(version));
    }
    list::write_tail(&mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, NewObject, Resource, Storage};
    use std::sync::Arc;
    use store_client::MemoryStore;

    #[tokio::test]
    async fn a_read_of_metadata_keeps_no_copy() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let store = storage.resource(Resource::new("", "v1", "nodes", "Node", false));
        let value = serde_json::json!({"metadata": {"name": "a"}});
        let stored = store.create(None, "a", NewObject { value: &value, fields: Vec::new().into() }, None).await;
        let stored = Object::Stored(stored.unwrap());
        assert!(object(MetaVersion::V1, &stored).is_unique());
    }
}
