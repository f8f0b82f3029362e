//! DaemonSet: runs one pod on each matching node.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::apps::{validate_collisions, validate_counters, validate_not_empty};
use crate::resources::core::pod::warnings;
use crate::resources::lifecycle::{has_changed, set_generation, update_with_status};
use crate::resources::pod_spec::default_template;
use crate::resources::pod_spec::template::{validate_changed_template, validate_endless, validate_selected};
use crate::resources::value::{
    annotation, child, default_absent, default_zero, existing_mut, has, int, name, set, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Annotation with the number of changes of the template, for clients of old API versions.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// Counters that a status always has.
const SCHEDULED: [&str; 4] = ["currentNumberScheduled", "numberMisscheduled", "desiredNumberScheduled", "numberReady"];

static INFO: KindInfo = KindInfo {
    short_names: &["ds"],
    categories: &["all"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("apps", "DaemonSet", "daemonsets", "daemonset")
};

#[derive(Debug)]
pub struct DaemonSet;

impl Strategy for DaemonSet {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_template(object);
        // A placeholder, so that `managedFields` lists the annotation as in kube-apiserver. The preparation sets its value.
        if annotation(object, TEMPLATE_GENERATION).is_none() {
            meta::set_annotation(object, TEMPLATE_GENERATION, "0");
        }
        if let Some(status) = existing_mut(object, "status") {
            SCHEDULED.iter().for_each(|key| default_absent(status, key, 0));
        }
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "revisionHistoryLimit", 10);
        let Some(strategy) = child(spec, "updateStrategy") else { return };
        default_zero(strategy, "type", "RollingUpdate");
        if text(strategy, "type") == "RollingUpdate"
            && let Some(rolling) = child(strategy, "rollingUpdate")
        {
            default_absent(rolling, "maxUnavailable", 1);
            default_absent(rolling, "maxSurge", 0);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        let mut status = json!({});
        SCHEDULED.iter().for_each(|key| default_absent(&mut status, key, 0));
        set(object, "status", status);
        set_generation(object, 1);
        let template = template_generation(object).max(1);
        meta::set_annotation(object, TEMPLATE_GENERATION, &template.to_string());
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
        let changed = has_changed(new, old, &["spec", "template"]);
        // The creator chooses the first value. As in kube-apiserver, the validation rejects one that has wrapped.
        let template = template_generation(old).wrapping_add(i64::from(changed));
        meta::set_annotation(new, TEMPLATE_GENERATION, &template.to_string());
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        check::immutable_selector(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        errors.append(validate(new, Some(&old["spec"])));
        errors
    }

    /// In kube-apiserver the template generation is a part of the spec.
    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        meta::set_annotation(new, TEMPLATE_GENERATION, &template_generation(old).to_string());
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        const COUNTERS: &[&str] = &[
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
            "observedGeneration",
            "updatedNumberScheduled",
            "numberAvailable",
            "numberUnavailable",
            "collisionCount",
        ];
        let mut errors = ErrorList::new();
        validate_counters(&new["status"], COUNTERS, &[], &mut errors);
        validate_collisions(new, old, &mut errors);
        errors
    }

    /// An update that does not change the template repeats no warnings.
    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        match old {
            Some(old) if template_generation(old) == template_generation(object) => Vec::new(),
            _ => warnings::of_template(&object["spec"]["template"], &Path::of(&["spec", "template"])),
        }
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Desired", "integer"),
            Column::new("Current", "integer"),
            Column::new("Ready", "integer"),
            Column::new("Up-to-date", "integer"),
            Column::new("Available", "integer"),
            Column::new("Node Selector", "string"),
            Column::AGE,
            Column::wide("Containers", "string"),
            Column::wide("Images", "string"),
            Column::wide("Selector", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (&object["spec"], &object["status"]);
        let pod = &spec["template"]["spec"];
        let count = |key| Value::from(int(status, key).unwrap_or(0));
        let [containers, images] = cells::containers(pod);
        vec![
            name(object).into(),
            count("desiredNumberScheduled"),
            count("currentNumberScheduled"),
            count("numberReady"),
            count("updatedNumberScheduled"),
            count("numberAvailable"),
            cells::labels(pod, "nodeSelector").into(),
            cells::age(object, now),
            containers,
            images,
            cells::selector(&spec["selector"]).into(),
        ]
    }
}

/// `old` is the stored spec, or `None` for a create.
fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    let (selector, selector_path) = (&spec["selector"], path.child("selector"));
    let (template, template_path) = (&spec["template"], path.child("template"));
    check::label_selector_update(selector, old.map(|old| &old["selector"]), &selector_path, &mut errors);
    if let Ok(parsed) = LabelSelector::from_object(Some(selector)) {
        validate_selected(template, &parsed, &template_path, &mut errors);
    }
    if has(spec, "selector") {
        validate_not_empty(selector, "daemonset", &selector_path, &mut errors);
    }
    validate_changed_template(template, old.map(|old| &old["template"]), &template_path, &mut errors);
    validate_endless(template, "DaemonSet", &template_path, &mut errors);
    check::not_negative(int(spec, "minReadySeconds").unwrap_or(0), &path.child("minReadySeconds"), &mut errors);
    let generation = template_generation(object);
    check::not_negative(generation, &path.child("templateGeneration"), &mut errors);
    validate_strategy(&spec["updateStrategy"], &path.child("updateStrategy"), &mut errors);
    let limit = int(spec, "revisionHistoryLimit").unwrap_or(0);
    check::not_negative(limit, &path.child("revisionHistoryLimit"), &mut errors);
    errors
}

/// The number of changes of the template; 0 if the object is new.
fn template_generation(object: &Value) -> i64 {
    annotation(object, TEMPLATE_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn validate_strategy(strategy: &Value, path: &Path, errors: &mut ErrorList) {
    let (rolling, path_of_rolling) = (&strategy["rollingUpdate"], path.child("rollingUpdate"));
    match text(strategy, "type") {
        "OnDelete" => {}
        "RollingUpdate" => validate_rolling(rolling, &path_of_rolling, errors),
        other => {
            let error = Error::not_supported(path, strategy.clone(), &["RollingUpdate", "OnDelete"]);
            let shares = [("MaxUnavailable", "maxUnavailable"), ("MaxSurge", "maxSurge")];
            let shares = shares.map(|(shown, key)| format!("\"{shown}\":{}", absent_as_zero(&rolling[key])));
            let rolling = if rolling.is_null() { "null".to_owned() } else { format!("{{{}}}", shares.join(",")) };
            errors.push(error.shown(format!("{{\"Type\":{},\"RollingUpdate\":{rolling}}}", Value::from(other))));
        }
    }
}

fn absent_as_zero(share: &Value) -> Value {
    if share.is_null() { 0.into() } else { share.clone() }
}

fn validate_rolling(rolling: &Value, path: &Path, errors: &mut ErrorList) {
    let shares = ["maxUnavailable", "maxSurge"];
    shares.iter().for_each(|key| check::share(&rolling[*key], &path.child(*key), errors));
    shares.iter().for_each(|key| check::share_of_all(&rolling[*key], &path.child(*key), errors));
    match shares.map(|key| check::share_number(&rolling[key]) != 0) {
        [true, true] => {
            let text = "may not be set when maxUnavailable is non-zero";
            errors.push(Error::invalid(&path.child("maxSurge"), rolling["maxSurge"].clone(), text));
        }
        [false, false] => {
            errors.push(Error::required(&path.child("maxUnavailable"), "cannot be 0 when maxSurge is 0"));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
