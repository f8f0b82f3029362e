//! Finds the fields in which `{}` differs from an absent value: those that are pointers in Go.
//!
//! Comparisons do not know the types of their values, so fields are identified by name. A name does not count if any built-in type
//! uses it for a map or a plain struct, as with `resources`, because clients add and omit such empty values freely.
//! The exceptions are `selector` and `podSelector`.

use crate::schema::{Definition, Schema, Shape};
use std::collections::HashMap;
use std::sync::LazyLock;

/// For each name of a struct or map, true if all these fields are pointers.
static IS_POINTER: LazyLock<HashMap<&str, bool>> = LazyLock::new(|| {
    let mut names = HashMap::new();
    for (name, field) in Schema::built_in().definitions().iter().flat_map(Definition::fields) {
        if matches!(field.shape, Shape::Ref(_) | Shape::Map(_) | Shape::Any) {
            *names.entry(name).or_insert(true) &= field.pointer;
        }
    }
    // These are not always pointers, but decoding and defaults then leave only one form of the empty value.
    names.extend([("podSelector", true), ("selector", true)]);
    names
});

pub(super) fn matters(name: &str) -> bool {
    IS_POINTER.get(name) == Some(&true)
}
