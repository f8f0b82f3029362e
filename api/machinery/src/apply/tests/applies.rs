//! Apply: ownership, conflicts, removal, errors.

use super::{Object, map, without_owners};
use serde_json::json;

// proves: AM-08
#[test]
fn an_applied_field_is_owned_until_it_is_no_longer_applied() {
    let mut object = Object::config_map();
    object.apply("one", map(&json!({"a": "1", "b": "2"})));
    assert_eq!(object.owners(), ["one Apply 01: .data.a .data.b"]);
    object.apply("one", map(&json!({"a": "1"})));
    assert_eq!(object.owners(), ["one Apply 02: .data.a"]);
    assert_eq!(without_owners(object.live()), map(&json!({"a": "1"})));
}

// proves: AM-08
#[test]
fn equal_values_are_shared_and_different_ones_are_conflicts() {
    let mut object = Object::config_map();
    object.apply("one", map(&json!({"a": "1", "b": "2"}))).apply("two", map(&json!({"a": "1", "c": "3"})));
    assert_eq!(object.owners(), ["one Apply 01: .data.a .data.b", "two Apply 02: .data.a .data.c"]);
    let error = object.try_apply("two", &map(&json!({"a": "9", "c": "3"})), false).expect_err("a conflict");
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"one\": .data.a");
    let error = object.try_apply("three", &map(&json!({"a": "9", "b": "9"})), false).expect_err("conflicts");
    let expected = "Apply failed with 3 conflicts: conflicts with \"one\":\n- .data.a\n- .data.b\nconflicts with \"two\":\n- .data.a";
    assert_eq!(error, expected);
    object.force("two", map(&json!({"a": "9"})));
    assert_eq!(object.owners(), ["one Apply 01: .data.b", "two Apply 05: .data.a"]);
    assert_eq!(object.live()["data"], json!({"a": "9", "b": "2"}), "c is removed, b belongs to another manager");
}

// proves: AM-08
#[test]
fn a_shared_field_remains_when_one_owner_gives_it_up() {
    let mut object = Object::config_map();
    object.apply("one", map(&json!({"a": "1"}))).apply("two", map(&json!({"a": "1"}))).apply("one", map(&json!({})));
    assert_eq!(object.live()["data"], json!({"a": "1"}));
    // As in kube-apiserver, an apply that changes nothing has no time, or keeps that of the last change.
    assert_eq!(object.owners(), ["two Apply -: .data.a", "one Apply 01: .data"]);
}

// proves: AM-08
#[test]
fn conflicts_with_updates_name_the_version() {
    let mut object = Object::config_map();
    object.write("kubectl-edit", map(&json!({"a": "1"})));
    let error = object.try_apply("two", &map(&json!({"a": "2"})), false).expect_err("a conflict");
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"kubectl-edit\" using v1: .data.a");
}

// proves: AM-08
#[test]
fn fields_without_owners_belong_to_the_manager_before_first_apply() {
    let mut object = Object::config_map();
    object.live = Some(map(&json!({"a": "1", "b": "2"})));
    let error = object.try_apply("two", &map(&json!({"a": "2"})), false).expect_err("a conflict");
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.a");
    object.force("two", map(&json!({"a": "2"})));
    assert_eq!(object.owners(), ["two Apply 02: .data.a", "before-first-apply Update 02: .data .data.b"]);
}

#[test]
fn an_object_whose_owners_all_have_a_removed_version_still_tracks_owners() {
    let mut imported = map(&json!({"a": "1", "b": "2"}));
    imported["metadata"]["managedFields"] = json!([{"manager": "old", "operation": "Update", "apiVersion": "v1beta1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:data": {"f:a": {}, "f:b": {}}}}]);
    let object = || Object { live: Some(imported.clone()), ..Object::config_map() };
    assert_eq!(object().apply("new", map(&json!({"a": "2"}))).owners(), ["new Apply 01: .data.a"]);
    let mut changed = imported.clone();
    changed["data"]["a"] = json!("2");
    assert_eq!(object().write("new", changed).owners(), ["new Update 01: .data.a"]);
}

// proves: AM-08
#[test]
fn kubectl_takes_over_the_fields_of_client_side_apply() {
    let annotation = "kubectl.kubernetes.io/last-applied-configuration";
    let last = map(&json!({"a": "1", "b": "2"}));
    let mut created = last.clone();
    created["metadata"]["annotations"] = json!({annotation: last.to_string()});
    let mut object = Object::config_map();
    object.write("kubectl-client-side-apply", created);
    // b was changed by another client, so that it is no longer the value of client-side apply.
    let mut changed = object.live().clone();
    changed["data"]["b"] = json!("x");
    object.write("other", changed);
    let config = map(&json!({"a": "9", "b": "9"}));
    let error = object.try_apply("kubectl", &config, false).expect_err("a conflict");
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"other\" using v1: .data.b");
    assert!(object.try_apply("flux", &config, false).expect_err("conflicts").contains("2 conflicts"));
    object.apply("kubectl", map(&json!({"a": "9"})));
    let kept = object.live()["metadata"]["annotations"][annotation].as_str().expect("the annotation").to_owned();
    assert_eq!(kept, format!("{}\n", map(&json!({"a": "9"}))));
}

