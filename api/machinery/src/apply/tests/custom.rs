//! Custom objects with `x-kubernetes-preserve-unknown-fields`.

use super::Object;
use crate::apply::Kind;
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
