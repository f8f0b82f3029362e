//! Job: runs pods until enough of them have succeeded.

mod indexes;
mod policies;
mod spec;
mod status;
mod update;

use crate::registry::strategy::{Column, Cx, KindInfo, SelectableFields, Strategy, Subresource, keep_all_but_status};
use crate::resources::cells;
use crate::resources::core::pod::warnings;
use crate::resources::lifecycle::{create_with_status, update_with_status};
use crate::resources::pod_spec::default_template_of;
use crate::resources::value::{
    child, default_absent, default_zero, existing_mut, flag, has, int, items_mut, list, name, remove, set, size, text,
};
use api_machinery::field::{ErrorList, Path};
use api_machinery::{duration, meta};
use jiff::Timestamp;
use serde_json::Value;

pub(super) use spec::validate_job_spec;

/// Labels of a Job's pods with the Job's uid and name, with and without a prefix.
const UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
const NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];
/// Default number of failed pods after which a Job fails.
const BACKOFF_LIMIT: i32 = 6;

static INFO: KindInfo = KindInfo {
    categories: &["all"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("batch", "Job", "jobs", "job")
};

#[derive(Debug)]
pub struct Job;

impl Strategy for Job {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        default_job_spec(spec);
        if !has(spec, "parallelism") {
            default_absent(spec, "completions", 1);
        }
        default_absent(spec, "parallelism", 1);
        let limit = if has(spec, "backoffLimitPerIndex") { i32::MAX } else { BACKOFF_LIMIT };
        default_absent(spec, "backoffLimit", limit);
        default_absent(spec, "completionMode", "NonIndexed");
        default_absent(spec, "suspend", false);
        let replacement = if has(spec, "podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
        default_absent(spec, "podReplacementPolicy", replacement);
        default_absent(spec, "manualSelector", false);
        // In a new object the labels of the template are not complete yet.
        if flag(spec, "manualSelector") || has(&spec["template"]["metadata"]["labels"], UID_LABELS[0]) {
            default_labels(object);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        if !flag(&object["spec"], "manualSelector") {
            generate_selector(object);
        }
        default_labels(object);
        create_with_status(object);
    }

    fn late_default_labels<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        inherited_labels(object)
    }

    fn copies_name(&self) -> bool {
        true
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        // The request may have had no template. kube-apiserver sets defaults again when it reads the Job.
        default_labels(new);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, true)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        // Jobs that were created before Kubernetes 1.27 have only the labels without a prefix.
        let labels = &old["spec"]["template"]["metadata"]["labels"];
        let mut errors = validate(new, has(labels, UID_LABELS[1]) && has(labels, NAME_LABELS[1]));
        errors.append(update::validate(new, old));
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        status::validate(new, old)
    }

    /// An update that does not change the generation repeats no warnings.
    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let mut messages = Vec::new();
        match old {
            Some(old) if meta::generation(old) == meta::generation(object) => return messages,
            Some(_) => {}
            None => messages.extend(warnings::of_name(object)),
        }
        messages.extend(job_warnings(&object["spec"], &Path::root("spec")));
        messages
    }

    /// Pods of a deleted Job are kept unless the client requests otherwise.
    fn orphans_by_default(&self) -> bool {
        true
    }

    fn deletion_warning(&self) -> Option<&'static str> {
        Some(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or \
             set propagationPolicy=Orphan to suppress this warning",
        )
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["status.successful"]
    }

    fn field_label_error(&self, label: &str) -> String {
        format!("field label {label:?} not supported for Job")
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        SelectableFields::from([("status.successful", int(&object["status"], "succeeded").unwrap_or(0).to_string())])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Status", "string"),
            Column::new("Completions", "string"),
            Column::new("Duration", "string"),
            Column::AGE,
            Column::wide("Containers", "string"),
            Column::wide("Images", "string"),
            Column::wide("Selector", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let [containers, images] = cells::containers(&spec["template"]["spec"]);
        vec![
            name(object).into(),
            state(object).into(),
            completions(object).into(),
            took(&object["status"], now).into(),
            cells::age(object, now),
            containers,
            images,
            cells::selector(&spec["selector"]).into(),
        ]
    }
}

fn validate(object: &Value, needs_prefixed_labels: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    spec::validate_generated_selector(object, needs_prefixed_labels, &mut errors);
    spec::validate(&object["spec"], &Path::root("spec"), &mut errors);
    spec::validate_pod_names(object, &mut errors);
    errors
}