#[test]
fn wrong_types_are_reported_with_their_paths() {
    let cases = [
        (json!({"apiVersion": "v1", "foo": 1}), ".foo: field not declared in schema"),
        (json!({"data": {"a": true}}), ".data.a: expected string, got &value.valueUnstructured{Value:true}"),
        (json!({"data": []}), ".data: expected map, got &{[]}"),
        (
            json!({"data": {"a": 1, "b": 2}}),
            "errors:\n  .data.a: expected string, got &value.valueUnstructured{Value:1}\n  .data.b: expected string, got \
             &value.valueUnstructured{Value:2}",
        ),
    ];
    for (config, expected) in cases {
        assert_eq!(Object::config_map().try_apply("one", &config, false), Err(expected.to_owned()));
    }
    let pod = |containers| json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": containers}});
    let cases = [
        (json!([{"name": "a"}, {"name": "a"}]), ".spec.containers: duplicate entries for key [name=\"a\"]"),
        (
            json!([{"name": "a", "ports": [{"containerPort": "x"}]}]),
            ".spec.containers[name=\"a\"].ports[containerPort=\"x\",protocol=\"TCP\"].containerPort: expected numeric (int or \
             float), got string",
        ),
        (json!(["a"]), ".spec.containers: element 0: associative list with keys may not have non-map elements"),
    ];
    for (containers, expected) in cases {
        assert_eq!(Object::pod().try_apply("one", &pod(containers), false), Err(expected.to_owned()));
    }
}

/// Each path repeats the keys above its field, and clients choose their length.
#[test]
fn an_error_about_many_fields_below_a_long_key_is_limited() {
    let pod = |value: &serde_json::Value| {
        let env: Vec<_> = (0..100).map(|number| json!({"name": format!("e{number}"), "value": value})).collect();
        let containers = json!([{"name": "n".repeat(300_000), "env": env}]);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": containers}})
    };
    let mut object = Object::pod();
    object.apply("one", pod(&json!("a")));
    for (value, expected) in [(json!("b"), "Apply failed with 4 conflicts"), (json!(1), "errors:")] {
        let error = object.try_apply("two", &pod(&value), false).expect_err("an error");
        assert!(error.starts_with(expected), "{}", &error[..100]);
        assert!(error.len() < 2_000_000, "{}", error.len());
    }
}

/// Comparing and merging each entry with all fields would take minutes. Clients can send such a list.
#[test]
fn thousands_of_owners_and_fields_are_merged_at_once() {
    let data =
        |count: u32| (0..count).map(|number| (format!("k{number:05}"), json!(""))).collect::<serde_json::Value>();
    let fields = |from: u32, to: u32| {
        (from..to).map(|number| (format!("f:k{number:05}"), json!({}))).collect::<serde_json::Value>()
    };
    let entry = |number: u32, operation: &str, fields: serde_json::Value| {
        json!({"manager": format!("m{number}"), "operation": operation, "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": fields}})
    };
    for (operation, owners) in [("Update", 10), ("Apply", 10_002)] {
        let mut managers = vec![entry(0, operation, fields(10_000, 20_000))];
        managers.extend((1..=10_000).map(|number| entry(number, operation, fields(number - 1, number))));
        let mut object = Object::config_map();
        let mut sent = map(&data(20_000));
        sent["metadata"]["managedFields"] = managers.into();
        object.live = Some(sent.clone());
        sent["data"]["new"] = json!("");
        object.write("other", sent);
        assert_eq!(object.live()["metadata"]["managedFields"].as_array().map(Vec::len), Some(owners));
    }
}

#[test]
fn the_last_owned_field_of_the_metadata_can_be_removed() {
    let plain = map(&json!({"a": "1"}));
    for (field, value) in [("labels", json!({"a": "b"})), ("finalizers", json!(["example.com/a"]))] {
        let (mut object, mut config) = (Object::config_map(), plain.clone());
        config["metadata"][field] = value;
        object.apply("one", config).apply("one", plain.clone());
        assert_eq!(without_owners(object.live()), plain);
    }
}

/// Reading the long key once for each new item would take minutes, or hours without optimization.
#[test]
fn new_items_before_an_item_with_a_long_key_are_merged_at_once() {
    let with_owners = |new: u32| {
        let uids = (0..new).map(|number| number.to_string()).chain(["<".repeat(1_000_000)]);
        let mut object = map(&json!({"a": "1"}));
        object["metadata"]["ownerReferences"] = uids.map(|uid| json!({"uid": uid})).collect();
        object
    };
    let mut object = Object::config_map();
    object.apply("one", with_owners(0)).apply("one", with_owners(40_000));
    assert!(without_owners(object.live()) == with_owners(40_000));
}

#[test]
fn a_forged_owner_cannot_remove_the_kind_and_version() {
    let (mut object, plain) = (Object::config_map(), map(&json!({"a": "1"})));
    let mut forged = plain.clone();
    forged["metadata"]["managedFields"] = json!([{"manager": "one", "operation": "Apply", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:apiVersion": {}, "f:kind": {}}}]);
    object.live = Some(forged);
    object.apply("one", plain.clone());
    assert_eq!(without_owners(object.live()), plain);
}
