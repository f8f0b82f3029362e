//! Validation of `metadata.managedFields`, which clients can send.

use super::managers::{Operation, validate_manager};
use crate::field::{Error, ErrorList, Path};
use crate::value;
use serde_json::Value;

/// Maximum length of the name of a subresource, in bytes.
const SUBRESOURCE_BYTES_MAX: usize = 256;

/// Checks the parts of the list that [`super::record`] takes over from clients.
pub fn validate(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::of(&["metadata", "managedFields"]);
    for (index, entry) in value::items_at(object, &["metadata", "managedFields"]).iter().enumerate() {
        if errors.is_full() {
            break;
        }
        let path = path.index(index);
        errors.append(validate_manager(value::str_or_empty(entry, &["manager"]), &path.child("manager")));
        if value::str_or_empty(entry, &["subresource"]).len() > SUBRESOURCE_BYTES_MAX {
            errors.push(Error::too_long(&path.child("subresource"), SUBRESOURCE_BYTES_MAX));
        }
    }
    errors
}

/// False if the list has an invalid entry, for which the next write would forget all owners.
pub fn has_readable_owners(object: &Value) -> bool {
    value::items_at(object, &["metadata", "managedFields"]).iter().all(|entry| Operation::of(entry).is_some())
}
