//! Shared handling of `metadata.generation` and `status` in writes.

use crate::resources::value::{keep, remove, set};
use api_machinery::meta;
use api_machinery::schema::Schema;
use api_machinery::value::{get, semantic_eq};
use serde_json::{Value, json};

/// Prepares a new object: sets generation 1 and an empty status.
pub(crate) fn create_with_status(object: &mut Value) {
    set(object, "status", json!({}));
    set_generation(object, 1);
}

/// Prepares an update: keeps the stored status, and increments the generation if the spec has changed.
pub(crate) fn update_with_status(new: &mut Value, old: &Value) {
    keep(new, old, "status");
    bump_generation(new, old, &["spec"]);
}

/// The reset fields of a kind that calls [`keep_metadata`].
pub(crate) fn reset_with_metadata(subresource: &str) -> &'static [&'static [&'static str]] {
    if subresource == "status" { &[&["spec"], &["metadata"]] } else { &[&["status"]] }
}

/// Restores the metadata that an update of the status may not change.
pub(crate) fn keep_metadata(new: &mut Value, old: &Value) {
    const KEPT: [&str; 5] = ["labels", "annotations", "finalizers", "ownerReferences", "generation"];
    if let Some(metadata) = new.get_mut("metadata") {
        KEPT.iter().for_each(|key| keep(metadata, &old["metadata"], key));
    }
}

/// Increments the generation if any of the fields `keys` has changed.
pub(crate) fn bump_generation(new: &mut Value, old: &Value, keys: &[&str]) {
    let changed = keys.iter().any(|key| has_changed(new, old, &[*key]));
    bump_generation_if(changed, new, old);
}

/// True if an update of a built-in object changes the field at `path`. Another notation of a value is no change.
pub(crate) fn has_changed(new: &Value, old: &Value, path: &[&str]) -> bool {
    let differs = |old: &Value| !semantic_eq(get(new, path), get(old, path));
    differs(old) && old_in_new_notation(new, old).is_none_or(|aligned| differs(&aligned))
}

/// A copy of the stored built-in object `old` whose unchanged values are written as in `new`, such as `1073741824` for `1Gi`.
/// `None` if no notation differs.
pub(crate) fn old_in_new_notation(new: &Value, old: &Value) -> Option<Value> {
    let (schema, api_version) = (Schema::built_in(), meta::api_version(old));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    schema.with_notation_of(schema.kind(group, version, meta::kind(old))?, old, new)
}

/// Sets the generation to that of `old`, incremented if `changed`.
pub(crate) fn bump_generation_if(changed: bool, new: &mut Value, old: &Value) {
    let generation = old["metadata"]["generation"].as_i64().unwrap_or(0);
    match generation + i64::from(changed) {
        0 => remove_generation(new),
        generation => set_generation(new, generation),
    }
}

pub(crate) fn set_generation(object: &mut Value, generation: i64) {
    if let Some(metadata) = object.get_mut("metadata") {
        set(metadata, "generation", generation);
    }
}

fn remove_generation(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata") {
        remove(metadata, "generation");
    }
}
