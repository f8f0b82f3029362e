//! Reads fields of a `serde_json::Value` and sets defaults, with the semantics of Go's decoder: null counts as absent, an
//! absent string as "" and an absent list as empty. Values of another type do not cause a panic; the decoder has already
//! rejected them with the schema.

use api_machinery::quantity::Quantity;
use api_machinery::value::{field, get_mut};
use serde_json::{Map, Value};
use std::collections::HashMap;

/// The string at `key`; empty if absent.
pub(crate) fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    field(object, key).as_str().unwrap_or("")
}

/// The list at `key`; empty if absent.
pub(crate) fn list<'a>(object: &'a Value, key: &str) -> &'a [Value] {
    field(object, key).as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn int(object: &Value, key: &str) -> Option<i64> {
    field(object, key).as_i64()
}

/// The boolean at `key`; false if absent.
pub(crate) fn flag(object: &Value, key: &str) -> bool {
    field(object, key).as_bool().unwrap_or(false)
}

/// True if `key` is present and not null.
pub(crate) fn has(object: &Value, key: &str) -> bool {
    !field(object, key).is_null()
}

/// The keys for which [`has`] is true. Faster than asking a small object for dozens of keys.
pub(crate) fn present_keys(object: &Value) -> Vec<&str> {
    let fields = object.as_object().into_iter().flatten();
    fields.filter(|(_, value)| !value.is_null()).map(|(key, _)| key.as_str()).collect()
}

/// The entries of the map at `key`, in key order.
pub(crate) fn pairs<'a>(object: &'a Value, key: &str) -> impl Iterator<Item = (&'a str, &'a Value)> {
    field(object, key).as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

/// Number of entries of the map at `key`.
pub(crate) fn size(object: &Value, key: &str) -> usize {
    field(object, key).as_object().map_or(0, Map::len)
}

/// The strings of the list at `key`.
pub(crate) fn texts<'a>(object: &'a Value, key: &str) -> impl Iterator<Item = &'a str> {
    list(object, key).iter().map(|value| value.as_str().unwrap_or(""))
}

/// Indexes the items of the list at `key` by a string field; of equal ones the first is kept. Use this for lookups in loops,
/// because a list can have a hundred thousand items.
pub(crate) fn by_text<'a>(object: &'a Value, key: &str, field: &str) -> HashMap<&'a str, &'a Value> {
    let mut items = HashMap::new();
    for item in list(object, key) {
        items.entry(text(item, field)).or_insert(item);
    }
    items
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"], "name")
}

pub(crate) fn namespace(object: &Value) -> &str {
    text(&object["metadata"], "namespace")
}

pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}

/// The object at `key` for writing, created if absent. `None` if `object` is not an object.
pub(crate) fn child<'a>(object: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    let map = object.as_object_mut()?;
    let value = map.entry(key).or_insert_with(|| Value::Object(Map::new()));
    if value.is_null() {
        *value = Value::Object(Map::new());
    }
    Some(value)
}

/// The items of the list at `key` for writing; empty if absent.
pub(crate) fn items_mut<'a>(object: &'a mut Value, key: &str) -> std::slice::IterMut<'a, Value> {
    match get_mut(object, &[key]) {
        Some(Value::Array(items)) => items.iter_mut(),
        _ => [].iter_mut(),
    }
}

/// The object at `key` for writing, if it exists.
pub(crate) fn existing_mut<'a>(object: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    get_mut(object, &[key]).filter(|value| value.is_object())
}

/// Sets `key` if it is absent or null: the default of a pointer field in Go.
pub(crate) fn default_absent(object: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut() {
        let slot = map.entry(key).or_insert(Value::Null);
        if slot.is_null() {
            *slot = value.into();
        }
    }
}

/// Sets the list at `key` to null if it is absent or empty, as Go encodes an empty list without `omitempty`.
pub(crate) fn null_if_empty(object: &mut Value, key: &str) {
    if list(object, key).is_empty()
        && let Some(map) = object.as_object_mut()
    {
        map.insert(key.to_owned(), Value::Null);
    }
}

/// Sets `key` if it is absent, null, "" or 0: the default of a plain string or number in Go.
pub(crate) fn default_zero(object: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut() {
        let slot = map.entry(key).or_insert(Value::Null);
        if slot.is_null() || slot.as_str() == Some("") || slot.as_i64() == Some(0) {
            *slot = value.into();
        }
    }
}

pub(crate) fn set(object: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut() {
        map.insert(key.to_owned(), value.into());
    }
}

pub(crate) fn remove(object: &mut Value, key: &str) {
    if let Some(map) = object.as_object_mut() {
        map.remove(key);
    }
}

/// Sets `new[key]` to `old[key]`, or removes it if absent there.
pub(crate) fn keep(new: &mut Value, old: &Value, key: &str) {
    match old.get(key) {
        Some(value) => set(new, key, value.clone()),
        None => remove(new, key),
    }
}

/// True if two values are semantically equal: null, absent and empty collections are not distinguished.
pub(crate) fn same(a: &Value, b: &Value) -> bool {
    api_machinery::value::semantic_eq(Some(a), Some(b))
}

/// As [`same`] for the field `key` of both values. If it is an optional struct, `{}` differs from an absent one.
pub(crate) fn same_field(a: &Value, b: &Value, key: &str) -> bool {
    api_machinery::value::field_eq(key, &a[key], b.get(key))
}

/// Converts every quantity of the resource list at `key` to canonical form (`1000m` to `1`), rounded up to thousandths, as
/// kube-apiserver does when it decodes and sets defaults.
pub(crate) fn canonical_quantities(object: &mut Value, key: &str) {
    if let Some(Value::Object(map)) = get_mut(object, &[key]) {
        for value in map.values_mut().filter(|value| !value.as_str().is_some_and(Quantity::is_plain)) {
            let Some(amount) = quantity(value) else { continue };
            let rounded = Quantity::from_millis(amount.milli_value());
            let amount = if amount.is_whole() || rounded == amount { amount } else { rounded };
            *value = Value::String(amount.to_string());
        }
    }
}

/// Converts a quantity to canonical form. An invalid one is left for validation.
pub(crate) fn canonical_quantity(value: &mut Value) {
    if let Some(quantity) = quantity(value) {
        *value = Value::String(quantity.to_string());
    }
}

/// Parses a quantity, given as string or number.
pub(crate) fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::Null => None,
        value => Quantity::from_value(value).ok(),
    }
}

/// Decoded length of a base64 string, in bytes.
pub(crate) fn base64_len(value: &Value) -> usize {
    let text = value.as_str().unwrap_or("");
    let padding = text.bytes().rev().take_while(|byte| *byte == b'=').count();
    (text.len() / 4 * 3).saturating_sub(padding)
}

/// Removes those of `keys` that have the zero value of a plain type ("", 0 or false), which Go's encoder omits.
pub(crate) fn drop_zero(object: &mut Value, keys: &[&str]) {
    let Some(map) = object.as_object_mut() else { return };
    let is_zero = |value: &Value| match value {
        Value::Bool(set) => !set,
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_i64() == Some(0),
        _ => false,
    };
    // Zeros are rare, and a scan is faster than `retain`.
    if map.values().any(is_zero) {
        map.retain(|key, value| !(is_zero(value) && keys.contains(&key.as_str())));
    }
}
