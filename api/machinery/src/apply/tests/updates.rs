//! Ownership after creates, updates and patches.

use super::{Object, map};
use crate::apply::managers::UPDATE_MANAGERS_MAX;
use crate::apply::{Author, Kind, keep_times, record, validate};
use serde_json::{Value, json};

fn deployment(replicas: i64) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web"}, "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}},
            "template": {"metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "web", "image": "x", "resources": {}}], "securityContext": {}}}},
        "status": {}})
}

// proves: AM-06
#[test]
fn a_new_object_belongs_to_its_creator() {
    let mut object = Object::deployment();
    object.write("kubectl-create", deployment(2));
    let expected = json!([{"manager": "kubectl-create", "operation": "Update", "apiVersion": "apps/v1",
        "time": "2026-01-01T00:00:01Z", "fieldsType": "FieldsV1", "fieldsV1": {
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {
                "f:replicas": {},
                "f:selector": {},
                "f:strategy": {"f:rollingUpdate": {".": {}, "f:maxSurge": {}}, "f:type": {}},
                "f:template": {
                    "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                    "f:spec": {
                        "f:containers": {"k:{\"name\":\"web\"}": {".": {}, "f:image": {}, "f:name": {}, "f:resources": {}}},
                        "f:securityContext": {}}}}}}]);
    assert_eq!(object.live()["metadata"]["managedFields"], expected);
}

// proves: AM-06
#[test]
fn an_update_takes_the_fields_that_it_changes() {
    let mut object = Object::deployment();
    object.write("one", deployment(2));
    let mut scaled = object.live().clone();
    scaled["spec"]["replicas"] = json!(3);
    scaled["status"]["replicas"] = json!(3);
    object.write("two", scaled);
    assert_eq!(object.owners()[1], "two Update 02: .spec.replicas", "the kind resets the status");
    assert!(!object.owners()[0].contains(".spec.replicas"));
    let unchanged = object.live().clone();
    object.write("three", unchanged.clone());
    assert_eq!(*object.live(), unchanged);
}

// proves: AM-06
#[test]
fn managers_keep_their_entries_and_lose_removed_fields() {
    let mut object = Object::config_map();
    object.write("one", map(&json!({"a": "1", "b": "2"})));
    let mut next = object.live().clone();
    next["data"] = json!({"b": "2", "c": "3"});
    object.write("two", next);
    assert_eq!(object.owners(), ["one Update 01: .data .data.b", "two Update 02: .data.c"]);
    let mut next = object.live().clone();
    next["data"]["d"] = json!("4");
    object.write("one", next);
    assert_eq!(object.owners(), ["two Update 02: .data.c", "one Update 03: .data .data.b .data.d"]);
}

// proves: AM-06
#[test]
fn the_list_of_a_client_is_used_only_if_it_is_valid() {
    let mut object = Object::config_map();
    object.write("one", map(&json!({"a": "1"})));
    let owners = object.owners();
    for list in [json!(null), json!([{"manager": "x"}]), json!([{"operation": "Update", "apiVersion": "v1"}])] {
        let mut next = map(&json!({"a": "1"}));
        next["metadata"]["managedFields"] = list;
        object.write("two", next);
        assert_eq!(object.owners(), owners);
    }
    let mut next = object.live().clone();
    next["metadata"]["managedFields"][0]["manager"] = json!("renamed");
    object.write("two", next);
    assert_eq!(object.owners(), ["renamed Update 01: .data .data.a"]);
    for reset in [json!([]), json!([{}])] {
        let mut next = object.live().clone();
        next["metadata"]["managedFields"] = reset;
        next["data"]["b"] = json!("2");
        object.write("two", next);
        assert_eq!(object.owners(), Vec::<String>::new(), "an object without owners gets none");
    }
}

// proves: AM-06
#[test]
fn the_oldest_updates_are_merged() {
    let mut object = Object::config_map();
    object.write("m00", map(&json!({"m00": "x"})));
    for number in 1..=UPDATE_MANAGERS_MAX + 1 {
        let name = format!("m{number:02}");
        let mut next = object.live().clone();
        next["data"][&name] = json!("x");
        object.write(&name, next);
    }
    let owners = object.owners();
    assert_eq!(owners.len(), UPDATE_MANAGERS_MAX);
    assert_eq!(owners[0], "ancient-changes Update 03: .data .data.m00 .data.m01 .data.m02");
    assert_eq!(owners[1], "m03 Update 04: .data.m03");
}

// proves: AM-06
#[test]
fn a_subresource_has_entries_of_its_own() {
    let mut object = Object::deployment();
    object.write("one", deployment(2));
    let kind = Kind { reset: &[&["spec"], &["metadata", "labels"]], ..object.kind };
    let mut next = object.live().clone();
    next["status"] = json!({"replicas": 2, "conditions": [{"type": "Available", "status": "True"}]});
    next["spec"]["replicas"] = json!(9);
    next["metadata"]["labels"]["x"] = json!("y");
    next["metadata"]["managedFields"] = json!([{}]);
    let author = Author { manager: "one", api_version: "apps/v1", subresource: "status", time: None };
    record(&kind, object.live.as_ref(), &mut next, &author);
    object.live = Some(next);
    let owners = object.owners();
    assert_eq!(owners.len(), 2, "the list of the client is ignored");
    let condition = ".status.conditions[type=\"Available\"]";
    assert_eq!(
        owners[0],
        format!("one Update -: .status.conditions .status.replicas {condition} {condition}.status {condition}.type")
    );
    assert_eq!(object.live()["metadata"]["managedFields"][0]["subresource"], "status");
}

#[test]
fn times_are_restored_if_nothing_else_changes() {
    let mut object = Object::config_map();
    object.write("one", map(&json!({"a": "1"})));
    let old = object.live().clone();
    let mut new = old.clone();
    new["metadata"]["managedFields"][0]["time"] = json!("2027-01-01T00:00:00Z");
    let mut changed = new.clone();
    keep_times(&mut new, &old);
    assert_eq!(new, old);
    changed["data"]["a"] = json!("2");
    let before = changed.clone();
    keep_times(&mut changed, &old);
    assert_eq!(changed, before);
}

/// Regression test: the name was copied for each of its invalid characters, which took many minutes.
#[test]
fn a_long_manager_of_invalid_characters_is_reported_once() {
    let object = json!({"metadata": {"managedFields": [{"manager": "\u{7f}".repeat(3_000_000)}]}});
    let details: Vec<String> = validate(&object).into_iter().map(|error| error.detail).collect();
    assert_eq!(details, ["may not be more than 128 bytes", "invalid character U+007F (at position 0)"]);
}

#[test]
fn only_the_last_entry_of_a_manager_is_kept() {
    let mut object = Object::config_map();
    object.apply("one", map(&json!({"a": "1"}))).apply("two", map(&json!({"b": "1"})));
    let mut renamed = object.live().clone();
    renamed["metadata"]["managedFields"][0]["manager"] = json!("two");
    assert_eq!(object.write("editor", renamed).owners(), ["two Apply 02: .data.b"]);
    object.apply("two", map(&json!({"a": "2", "b": "2"})));
}
