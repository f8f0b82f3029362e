//! HorizontalPodAutoscaler: adapts the number of pods of a workload to metrics.

mod columns;
mod metrics;

use super::v1;
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::check;
use crate::resources::lifecycle::{set_generation, update_with_status};
use crate::resources::value::{child, default_absent, existing_mut, has, int, list, set, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::GroupVersion;
use api_machinery::names;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Default target for the use of CPU, in percent of the request.
const CPU_PERCENT: i64 = 80;

pub(super) const INFO: KindInfo = KindInfo {
    version: "v2",
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced(
        "autoscaling",
        "HorizontalPodAutoscaler",
        "horizontalpodautoscalers",
        "horizontalpodautoscaler",
    )
};
static STATIC_INFO: KindInfo = INFO;

#[derive(Debug)]
pub struct HorizontalPodAutoscaler;

impl Strategy for HorizontalPodAutoscaler {
    fn info(&self) -> &'static KindInfo {
        &STATIC_INFO
    }

    fn default(&self, object: &mut Value) {
        v1::drop_annotations(object);
        if let Some(status) = existing_mut(object, "status") {
            default_status(status);
        }
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "minReplicas", 1);
        default_absent(spec, "maxReplicas", 0);
        if list(spec, "metrics").is_empty() {
            set(spec, "metrics", json!([cpu_metric(CPU_PERCENT)]));
        }
        let Some(behavior) = existing_mut(spec, "behavior") else { return };
        let policy = |kind, value| json!({"type": kind, "value": value, "periodSeconds": 15});
        if let Some(rules) = child(behavior, "scaleUp") {
            default_absent(rules, "stabilizationWindowSeconds", 0);
            default_rules(rules, json!([policy("Pods", 4), policy("Percent", 100)]));
        }
        if let Some(rules) = child(behavior, "scaleDown") {
            default_rules(rules, json!([policy("Percent", 100)]));
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        let mut status = json!({});
        default_status(&mut status);
        set(object, "status", status);
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let target = &object["spec"]["scaleTargetRef"];
        // Only this scalable kind is in the core group.
        let needs_group = text(target, "kind") != "ReplicationController";
        validate_spec(&object["spec"], Some(needs_group), true)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let (target, stored) = (&new["spec"]["scaleTargetRef"], &old["spec"]["scaleTargetRef"]);
        let is_same = ["apiVersion", "kind"].iter().all(|key| text(target, key) == text(stored, key));
        let needs_group = text(target, "kind") != "ReplicationController";
        let described = |metric: &Value| text(&metric["object"]["describedObject"], "apiVersion").to_owned();
        let was_valid =
            list(&old["spec"], "metrics").iter().all(|metric| GroupVersion::parse(&described(metric)).is_ok());
        validate_spec(&new["spec"], (!is_same).then_some(needs_group), was_valid)
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (status, path) = (&new["status"], Path::root("status"));
        for (index, condition) in list(status, "conditions").iter().enumerate() {
            let path = path.child("conditions").index(index).child("observedGeneration");
            check::not_negative(int(condition, "observedGeneration").unwrap_or(0), &path, &mut errors);
        }
        for key in ["currentReplicas", "desiredReplicas"] {
            check::not_negative(int(status, key).unwrap_or(0), &path.child(key), &mut errors);
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        columns::COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        columns::row(object, now)
    }
}

/// The metric that scales by the use of CPU, in percent of the request.
pub(super) fn cpu_metric(percent: i64) -> Value {
    json!({"type": "Resource",
        "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}})
}

/// Sets the fields of a status that are always present.
pub(super) fn default_status(status: &mut Value) {
    default_absent(status, "desiredReplicas", 0);
    default_absent(status, "currentMetrics", Value::Null);
}

fn default_rules(rules: &mut Value, policies: Value) {
    default_absent(rules, "selectPolicy", "Max");
    default_absent(rules, "policies", policies);
}

/// Validates a spec. `needs_group` is `None` if the API version of the target is not checked, `checks_objects` is false if
/// those of described objects are not checked.
fn validate_spec(spec: &Value, needs_group: Option<bool>, checks_objects: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let (min, max) = (int(spec, "minReplicas"), int(spec, "maxReplicas").unwrap_or(0));
    if min.is_some_and(|min| max < min) {
        let text = "must be greater than or equal to `minReplicas`";
        errors.push(Error::invalid(&path.child("maxReplicas"), max, text));
    }
    validate_reference(&spec["scaleTargetRef"], needs_group, &path.child("scaleTargetRef"), &mut errors);
    let metrics = list(spec, "metrics");
    for (index, metric) in metrics.iter().enumerate() {
        metrics::validate(metric, checks_objects, &path.child("metrics").index(index), &mut errors);
    }
    if min == Some(0) && !metrics.iter().any(|metric| matches!(text(metric, "type"), "Object" | "External")) {
        let text = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(Error::forbidden(&path.child("metrics"), text));
    }
    for key in ["scaleUp", "scaleDown"] {
        if has(&spec["behavior"], key) {
            validate_rules(&spec["behavior"][key], &path.child("behavior").child(key), &mut errors);
        }
    }
    if let Some(min) = min {
        check::not_negative(min, &path.child("minReplicas"), &mut errors);
    }
    match max {
        0 => errors.push(Error::required(&path.child("maxReplicas"), "")),
        ..0 => errors.push(Error::invalid(&path.child("maxReplicas"), max, "must be greater than or equal to 1")),
        _ => {}
    }
    errors
}

/// Validates a reference to an object. `needs_group` is `None` if its API version is not checked.
fn validate_reference(reference: &Value, needs_group: Option<bool>, path: &Path, errors: &mut ErrorList) {
    for key in ["kind", "name"] {
        match text(reference, key) {
            "" => errors.push(Error::required(&path.child(key), "")),
            value => check::add_invalid(names::is_path_segment_name(value), value, &path.child(key), errors),
        }
    }
    let Some(needs_group) = needs_group else { return };
    let version = text(reference, "apiVersion");
    let message = match GroupVersion::parse(version) {
        Err(error) => error.to_string(),
        Ok(parsed) if needs_group && parsed.group.is_empty() => "apiVersion must specify API group".to_owned(),
        Ok(_) => return,
    };
    errors.push(Error::invalid(&path.child("apiVersion"), version, message));
}

/// Longest window over which recommendations are compared.
const WINDOW_SECONDS_MAX: i64 = 3600;
/// Longest period of a policy.
const PERIOD_SECONDS_MAX: i64 = 1800;

fn validate_rules(rules: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(seconds) = int(rules, "stabilizationWindowSeconds") {
        let path = path.child("stabilizationWindowSeconds");
        if seconds < 0 {
            errors.push(Error::invalid(&path, seconds, "must be greater than or equal to zero"));
        }
        if seconds > WINDOW_SECONDS_MAX {
            let text = format!("must be less than or equal to {WINDOW_SECONDS_MAX}");
            errors.push(Error::invalid(&path, seconds, text));
        }
    }
    if let Some(policy) = rules["selectPolicy"].as_str() {
        check::one_of(policy, &["Disabled", "Max", "Min"], &path.child("selectPolicy"), errors);
    }
    let (policies, policies_path) = (list(rules, "policies"), path.child("policies"));
    if policies.is_empty() {
        errors.push(Error::required(&policies_path, "must specify at least one Policy"));
    }
    for (index, policy) in policies.iter().enumerate() {
        let path = policies_path.index(index);
        check::one_of(text(policy, "type"), &["Percent", "Pods"], &path.child("type"), errors);
        for key in ["value", "periodSeconds"] {
            let number = int(policy, key).unwrap_or(0);
            if number <= 0 {
                errors.push(Error::invalid(&path.child(key), number, check::POSITIVE));
            }
            if key == "periodSeconds" && number > PERIOD_SECONDS_MAX {
                let text = format!("must be less than or equal to {PERIOD_SECONDS_MAX}");
                errors.push(Error::invalid(&path.child(key), number, text));
            }
        }
    }
    metrics::validate_tolerance(rules, &path.child("tolerance"), errors);
}

#[cfg(test)]
mod tests;
