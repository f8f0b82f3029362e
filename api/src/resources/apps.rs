//! Kinds of the apps group.

pub mod controller_revision;
pub mod daemon_set;
pub mod deployment;
pub mod replica_set;
pub mod stateful_set;

use crate::registry::strategy::Column;
use crate::resources::core::pod::warnings;
use crate::resources::pod_spec::validate_template;
use crate::resources::value::{has, int, name, size};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::Value;

/// Validates `replicas`, `selector` and `template`, which Deployments and ReplicaSets have in common. `old` is the stored spec.
fn validate_replicated(spec: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    check::not_negative(int(spec, "replicas").unwrap_or(0), &path.child("replicas"), errors);
    let selector_path = path.child("selector");
    validate_selector(spec, "deployment", &selector_path, errors);
    let stored = old.map(|old| &old["template"]);
    match LabelSelector::from_object(Some(&spec["selector"])) {
        // An absent selector matches nothing, so it does not match the template's labels either.
        Ok(parsed) => {
            validate_template(&spec["template"], stored, &parsed, "ReplicaSet", &path.child("template"), errors)
        }
        Err(_) => errors.push(check::selector_error(&spec["selector"], "invalid label selector", &selector_path)),
    }
}

/// Warnings about a Deployment or ReplicaSet. An update that does not change the generation repeats none.
fn replicated_warnings(object: &Value, old: Option<&Value>) -> Vec<String> {
    let mut messages = Vec::new();
    match old {
        Some(old) if meta::generation(old) == meta::generation(object) => return messages,
        Some(_) => {}
        None => messages.extend(warnings::of_name(object)),
    }
    messages.extend(warnings::of_template(&object["spec"]["template"], &Path::of(&["spec", "template"])));
    messages
}

/// Validates a selector that is required and not empty. Messages contain `kind`.
fn validate_selector(spec: &Value, kind: &str, path: &Path, errors: &mut ErrorList) {
    if !has(spec, "selector") {
        errors.push(Error::required(path, ""));
        return;
    }
    check::label_selector(&spec["selector"], path, errors);
    validate_not_empty(&spec["selector"], kind, path, errors);
}

fn validate_not_empty(selector: &Value, kind: &str, path: &Path, errors: &mut ErrorList) {
    if size(selector, "matchLabels") + selector["matchExpressions"].as_array().map_or(0, Vec::len) == 0 {
        let text = format!("empty selector is invalid for {kind}");
        errors.push(check::selector_error(selector, text, path));
    }
}

/// Validates the counters of a status: none may be negative, and those in `parts` must not exceed `replicas`.
pub(super) fn validate_counters(
    status: &Value,
    counters: &[&'static str],
    parts: &[&'static str],
    errors: &mut ErrorList,
) {
    let path = Path::root("status");
    let count = |key: &str| int(status, key).unwrap_or(0);
    for &key in counters {
        check::not_negative(count(key), &path.child(key), errors);
    }
    for &key in parts {
        if count(key) > count("replicas") {
            let text = "cannot be greater than status.replicas";
            errors.push(Error::invalid(&path.child(key), count(key), text));
        }
    }
}

/// Available replicas must not exceed ready ones. `ready` is the field's name in the message.
pub(super) fn validate_available(status: &Value, ready: &str, errors: &mut ErrorList) {
    let available = int(status, "availableReplicas").unwrap_or(0);
    if available > int(status, "readyReplicas").unwrap_or(0) {
        let path = Path::of(&["status", "availableReplicas"]);
        errors.push(Error::invalid(&path, available, format!("cannot be greater than {ready}")));
    }
}

/// The number of hash collisions of a workload's children can only grow.
fn validate_collisions(new: &Value, old: &Value, errors: &mut ErrorList) {
    let collisions = |object: &Value| int(&object["status"], "collisionCount");
    if collisions(new) < collisions(old) {
        let path = Path::of(&["status", "collisionCount"]);
        errors.push(Error::invalid(&path, collisions(new).unwrap_or(0), "cannot be decremented"));
    }
}

/// Table columns of ReplicaSets and ReplicationControllers.
pub(crate) const REPLICAS_COLUMNS: &[Column] = &[
    Column::NAME,
    Column::new("Desired", "integer"),
    Column::new("Current", "integer"),
    Column::new("Ready", "integer"),
    Column::AGE,
    Column::wide("Containers", "string"),
    Column::wide("Images", "string"),
    Column::wide("Selector", "string"),
];

/// Cells of a row with [`REPLICAS_COLUMNS`].
pub(crate) fn replicas_row(object: &Value, now: Timestamp, selector: String) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let [containers, images] = cells::containers(&spec["template"]["spec"]);
    vec![
        name(object).into(),
        int(spec, "replicas").unwrap_or(0).into(),
        int(status, "replicas").unwrap_or(0).into(),
        int(status, "readyReplicas").unwrap_or(0).into(),
        cells::age(object, now),
        containers,
        images,
        selector.into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::{daemon_set::DaemonSet, deployment::Deployment, replica_set::ReplicaSet};
    use crate::registry::strategy::Strategy;
    use crate::resources::testing::{created, errors_of, merged, messages, updated};
    use serde_json::{Value, json};

    const KINDS: [&dyn Strategy; 3] = [&Deployment, &ReplicaSet, &DaemonSet];

    fn workload(selector: &Value, container: &Value) -> Value {
        let container = merged(&json!({"name": "a", "image": "x:1"}), container);
        let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}});
        json!({"metadata": {"name": "web"}, "spec": {"selector": selector, "template": template}})
    }

    fn update_errors(kind: &dyn Strategy, old: &Value, patch: &Value) -> Vec<String> {
        messages(kind.validate_update(&updated(kind, merged(old, patch), old), old))
    }

    #[test]
    fn an_update_may_keep_a_template_that_is_older_than_a_rule() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let part_of_a_page = json!({"resources": {"limits": {"cpu": "1", "hugepages-2Mi": "3Mi"}}});
        for kind in KINDS {
            let object = workload(&selector, &part_of_a_page);
            assert_eq!(errors_of(kind, object.clone()).len(), 1);
            let old = created(kind, object);
            assert_eq!(update_errors(kind, &old, &json!({"spec": {"minReadySeconds": 1}})), [""; 0]);

            let valid = created(kind, workload(&selector, &json!({})));
            let empty_hook = workload(&selector, &json!({"lifecycle": {"preStop": {}}}));
            assert_eq!(update_errors(kind, &valid, &empty_hook).len(), 1);
        }
    }

    #[test]
    fn an_update_of_a_daemon_set_may_keep_an_invalid_value_in_its_selector() {
        let selector = json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["a b"]}]});
        let object = workload(&selector, &json!({}));
        assert_eq!(errors_of(&DaemonSet, object.clone()).len(), 1);
        let old = created(&DaemonSet, object);
        assert_eq!(update_errors(&DaemonSet, &old, &json!({"spec": {"minReadySeconds": 1}})), [""; 0]);
    }
}
