//! PersistentVolumeClaim: a request for storage, which is bound to a PersistentVolume.

mod update;

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::core::persistent_volume::{access_modes, storage_class, validate_access_modes};
use crate::resources::pod_spec::quantities::validate_value;
use crate::resources::value::{
    annotation, canonical_quantities, child, default_absent, default_zero, existing_mut, has, keep, list, name, pairs,
    quantity, remove, set, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Deprecated annotation with the name of a storage class.
pub(super) const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

static INFO: KindInfo = KindInfo {
    short_names: &["pvc"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("", "PersistentVolumeClaim", "persistentvolumeclaims", "persistentvolumeclaim")
};

#[derive(Debug)]
pub struct PersistentVolumeClaim;

impl Strategy for PersistentVolumeClaim {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_claim(object);
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({"phase": "Pending"}));
        if let Some(spec) = child(object, "spec") {
            prepare_sources(spec, &Value::Null);
        }
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
        if let Some(spec) = child(new, "spec") {
            prepare_sources(spec, &old["spec"]);
        }
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_claim_spec(&object["spec"], false, &Path::root("spec"), &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        update::validate(new, old)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        // The feature gate of this field is off by default in kube-apiserver.
        if let Some(status) = existing_mut(new, "status") {
            remove(status, "healthStatus");
        }
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        update::validate_status(&new["status"])
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut messages = Vec::new();
        if annotation(object, STORAGE_CLASS).is_some() {
            let path = Path::of(&["metadata", "annotations"]).key(STORAGE_CLASS);
            messages.push(format!("{path}: deprecated since v1.8; use \"storageClassName\" attribute instead"));
        }
        messages.extend(claim_warnings(&object["spec"], &Path::root("spec")));
        messages
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Status", "string"),
            Column::new("Volume", "string"),
            Column::new("Capacity", "string"),
            Column::new("Access Modes", "string"),
            Column::new("StorageClass", "string"),
            Column::new("VolumeAttributesClass", "string"),
            Column::AGE,
            Column::wide("VolumeMode", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (&object["spec"], &object["status"]);
        let phase = if has(&object["metadata"], "deletionTimestamp") { "Terminating" } else { text(status, "phase") };
        let (mut capacity, mut modes) = (String::new(), String::new());
        if !text(spec, "volumeName").is_empty() {
            capacity = quantity(&status["capacity"]["storage"]).map_or_else(|| "0".to_owned(), |it| it.to_string());
            modes = access_modes(status);
        }
        vec![
            name(object).into(),
            phase.into(),
            text(spec, "volumeName").into(),
            capacity.into(),
            modes.into(),
            storage_class(object).into(),
            cells::or_unset(spec, "volumeAttributesClassName"),
            cells::age(object, now),
            cells::or_unset(spec, "volumeMode"),
        ]
    }
}

/// Sets the defaults of a claim, or of a claim template in a StatefulSet.
pub(crate) fn default_claim(claim: &mut Value) {
    if let Some(status) = child(claim, "status") {
        default_zero(status, "phase", "Pending");
        canonical_quantities(status, "capacity");
        canonical_quantities(status, "allocatedResources");
    }
    if let Some(spec) = child(claim, "spec") {
        default_claim_spec(spec);
    }
}

/// Sets the defaults of a claim's spec.
pub(crate) fn default_claim_spec(spec: &mut Value) {
    default_absent(spec, "volumeMode", "Filesystem");
    if let Some(resources) = child(spec, "resources") {
        canonical_quantities(resources, "requests");
        canonical_quantities(resources, "limits");
    }
    for key in ["dataSource", "dataSourceRef"] {
        if let Some(source) = existing_mut(spec, key) {
            default_absent(source, "apiGroup", Value::Null);
        }
    }
}

/// Makes `dataSource` and `dataSourceRef` equal if only one is set. Sources that only the newer field supports are removed
/// from the older one, and references to other namespaces are removed, because their feature gate is off by default.
fn prepare_sources(spec: &mut Value, old: &Value) {
    let foreign = |spec: &Value| !text(&spec["dataSourceRef"], "namespace").is_empty();
    if foreign(spec) && !has(old, "dataSourceRef") {
        remove(spec, "dataSourceRef");
    }
    let in_use = has(old, "dataSource") || has(old, "dataSourceRef");
    if !in_use && !has(spec, "dataSourceRef") {
        let source = &spec["dataSource"];
        let known = [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];
        if !known.contains(&(text(source, "apiGroup"), text(source, "kind"))) {
            remove(spec, "dataSource");
        }
    }
    mirror_sources(spec);
}

/// Copies `dataSource` to `dataSourceRef` or the other way if only one is set.
fn mirror_sources(spec: &mut Value) {
    let (source, reference) = (spec["dataSource"].clone(), spec["dataSourceRef"].clone());
    match (source.is_null(), reference.is_null()) {
        (false, true) => set(spec, "dataSourceRef", source),
        (true, false) if text(&reference, "namespace").is_empty() => set(spec, "dataSource", reference),
        _ => {}
    }
    // Only `dataSourceRef` has this field. Decoding removes it from `dataSource`, so each update would look like a change.
    if let Some(source) = existing_mut(spec, "dataSource") {
        remove(source, "namespace");
    }
}

/// Validates the spec of a claim or of a claim template. `keeps_group` allows an invalid API group in the data source.
pub(crate) fn validate_claim_spec(spec: &Value, keeps_group: bool, path: &Path, errors: &mut ErrorList) {
    if list(spec, "accessModes").is_empty() {
        errors.push(Error::required(&path.child("accessModes"), "at least 1 access mode is required"));
    }
    check::label_selector(&spec["selector"], &path.child("selector"), errors);
    validate_access_modes(spec, &path.child("accessModes"), errors);
    let (amount, amount_path) = (&spec["resources"]["requests"]["storage"], path.child("resources").key("storage"));
    match quantity(amount) {
        None => errors.push(Error::required(&amount_path, "")),
        Some(amount) if amount.is_zero() || amount.is_negative() => {
            errors.push(Error::invalid(&amount_path, amount.to_string(), check::POSITIVE));
        }
        Some(_) => validate_value("storage", amount, &amount_path, errors),
    }
    validate_class(spec, "storageClassName", path, errors);
    if has(spec, "volumeMode") {
        check::one_of(text(spec, "volumeMode"), &["Block", "Filesystem"], &path.child("volumeMode"), errors);
    }
    for key in ["dataSource", "dataSourceRef"] {
        if has(spec, key) {
            validate_source(&spec[key], keeps_group, &path.child(key), errors);
        }
    }
    let (source, reference) = (&spec["dataSource"], &spec["dataSourceRef"]);
    if has(spec, "dataSource") && has(spec, "dataSourceRef") {
        let differs = ["apiGroup", "kind", "name"].iter().any(|key| source[*key] != reference[*key]);
        let text = match text(reference, "namespace") {
            "" if differs => "must match dataSourceRef",
            "" => "",
            _ => "may not be specified when dataSourceRef.namespace is specified",
        };
        if !text.is_empty() {
            errors.push(Error::invalid(path, path.child("dataSource").to_string(), text).shown("{}".to_owned()));
        }
    }
    validate_class(spec, "volumeAttributesClassName", path, errors);
}

/// Validates the name of a class, if there is one.
fn validate_class(spec: &Value, key: &'static str, path: &Path, errors: &mut ErrorList) {
    if !text(spec, key).is_empty() {
        check::subdomain(text(spec, key), &path.child(key), errors);
    }
}

fn validate_source(source: &Value, keeps_group: bool, path: &Path, errors: &mut ErrorList) {
    for key in ["name", "kind"] {
        if text(source, key).is_empty() {
            errors.push(Error::required(&path.child(key), ""));
        }
    }
    let (group, kind) = (text(source, "apiGroup"), text(source, "kind"));
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        let text = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(Error::invalid(path, kind, text));
    }
    if !group.is_empty() && !keeps_group {
        check::subdomain(group, &path.child("apiGroup"), errors);
    }
    let namespace = text(source, "namespace");
    if !namespace.is_empty() {
        let messages = names::name_is_dns_label(namespace, false);
        check::add_invalid(messages, namespace, &path.child("namespace"), errors);
    }
}

/// Warns about amounts that are not whole bytes.
pub(crate) fn claim_warnings(spec: &Value, path: &Path) -> Vec<String> {
    let path = path.child("resources");
    let of = |key: &'static str| {
        let amounts = pairs(&spec["resources"], key).filter(|(name, _)| *name == "storage");
        let amount = amounts.filter_map(|(_, amount)| quantity(amount)).find(|amount| amount.milli_value() % 1000 != 0);
        let path = path.child(key).key("storage");
        amount.map(|amount| format!("{path}: fractional byte value \"{amount}\" is invalid, must be an integer"))
    };
    ["requests", "limits"].into_iter().filter_map(of).collect()
}

#[cfg(test)]
mod tests;
