//! Custom objects with `x-kubernetes-preserve-unknown-fields`, or with several versions.

use super::Object;
use crate::apply::{Kind, Version};
use crate::gvk::GroupVersionKind;
use crate::schema::Schema;
use crate::structural;
use serde_json::{Value, json};

pub(super) fn object() -> Object {
    let inner = json!({"type": "object", "properties": {"known": {"type": "string"}}});
    let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"inner": inner}});
    let root = json!({"type": "object", "properties": {"spec": spec}});
    let schema: &Schema = Box::leak(Box::new(structural::schema(GroupVersionKind::new("a.io", "v1", "Thing"), &root)));
    let definition = schema.kind("a.io", "v1", "Thing").expect("the kind of the schema");
    let kind =
        Kind { schema, definition, api_version: "a.io/v1", other_versions: &[], reset: &[], shown_version: None };
    Object { kind, live: None, seconds: 0 }
}

fn thing(spec: &Value) -> Value {
    json!({"apiVersion": "a.io/v1", "kind": "Thing", "metadata": {"name": "a"}, "spec": spec})
}

#[test]
fn an_unknown_map_is_removed_as_a_whole() {
    let mut object = object();
    object.apply("one", thing(&json!({"x": {"a": 1}, "y": 1}))).apply("one", thing(&json!({"y": 1})));
    assert_eq!(object.live()["spec"], json!({"y": 1}));
}

#[test]
fn unknown_fields_of_a_nested_struct_are_pruned_instead_of_rejected() {
    let mut object = object();
    object.apply("one", thing(&json!({"inner": {"known": "a", "other": "b"}})));
    assert_eq!(object.live()["spec"], json!({"inner": {"known": "a"}}));
}

#[test]
fn a_null_keeps_the_unknown_fields_of_other_managers() {
    let mut object = object();
    object.apply("one", thing(&json!({"x": {"a": 1}}))).apply("two", thing(&json!({"x": null})));
    assert_eq!(object.live()["spec"], json!({"x": {"a": 1}}));
}

#[test]
fn another_type_of_an_unknown_field_is_a_conflict() {
    let (map, text) = (thing(&json!({"x": {"a": 1}})), thing(&json!({"x": "a"})));
    for (first, second) in [(&map, &text), (&text, &map)] {
        let error = object().apply("one", first.clone()).try_apply("two", second, false).expect_err("a conflict");
        assert_eq!(error, "Apply failed with 1 conflict: conflict with \"one\": .spec.x");
    }
}

/// One of two versions whose specs have `size`, and an address with different names.
fn version(api_version: &'static str, other: &str, address: &str) -> Kind<'static> {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}, address: {"type": "string"}}});
    let root = json!({"type": "object", "properties": {"spec": spec}});
    let name = api_version.trim_start_matches("a.io/");
    let schema: &Schema = Box::leak(Box::new(structural::schema(GroupVersionKind::new("a.io", name, "Thing"), &root)));
    let definition = schema.kind("a.io", name, "Thing").expect("the kind of the schema");
    let other_versions: &[Version] = Box::leak(Box::new([Version { api_version: other.to_owned(), names: &[] }]));
    Kind { schema, definition, api_version, other_versions, reset: &[], shown_version: None }
}

#[test]
fn a_write_keeps_the_owners_of_fields_that_only_another_version_has() {
    let (v1, v2) = (version("a.io/v1", "a.io/v2", "hostPort"), version("a.io/v2", "a.io/v1", "host"));
    for spec in [json!({"hostPort": "a:1"}), json!({"hostPort": "a:1", "size": 1})] {
        let mut object = Object { kind: v1, live: None, seconds: 0 };
        let mut edited = object.apply("one", thing(&spec)).live().clone();
        edited["spec"]["size"] = json!(2);
        object.kind = v2;
        object.write("editor", edited);
        object.kind = v1;
        assert_eq!(object.owners(), ["one Apply 01: .spec.hostPort", "editor Update 02: .spec.size"]);
        object.apply("one", thing(&json!({})));
        assert_eq!(object.live()["spec"], json!({"size": 2}));
    }
}
