//! Definitions like those that operators generate from Go types: about 30 KB, of which two thirds are descriptions, with nested
//! objects, lists with keys, defaults, patterns and CEL rules.

use crate::objects::GROUP;
use crate::server::NAMESPACE;
use bytes::Bytes;
use serde_json::{Value, json};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Name of the object of each kind.
pub(super) const OBJECT: &str = "one";
const KINDS_PER_GROUP: u64 = 20;
/// Objects in the spec, each with 13 fields.
const SECTIONS: usize = 10;
/// Those of them that have a rule.
const SECTIONS_WITH_RULE: usize = 3;
const DESCRIPTION_BYTES: usize = 130;
const WORDS: &str = "the of a is to if in for be and not by this name value field pod secret default must which when \
    specified reference namespace resource controller certificate optional selector container policy";
const NAME_PATTERN: &str = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$";
const SIZE_PATTERN: &str = r"^[0-9]+(\.[0-9]+)?([KMGT]i?|m)?$";

/// The definition with this number.
pub(super) fn definition(at: u64) -> Bytes {
    let mut spec = json!({ "type": "object", "required": ["section0"] });
    for index in 0..SECTIONS {
        spec["properties"][format!("section{index}")] = section(index < SECTIONS_WITH_RULE);
    }
    let status = json!({ "type": "object", "properties": {
        "phase": { "type": "string" }, "observedGeneration": { "type": "integer", "format": "int64" },
    } });
    let mut schema = json!({ "type": "object", "properties": { "spec": spec, "status": status } });
    let mut random = DefaultHasher::new();
    at.hash(&mut random);
    describe(&mut schema, &mut random);
    let object = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{}.{}", plural(at), group(at)) },
        "spec": {
            "group": group(at), "scope": "Namespaced", "names": { "kind": kind(at), "plural": plural(at) },
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": { "status": {} },
                "additionalPrinterColumns": [{ "name": "Phase", "type": "string", "jsonPath": ".status.phase" }],
                "schema": { "openAPIV3Schema": schema },
            }],
        },
    });
    Bytes::from(object.to_string())
}

/// An object of that definition. Its validation uses a rule and both patterns.
pub(super) fn object(at: u64) -> Bytes {
    let section = json!({ "name": "web", "size": "1.5Gi", "minimum": 1, "maximum": 3, "ports": [{ "port": 80 }] });
    let object = json!({
        "apiVersion": format!("{}/v1", group(at)), "kind": kind(at), "metadata": { "name": OBJECT },
        "spec": { "section0": section },
    });
    Bytes::from(object.to_string())
}

/// The path of the objects of that definition.
pub(super) fn collection(at: u64) -> String {
    format!("/apis/{}/v1/namespaces/{NAMESPACE}/{}", group(at), plural(at))
}

fn group(at: u64) -> String {
    format!("operator{}.{GROUP}", at / KINDS_PER_GROUP)
}

fn kind(at: u64) -> String {
    format!("Widget{at}")
}

fn plural(at: u64) -> String {
    format!("widget{at}s")
}

fn section(has_rule: bool) -> Value {
    let number = json!({ "type": "integer", "format": "int32", "minimum": 0 });
    let port = json!({ "type": "object", "required": ["port"], "properties": {
        "port": number, "host": { "type": "string" }, "path": { "type": "string" },
        "protocol": { "type": "string", "enum": ["TCP", "UDP"], "default": "TCP" },
    } });
    let ports = json!({
        "type": "array", "items": port, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port"],
    });
    let mut section = json!({ "type": "object", "properties": {
        "name": { "type": "string", "maxLength": 63, "pattern": NAME_PATTERN },
        "size": { "type": "string", "pattern": SIZE_PATTERN },
        "enabled": { "type": "boolean", "default": true },
        "minimum": number, "maximum": number, "ports": ports,
        "since": { "type": "string", "format": "date-time" },
        "labels": { "type": "object", "additionalProperties": { "type": "string" } },
        "arguments": { "type": "array", "items": { "type": "string" } },
    } });
    if has_rule {
        let rule = "!has(self.minimum) || !has(self.maximum) || self.minimum <= self.maximum";
        section["x-kubernetes-validations"] = json!([{ "rule": rule, "message": "the minimum exceeds the maximum" }]);
    }
    section
}

/// Gives each field another description, so that definitions compress no better than real ones.
fn describe(schema: &mut Value, random: &mut DefaultHasher) {
    let words: Vec<&str> = WORDS.split(' ').collect();
    if let Some(items) = schema.get_mut("items") {
        describe(items, random);
    }
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        let mut text = name.clone();
        while text.len() < DESCRIPTION_BYTES {
            text.hash(random);
            text.push(' ');
            text.push_str(words[random.finish() as usize % words.len()]);
        }
        field["description"] = text.into();
        describe(field, random);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_have_about_30_kilobytes_and_their_own_descriptions() {
        let [one, other] = [0, 999].map(|at| {
            let bytes = definition(at);
            assert!((28_000..34_000).contains(&bytes.len()), "{}", bytes.len());
            serde_json::from_slice::<Value>(&bytes).unwrap()
        });
        assert_ne!(one["spec"]["versions"], other["spec"]["versions"]);
    }
}
