//! VolumeAttachment: a request to attach a volume to a node, and the state of the attachment.

use super::validate_size;
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::core::persistent_volume;
use crate::resources::lifecycle::{keep_metadata, reset_with_metadata};
use crate::resources::value::{child, default_absent, flag, has, int, keep, name, set, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Longest message of a failed attachment.
const MESSAGE_BYTES_MAX: usize = 1024;

static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster("storage.k8s.io", "VolumeAttachment", "volumeattachments", "volumeattachment")
};

#[derive(Debug)]
pub struct VolumeAttachment;

impl Strategy for VolumeAttachment {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(spec) = child(object, "spec") {
            child(spec, "source");
            default_absent(spec, "attacher", "");
            default_absent(spec, "nodeName", "");
        }
        if let Some(status) = child(object, "status") {
            default_absent(status, "attached", false);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({"attached": false}));
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        validate_source(&spec["source"], &path.child("source"), &mut errors);
        check::subdomain(text(spec, "nodeName"), &path.child("nodeName"), &mut errors);
        validate_status(&object["status"], &mut errors);
        let volume = text(&spec["source"], "persistentVolumeName");
        if has(&spec["source"], "persistentVolumeName") {
            let path = Path::root("spec.source.persistentVolumeName");
            check::add_invalid(names::is_dns1123_subdomain(volume), volume, &path, &mut errors);
        }
        check::driver_name(text(spec, "attacher"), &path.child("attacher"), &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        check::declared_immutable(new, old, &["spec"], &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        self.validate(new)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column { format: "name", ..Column::new("Attacher", "string") },
            Column::new("PV", "string"),
            Column::new("Node", "string"),
            Column::new("Attached", "boolean"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            name(object).into(),
            text(spec, "attacher").into(),
            text(&spec["source"], "persistentVolumeName").into(),
            text(spec, "nodeName").into(),
            flag(&object["status"], "attached").into(),
            cells::age(object, now),
        ]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate_source(source: &Value, path: &Path, errors: &mut ErrorList) {
    let text = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (source["persistentVolumeName"].as_str(), has(source, "inlineVolumeSpec")) {
        (None, false) => errors.push(Error::required(path, text)),
        (Some(_), true) => errors.push(Error::forbidden(path, text)),
        (Some(""), false) => {
            let text = "must specify non empty persistentVolumeName";
            errors.push(Error::required(&path.child("persistentVolumeName"), text));
        }
        (None, true) => {
            let path = path.child("inlineVolumeSpec");
            persistent_volume::validate_spec(&source["inlineVolumeSpec"], &Value::Null, "", true, &path, errors);
        }
        _ => {}
    }
}

fn validate_status(status: &Value, errors: &mut ErrorList) {
    let path = Path::root("status");
    validate_size(status, "attachmentMetadata", &path.child("attachmentMetadata"), errors);
    for key in ["attachError", "detachError"] {
        let (problem, path) = (&status[key], path.child(key));
        if text(problem, "message").len() > MESSAGE_BYTES_MAX {
            errors.push(Error::too_long(&path.child("message"), MESSAGE_BYTES_MAX));
        }
        if let Some(code) = int(problem, "errorCode").filter(|code| *code < 0) {
            let text = names::inclusive_range_error(0, i64::from(i32::MAX));
            errors.push(Error::invalid(&path.child("errorCode"), code, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row, updated};

    fn attachment(source: Value) -> Value {
        json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"attacher": "x.io", "nodeName": "n", "source": source}})
    }

    // proves: AG-12
    #[test]
    fn a_volume_is_attached_by_name_or_inline() {
        let both = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        let cases = [
            (json!({"persistentVolumeName": "pv"}), String::new()),
            (json!({}), format!("spec.source: Required value: {both}")),
            (
                json!({"inlineVolumeSpec": {"accessModes": ["ReadWriteOnce"], "csi": {"driver": "a", "volumeHandle": "b"}}}),
                String::new(),
            ),
            (
                json!({"inlineVolumeSpec": {"accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}}}),
                "spec.source.inlineVolumeSpec.csi: Required value: has to be specified in the context of inline volumes"
                    .to_owned(),
            ),
            (json!({"persistentVolumeName": "pv", "inlineVolumeSpec": {}}), format!("spec.source: Forbidden: {both}")),
        ];
        for (source, wanted) in cases {
            assert_eq!(errors_of(&VolumeAttachment, attachment(source)).join("; "), wanted);
        }
    }

    // proves: AG-12
    #[test]
    fn only_the_status_can_change() {
        let old = created(&VolumeAttachment, attachment(json!({"persistentVolumeName": "pv"})));
        let other = updated(&VolumeAttachment, attachment(json!({"persistentVolumeName": "pw"})), &old);
        assert_eq!(
            messages(VolumeAttachment.validate_update(&other, &old)),
            ["spec: Invalid value: null: field is immutable"]
        );
        let mut status = old.clone();
        status["status"] = json!({"attached": true, "attachError": {"errorCode": -1}});
        assert_eq!(
            messages(VolumeAttachment.validate_status_update(&status, &old)),
            ["status.attachError.errorCode: Invalid value: -1: must be between 0 and 2147483647, inclusive"]
        );
        assert_eq!(row(&VolumeAttachment, &status, "2026-01-01T00:00:01Z"), "a | x.io | pv | n | true | 1s");
    }
}
