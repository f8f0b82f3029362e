//! Adds the resourceVersion to stored JSON while copying it. Stored JSON has none, because it is known only after the write.
//!
//! An object is encoded with `kind`, `apiVersion` and `metadata` first, so the splice point for the resourceVersion is right
//! after `"metadata":{`.

use super::write;
use bytes::{BufMut, Bytes};
use serde_json::{Map, Value};

/// Maximum number of bytes that the resourceVersion adds to the stored JSON.
pub const SPLICED_BYTES_MAX: usize = "\"resourceVersion\":\"\",".len() + 20;

const RESOURCE_VERSION: &str = "resourceVersion";
const OWNERS: &str = "managedFields";

/// Encodes an object without its resourceVersion, and returns the splice point for [`splice`]. `metadata` must be a map or
/// absent; if absent, an empty map is written.
pub fn encode_with_splice_point(object: &Value) -> (Bytes, usize) {
    let mut out = Vec::with_capacity(1024);
    let point = encode_into(object, None, &mut out);
    (Bytes::from(out), point)
}

/// As [`encode_with_splice_point`], but appends to a buffer. Returns the splice point in that buffer.
///
/// `owners` is JSON that is written as `metadata.managedFields`, instead of a list in the object.
pub fn encode_into(object: &Value, owners: Option<&[u8]>, out: &mut Vec<u8>) -> usize {
    let empty = Map::new();
    let fields = object.as_object().unwrap_or(&empty);
    out.push(b'{');
    for name in ["kind", "apiVersion"] {
        if let Some(value) = fields.get(name) {
            write::field(out, name, value);
        }
    }
    out.extend_from_slice(METADATA);
    let point = out.len();
    let metadata = fields.get("metadata").and_then(Value::as_object).unwrap_or(&empty);
    let mut metadata = metadata.iter().filter(|(name, _)| *name != RESOURCE_VERSION).peekable();
    if let Some(owners) = owners {
        while let Some((name, value)) = metadata.next_if(|(name, _)| name.as_str() <= OWNERS) {
            if name != OWNERS {
                write::field(out, name, value);
            }
        }
        write::string(out, OWNERS);
        out.push(b':');
        out.extend_from_slice(owners);
        out.push(b',');
    }
    for (name, value) in metadata {
        write::field(out, name, value);
    }
    write::close(out, b'}');
    out.push(b',');
    for (name, value) in fields {
        if !matches!(name.as_str(), "kind" | "apiVersion" | "metadata") {
            write::field(out, name, value);
        }
    }
    write::close(out, b'}');
    point
}

/// Appends the object with its resourceVersion. `point` is the splice point from [`encode_with_splice_point`].
pub fn splice_into(object: &[u8], point: usize, resource_version: i64, out: &mut impl BufMut) {
    let (head, tail) = object.split_at(point);
    out.put_slice(head);
    out.put_slice(b"\"resourceVersion\":\"");
    out.put_slice(itoa::Buffer::new().format(resource_version).as_bytes());
    out.put_slice(if tail.first() == Some(&b'}') { b"\"" } else { b"\"," });
    out.put_slice(tail);
}

/// The bytes before the splice point.
const METADATA: &[u8] = b"\"metadata\":{";

/// Appends the object with its resourceVersion but without `kind` and `apiVersion`, which items of a list do not have.
pub fn splice_item_into(object: &[u8], point: usize, resource_version: i64, out: &mut impl BufMut) {
    out.put_u8(b'{');
    splice_into(&object[point - METADATA.len()..], METADATA.len(), resource_version, out);
}

/// Returns the object with its resourceVersion.
pub fn splice(object: &[u8], point: usize, resource_version: i64) -> Bytes {
    let mut out = Vec::with_capacity(object.len() + SPLICED_BYTES_MAX);
    splice_into(object, point, resource_version, &mut out);
    Bytes::from(out)
}
