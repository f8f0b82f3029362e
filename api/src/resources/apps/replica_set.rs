//! ReplicaSet: keeps a number of identical pods running.

use crate::registry::strategy::{ALL_VERBS, Column, Cx, KindInfo, NameRule, Strategy, Subresource};
use crate::resources::apps::{
    REPLICAS_COLUMNS, replicas_row, replicated_warnings, validate_available, validate_counters, validate_replicated,
};
use crate::resources::lifecycle::{set_generation, update_with_status};
use crate::resources::pod_spec::default_template;
use crate::resources::value::{child, default_absent, drop_zero, int, set};
use crate::resources::{cells, check};
use api_machinery::field::{ErrorList, Path};
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};

static INFO: KindInfo = KindInfo {
    group: "apps",
    version: "v1",
    kind: "ReplicaSet",
    resource: "replicasets",
    singular: "replicaset",
    short_names: &["rs"],
    categories: &["all"],
    namespaced: true,
    verbs: ALL_VERBS,
    subresources: &[Subresource::SCALE, Subresource::STATUS],
    name_rule: NameRule::Subdomain,
    stored: true,
};

#[derive(Debug)]
pub struct ReplicaSet;

impl Strategy for ReplicaSet {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_template(object);
        if let Some(spec) = child(object, "spec") {
            default_absent(spec, "replicas", 1);
            drop_zero(spec, &["minReadySeconds"]);
        }
        if let Some(status) = child(object, "status") {
            default_absent(status, "replicas", 0);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({ "replicas": 0 }));
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate(new, Some(&old["spec"]));
        check::immutable_selector(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        const COUNTERS: &[&str] = &[
            "replicas",
            "fullyLabeledReplicas",
            "readyReplicas",
            "availableReplicas",
            "observedGeneration",
            "terminatingReplicas",
        ];
        let mut errors = ErrorList::new();
        let parts = ["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
        validate_counters(&new["status"], COUNTERS, &parts, &mut errors);
        validate_available(&new["status"], "readyReplicas", &mut errors);
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        replicated_warnings(object, old)
    }

    fn columns(&self) -> &'static [Column] {
        REPLICAS_COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        replicas_row(object, now, cells::selector(&object["spec"]["selector"]))
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        LabelSelector::from_object(Some(&object["spec"]["selector"])).ok().map(|selector| selector.to_string())
    }
}

/// `old` is the stored spec, or `None` for a create.
fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    let seconds = int(spec, "minReadySeconds").unwrap_or(0);
    check::not_negative(seconds, &path.child("minReadySeconds"), &mut errors);
    validate_replicated(spec, old, &path, &mut errors);
    errors
}

#[cfg(test)]
mod tests;
