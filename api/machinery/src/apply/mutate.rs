//! Merges the apply configuration of a MutatingAdmissionPolicy into an object. No owners are recorded.

use super::types::Type;
use super::{Kind, check, merge::merge};
use crate::schema::{Definition, Schema};
use serde_json::Value;

/// The object with the configuration. It has no defaults and may contain nulls.
///
/// # Errors
/// The configuration has wrong types, or contains an atomic list or map, which would replace that of the client.
pub fn mutate(schema: &Schema, definition: &Definition, object: &Value, config: &Value) -> Result<Value, String> {
    let kind = Kind { schema, definition, api_version: "", other_versions: &[], reset: &[], shown_version: None };
    check(&kind, config).map_err(|errors| format!("failed to convert patch object to typed object: {errors}"))?;
    if let Some(path) = first_atomic(schema, kind.root(), config) {
        return Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {path}"));
    }
    let mut object = object.clone();
    merge(schema, kind.root(), &mut object, config);
    Ok(object)
}

fn first_atomic(schema: &Schema, of: Type<'_>, value: &Value) -> Option<String> {
    match (of, value) {
        (Type::Leaf, Value::Array(_) | Value::Object(_)) | (Type::Any, Value::Array(_)) => Some(String::new()),
        (_, Value::Array(items)) => items
            .iter()
            .enumerate()
            .find_map(|(index, item)| Some(format!("[{index}]{}", first_atomic(schema, of.item(schema), item)?))),
        (_, Value::Object(fields)) => fields.iter().find_map(|(name, value)| {
            let field = match of {
                Type::Struct(definition) => definition.field(name),
                Type::Map(value) => Some(value),
                _ => None,
            };
            let of = field.map_or(Type::Any, |field| Type::of(schema, field));
            Some(format!(".{name}{}", first_atomic(schema, of, value)?))
        }),
        _ => None,
    }
}
