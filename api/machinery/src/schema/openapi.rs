//! OpenAPI v3 documents, one for each group and version. The schemas come from the table, the paths from the caller.
//!
//! Descriptions are omitted (the table has none), except one line for each kind and for the fields that all kinds have.
//! `kubectl explain` shows them.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{Definition, Field, Scalar, Schema, Shape};

const PREFIX: &str = "#/components/schemas/";

/// The type of `default`, `enum` and `example` in the schema of a custom kind. The other free-form types are published as objects.
const ANY_JSON_VALUE: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON";

/// The reference to a definition's schema.
pub fn reference(name: &str) -> Value {
    json!({ "$ref": format!("{PREFIX}{name}") })
}

/// A whole document. `paths` is the `paths` object; the components are the schemas of `roots` (OpenAPI names) and all
/// that they reach. Every operation's schemas must be among the roots.
pub fn document(schema: &Schema, title: &str, version: &str, paths: Map<String, Value>, roots: &[&str]) -> Value {
    json!({
        "openapi": "3.0.0",
        "info": {"title": title, "version": version},
        "paths": paths,
        "components": {
            "schemas": schemas(schema, roots),
            "securitySchemes": {
                "BearerToken": {
                    "type": "apiKey",
                    "description": "Bearer Token authentication",
                    "name": "authorization",
                    "in": "header",
                },
            },
        },
    })
}

/// The schemas of these definitions and of all that they reach, by name. Unknown names are left out.
pub fn schemas(schema: &Schema, roots: &[&str]) -> Map<String, Value> {
    let mut reached: BTreeSet<&str> = BTreeSet::new();
    let mut queue: Vec<&Definition> = roots.iter().filter_map(|name| schema.named(name)).collect();
    while let Some(definition) = queue.pop() {
        if reached.insert(&definition.name) {
            for (_, field) in definition.fields() {
                reach(schema, field, &mut queue);
            }
        }
    }
    reached.into_iter().filter_map(|name| Some((name.to_string(), of(schema, schema.named(name)?)))).collect()
}

fn reach<'a>(schema: &'a Schema, field: &Field, queue: &mut Vec<&'a Definition>) {
    match &field.shape {
        Shape::Ref(index) => queue.push(schema.at(*index)),
        Shape::List(item) | Shape::Map(item) => reach(schema, item, queue),
        _ => {}
    }
}

/// The schema of one definition.
pub fn of(schema: &Schema, definition: &Definition) -> Value {
    if let Some(scalar) = definition.scalar {
        return match scalar {
            Scalar::Quantity => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
            Scalar::IntOrString => {
                json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
            }
            Scalar::Time | Scalar::MicroTime => json!({"type": "string", "format": "date-time"}),
            Scalar::Any if &*definition.name != ANY_JSON_VALUE => json!({"type": "object"}),
            Scalar::Any | Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings => json!({}),
        };
    }
    let mut out = Map::new();
    out.insert("type".into(), "object".into());
    if let Some(kind) = definition.kinds.first() {
        out.insert("description".into(), description(&kind.kind, &kind.api_version()).into());
    }
    let is_kind = !definition.kinds.is_empty();
    let mut fields = Map::new();
    for (name, field) in definition.fields() {
        let mut described = of_field(schema, field);
        if is_kind && let Some(text) = common_description(name) {
            described["description"] = text.into();
        }
        fields.insert(name.to_string(), described);
    }
    if !fields.is_empty() {
        out.insert("properties".into(), Value::Object(fields));
    }
    let required: Vec<Value> =
        definition.fields().filter(|(_, field)| field.required).map(|(name, _)| name.into()).collect();
    if !required.is_empty() {
        out.insert("required".into(), Value::Array(required));
    }
    if definition.atomic {
        out.insert("x-kubernetes-map-type".into(), "atomic".into());
    }
    if !definition.kinds.is_empty() {
        let kinds: Vec<Value> = definition
            .kinds
            .iter()
            .map(|kind| json!({"group": kind.group, "version": kind.version, "kind": kind.kind}))
            .collect();
        out.insert("x-kubernetes-group-version-kind".into(), Value::Array(kinds));
    }
    Value::Object(out)
}

