//! ControllerRevision: an earlier state of a workload, kept by its controller for rollbacks.

use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::value::{default_absent, int, name};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::meta;
use jiff::Timestamp;
use serde_json::Value;

static INFO: KindInfo = KindInfo::namespaced("apps", "ControllerRevision", "controllerrevisions", "controllerrevision");

#[derive(Debug)]
pub struct ControllerRevision;

impl Strategy for ControllerRevision {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_absent(object, "revision", 0);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = validate_revision(object);
        let text = match &object["data"] {
            Value::Object(_) => return errors,
            Value::Null => "data is mandatory",
            _ => "data must be a valid JSON object",
        };
        errors.push(Error::required(&Path::root("data"), text));
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate_revision(new);
        // The data has no schema, so every empty value can have a meaning.
        if new["data"] != old["data"] {
            errors.push(Error::invalid(&Path::root("data"), new["data"].clone(), check::IMMUTABLE));
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("Controller", "string"), Column::new("Revision", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let revision = int(object, "revision").unwrap_or(0);
        vec![name(object).into(), controller(object).into(), revision.into(), cells::age(object, now)]
    }
}

fn validate_revision(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    check::not_negative(int(object, "revision").unwrap_or(0), &Path::root("revision"), &mut errors);
    errors
}

/// The object's controller, as `daemonset.apps/web`.
fn controller(object: &Value) -> String {
    let Some(owner) = meta::owner_references(object).find(|owner| owner.controller) else {
        return "<none>".to_owned();
    };
    let kind = owner.kind.to_lowercase();
    match owner.api_version.split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{}", owner.name),
        None => format!("{kind}/{}", owner.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};
    use serde_json::json;

    // proves: AG-02
    #[test]
    fn the_data_of_a_revision_is_an_object_and_never_changes() {
        let revision = |data: Value| json!({"metadata": {"name": "web-1"}, "data": data, "revision": 1});
        for (data, want) in [
            (json!({"spec": {}}), ""),
            (json!(null), "data: Required value: data is mandatory"),
            (json!([1]), "data: Required value: data must be a valid JSON object"),
        ] {
            assert_eq!(errors_of(&ControllerRevision, revision(data)).join("; "), want);
        }
        let old = created(&ControllerRevision, revision(json!({"spec": {"a": 1}})));
        let mut new = revision(json!({"spec": {"a": 2}}));
        new["revision"] = json!(-1);
        assert_eq!(
            messages(ControllerRevision.validate_update(&new, &old)),
            [
                "revision: Invalid value: -1: must be greater than or equal to 0",
                "data: Invalid value: {\"spec\":{\"a\":2}}: field is immutable",
            ]
        );
    }

    // proves: AM-30
    #[test]
    fn a_row_shows_the_controller() {
        let mut object = json!({"metadata": {"name": "web-1", "creationTimestamp": "2026-01-01T00:00:00Z"}});
        let now = "2026-01-01T00:00:05Z";
        assert_eq!(row(&ControllerRevision, &object, now), "web-1 | <none> | 0 | 5s");
        object["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "web", "uid": "u", "controller": true}]);
        assert_eq!(row(&ControllerRevision, &object, now), "web-1 | daemonset.apps/web | 0 | 5s");
    }
}
