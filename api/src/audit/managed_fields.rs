//! Removes the owners of fields from JSON (`omitManagedFields`). Nothing is decoded, because a decoded list can need 90 times
//! its length.

use bytes::Bytes;
use serde::de::IgnoredAny;

/// The position of a value in a document.
#[derive(Clone, Copy)]
enum Place {
    Root,
    Items,
    Rows,
    Row,
    Object,
    Metadata,
    Other,
}

/// Removes the owners from an object, the items of a list, or the rows of a table. Invalid JSON is returned as it is.
pub(super) fn without(json: Bytes) -> Bytes {
    if memchr::memmem::find(&json, b"\"managedFields\"").is_none() {
        return json;
    }
    let (mut rest, mut out) = (&json[..], Vec::new());
    let copied = take(&mut rest).filter(|_| rest.is_empty()).and_then(|root| copy(root, Place::Root, &mut out));
    if copied.is_some() { out.into() } else { json }
}

/// Appends a result of [`take`] without the owners in it.
fn copy(value: &[u8], place: Place, out: &mut Vec<u8>) -> Option<()> {
    let (mut rest, open, close) = match (value, place) {
        ([b'[', content @ .., b']'], Place::Items | Place::Rows) => (content.trim_ascii(), b'[', b']'),
        ([b'{', content @ .., b'}'], Place::Root | Place::Row | Place::Object | Place::Metadata) => {
            (content.trim_ascii(), b'{', b'}')
        }
        _ => {
            out.extend_from_slice(value);
            return Some(());
        }
    };
    out.push(open);
    let start = out.len();
    while !rest.is_empty() {
        let name: &[u8] = if open == b'{' { take(&mut rest)? } else { &[] };
        let member = take(&mut rest)?;
        let inner = match (place, name) {
            (Place::Metadata, b"\"managedFields\"") => continue,
            (Place::Root | Place::Object, b"\"metadata\"") => Place::Metadata,
            (Place::Root, b"\"items\"") => Place::Items,
            (Place::Root, b"\"rows\"") => Place::Rows,
            (Place::Items, _) | (Place::Row, b"\"object\"") => Place::Object,
            (Place::Rows, _) => Place::Row,
            _ => Place::Other,
        };
        if out.len() > start {
            out.push(b',');
        }
        if !name.is_empty() {
            out.extend_from_slice(name);
            out.push(b':');
        }
        copy(member, inner, out)?;
    }
    out.push(close);
    Some(())
}

/// Removes the first value or name from `rest`, and the comma or colon after it. `None` if it is invalid.
fn take<'j>(rest: &mut &'j [u8]) -> Option<&'j [u8]> {
    let text: &'j [u8] = rest.trim_ascii_start();
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (value, after) = text.split_at(values.byte_offset());
    *rest = match after.trim_ascii_start() {
        [b',' | b':', next @ ..] => next,
        next => next,
    };
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_are_removed_without_decoding_the_object() {
        // No decoder accepts the number 1e999.
        for (json, want) in [
            (r#"{"metadata":{"managedFields":[{}]},"a":1e999}"#, r#"{"metadata":{},"a":1e999}"#),
            (
                "{ \"metadata\" : { \"z\": 1, \"managedFields\": [ ], \"a\": \"},\\\"\" } }\n",
                r#"{"metadata":{"z":1,"a":"},\""}}"#,
            ),
            (
                r#"{"items":[{"metadata":{"managedFields":[],"a":1}},null,{}],"rows":[ ]}"#,
                r#"{"items":[{"metadata":{"a":1}},null,{}],"rows":[]}"#,
            ),
            (
                r#"{"rows":[{"cells":[1],"object":{"metadata":{"managedFields":[]}}}]}"#,
                r#"{"rows":[{"cells":[1],"object":{"metadata":{}}}]}"#,
            ),
        ] {
            assert_eq!(without(Bytes::from(json)), want);
        }
    }

    #[test]
    fn other_fields_of_that_name_and_invalid_documents_are_kept() {
        for json in [
            r#"{"managedFields":1,"spec":{"metadata":{"managedFields":[]}}}"#,
            r#"[{"metadata":{"managedFields":[]}}]"#,
            r#"{"metadata":{"managedFields":[]}"#,
            r#"{"metadata":{"managedFields":[]}} 1"#,
        ] {
            assert_eq!(without(Bytes::from(json)), json);
        }
    }
}
