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

/// Validates `replicas`, `selector` and `template`, which Deployments and ReplicaSets have in common.
fn validate_replicated(spec: &Value, path: &Path, errors: &mut ErrorList) {
    check::not_negative(int(spec, "replicas").unwrap_or(0), &path.child("replicas"), errors);
    let selector_path = path.child("selector");
    validate_selector(spec, "deployment", &selector_path, errors);
    match LabelSelector::from_object(Some(&spec["selector"])) {
        // An absent selector matches nothing, so it does not match the template's labels either.
        Ok(parsed) => validate_template(&spec["template"], &parsed, "ReplicaSet", &path.child("template"), errors),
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
