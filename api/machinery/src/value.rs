//! Reads and changes fields of a [`Value`] by their path.
//!
//! A missing field, a `null` and a field of another type all read as absent, like a field that Go's decoder leaves unset.
//! [`crate::schema`] rejects wrong types before these functions are used.

mod key;
mod name;
mod presence;

use name::Name;
use serde_json::{Map, Value};

pub(crate) use key::Key;

#[cfg(test)]
thread_local! {
    /// Number of calls of [`get`], with which tests measure work.
    pub(crate) static LOOKUPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The name of a value's type in the messages of Go's JSON decoder.
pub fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// As [`Map::get`], but with faster comparisons of names.
pub fn find<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    fields.get(Name::new(name))
}

/// As [`find`], for writing.
fn find_mut<'a>(fields: &'a mut Map<String, Value>, name: &str) -> Option<&'a mut Value> {
    fields.get_mut(Name::new(name))
}

/// As `object[name]`, with the speed of [`find`].
pub fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    object.as_object().and_then(|fields| find(fields, name)).unwrap_or(&Value::Null)
}

/// The value at a path of field names; `None` if absent or null.
pub fn get<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Value> {
    #[cfg(test)]
    LOOKUPS.set(LOOKUPS.get() + 1);
    let mut at = object;
    for name in path {
        at = find(at.as_object()?, name)?;
    }
    if at.is_null() { None } else { Some(at) }
}

pub fn str_at<'a>(object: &'a Value, path: &[&str]) -> Option<&'a str> {
    get(object, path)?.as_str()
}

/// The string at a path; empty if absent.
pub fn str_or_empty<'a>(object: &'a Value, path: &[&str]) -> &'a str {
    str_at(object, path).unwrap_or_default()
}

pub fn i64_at(object: &Value, path: &[&str]) -> Option<i64> {
    get(object, path)?.as_i64()
}

pub fn bool_at(object: &Value, path: &[&str]) -> Option<bool> {
    get(object, path)?.as_bool()
}

/// The items of the list at a path; empty if absent.
pub fn items_at<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    get(object, path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub fn map_at<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Map<String, Value>> {
    get(object, path)?.as_object()
}

/// The map at a path for writing. Missing maps are created, and other values on the path are replaced.
pub fn map_mut<'a>(object: &'a mut Value, path: &[&str]) -> &'a mut Map<String, Value> {
    let mut at = as_map(object);
    for name in path {
        if !find(at, name).is_some_and(Value::is_object) {
            at.insert((*name).to_string(), Value::Object(Map::new()));
        }
        at = find_mut(at, name).and_then(Value::as_object_mut).expect("a map was put there above");
    }
    at
}

/// The items of the list at a path for writing; empty if absent.
pub fn items_mut<'a>(object: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    get_mut(object, path).and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
}

/// The value at a path for writing; `None` if absent or null.
pub fn get_mut<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    let mut at = object;
    for name in path {
        at = find_mut(at.as_object_mut()?, name)?;
    }
    if at.is_null() { None } else { Some(at) }
}

/// Sets the value at a path. Missing maps are created.
pub fn set(object: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some((last, parents)) = path.split_last() {
        map_mut(object, parents).insert((*last).to_string(), value.into());
    }
}

/// Sets the value at a path if it is absent, and returns true if it did. Missing maps are created.
pub fn set_default(object: &mut Value, path: &[&str], value: impl Into<Value>) -> bool {
    if get(object, path).is_some() {
        return false;
    }
    set(object, path, value);
    true
}

/// Removes the value at a path and returns it. The maps on the path remain.
pub fn remove(object: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    get_mut(object, parents)?.as_object_mut()?.remove(*last)
}

/// Levels of lists and maps.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or_default(),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or_default(),
        _ => 0,
    }
}

/// Approximate length of the encoded value.
pub fn encoded_bytes(value: &Value) -> usize {
    match value {
        Value::Array(items) => 2 + items.iter().map(|item| 1 + encoded_bytes(item)).sum::<usize>(),
        Value::Object(fields) => {
            2 + fields.iter().map(|(name, field)| 4 + name.len() + encoded_bytes(field)).sum::<usize>()
        }
        Value::String(text) => 2 + text.len(),
        _ => 4,
    }
}

/// Compares values like Go's `Semantic.DeepEqual`: absent fields, nulls, and empty lists and maps are equal. In the fields of the
/// values, an empty optional struct differs from an absent one; see `presence.rs`. For example, an empty selector selects everything.
pub fn semantic_eq(a: Option<&Value>, b: Option<&Value>) -> bool {
    match (a.filter(|value| !is_unset(value)), b.filter(|value| !is_unset(value))) {
        (None, None) => true,
        (Some(Value::Object(fields)), None) | (None, Some(Value::Object(fields))) => {
            fields.iter().all(|(key, value)| field_eq(key, value, None))
        }
        (Some(Value::Object(a)), Some(Value::Object(b))) => {
            a.iter().all(|(key, value)| field_eq(key, value, b.get(key)))
                && b.iter().all(|(key, value)| a.contains_key(key) || field_eq(key, value, None))
        }
        (Some(Value::Array(a)), Some(Value::Array(b))) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantic_eq(Some(a), Some(b)))
        }
        (a, b) => a == b,
    }
}

/// As [`semantic_eq`], for two values of the field `key`.
pub fn field_eq(key: &str, a: &Value, b: Option<&Value>) -> bool {
    (a.is_object() == b.is_some_and(Value::is_object) || !presence::matters(key)) && semantic_eq(Some(a), b)
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

fn as_map(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    object.as_object_mut().expect("a map was put there above")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn null_reads_as_absent_and_missing_maps_are_created() {
        let mut object = json!({"a": null, "b": {"c": 1, "d": [{"e": "x"}]}});
        assert_eq!(get(&object, &["a"]), None);
        assert_eq!(i64_at(&object, &["b", "c"]), Some(1));
        assert_eq!(items_at(&object, &["b", "x"]).len(), 0);
        assert!(set_default(&mut object, &["a", "z"], "v"));
        assert!(!set_default(&mut object, &["a", "z"], "w"));
        assert_eq!(str_or_empty(&object, &["a", "z"]), "v");
        assert_eq!(remove(&mut object, &["b", "c"]), Some(json!(1)));
        assert_eq!(object, json!({"a": {"z": "v"}, "b": {"d": [{"e": "x"}]}}));
    }

    #[test]
    fn empty_and_absent_are_semantically_equal() {
        let cases = [
            (json!({"a": []}), json!({}), true),
            (json!({"a": {"b": null}}), json!({"a": {}}), true),
            (json!({"a": 0}), json!({}), false),
            (json!({"a": [1]}), json!({"a": [1, 2]}), false),
            (json!({"a": [{"x": {}}]}), json!({"a": [{}]}), true),
            (json!(""), json!(null), false),
        ];
        for (a, b, want) in cases {
            assert_eq!(semantic_eq(Some(&a), Some(&b)), want, "{a} {b}");
            assert_eq!(semantic_eq(Some(&b), Some(&a)), want, "{b} {a}");
        }
    }

    #[test]
    fn an_empty_selector_differs_from_an_absent_one() {
        for key in ["labelSelector", "namespaceSelector", "podSelector", "selector"] {
            let empty = json!({"spec": {key: {}}});
            assert!(!semantic_eq(Some(&empty), Some(&json!({"spec": {}}))), "{key}");
            assert!(semantic_eq(Some(&empty), Some(&json!({"spec": {key: {"matchLabels": {}}}}))), "{key}");
        }
    }
}
