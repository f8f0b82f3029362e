//! Deployment: runs the pods of a template, and rolls out changes of it through ReplicaSets.

use crate::registry::strategy::{ALL_VERBS, Column, Cx, KindInfo, NameRule, Strategy, Subresource};
use crate::resources::apps::{
    replicated_warnings, validate_available, validate_collisions, validate_counters, validate_replicated,
};
use crate::resources::lifecycle::{bump_generation_if, create_with_status, has_changed};
use crate::resources::pod_spec::default_template;
use crate::resources::value::{
    child, default_absent, default_zero, drop_zero, existing_mut, has, int, keep, name, same, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};

static INFO: KindInfo = KindInfo {
    group: "apps",
    version: "v1",
    kind: "Deployment",
    resource: "deployments",
    singular: "deployment",
    short_names: &["deploy"],
    categories: &["all"],
    namespaced: true,
    verbs: ALL_VERBS,
    subresources: &[Subresource::SCALE, Subresource::STATUS],
    name_rule: NameRule::Subdomain,
    stored: true,
};

#[derive(Debug)]
pub struct Deployment;

impl Strategy for Deployment {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_template(object);
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "replicas", 1);
        default_absent(spec, "revisionHistoryLimit", 10);
        default_absent(spec, "progressDeadlineSeconds", 600);
        drop_zero(spec, &["minReadySeconds", "paused"]);
        let Some(strategy) = child(spec, "strategy") else { return };
        default_zero(strategy, "type", "RollingUpdate");
        if text(strategy, "type") == "RollingUpdate" {
            default_absent(strategy, "rollingUpdate", json!({}));
            if let Some(rolling) = existing_mut(strategy, "rollingUpdate") {
                default_absent(rolling, "maxUnavailable", "25%");
                default_absent(rolling, "maxSurge", "25%");
            }
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        create_with_status(object);
    }

    /// A change of the annotations also increments the generation, because they contain the change cause.
    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
        let annotations = |object: &Value| object["metadata"]["annotations"].clone();
        let changed = has_changed(new, old, &["spec"]) || !same(&annotations(new), &annotations(old));
        bump_generation_if(changed, new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate(new, Some(&old["spec"]));
        check::immutable_selector(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        errors
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        match subresource {
            "status" => &[&["spec"], &["metadata", "labels"]],
            _ => &[&["status"]],
        }
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        if let Some(metadata) = child(new, "metadata") {
            keep(metadata, &old["metadata"], "labels");
        }
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        const COUNTERS: &[&str] = &[
            "observedGeneration",
            "replicas",
            "updatedReplicas",
            "readyReplicas",
            "availableReplicas",
            "unavailableReplicas",
            "terminatingReplicas",
            "collisionCount",
        ];
        let mut errors = ErrorList::new();
        let parts = ["updatedReplicas", "readyReplicas", "availableReplicas"];
        validate_counters(&new["status"], COUNTERS, &parts, &mut errors);
        validate_available(&new["status"], "readyReplicas", &mut errors);
        validate_collisions(new, old, &mut errors);
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        replicated_warnings(object, old)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Ready", "string"),
            Column::new("Up-to-date", "string"),
            Column::new("Available", "string"),
            Column::AGE,
            Column::wide("Containers", "string"),
            Column::wide("Images", "string"),
            Column::wide("Selector", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (&object["spec"], &object["status"]);
        let count = |key: &str| int(status, key).unwrap_or(0);
        let ready = format!("{}/{}", count("readyReplicas"), int(spec, "replicas").unwrap_or(0));
        let [containers, images] = cells::containers(&spec["template"]["spec"]);
        let selector = match LabelSelector::from_object(Some(&spec["selector"])) {
            Ok(selector) => selector.to_string(),
            Err(error) => format!("<invalid>: {error}"),
        };
        vec![
            name(object).into(),
            ready.into(),
            count("updatedReplicas").into(),
            count("availableReplicas").into(),
            cells::age(object, now),
            containers,
            images,
            selector.into(),
        ]
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        LabelSelector::from_object(Some(&object["spec"]["selector"])).ok().map(|selector| selector.to_string())
    }
}

/// `old` is the stored spec, or `None` for a create.
fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    validate_replicated(spec, old, &path, &mut errors);
    validate_strategy(&spec["strategy"], &path.child("strategy"), &mut errors);
    for key in ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        check::not_negative(int(spec, key).unwrap_or(0), &path.child(key), &mut errors);
    }
    if let Some(deadline) = int(spec, "progressDeadlineSeconds")
        && deadline <= int(spec, "minReadySeconds").unwrap_or(0)
    {
        let text = "must be greater than minReadySeconds";
        errors.push(Error::invalid(&path.child("progressDeadlineSeconds"), deadline, text));
    }
    errors
}

fn validate_strategy(strategy: &Value, path: &Path, errors: &mut ErrorList) {
    let rolling = path.child("rollingUpdate");
    match text(strategy, "type") {
        "Recreate" => {
            if has(strategy, "rollingUpdate") {
                let text = "may not be specified when strategy `type` is 'Recreate'";
                errors.push(Error::forbidden(&rolling, text));
            }
        }
        "RollingUpdate" => validate_rolling(&strategy["rollingUpdate"], &rolling, errors),
        other => {
            let error = Error::not_supported(path, strategy.clone(), &["Recreate", "RollingUpdate"]);
            let shown = [("Type", other.into()), ("RollingUpdate", strategy["rollingUpdate"].clone())];
            errors.push(error.shown_as(&shown));
        }
    }
}

fn validate_rolling(rolling: &Value, path: &Path, errors: &mut ErrorList) {
    let (unavailable, surge) = (&rolling["maxUnavailable"], &rolling["maxSurge"]);
    let unavailable_path = path.child("maxUnavailable");
    check::share(unavailable, &unavailable_path, errors);
    check::share(surge, &path.child("maxSurge"), errors);
    if check::share_number(unavailable) == 0 && check::share_number(surge) == 0 {
        errors.push(Error::invalid(&unavailable_path, unavailable.clone(), "may not be 0 when `maxSurge` is 0"));
    }
    check::share_of_all(unavailable, &unavailable_path, errors);
}

#[cfg(test)]
mod tests;
