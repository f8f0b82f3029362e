//! The OpenAPI v2 document, made from the v3 documents, and its protobuf form.
//!
//! kubectl before 1.30 uses it to compute patches, to explain fields and to detect `fieldValidation`, and accepts only
//! protobuf. One document describes all groups.

mod protobuf;

use serde_json::{Map, Value, json};
use std::borrow::Borrow;
use std::collections::BTreeMap;

/// Media types of the protobuf form; kubectl asks for the first one.
pub const PROTOBUF_MEDIA_TYPES: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];

const METHODS: [&str; 7] = ["get", "put", "post", "delete", "options", "head", "patch"];

/// Merges v3 documents into one v2 document in JSON. The first schema of a name is kept.
///
/// Only one of the documents is in memory at a time. Together they can take gigabytes, many times their encoded length.
pub fn to_json(title: &str, version: &str, documents: impl IntoIterator<Item = impl Borrow<Value>>) -> Vec<u8> {
    let Document { head, paths, definitions } =
        Document::merge(title, version, documents, Value::to_string, Value::to_string);
    let mut json = head.to_string();
    // The head is continued, so its closing brace is removed.
    json.pop();
    for (field, entries) in [("paths", paths), ("definitions", definitions)] {
        json.extend([",\"", field, "\":{"]);
        for (index, (name, encoded)) in entries.into_iter().enumerate() {
            json.extend([if index == 0 { "" } else { "," }, &Value::String(name).to_string(), ":", &encoded]);
        }
        json.push('}');
    }
    json.push('}');
    json.into_bytes()
}

/// As [`to_json`], in protobuf.
pub fn to_protobuf(title: &str, version: &str, documents: impl IntoIterator<Item = impl Borrow<Value>>) -> Vec<u8> {
    protobuf::encode(&Document::merge(title, version, documents, protobuf::encode_path, protobuf::encode_schema))
}

/// True if kubectl accepts the v2 form of all schemas of a v3 document. For one invalid schema it rejects the whole merged document.
pub fn has_valid_schemas(document: &Value) -> bool {
    let Some(schemas) = document["components"]["schemas"].as_object() else { return true };
    schemas.values().all(|schema| is_valid(&convert_schema(schema), schemas))
}

/// Checks a schema of v2, whose references must name one of `schemas`.
fn is_valid(schema: &Value, schemas: &Map<String, Value>) -> bool {
    let properties = schema["properties"].as_object().into_iter().flat_map(Map::values);
    if let Some(reference) = schema["$ref"].as_str() {
        let is_known = reference.strip_prefix("#/definitions/").is_some_and(|name| schemas.contains_key(name));
        return is_known && schema["type"].is_null() && properties.count() == 0;
    }
    match schema.get("type").map_or(Some("object"), Value::as_str) {
        Some("object") => properties.chain(schema.get("additionalProperties")).all(|inner| is_valid(inner, schemas)),
        Some("array") => schema["items"].is_object() && is_valid(&schema["items"], schemas),
        Some("string" | "number" | "integer" | "boolean") => true,
        _ => false,
    }
}

/// A v2 document whose paths and definitions are encoded already.
struct Document<T> {
    head: Value,
    paths: BTreeMap<String, T>,
    definitions: BTreeMap<String, T>,
}

impl<T> Document<T> {
    fn merge(
        title: &str,
        version: &str,
        documents: impl IntoIterator<Item = impl Borrow<Value>>,
        encode_path: fn(&Value) -> T,
        encode_schema: fn(&Value) -> T,
    ) -> Self {
        let (mut paths, mut definitions) = (BTreeMap::new(), BTreeMap::new());
        for document in documents {
            let document: &Value = document.borrow();
            for (path, item) in document["paths"].as_object().into_iter().flatten() {
                paths.insert(path.clone(), encode_path(&path_item(item)));
            }
            for (name, schema) in document["components"]["schemas"].as_object().into_iter().flatten() {
                definitions.entry(name.clone()).or_insert_with(|| encode_schema(&convert_schema(schema)));
            }
        }
        let head = json!({
            "swagger": "2.0",
            "info": {"title": title, "version": version},
            "securityDefinitions": {
                "BearerToken": {
                    "description": "Bearer Token authentication",
                    "type": "apiKey",
                    "name": "authorization",
                    "in": "header",
                },
            },
            "security": [{"BearerToken": []}],
        });
        Self { head, paths, definitions }
    }
}

