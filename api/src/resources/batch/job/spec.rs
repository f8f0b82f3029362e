//! Validation of a Job's spec.

use super::{NAME_LABELS, UID_LABELS, policies};
use crate::resources::check;
use crate::resources::pod_spec::template::{validate_selected, validate_template_spec};
use crate::resources::value::{flag, has, int, name, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::selector::LabelSelector;
use api_machinery::{meta, names};
use serde_json::Value;

/// Limits that keep the lists of indexes in a status short.
const INDEXED_PARALLELISM_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
/// With more completions than this, lower limits apply.
pub(super) const COMPLETIONS_SOFT_MAX: i64 = 100_000;
pub(super) const LARGE_PARALLELISM_MAX: i64 = 10_000;
const LARGE_FAILED_INDEXES_MAX: i64 = 10_000;
/// Maximum length of `managedBy`.
const MANAGED_BY_BYTES_MAX: usize = 63;

/// Validates the spec of a Job, including its selector.
pub(super) fn validate(spec: &Value, path: &Path, errors: &mut ErrorList) {
    validate_job_spec(spec, path, errors);
    if has(spec, "selector") {
        check::label_selector(&spec["selector"], &path.child("selector"), errors);
    } else {
        errors.push(Error::required(&path.child("selector"), ""));
    }
    if let Ok(selector) = LabelSelector::from_object(Some(&spec["selector"])) {
        validate_selected(&spec["template"], &selector, &path.child("template"), errors);
    }
}

/// Validates the spec of a Job or of the template of a CronJob, except its selector.
pub(crate) fn validate_job_spec(spec: &Value, path: &Path, errors: &mut ErrorList) {
    const COUNTERS: [&str; 7] = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    COUNTERS.iter().for_each(|key| check::not_negative(int(spec, key).unwrap_or(0), &path.child(*key), errors));
    if has(spec, "maxFailedIndexes") && !has(spec, "backoffLimitPerIndex") {
        let text = "when maxFailedIndexes is specified";
        errors.push(Error::required(&path.child("backoffLimitPerIndex"), text));
    }
    if let Some(controller) = spec["managedBy"].as_str() {
        let path = path.child("managedBy");
        check::domain_prefixed_path(controller, &path, errors);
        if controller.len() > MANAGED_BY_BYTES_MAX {
            errors.push(Error::too_long(&path, MANAGED_BY_BYTES_MAX));
        }
    }
    if has(spec, "completionMode") {
        let mode = text(spec, "completionMode");
        check::one_of(mode, &["NonIndexed", "Indexed"], &path.child("completionMode"), errors);
    }
    match text(spec, "completionMode") {
        "Indexed" => validate_indexed(spec, path, errors),
        "" | "NonIndexed" => {
            for key in ["backoffLimitPerIndex", "maxFailedIndexes"] {
                if let Some(number) = int(spec, key) {
                    errors.push(Error::invalid(&path.child(key), number, "requires indexed completion mode"));
                }
            }
        }
        _ => {}
    }
    policies::validate(spec, path, errors);
    validate_template_spec(&spec["template"], &path.child("template"), errors);
    validate_restart_policy(spec, &path.child("template").child("spec").child("restartPolicy"), errors);
}

fn validate_indexed(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let [completions, parallelism, failures] =
        ["completions", "parallelism", "maxFailedIndexes"].map(|key| int(spec, key));
    let (parallelism_path, failures_path) = (path.child("parallelism"), path.child("maxFailedIndexes"));
    if completions.is_none() {
        errors.push(Error::required(&path.child("completions"), "when completion mode is Indexed"));
    }
    let indexed = " when completion mode is Indexed";
    at_most(parallelism, INDEXED_PARALLELISM_MAX, &parallelism_path, indexed, errors);
    if let (Some(completions), Some(number)) = (completions, failures)
        && number > completions
    {
        errors.push(Error::invalid(&failures_path, number, "must be less than or equal to completions"));
    }
    at_most(failures, FAILED_INDEXES_MAX, &failures_path, "", errors);
    if completions.unwrap_or(0) > COMPLETIONS_SOFT_MAX && has(spec, "backoffLimitPerIndex") {
        if failures.is_none() {
            let text = format!("must be specified when completions is above {COMPLETIONS_SOFT_MAX}");
            errors.push(Error::required(&failures_path, text));
        }
        let large = format!(" when completions are above {COMPLETIONS_SOFT_MAX} and used with backoff limit per index");
        at_most(parallelism, LARGE_PARALLELISM_MAX, &parallelism_path, &large, errors);
        at_most(failures, LARGE_FAILED_INDEXES_MAX, &failures_path, &large, errors);
    }
}

fn at_most(number: Option<i64>, limit: i64, path: &Path, when: &str, errors: &mut ErrorList) {
    if let Some(number) = number.filter(|number| *number > limit) {
        errors.push(Error::invalid(path, number, format!("must be less than or equal to {limit}{when}")));
    }
}

fn validate_restart_policy(spec: &Value, path: &Path, errors: &mut ErrorList) {
    match text(&spec["template"]["spec"], "restartPolicy") {
        "" | "Always" => errors.push(Error::required(path, "valid values: \"OnFailure\", \"Never\"")),
        "Never" => {}
        policy @ "OnFailure" => {
            if has(spec, "podFailurePolicy") {
                let text = "only \"Never\" is supported when podFailurePolicy is specified";
                errors.push(Error::invalid(path, policy, text));
            }
        }
        other => errors.push(Error::not_supported(path, other, &["OnFailure", "Never"])),
    }
}

/// Validates that the generated labels are those of this Job. A client may have set others.
pub(super) fn validate_generated_selector(object: &Value, needs_prefixed_labels: bool, errors: &mut ErrorList) {
    let spec = &object["spec"];
    if flag(spec, "manualSelector") || !has(spec, "selector") {
        return;
    }
    let labels = &spec["template"]["metadata"]["labels"];
    let path = Path::of(&["spec", "template", "metadata", "labels"]);
    let (uid, job) = (meta::uid(object), name(object));
    let mut expected = vec![(UID_LABELS[0], uid), (NAME_LABELS[0], job)];
    if needs_prefixed_labels {
        expected.extend([(UID_LABELS[1], uid), (NAME_LABELS[1], job)]);
    }
    for &(label, value) in &expected {
        let (path, text) = (path.key(label), format!("must be '{value}'"));
        match labels[label].as_str() {
            None => errors.push(Error::required(&path, text)),
            Some(other) if other != value => errors.push(Error::invalid(&path, labels.clone(), text)),
            Some(_) => {}
        }
    }
    if let Ok(selector) = LabelSelector::from_object(Some(&spec["selector"])) {
        let of_job: Value = expected.into_iter().collect();
        if !check::selects(&selector, &of_job) {
            let path = Path::of(&["spec", "selector"]);
            errors.push(check::selector_error(&spec["selector"], "`selector` not auto-generated", &path));
        }
    }
}

/// Validates that the host names of the pods of an indexed Job are not too long.
pub(super) fn validate_pod_names(object: &Value, errors: &mut ErrorList) {
    let spec = &object["spec"];
    let completions = int(spec, "completions").unwrap_or(0);
    if text(spec, "completionMode") != "Indexed" || completions <= 0 {
        return;
    }
    let last = format!("{}-{}", name(object), completions - 1);
    if !names::is_dns1123_label(&last).is_empty() {
        let text = format!("will not able to create pod with invalid DNS label: {last}");
        errors.push(Error::invalid(&Path::of(&["metadata", "name"]), name(object), text));
    }
}
