//! Validates changes of a Job's spec. Most of it is immutable; a suspended Job can get other resources and nodes.

use super::is_true;
use crate::resources::check;
use crate::resources::pod_spec::affinity::keep_node_affinity;
use crate::resources::value::{existing_mut, flag, has, int, items_mut, keep, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;

pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let (wanted, stored) = (&new["spec"], &old["spec"]);
    validate_completions(wanted, stored, &path.child("completions"), &mut errors);
    check::immutable_selector(wanted, stored, &path, &mut errors);
    validate_template(wanted, old, &path, &mut errors);
    for (key, kind) in [
        ("completionMode", ""),
        ("podFailurePolicy", "PodFailurePolicy"),
        ("backoffLimitPerIndex", ""),
        ("managedBy", ""),
        ("successPolicy", "SuccessPolicy"),
    ] {
        check::immutable_shown(&wanted[key], &stored[key], kind, &path.child(key), &mut errors);
    }
    errors
}

/// The completions of an indexed Job can change together with its parallelism.
fn validate_completions(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let completions = int(new, "completions");
    if text(new, "completionMode") != "Indexed" {
        check::immutable(&new["completions"], &old["completions"], path, errors);
    } else if completions.is_some() && completions != int(old, "completions") && completions != int(new, "parallelism")
    {
        let text = "can only be modified in tandem with spec.parallelism";
        errors.push(Error::invalid(path, new["completions"].clone(), text));
    }
}

/// While a Job is suspended and has no pods, the resources of its containers and the fields that select nodes can change.
fn validate_template(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let (template, mut stored) = (&new["template"], old["spec"]["template"].clone());
    let status = &old["status"];
    let is_idle =
        (!has(status, "startTime") || is_true(status, "Suspended")) && int(status, "active").unwrap_or(0) == 0;
    if !flag(&old["spec"], "suspend") || !is_idle {
        check::immutable_shown(template, &stored, "PodTemplateSpec", &path.child("template"), errors);
        return;
    }
    let Some(spec) = existing_mut(&mut stored, "spec") else { return };
    for key in ["nodeSelector", "tolerations", "schedulingGates"] {
        keep(spec, &template["spec"], key);
    }
    keep_node_affinity(spec, &template["spec"]);
    for key in ["containers", "initContainers"] {
        let wanted = list(&template["spec"], key);
        if wanted.len() != list(spec, key).len() {
            continue;
        }
        for (container, wanted) in items_mut(spec, key).zip(wanted) {
            if text(container, "name") == text(wanted, "name") {
                keep(container, wanted, "resources");
            }
        }
    }
    check::immutable_shown(&template["spec"], spec, "PodSpec", &path.child("template.spec"), errors);
}