fn path_item(item: &Value) -> Value {
    let mut out = Map::new();
    for (name, value) in item.as_object().into_iter().flatten() {
        if METHODS.contains(&name.as_str()) {
            out.insert(name.clone(), operation(value));
        } else if name == "parameters" {
            out.insert(name.clone(), value.as_array().into_iter().flatten().map(convert_parameter).collect());
        }
    }
    Value::Object(out)
}

fn operation(operation: &Value) -> Value {
    let mut out = Map::new();
    let mut parameters: Vec<Value> =
        operation["parameters"].as_array().into_iter().flatten().map(convert_parameter).collect();
    if let Some((types, content)) = contents(&operation["requestBody"]) {
        let mut body = json!({"name": "body", "in": "body", "schema": convert_schema(&content["schema"])});
        if operation["requestBody"]["required"] == true {
            body["required"] = true.into();
        }
        parameters.insert(0, body);
        out.insert("consumes".into(), types.into());
    }
    let mut responses = Map::new();
    for (code, response) in operation["responses"].as_object().into_iter().flatten() {
        let mut converted = json!({ "description": response["description"] });
        if let Some((types, content)) = contents(response) {
            converted["schema"] = convert_schema(&content["schema"]);
            out.entry("produces").or_insert_with(|| types.into());
        }
        responses.insert(code.clone(), converted);
    }
    out.insert("responses".into(), responses.into());
    if !parameters.is_empty() {
        out.insert("parameters".into(), parameters.into());
    }
    for (name, value) in operation.as_object().into_iter().flatten() {
        if matches!(name.as_str(), "tags" | "operationId" | "description") || name.starts_with("x-") {
            out.insert(name.clone(), value.clone());
        }
    }
    Value::Object(out)
}

/// The media types of a body or response, and the first of their contents.
fn contents(of: &Value) -> Option<(Vec<String>, &Value)> {
    let contents = of.get("content")?.as_object()?;
    Some((contents.keys().cloned().collect(), contents.values().next()?))
}

/// Converts a parameter. In v2 its type is a field of the parameter itself.
fn convert_parameter(parameter: &Value) -> Value {
    let mut out = Map::new();
    for (name, value) in parameter.as_object().into_iter().flatten() {
        match (name.as_str(), value) {
            ("schema", Value::Object(schema)) => out.extend(schema.clone()),
            _ => {
                out.insert(name.clone(), value.clone());
            }
        }
    }
    Value::Object(out)
}

fn convert_schema(schema: &Value) -> Value {
    let mut out = Map::new();
    for (name, value) in schema.as_object().into_iter().flatten() {
        match (name.as_str(), value) {
            ("$ref", Value::String(reference)) => {
                out.insert("$ref".into(), reference.replace("#/components/schemas/", "#/definitions/").into());
            }
            // v3 wraps a reference in `allOf` to allow other fields beside it.
            ("allOf", Value::Array(all)) if all.len() == 1 => {
                if let Value::Object(only) = convert_schema(&all[0]) {
                    out.extend(only);
                }
            }
            // v2 has no alternatives: quantities and int-or-strings are strings there.
            ("oneOf", _) => {
                out.insert("type".into(), "string".into());
            }
            ("properties", Value::Object(fields)) => {
                let fields = fields.iter().map(|(name, field)| (name.clone(), convert_schema(field)));
                out.insert(name.clone(), Value::Object(fields.collect()));
            }
            ("items" | "additionalProperties", Value::Object(_)) => {
                out.insert(name.clone(), convert_schema(value));
            }
            // v2 documents have no defaults.
            ("default", _) => {}
            _ => {
                out.insert(name.clone(), value.clone());
            }
        }
    }
    Value::Object(out)
}

#[cfg(test)]
mod tests;
