//! Checks and converts the documents of an extension. They become part of documents that all clients read, so a mistake in them
//! must affect only the extension.

use api_machinery::codec;
use api_machinery::value::{items_at, str_or_empty};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A discovery document with more resources is invalid. Adapters of custom metrics have one per metric and kind.
const RESOURCES_MAX: usize = 50_000;
/// Memory of a decoded document, which is enough for that many resources. A document that needs more is invalid.
const DECODED_BYTES_MAX: usize = 64 * 1024 * 1024;

fn decode(document: &[u8]) -> Option<Value> {
    codec::decode_within(document, DECODED_BYTES_MAX).ok().map(|decoded| decoded.value)
}

/// Converts an APIResourceList to the encoded resources of aggregated discovery; `None` if it is invalid.
pub(super) fn resources(document: &[u8]) -> Option<Arc<str>> {
    let list = decode(document)?;
    let listed = Some(items_at(&list, &["resources"])).filter(|listed| listed.len() <= RESOURCES_MAX)?;
    let mut resources: BTreeMap<&str, Value> = BTreeMap::new();
    for one in listed {
        let text = |field| str_or_empty(one, &[field]);
        let texts = |field| -> Value { items_at(one, &[field]).iter().filter_map(Value::as_str).collect() };
        let kind = json!({"group": text("group"), "version": text("version"), "kind": text("kind")});
        let (name, subresource) = text("name").split_once('/').unwrap_or((text("name"), ""));
        let scope = if one["namespaced"] == true { "Namespaced" } else { "Cluster" };
        // A resource may consist of subresources only. Its kind is empty then.
        let resource = resources.entry(name).or_insert_with(|| {
            json!({"resource": name, "responseKind": {"group": "", "version": "", "kind": ""}, "scope": scope,
                "singularResource": "", "verbs": [], "subresources": []})
        });
        if subresource.is_empty() {
            resource["responseKind"] = kind;
            resource["singularResource"] = text("singularName").into();
            for field in ["verbs", "shortNames", "categories"] {
                resource[field] = texts(field);
            }
        } else {
            let entry = json!({"subresource": subresource, "responseKind": kind, "verbs": texts("verbs")});
            resource["subresources"].as_array_mut()?.push(entry);
        }
    }
    Some(resources.into_values().collect::<Value>().to_string().into())
}

/// An OpenAPI v3 document without the paths of other group versions. `None` if it refers to a missing schema, for which kubectl
/// would reject the whole v2 document.
pub(super) fn openapi(document: &[u8], own_path: &str) -> Option<Vec<u8>> {
    let (mut document, prefix) = (decode(document)?, format!("/{own_path}/"));
    document.get_mut("paths")?.as_object_mut()?.retain(|path, _| path.starts_with(&prefix));
    let mut unchecked = vec![&document];
    while let Some(value) = unchecked.pop() {
        if let Some(reference) = value["$ref"].as_str() {
            document.pointer(reference.strip_prefix('#')?)?;
        }
        unchecked.extend(value.as_array().into_iter().flatten());
        unchecked.extend(value.as_object().into_iter().flat_map(|fields| fields.values()));
    }
    Some(document.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources_are_moved_into_their_resource_and_wrong_types_are_dropped() {
        let list = br#"{"resources": [{"name": "a/status", "kind": "A", "verbs": ["get"]}, {"name": "a", "kind": "A", "verbs": [1, "list"]}]}"#;
        let found: Vec<Value> = serde_json::from_str(&resources(list).unwrap()).unwrap();
        assert_eq!((found.len(), &found[0]["verbs"]), (1, &json!(["list"])));
        assert_eq!(found[0]["subresources"][0]["subresource"], "status");
        assert_eq!(resources(b"<html>"), None);
    }

    #[test]
    fn foreign_paths_are_removed_and_references_must_resolve() {
        let kept = openapi(br#"{"paths": {"/api/v1/pods": {}, "/apis/g/v1/a": {}}}"#, "apis/g/v1");
        assert_eq!(kept.unwrap(), br#"{"paths":{"/apis/g/v1/a":{}}}"#);
        assert_eq!(openapi(br##"{"paths": {}, "x": [{"$ref": "#/components/schemas/A"}]}"##, "apis/g/v1"), None);
    }

    #[test]
    fn a_document_that_needs_too_much_memory_is_invalid() {
        for (maps, is_valid) in [(1, true), (DECODED_BYTES_MAX / 512, false)] {
            let document = format!(r#"{{"resources":[],"paths":{{}},"x":[{}0]}}"#, r#"{"a":0},"#.repeat(maps));
            assert_eq!(resources(document.as_bytes()).is_some(), is_valid);
            assert_eq!(openapi(document.as_bytes(), "apis/a/v1").is_some(), is_valid);
        }
    }
}