/// Sets the defaults that a Job and the template of a CronJob have in common.
pub(super) fn default_job_spec(spec: &mut Value) {
    // The feature gate of this field is off by default in kube-apiserver.
    remove(spec, "scheduling");
    default_template_of(spec);
    let Some(policy) = existing_mut(spec, "podFailurePolicy") else { return };
    for rule in items_mut(policy, "rules") {
        for pattern in items_mut(rule, "onPodConditions") {
            default_zero(pattern, "status", "True");
        }
    }
}

/// The labels of the template, if the Job has none.
fn inherited_labels(object: &Value) -> Option<&Value> {
    let labels = &object["spec"]["template"]["metadata"]["labels"];
    (size(&object["metadata"], "labels") == 0 && !labels.is_null()).then_some(labels)
}

fn default_labels(object: &mut Value) {
    if let Some(labels) = inherited_labels(object).cloned()
        && let Some(metadata) = child(object, "metadata")
    {
        set(metadata, "labels", labels);
    }
}

/// Adds labels with the name and uid of the Job to its template, and selects pods by the uid.
fn generate_selector(object: &mut Value) {
    let values = [(NAME_LABELS, meta::name(object).to_owned()), (UID_LABELS, meta::uid(object).to_owned())];
    let Some(spec) = child(object, "spec") else { return };
    let template = child(spec, "template").and_then(|template| child(template, "metadata"));
    if let Some(labels) = template.and_then(|metadata| child(metadata, "labels")) {
        for (names, value) in &values {
            names.iter().for_each(|name| default_absent(labels, name, value.as_str()));
        }
    }
    if let Some(labels) = child(spec, "selector").and_then(|selector| child(selector, "matchLabels")) {
        default_absent(labels, UID_LABELS[1], values[1].1.as_str());
    }
}

/// Warnings about the spec of a Job or of the template of a CronJob.
pub(super) fn job_warnings(spec: &Value, path: &Path) -> Vec<String> {
    let mut messages = Vec::new();
    let count = |key| int(spec, key).unwrap_or(0);
    let is_large =
        count("completions") > spec::COMPLETIONS_SOFT_MAX && count("parallelism") > spec::LARGE_PARALLELISM_MAX;
    if text(spec, "completionMode") == "Indexed" && is_large {
        messages.push(format!(
            "{path}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
             Kubernetes might not be able to track completedIndexes when a big number of indexes fail"
        ));
    }
    messages.extend(warnings::of_template(&spec["template"], &path.child("template")));
    messages
}

/// True if the condition of this type is true.
fn is_true(status: &Value, kind: &str) -> bool {
    has_condition(status, kind, "True")
}

fn has_condition(status: &Value, kind: &str, value: &str) -> bool {
    list(status, "conditions")
        .iter()
        .any(|condition| text(condition, "type") == kind && text(condition, "status") == value)
}

fn state(object: &Value) -> &'static str {
    let status = &object["status"];
    let rest =
        [("Suspended", "Suspended"), ("FailureTarget", "FailureTarget"), ("SuccessCriteriaMet", "SuccessCriteriaMet")];
    let of = |states: &[(&str, &'static str)]| {
        states.iter().find(|(kind, _)| is_true(status, kind)).map(|(_, shown)| *shown)
    };
    let ended = of(&[("Complete", "Complete"), ("Failed", "Failed")]);
    let deleted = has(&object["metadata"], "deletionTimestamp").then_some("Terminating");
    ended.or(deleted).or_else(|| of(&rest)).unwrap_or("Running")
}

fn completions(object: &Value) -> String {
    let (spec, succeeded) = (&object["spec"], int(&object["status"], "succeeded").unwrap_or(0));
    match (int(spec, "completions"), int(spec, "parallelism").unwrap_or(0)) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism @ 2..) => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    }
}

/// The time from start to completion or until now; empty if the Job has not started.
fn took(status: &Value, now: Timestamp) -> String {
    let seconds = |key| text(status, key).parse().ok().map(Timestamp::as_second);
    let end = seconds("completionTime").unwrap_or(now.as_second());
    seconds("startTime").map_or_else(String::new, |start| duration::human(end - start))
}

#[cfg(test)]
mod tests;
