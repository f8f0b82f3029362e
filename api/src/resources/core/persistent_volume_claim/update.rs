//! Validates changes of a claim. Its spec is immutable except for the size and the class of a bound claim.

use super::{STORAGE_CLASS, mirror_sources, validate_claim_spec};
use crate::resources::check;
use crate::resources::pod_spec::quantities::validate_value;
use crate::resources::value::{annotation, existing_mut, has, keep, pairs, quantity, remove, same, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use api_machinery::quantity::Quantity;
use api_machinery::schema::Schema;
use api_machinery::textdiff;
use serde_json::Value;

const IMMUTABLE_SPEC: &str =
    "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";

pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, stored, path) = (&new["spec"], &old["spec"], Path::root("spec"));
    let keeps_group = ["dataSource", "dataSourceRef"].iter().any(|key| has(&stored[*key], "apiGroup"));
    validate_claim_spec(spec, keeps_group, &path, &mut errors);
    let (mut wanted, mut kept) = (spec.clone(), stored.clone());
    mirror_sources(&mut kept);
    if text(stored, "volumeName").is_empty() {
        keep(&mut kept, spec, "volumeName");
    }
    validate_class(new, old, &mut wanted, &mut errors);
    if text(&new["status"], "phase") == "Bound" {
        if let Some(requests) = existing_mut(&mut wanted, "resources").and_then(|all| existing_mut(all, "requests")) {
            keep(requests, &kept["resources"]["requests"], "storage");
        }
        keep(&mut wanted, &kept, "volumeAttributesClassName");
    }
    if !same(&wanted, &kept) {
        let lines = |spec| Schema::internal_lines("PersistentVolumeClaimSpec", spec);
        let difference = textdiff::unified(&lines(&kept), &lines(&wanted));
        errors.push(Error::forbidden(&path, format!("{IMMUTABLE_SPEC}\n{difference}")));
    }
    let size = |value: &Value| quantity(&value["storage"]).unwrap_or(Quantity::ZERO);
    let (wanted, kept) = (size(&spec["resources"]["requests"]), size(&stored["resources"]["requests"]));
    if wanted < kept && wanted <= size(&old["status"]["capacity"]) {
        let path = Path::of(&["spec", "resources", "requests", "storage"]);
        errors.push(Error::forbidden(&path, "field can not be less than status.capacity"));
    }
    check::immutable(&spec["volumeMode"], &stored["volumeMode"], &Path::root("volumeMode"), &mut errors);
    let class = &spec["volumeAttributesClassName"];
    if *class != stored["volumeAttributesClassName"] && has(&old["status"], "currentVolumeAttributesClassName") {
        let what = match class.as_str() {
            None => "nil",
            Some("") => "empty string",
            Some(_) => return errors,
        };
        let text = format!("update to {what} is forbidden when status.currentVolumeAttributesClassName is not nil");
        errors.push(Error::forbidden(&path.child("volumeAttributesClassName"), text));
    }
    errors
}

/// Allows a claim without `storageClassName` to get one, if it does not contradict the deprecated annotation.
fn validate_class(new: &Value, old: &Value, wanted: &mut Value, errors: &mut ErrorList) {
    let (class, before) = (annotation(new, STORAGE_CLASS), annotation(old, STORAGE_CLASS));
    let name = new["spec"]["storageClassName"].as_str();
    let is_new = name.is_some() && !has(&old["spec"], "storageClassName");
    let moved = is_new && before.is_some() && name == before && (class.is_none() || class == before);
    if !moved && class.unwrap_or("") != before.unwrap_or("") {
        let path = Path::of(&["metadata", "annotations", STORAGE_CLASS]);
        errors.push(Error::invalid(&path, class.unwrap_or(""), check::IMMUTABLE));
    }
    if is_new && (before.is_none() || before == name) {
        remove(wanted, "storageClassName");
    }
}

/// Validates the amounts and states of a claim's status.
pub(super) fn validate_status(status: &Value) -> ErrorList {
    const STATES: &[&str] = &[
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let mut errors = ErrorList::new();
    let path = Path::root("status");
    for (name, amount) in pairs(status, "capacity") {
        check::basic_amount(amount, &path.child("capacity").key(name), &mut errors);
    }
    let states = path.child("allocatedResourceStatuses");
    for (name, state) in pairs(status, "allocatedResourceStatuses") {
        validate_resource(name, &states, &mut errors);
        if !STATES.contains(&state.as_str().unwrap_or("")) {
            errors.push(Error::not_supported(&states, name, STATES));
        }
    }
    let amounts = path.child("allocatedResources");
    for (name, amount) in pairs(status, "allocatedResources") {
        let before = errors.len();
        validate_resource(name, &amounts, &mut errors);
        if errors.len() > before {
            continue;
        }
        check::basic_amount(amount, &amounts.key(name), &mut errors);
        if errors.len() == before {
            validate_value("storage", amount, &amounts.key(name), &mut errors);
        }
    }
    errors
}

/// The only resource of Kubernetes itself that a claim has is `storage`.
fn validate_resource(name: &str, path: &Path, errors: &mut ErrorList) {
    let messages = names::is_qualified_name(name);
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    if messages.is_empty() && is_native && name != "storage" {
        errors.push(Error::not_supported(path, name, &["storage"]));
    }
    check::add_invalid(messages, name, path, errors);
}
