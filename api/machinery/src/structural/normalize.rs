//! Removes unknown fields from a custom object and sets the defaults of its schema.

use super::{At, Node, OBJECT_META, RESOURCE_FIELDS};
use crate::codec::{DECODED_BYTES_MAX, PROBLEMS_MAX};
use crate::field::Error;
use crate::schema::{Reader, Schema};
use crate::value::encoded_bytes;
use serde_json::Value;

/// Length of all defaults of one object. Further ones are not set: the object is then too large for the store anyway. Without
/// a limit, a long list of empty items would multiply a large default.
const DEFAULTS_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum number of non-empty maps in an object with defaults. Each takes more than 512 bytes, so no request has that many.
const MAPS_MAX: usize = DECODED_BYTES_MAX / 512;
/// Doubles represent all integers up to this one exactly.
pub(super) const WHOLE_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// The problems that [`Node::prune`] has found so far.
#[derive(Default)]
struct Problems {
    /// Messages about unknown fields.
    unknown: Vec<String>,
    /// The first error.
    error: Option<String>,
}

impl Node {
    /// Removes unknown fields, and nulls that are neither allowed nor replaced by a default. Returns messages about the unknown
    /// fields.
    ///
    /// # Errors
    /// The metadata of the resource or of an embedded one has a wrong type. The rest of the object is still pruned.
    pub fn prune(&self, value: &mut Value) -> Result<Vec<String>, String> {
        self.prune_as(value, Reader::Json)
    }

    /// As [`Self::prune`]. [`Reader::Converter`] keeps the nulls of fields with a type, so that the validation rejects them.
    pub(crate) fn prune_as(&self, value: &mut Value, reader: Reader) -> Result<Vec<String>, String> {
        let mut problems = Problems::default();
        self.prune_at(&At::Root, value, false, reader, &mut problems);
        problems.error.map_or(Ok(problems.unknown), Err)
    }

    /// `keeps` is true for the items of a list that keeps unknown fields.
    fn prune_at(&self, at: &At<'_>, value: &mut Value, keeps: bool, reader: Reader, problems: &mut Problems) {
        let keeps = keeps || self.keeps_unknown_fields;
        match value {
            Value::Object(fields) => {
                let is_root = self.is_resource && matches!(at, At::Root);
                let mut removed = Vec::new();
                for (name, value) in fields.iter_mut() {
                    let here = At::Field(at, name);
                    match self.member(name) {
                        _ if self.is_resource && RESOURCE_FIELDS.contains(&name.as_str()) => match name.as_str() {
                            _ if value.is_null() => removed.push(name.clone()),
                            "metadata" => prune_metadata(&here, value, problems),
                            _ if value.is_string() => {}
                            _ => {
                                let error = || Error::invalid(&here.path(), value.clone(), "must be a string");
                                problems.error.get_or_insert_with(|| error().to_string());
                            }
                        },
                        Some(node) if value.is_null() && !node.is_nullable && node.default.is_none() => {
                            if reader == Reader::Json || node.type_name.is_empty() {
                                removed.push(name.clone());
                            }
                        }
                        Some(node) => node.prune_at(&here, value, false, reader, problems),
                        None if keeps && !(is_root && shadows_type(name)) => convert_whole_floats(value),
                        None => {
                            if problems.unknown.len() < PROBLEMS_MAX {
                                problems.unknown.push(format!("unknown field \"{}\"", here.dotted()));
                            }
                            removed.push(name.clone());
                        }
                    }
                }
                removed.iter().for_each(|name| drop(fields.remove(name)));
            }
            Value::Array(items) => {
                let none = Self::default();
                let node = self.items.as_deref().unwrap_or(&none);
                for (index, item) in items.iter_mut().enumerate() {
                    node.prune_at(&At::Index(at, index), item, keeps, reader, problems);
                }
            }
            _ => convert_whole_floats(value),
        }
    }

    /// Sets the defaults of absent fields, and of nulls that are not allowed. Returns false if the object has become too large.
    pub fn set_defaults(&self, value: &mut Value) -> bool {
        let mut used = Used::default();
        self.default_within(value, &mut used);
        used.is_allowed()
    }

    /// True if [`Self::set_defaults`] would change nothing and succeed. A caller that only borrows the value then needs no copy.
    pub fn has_defaults(&self, value: &Value) -> bool {
        let mut used = Used::default();
        self.has_defaults_within(value, &mut used) && used.is_allowed()
    }

    fn has_defaults_within(&self, value: &Value, used: &mut Used) -> bool {
        match (value, &self.items) {
            (Value::Null, _) => self.is_nullable || self.default.is_none(),
            (Value::Object(fields), _) => {
                used.maps += usize::from(!fields.is_empty());
                self.defaulted.iter().all(|at| fields.contains_key(&*self.properties[*at].0))
                    && fields
                        .iter()
                        .all(|(name, value)| self.member(name).is_none_or(|node| node.has_defaults_within(value, used)))
            }
            (Value::Array(items), Some(node)) => items.iter().all(|item| node.has_defaults_within(item, used)),
            _ => true,
        }
    }

