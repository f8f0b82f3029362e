//! Property tests of server-side apply: arbitrary input does not panic, and the effect of an apply does not depend on history.

use api_machinery::apply::{Author, Kind, apply, record, validate};
use api_machinery::schema::Schema;
use api_machinery::value;
use proptest::prelude::*;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const MANAGERS: [&str; 3] = ["one", "two", "three"];

fn pods() -> Kind<'static> {
    let schema = Schema::built_in();
    let definition = schema.kind("", "v1", "Pod").expect("a known kind");
    let reset: &[&[&str]] = &[&["status"]];
    Kind { schema, definition, api_version: "v1", other_versions: &[], reset, shown_version: None }
}

fn author(manager: &str) -> Author<'_> {
    Author { manager, api_version: "v1", subresource: "", time: Some("2026-01-01T00:00:00Z") }
}

/// Maps with a few of these keys.
fn entries(value: impl Strategy<Value = Value> + 'static) -> impl Strategy<Value = Value> {
    prop::collection::btree_map("[a-d]", value, 0..4).prop_map(|map| map.into_iter().collect::<Map<_, _>>().into())
}

/// Lists whose items have unique names.
fn named(item: impl Strategy<Value = Value> + 'static) -> impl Strategy<Value = Value> {
    prop::collection::btree_map("[a-d]", item, 0..4).prop_map(|items| {
        let item = |(name, mut item): (String, Value)| {
            item["name"] = name.into();
            item
        };
        items.into_iter().map(item).collect()
    })
}

/// Configurations of a pod that often contain the same fields.
fn config() -> impl Strategy<Value = Value> {
    let text = || "[xy]".prop_map(Value::from);
    let variable = text().prop_map(|text| json!({"value": text}));
    let container = (text(), named(variable), prop::collection::vec("[xy]", 0..3))
        .prop_map(|(image, env, command)| json!({"image": image, "env": env, "command": command}));
    let finalizers = prop::collection::btree_set("[a-d]", 0..3);
    (entries(text()), finalizers, named(container), entries(text())).prop_map(
        |(labels, finalizers, containers, selector)| {
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": labels, "finalizers": finalizers},
            "spec": {"containers": containers, "nodeSelector": selector}})
        },
    )
}

/// The object after a forced apply, as it is stored.
fn applied(live: Option<&Value>, manager: &str, config: &Value) -> Value {
    let mut object = apply(&pods(), live, config, &author(manager), true).expect("a valid configuration");
    pods().definition.conform(Schema::built_in(), &mut object).expect("a valid object");
    object
}

/// The object after an update, as it is stored.
fn updated(live: Option<&Value>, manager: &str, mut object: Value) -> Value {
    pods().definition.conform(Schema::built_in(), &mut object).expect("a valid object");
    record(&pods(), live, &mut object, &author(manager));
    object
}

/// True if the object has all fields of the configuration.
fn contains(object: &Value, config: &Value) -> bool {
    match config {
        Value::Object(fields) => fields.iter().all(|(name, field)| {
            let is_empty = value::semantic_eq(Some(field), None);
            is_empty || object.get(name).is_some_and(|found| contains(found, field))
        }),
        Value::Array(items) => {
            let found = object.as_array().map_or(&[][..], Vec::as_slice);
            items.iter().all(|item| found.iter().any(|found| contains(found, item)))
        }
        scalar => object == scalar,
    }
}

/// True if a map or list of `before` is missing in `after`. The items of lists are paired by their names.
fn has_lost_collection(before: &Value, after: &Value) -> bool {
    match (before, after) {
        (Value::Object(_) | Value::Array(_), Value::Null) => true,
        (Value::Object(fields), _) => fields.iter().any(|(name, field)| has_lost_collection(field, &after[name])),
        (Value::Array(old), Value::Array(new)) => {
            let mut named = old.iter().filter(|old| old["name"].is_string());
            named.any(|old| new.iter().any(|new| new["name"] == old["name"] && has_lost_collection(old, new)))
        }
        _ => false,
    }
}

/// All paths in `managedFields`, such as `one/Apply/f:metadata/f:labels`.
fn owned_fields(object: &Value) -> BTreeSet<String> {
    let owner = |entry| ["manager", "operation"].map(|key| value::str_or_empty(entry, &[key])).join("/");
    let entries = value::items_at(object, &["metadata", "managedFields"]);
    let mut pending: Vec<_> = entries.iter().map(|entry| (owner(entry), &entry["fieldsV1"])).collect();
    let mut paths = BTreeSet::new();
    while let Some((path, fields)) = pending.pop() {
        pending.extend(fields.as_object().into_iter().flatten().map(|(name, below)| (format!("{path}/{name}"), below)));
        paths.insert(path);
    }
    paths
}

