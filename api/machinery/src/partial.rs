//! `PartialObjectMetadata`: the metadata of an object without the rest.

use crate::codec;
use bytes::Bytes;
use serde_json::{Value, json};

/// Version of `meta.k8s.io` in which a view is encoded. Both versions have the same fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaVersion {
    /// The version that current clients request.
    V1,
    /// The version that old clients request, and newer ones as an alternative.
    V1Beta1,
}

impl MetaVersion {
    pub const fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }

    const fn head(self) -> &'static [u8] {
        match self {
            Self::V1 => br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{"#,
            Self::V1Beta1 => br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1beta1","metadata":{"#,
        }
    }
}

pub fn from_value(version: MetaVersion, object: &Value) -> Value {
    let metadata = object.get("metadata").cloned().unwrap_or_else(|| json!({}));
    json!({"kind": "PartialObjectMetadata", "apiVersion": version.api_version(), "metadata": metadata})
}

/// Length of the fields of `metadata` and their closing brace. `json` begins at the splice point of an object, which
/// [`codec::encode_with_splice_point`] returns.
pub fn fields_bytes(json: &[u8]) -> usize {
    end_of_map(json).unwrap_or(json.len())
}

/// The metadata of a stored object, copied without parsing. `fields` are the bytes that [`fields_bytes`] counts.
pub fn from_fields(version: MetaVersion, fields: &[u8], resource_version: i64) -> Bytes {
    let head = version.head();
    let mut out = Vec::with_capacity(head.len() + codec::SPLICED_BYTES_MAX + fields.len() + 1);
    out.extend_from_slice(head);
    codec::splice_into(fields, 0, resource_version, &mut out);
    out.push(b'}');
    Bytes::from(out)
}

/// Returns the index after the brace that closes a map. `bytes` begins inside the map.
pub(crate) fn end_of_map(bytes: &[u8]) -> Option<usize> {
    let (mut depth, mut at) = (1_usize, 0);
    while at < bytes.len() {
        match bytes[at] {
            b'"' => at += end_of_string(&bytes[at + 1..])?,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if depth == 0 {
                    return Some(at + 1);
                }
            }
            _ => {}
        }
        at += 1;
    }
    None
}

/// Returns the length of a string with its closing quote. `bytes` begins after the opening quote.
pub(crate) fn end_of_string(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        let next = memchr::memchr2(b'"', b'\\', bytes.get(at..)?)?;
        at += next + 1;
        if bytes[at - 1] == b'"' {
            return Some(at);
        }
        at += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut_out(version: MetaVersion, object: &Value, resource_version: i64) -> Bytes {
        let (bytes, point) = codec::encode_with_splice_point(object);
        from_fields(version, &bytes[point..][..fields_bytes(&bytes[point..])], resource_version)
    }

    // proves: AM-30
    #[test]
    fn metadata_is_cut_out_without_parsing() {
        let object = json!({"kind": "Pod", "apiVersion": "v1", "spec": {"x": "}"},
            "metadata": {"name": "a", "annotations": {"q": "{\"a\":\"}\\\\\"}", "e": "\\"}, "finalizers": ["x]"]}});
        for version in [MetaVersion::V1, MetaVersion::V1Beta1] {
            let spliced = cut_out(version, &object, 9);
            let mut want = from_value(version, &object);
            assert_eq!(want["apiVersion"], version.api_version());
            want["metadata"]["resourceVersion"] = "9".into();
            assert_eq!(serde_json::from_slice::<Value>(&spliced).unwrap(), want);
        }
        let empty = cut_out(MetaVersion::V1, &json!({"kind": "Pod"}), 1);
        assert_eq!(&empty[MetaVersion::V1.head().len()..], br#""resourceVersion":"1"}}"#);
    }
}