    fn default_within(&self, value: &mut Value, used: &mut Used) {
        if !used.is_allowed() {
            return;
        }
        if value.is_null() && !self.is_nullable {
            *value = self.counted_default(used);
        }
        match (value, &self.items) {
            (Value::Object(fields), _) => {
                for (name, node) in self.defaulted.iter().map(|at| &self.properties[*at]) {
                    if !fields.contains_key(&**name) {
                        used.bytes += name.len();
                        fields.insert(name.to_string(), node.counted_default(used));
                    }
                }
                used.maps += usize::from(!fields.is_empty());
                for (name, value) in fields {
                    if let Some(node) = self.member(name) {
                        node.default_within(value, used);
                    }
                }
            }
            (Value::Array(items), Some(node)) => items.iter_mut().for_each(|item| node.default_within(item, used)),
            _ => {}
        }
    }

    fn counted_default(&self, used: &mut Used) -> Value {
        self.default.as_deref().inspect(|default| used.bytes += encoded_bytes(default)).cloned().unwrap_or_default()
    }
}

/// Replaces numbers such as 1.0 by integers, at any depth. Go writes 1.0 as 1, and its clients cannot read 1.0 into an integer.
pub fn convert_whole_floats(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(convert_whole_floats),
        Value::Array(items) => items.iter_mut().for_each(convert_whole_floats),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() <= WHOLE_MAX) {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}

/// The growth of one object by defaults, for [`DEFAULTS_BYTES_MAX`] and [`MAPS_MAX`].
#[derive(Default)]
struct Used {
    bytes: usize,
    maps: usize,
}

impl Used {
    fn is_allowed(&self) -> bool {
        self.bytes <= DEFAULTS_BYTES_MAX && self.maps <= MAPS_MAX
    }
}

fn prune_metadata(at: &At<'_>, metadata: &mut Value, problems: &mut Problems) {
    match conform_metadata(metadata) {
        Ok(found) => {
            let found = found.iter().take(PROBLEMS_MAX.saturating_sub(problems.unknown.len()));
            problems.unknown.extend(found.map(|text| text.replacen('"', &format!("\"{}.", at.dotted()), 1)));
        }
        Err(error) => {
            problems.error.get_or_insert_with(|| match at {
                At::Field(At::Root, _) => error,
                _ => Error::invalid(&at.path(), metadata.clone(), error).to_string(),
            });
        }
    }
}

/// Checks the types of an ObjectMeta and removes its unknown fields. Returns messages about them.
pub(super) fn conform_metadata(metadata: &mut Value) -> Result<Vec<String>, String> {
    let schema = Schema::built_in();
    schema.named(OBJECT_META).expect("ObjectMeta is built in").conform(schema, metadata)
}

/// True if Go's decoder, which ignores case, takes this field for `kind` or `apiVersion`. A watch of client-go would then fail or
/// drop the event.
fn shadows_type(name: &str) -> bool {
    let fold = |character: char| match character {
        // The Kelvin sign and the long s.
        '\u{212a}' => 'k',
        '\u{17f}' => 's',
        other => other.to_ascii_lowercase(),
    };
    ["kind", "apiversion"].iter().any(|field| name.chars().map(fold).eq(field.chars()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_object_has_its_defaults_if_setting_them_changes_nothing() {
        let item =
            json!({"type": "object", "properties": {"a": {"default": 1}, "b": {"default": 2, "nullable": true}}});
        let root = Node::root(&json!({"properties": {"list": {"items": item}, "map": {"additionalProperties": item}}}));
        for (object, expected) in [
            (json!({}), true),
            (json!({"list": [{"a": 0, "b": null}, null], "other": {}}), true),
            (json!({"list": [{"a": 0, "b": 0}, {"a": 0}]}), false),
            (json!({"map": {"x": {"a": null, "b": 0}}}), false),
        ] {
            let mut defaulted = object.clone();
            assert!(root.set_defaults(&mut defaulted));
            assert_eq!((root.has_defaults(&object), defaulted == object), (expected, expected), "{object}");
        }
    }

    #[test]
    fn a_malformed_embedded_resource_does_not_keep_the_other_fields_from_being_pruned() {
        let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true});
        let root = Node::root(&json!({"properties": {"a": embedded, "b": embedded, "c": {"type": "object"}}}));
        let mut object = json!({"a": {"kind": 1}, "b": {"metadata": 2}, "c": {"unknown": 3}, "unknown": 4});
        assert_eq!(root.prune(&mut object).unwrap_err(), "a.kind: Invalid value: 1: must be a string");
        assert_eq!(object, json!({"a": {"kind": 1}, "b": {"metadata": 2}, "c": {}}));
    }
}
