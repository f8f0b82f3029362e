//! The types of values that a schema describes.

use super::types::{Identity, Type};
use crate::schema::{Definition, Scalar, Schema, Shape};
use crate::value::{items_at, map_at, str_or_empty};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Type {
    /// The type of a node in the schema of a custom resource. `is_resource` is true for the root.
    pub fn of_openapi(schema: &Value, is_resource: bool) -> Self {
        let inner = |schema| Self::of_openapi(schema, false);
        match (str_or_empty(schema, &["type"]), str_or_empty(schema, &["format"])) {
            _ if schema["x-kubernetes-int-or-string"] == true => Self::Dyn,
            ("boolean", _) => Self::Bool,
            ("integer", _) => Self::Int,
            ("number", _) => Self::Double,
            ("string", "byte") => Self::Bytes,
            ("string", "duration") => Self::Duration,
            ("string", "date" | "date-time") => Self::Timestamp,
            ("string", _) => Self::String,
            ("array", _) => Self::List(Arc::new(inner(&schema["items"])), identity(schema)),
            ("object", _) if schema["additionalProperties"].is_object() => {
                Self::map(Self::String, inner(&schema["additionalProperties"]))
            }
            ("object", _) => {
                let properties = map_at(schema, &["properties"]).into_iter().flatten();
                let mut fields: BTreeMap<_, _> = properties.map(|(name, field)| (name.clone(), inner(field))).collect();
                if is_resource || schema["x-kubernetes-embedded-resource"] == true {
                    let mut metadata = match fields.remove("metadata") {
                        Some(Self::Object(declared)) => Arc::unwrap_or_clone(declared),
                        _ => BTreeMap::new(),
                    };
                    metadata.extend(["name", "generateName"].map(|name| (name.to_owned(), Self::String)));
                    fields.extend(["apiVersion", "kind"].map(|name| (name.to_owned(), Self::String)));
                    fields.insert("metadata".to_owned(), Self::Object(Arc::new(metadata)));
                }
                Self::Object(Arc::new(fields))
            }
            _ => Self::Dyn,
        }
    }

    /// The type of a served kind. A definition within itself is `dyn`.
    pub fn of_definition(schema: &Schema, definition: &Definition) -> Self {
        defined(schema, definition, &mut Vec::new())
    }
}

fn identity(schema: &Value) -> Identity {
    let keys = items_at(schema, &["x-kubernetes-list-map-keys"]).iter().filter_map(Value::as_str);
    match str_or_empty(schema, &["x-kubernetes-list-type"]) {
        "set" => Identity::Value,
        "map" => Identity::Keys(keys.map(str::to_owned).collect()),
        _ => Identity::Position,
    }
}

fn defined(schema: &Schema, definition: &Definition, enclosing: &mut Vec<u16>) -> Type {
    match definition.scalar {
        Some(Scalar::Time | Scalar::MicroTime) => Type::Timestamp,
        Some(_) => Type::Dyn,
        None => {
            let fields =
                definition.fields().map(|(name, field)| (name.to_owned(), shaped(schema, &field.shape, enclosing)));
            Type::Object(Arc::new(fields.collect()))
        }
    }
}

fn shaped(schema: &Schema, shape: &Shape, enclosing: &mut Vec<u16>) -> Type {
    match shape {
        Shape::String => Type::String,
        Shape::Bytes => Type::Bytes,
        Shape::Boolean => Type::Bool,
        Shape::Int32 | Shape::Int64 => Type::Int,
        Shape::Double => Type::Double,
        Shape::List(item) => Type::list(shaped(schema, &item.shape, enclosing)),
        Shape::Map(value) => Type::map(Type::String, shaped(schema, &value.shape, enclosing)),
        Shape::Ref(index) if !enclosing.contains(index) => {
            enclosing.push(*index);
            let found = defined(schema, schema.at(*index), enclosing);
            enclosing.pop();
            found
        }
        _ => Type::Dyn,
    }
}
