//! Conversion of field sets to and from `fieldsV1`, the form in `metadata.managedFields`: a map for each field, with the keys
//! `f:NAME`, `k:{"KEY":VALUE}` for list items, `v:VALUE` for members of a set, and `.` for the field itself.

use super::Kind;
use super::fields::{FieldSet, Step, below, step_to};
use super::types::Type;
use crate::schema::Schema;
use serde_json::{Map, Value};

impl Kind<'_> {
    pub(super) fn encode(&self, fields: &FieldSet) -> Value {
        Value::Object(encode(self.schema, self.root(), fields, false))
    }

    /// Reads `fieldsV1`. Fields that the schema does not have are dropped.
    pub(super) fn decode(&self, fields: &Value) -> FieldSet {
        decode(self.schema, self.root(), fields).1
    }

    /// Removes the fields of a set, and all fields below them, from `fieldsV1`. Unlike [`Self::decode`], it keeps fields that the
    /// schema does not have. Those below a field of the set are removed, because the set cannot name them.
    pub(super) fn subtract_encoded(&self, fields: &mut Map<String, Value>, set: &FieldSet) {
        subtract(self.schema, self.root(), fields, set);
    }

    /// True if `fieldsV1` and the set have a top-level field in common.
    pub(super) fn shares_root(&self, fields: &Value, set: &FieldSet) -> bool {
        let Some(fields) = fields.as_object() else { return false };
        let mut names = fields.keys().filter_map(|key| key.strip_prefix("f:"));
        names.any(|name| step_to(self.definition, name).is_some_and(|step| set.get(&step).is_some()))
    }
}

fn encode(schema: &Schema, of: Type<'_>, fields: &FieldSet, contained: bool) -> Map<String, Value> {
    let mut encoded = Map::new();
    if contained && !fields.is_empty() {
        encoded.insert(".".into(), Value::Object(Map::new()));
    }
    for node in fields.nodes() {
        let Some((prefix, name)) = key(of, &node.step) else { continue };
        let value = match node.below.is_empty() {
            true => Map::new(),
            false => encode(schema, below(schema, of, &node.step), &node.below, node.contained),
        };
        encoded.insert([prefix, name].concat(), Value::Object(value));
    }
    encoded
}

/// The prefix and the rest of the key for a step.
#[inline]
fn key<'a>(of: Type<'a>, step: &'a Step) -> Option<(&'static str, &'a str)> {
    match (step, of) {
        (Step::Field(position), Type::Struct(definition)) => Some(("f:", definition.field_at(*position)?.0)),
        (Step::Text(text), Type::List { .. }) => Some(("k:", &**text)),
        (Step::Text(text), Type::Set) => Some(("v:", &**text)),
        (Step::Text(text), _) => Some(("f:", &**text)),
        (Step::Field(_), _) => None,
    }
}

/// The fields below a value, and true if the value itself is contained.
fn decode(schema: &Schema, of: Type<'_>, value: &Value) -> (bool, FieldSet) {
    let mut set = FieldSet::default();
    let Some(fields) = value.as_object().filter(|fields| !fields.is_empty()) else { return (true, set) };
    if matches!(of, Type::Leaf) {
        // An older schema had owners for parts of the value.
        return (true, set);
    }
    for (key, value) in fields {
        if let Some(step) = step_of(of, key) {
            let (contained, fields) = decode(schema, below(schema, of, &step), value);
            set.push(step, contained, fields);
        }
    }
    (fields.contains_key("."), set)
}

/// The step for a key, if a value of the type can have it.
fn step_of(of: Type<'_>, key: &str) -> Option<Step> {
    match (key.split_at_checked(2), of) {
        (Some(("f:", name)), Type::Struct(definition)) => step_to(definition, name),
        (Some(("f:", name)), Type::Map(_) | Type::Any) => Some(Step::Text(name.into())),
        (Some(("k:", identity)), Type::List { .. }) => Some(Step::Text(identity.into())),
        (Some(("v:", identity)), Type::Set) => Some(Step::Text(identity.into())),
        _ => None,
    }
}

fn subtract(schema: &Schema, of: Type<'_>, fields: &mut Map<String, Value>, set: &FieldSet) {
    fields.retain(|key, value| {
        let Some(node) = step_of(of, key).and_then(|step| set.get(&step)) else { return true };
        if node.contained {
            return false;
        }
        let Some(within) = value.as_object_mut().filter(|within| !within.is_empty()) else { return true };
        subtract(schema, below(schema, of, &node.step), within, &node.below);
        let remains = !within.is_empty();
        // A field without others below it is written as an empty map.
        if within.len() == 1 {
            within.remove(".");
        }
        remains
    });
}
