//! Defaults and validation of the pod templates of workloads.

use crate::resources::check;
use crate::resources::pod_spec::{annotations, default_pod_spec, validate_pod_spec};
use crate::resources::value::{child, has, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::selector::LabelSelector;
use serde_json::Value;

/// Sets defaults in `spec.template` of a workload.
pub(crate) fn default_template(object: &mut Value) {
    if let Some(spec) = child(object, "spec") {
        default_template_of(spec);
    }
}

/// Sets defaults in the pod template at `owner.template`.
pub(crate) fn default_template_of(owner: &mut Value) {
    if let Some(template) = child(owner, "template") {
        child(template, "metadata");
        annotations::drop_obsolete(template);
        if let Some(spec) = child(template, "spec") {
            default_pod_spec(spec);
        }
    }
}

/// Validates the template of a workload that keeps its pods running. Messages contain `kind`.
pub(crate) fn validate_template(
    template: &Value,
    old: Option<&Value>,
    selector: &LabelSelector,
    kind: &str,
    path: &Path,
    errors: &mut ErrorList,
) {
    validate_selected(template, selector, path, errors);
    validate_changed_template(template, old, path, errors);
    validate_endless(template, kind, path, errors);
}

/// The selector of a workload must match its template.
pub(crate) fn validate_selected(template: &Value, selector: &LabelSelector, path: &Path, errors: &mut ErrorList) {
    let labels = &template["metadata"]["labels"];
    if !check::selects(selector, labels) {
        let path = path.child("metadata").child("labels");
        errors.push(Error::invalid(&path, labels.clone(), "`selector` does not match template `labels`"));
    }
}

/// Validates a template unless it equals the stored one, `old`. An imported workload can be older than a rule, and must still accept
/// a new number of replicas and the removal of its finalizers.
pub(crate) fn validate_changed_template(template: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    // The comparison is exact, because `same` ignores some empty values, which can be invalid.
    if old != Some(template) {
        validate_template_spec(template, path, errors);
    }
}

/// Validates a pod template: labels, annotations and the PodSpec.
pub(crate) fn validate_template_spec(template: &Value, path: &Path, errors: &mut ErrorList) {
    validate_template_metadata(template, path, errors);
    let spec = &template["spec"];
    let path = path.child("spec");
    validate_pod_spec(spec, None, &path, errors);
    annotations::validate_profiles(template, &path, errors);
    if !list(spec, "ephemeralContainers").is_empty() {
        let text = "ephemeral containers not allowed in pod template";
        errors.push(Error::forbidden(&path.child("ephemeralContainers"), text));
    }
}

/// Validates the labels and annotations of a pod template.
pub(crate) fn validate_template_metadata(template: &Value, path: &Path, errors: &mut ErrorList) {
    let metadata = &template["metadata"];
    check::labels(&metadata["labels"], &path.child("labels"), errors);
    check::annotations(&metadata["annotations"], &path.child("annotations"), errors);
    annotations::validate(metadata, &Value::Null, &template["spec"], &path.child("annotations"), errors);
}

/// Validates that the pods of a template never end by themselves.
pub(crate) fn validate_endless(template: &Value, kind: &str, path: &Path, errors: &mut ErrorList) {
    let (spec, path) = (&template["spec"], path.child("spec"));
    let policy = text(spec, "restartPolicy");
    if policy != "Always" {
        errors.push(Error::not_supported(&path.child("restartPolicy"), policy, &["Always"]));
    }
    if has(spec, "activeDeadlineSeconds") {
        let text = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.push(Error::forbidden(&path.child("activeDeadlineSeconds"), text));
    }
}
