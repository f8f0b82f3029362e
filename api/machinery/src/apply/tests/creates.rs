//! The shortcuts for new values give the same results as the general code.

use super::{Object, custom};
use crate::apply::compare::Old;
use crate::apply::{Author, Kind, first_owners, record};
use crate::codec::encode_into;
use crate::schema::Shape;
use serde_json::{Value, json};

fn samples() -> [(Kind<'static>, Value); 3] {
    let metadata =
        json!({"name": "a", "labels": {"a": "", "a\"\n": "", "a!": "", "é": ""}, "finalizers": ["b", "<a>", "b"]});
    let container = json!({
        "name": "web", "args": ["a"], "ports": [{"containerPort": 80}, {"containerPort": 443}], "unknown": {"a": 1},
        "env": [{"name": "B", "value": "1"}, {"name": "A"}, {"name": "B"}, null], "volumeMounts": [],
        "resources": {"limits": {"cpu": "1"}, "requests": {}}, "lifecycle": null,
    });
    let pod = json!({"containers": [container, {"name": "a"}], "nodeSelector": {"a": "b"}, "securityContext": {}});
    let open = json!({"a": {"b": [1], "c": {}, "d": null}, "inner": {"known": "a"}, "z": 1});
    [
        (Object::pod().kind, json!({"metadata": metadata, "spec": pod, "status": {"phase": "Pending"}})),
        (Object::deployment().kind, json!({"metadata": {}, "spec": {"replicas": 0, "template": {"spec": pod}}})),
        (custom::object().kind, json!({"metadata": metadata, "spec": open})),
    ]
}

#[test]
fn adding_and_removing_a_value_affect_the_same_fields() {
    for (kind, object) in samples() {
        let added = kind.compare(Old::Value(&json!({})), &object);
        assert!(!added.changed.is_empty() && added.removed.is_empty());
        assert_eq!(added.changed, kind.compare(Old::Value(&object), &json!({})).removed);
    }
}

const AUTHOR: Author<'static> =
    Author { manager: "", api_version: "v1", subresource: "", time: Some("2026-01-01T00:00:00Z") };

#[test]
fn owners_as_json_are_stored_like_recorded_ones() {
    let stored = |object: &Value, owners: Option<&[u8]>| {
        let mut out = Vec::new();
        let point = encode_into(object, owners, &mut out);
        (String::from_utf8(out).unwrap(), point)
    };
    for (kind, object) in samples() {
        for manager in ["", "a \"b\""] {
            let author = Author { manager, api_version: kind.api_version, ..AUTHOR };
            let owners = first_owners(&kind, &object, &author);
            let mut recorded = object.clone();
            record(&kind, None, &mut recorded, &author);
            assert!(owners.is_some());
            assert_eq!(stored(&object, owners.as_deref()), stored(&recorded, None));
            assert_eq!(stored(&recorded, owners.as_deref()), stored(&recorded, None), "a second attempt");
        }
    }
}

#[test]
fn owners_as_json_equal_recorded_ones_for_all_fields_of_all_specs() {
    let pod = Object::pod().kind;
    let values = json!([null, 0, 1, "", "a", [], ["a", "a"], [{"name": "a"}], {}, {"name": "a", "spec": {}}]);
    for definition in pod.schema.definitions() {
        let Some(Shape::Ref(spec)) = definition.field("spec").map(|field| &field.shape) else { continue };
        let kind = Kind { definition, ..pod };
        for value in values.as_array().unwrap() {
            let fields: Value = pod.schema.at(*spec).fields().map(|(name, _)| (name, value.clone())).collect();
            let object = json!({"metadata": {"labels": value}, "spec": fields});
            let owners = first_owners(&kind, &object, &AUTHOR);
            let written = owners.map(|list| serde_json::from_slice::<Value>(&list).unwrap()[0]["fieldsV1"].clone());
            let changed = kind.compare(Old::Empty, &object).changed;
            assert_eq!(written, (!changed.is_empty()).then(|| kind.encode(&changed)), "{}: {value}", definition.name);
        }
    }
}

#[test]
fn other_lists_are_not_written_as_json() {
    let [(kind, mut pod), ..] = samples();
    assert!(first_owners(&kind, &pod, &Author { manager: "\n", ..AUTHOR }).is_none());
    assert!(first_owners(&kind, &pod, &Author { subresource: "status", ..AUTHOR }).is_none());
    assert!(first_owners(&kind, &json!({"metadata": {"name": "a"}}), &AUTHOR).is_none());
    pod["metadata"]["managedFields"] = json!([]);
    assert!(first_owners(&kind, &pod, &AUTHOR).is_none());
}
