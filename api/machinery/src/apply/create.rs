//! The owners of a new object as JSON. As a [`Value`], the list needs about as many allocations as the rest of the object.

use super::compare::Old;
use super::managers::{UNKNOWN, validate_manager};
use super::update::LIST;
use super::{Author, Kind};
use crate::codec::write;
use crate::field::Path;
use crate::meta;
use serde_json::Value;

/// Initial capacity for the list, enough for a typical pod.
const LIST_BYTES_GUESS: usize = 4 * 1024;

/// The JSON of the list that [`super::record`] would set in a new object. It needs no validation.
///
/// `None` unless the list is one valid entry of the author, without renamed fields. The caller then uses [`super::record`].
pub fn first_owners(kind: &Kind<'_>, new: &Value, author: &Author<'_>) -> Option<Vec<u8>> {
    let time = author.time?;
    if meta::metadata(new)?.contains_key(LIST)
        || !author.subresource.is_empty()
        || kind.version(author.api_version).is_some()
        || !validate_manager(author.manager, &Path::root("manager")).is_empty()
    {
        return None;
    }
    let fields = kind.compare(Old::Empty, new).changed;
    if fields.is_empty() {
        return None;
    }
    let mut out: Vec<u8> = Vec::with_capacity(LIST_BYTES_GUESS);
    out.extend_from_slice(br#"[{"apiVersion":"#);
    write::string(&mut out, author.api_version);
    out.extend_from_slice(br#","fieldsType":"FieldsV1","fieldsV1":"#);
    kind.write(&fields, &mut out);
    out.extend_from_slice(br#","manager":"#);
    write::string(&mut out, if author.manager.is_empty() { UNKNOWN } else { author.manager });
    out.extend_from_slice(br#","operation":"Update","time":"#);
    write::string(&mut out, time);
    out.extend_from_slice(b"}]");
    Some(out)
}