/// The owners after each step are those of kube-apiserver 1.34.
#[test]
fn an_empty_map_that_is_not_stored_is_added_by_each_apply() {
    let mut live = None;
    for (manager, labels, owners) in [
        ("two", json!({"a": "x"}), json!(["two"])),
        ("one", json!({}), json!(["one", "two"])),
        ("two", json!({}), json!(["one", "two"])),
        ("two", json!({}), json!(["two"])),
    ] {
        let config = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": labels}});
        let object = applied(live.as_ref(), manager, &config);
        let entries = value::items_at(&object, &["metadata", "managedFields"]);
        assert_eq!(entries.iter().map(|entry| entry["manager"].clone()).collect::<Value>(), owners);
        live = Some(object);
    }
}

/// As in Kubernetes 1.36. In 1.34, the manager that created the list owns it until the second apply without items.
#[test]
fn the_creator_of_a_list_loses_it_when_an_apply_empties_it() {
    let config =
        |finalizers: &[&str]| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"finalizers": finalizers}});
    let mut live = updated(None, "creator", config(&["a"]));
    live = applied(Some(&live), "one", &config(&["b"]));
    live = updated(Some(&live), "two", config(&["b"]));
    assert!(live["metadata"]["managedFields"].to_string().contains("creator"), "{live}");
    assert_eq!(applied(Some(&live), "one", &config(&[]))["metadata"], json!({}));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    // proves: AM-08
    #[test]
    fn an_applied_configuration_is_in_the_object_and_applying_it_again_changes_nothing(
        steps in prop::collection::vec((0..MANAGERS.len(), any::<bool>(), config()), 1..6),
    ) {
        let mut live: Option<Value> = None;
        for (manager, is_update, config) in steps {
            let manager = MANAGERS[manager];
            if is_update {
                live = Some(updated(live.as_ref(), manager, config));
                continue;
            }
            let object = applied(live.as_ref(), manager, &config);
            prop_assert!(contains(&object, &config), "{object} lacks fields of {config}");
            let mut expected = object.clone();
            let mut again = applied(Some(&object), manager, &config);
            // See `an_empty_map_that_is_not_stored_is_added_by_each_apply`: other managers may lose fields, and only once.
            if live.as_ref().is_some_and(|live| has_lost_collection(live, &object)) {
                let (before, after) = (owned_fields(&object), owned_fields(&again));
                let own_prefix = format!("{manager}/Apply/");
                prop_assert!(after.is_subset(&before), "{again}\n{object}");
                prop_assert!(before.difference(&after).all(|lost| !lost.starts_with(&own_prefix)), "{again}\n{object}");
                expected["metadata"]["managedFields"] = again["metadata"]["managedFields"].clone();
                again = applied(Some(&again), manager, &config);
            }
            prop_assert!(value::semantic_eq(Some(&again), Some(&expected)), "{again}\n{expected}");
            live = Some(object);
        }
    }

    // proves: AM-08
    #[test]
    fn a_manager_that_applies_nothing_leaves_only_the_fields_of_others(mine in config(), other in config()) {
        let both = applied(Some(&applied(None, "one", &mine)), "two", &other);
        let left = applied(Some(&both), "one", &json!({"apiVersion": "v1", "kind": "Pod"}));
        prop_assert!(contains(&left, &other));
        let mut expected = applied(None, "two", &other);
        let mut left = left;
        for object in [&mut left, &mut expected] {
            value::remove(object, &["metadata", "managedFields"]);
        }
        prop_assert!(value::semantic_eq(Some(&left), Some(&expected)), "{left}\n{expected}");
    }

    #[test]
    fn any_list_of_owners_is_accepted(
        fields in "[ -~]{0,40}",
        keys in prop::collection::vec("(f:|k:|v:|i:|\\.)[a-z{}\":]{0,12}", 0..6),
        config in config(),
    ) {
        let below: Map<String, Value> = keys.iter().map(|key| (key.clone(), json!({"f:name": {}, ".": {}}))).collect();
        let fields_v1 = json!({"f:spec": {"f:containers": below, "f:nodeSelector": below}, "f:metadata": below, fields: 1});
        let list = json!([{"manager": "x", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": fields_v1}]);
        let mut object = config.clone();
        object["metadata"]["managedFields"] = list;
        let mut next = object.clone();
        next["metadata"]["labels"] = json!({"new": "label"});
        record(&pods(), Some(&object), &mut next, &author("one"));
        let _ = validate(&next);
        let _ = apply(&pods(), Some(&object), &config, &author("two"), true);
    }
}