fn of_field(schema: &Schema, field: &Field) -> Value {
    let mut out = match &field.shape {
        Shape::String => typed("string", None),
        Shape::Bytes => typed("string", Some("byte")),
        Shape::Boolean => typed("boolean", None),
        Shape::Int32 => typed("integer", Some("int32")),
        Shape::Int64 => typed("integer", Some("int64")),
        Shape::Double => typed("number", Some("double")),
        Shape::Any => typed("object", None),
        // A reference must stand alone in OpenAPI 3.0, so that anything beside it needs `allOf`.
        Shape::Ref(index) => {
            let mut out = Map::new();
            out.insert("allOf".into(), json!([reference(&schema.at(*index).name)]));
            out
        }
        Shape::List(item) => {
            let mut out = typed("array", None);
            out.insert("items".into(), item_schema(schema, item));
            out
        }
        Shape::Map(item) => {
            let mut out = typed("object", None);
            out.insert("additionalProperties".into(), item_schema(schema, item));
            out
        }
    };
    let mut note = |name: &str, value: Option<Value>| value.map(|value| out.insert(name.to_string(), value));
    note("default", default(schema, field));
    note("enum", (!field.values.is_empty()).then(|| field.values.iter().map(|value| value.to_string()).collect()));
    note("x-kubernetes-list-type", field.list.map(|kind| kind.name().into()));
    note(
        "x-kubernetes-list-map-keys",
        (!field.map_keys.is_empty()).then(|| field.map_keys.iter().map(|key| key.to_string()).collect()),
    );
    let map_type = [(field.atomic, "atomic"), (field.granular, "granular")].into_iter().find(|(is_set, _)| *is_set);
    note("x-kubernetes-map-type", map_type.map(|(_, name)| name.into()));
    note("x-kubernetes-patch-merge-key", field.patch_key.as_deref().map(Value::from));
    note("x-kubernetes-patch-strategy", field.patch.name().map(Value::from));
    Value::Object(out)
}

fn item_schema(schema: &Schema, item: &Field) -> Value {
    match &item.shape {
        Shape::Ref(index) => reference(&schema.at(*index).name),
        _ => of_field(schema, item),
    }
}

/// The documented default. Go always writes structs and some scalars, whose zero values are documented, too.
fn default(schema: &Schema, field: &Field) -> Option<Value> {
    match &field.shape {
        _ if field.default.is_some() => field.default.as_deref().cloned(),
        _ if field.pointer => None,
        Shape::Ref(index) if schema.at(*index).scalar.is_none() => Some(json!({})),
        _ if !field.written => None,
        Shape::String => Some("".into()),
        Shape::Boolean => Some(false.into()),
        Shape::Int32 | Shape::Int64 | Shape::Double => Some(0.into()),
        _ => None,
    }
}

fn typed(name: &str, format: Option<&str>) -> Map<String, Value> {
    let mut out = Map::new();
    out.insert("type".into(), name.into());
    if let Some(format) = format {
        out.insert("format".into(), format.into());
    }
    out
}

fn description(kind: &str, api_version: &str) -> String {
    match kind.strip_suffix("List") {
        Some(item) => format!("{kind} is a list of {item} objects ({api_version})."),
        None => format!("{kind} is an object of the Kubernetes API ({api_version})."),
    }
}

fn common_description(field: &str) -> Option<&'static str> {
    match field {
        "apiVersion" => Some("Group and version of the schema that this object follows."),
        "kind" => Some("Kind of this object."),
        "metadata" => Some("Name, labels and what else all objects have."),
        "spec" => Some("The state that is wanted."),
        "status" => Some("The state that was last observed. Written by the system."),
        "items" => Some("The objects of this list."),
        _ => None,
    }
}
