//! StorageVersionMigration: asks kube-controller-manager to write all objects of a resource again, so that they are stored in
//! the current version and with the current encryption.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::check;
use crate::resources::lifecycle::{keep_metadata, reset_with_metadata};
use crate::resources::value::{child, keep, list, name, set, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Conditions that end a migration. They never become false.
const FINAL: [(&str, &str); 2] = [("Succeeded", "Success"), ("Failed", "Failed")];

pub(crate) static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster(
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        "storageversionmigrations",
        "storageversionmigration",
    )
};

#[derive(Debug)]
pub struct StorageVersionMigration;

impl Strategy for StorageVersionMigration {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        child(object, "spec").and_then(|spec| child(spec, "resource"));
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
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

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (resource, path) = (&object["spec"]["resource"], Path::of(&["spec", "resource"]));
        let mut report = |key: &'static str, problems: names::Problems| {
            if !problems.is_empty() {
                errors.push(Error::invalid(&path.child(key), text(resource, key), problems.join(",")));
            }
        };
        match text(resource, "resource") {
            "" => errors.push(Error::required(&path.child("resource"), "resource is required to be set")),
            name => report("resource", names::is_dns1035_label(name)),
        }
        if !text(resource, "group").is_empty() {
            let problems = names::is_dns1123_subdomain(text(resource, "group"));
            if !problems.is_empty() {
                errors.push(Error::invalid(&path.child("group"), text(resource, "group"), problems.join(",")));
            }
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        check::immutable(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let path = Path::root("status");
        let [after, before] = [new, old].map(|object| text(&object["status"], "resourceVersion"));
        let (revision_path, conditions_path) = (path.child("resourceVersion"), path.child("conditions"));
        if !after.is_empty() && (after.starts_with('0') || !after.bytes().all(|byte| byte.is_ascii_digit())) {
            let text = format!("resource version is not well formed: {after}");
            errors.push(Error::invalid(&revision_path, after, text));
        }
        check::conditions(&new["status"], &conditions_path, &mut errors);
        if !before.is_empty() && before != after {
            errors.push(Error::invalid(&revision_path, after, check::IMMUTABLE));
        }
        let mut report = |text: String| {
            errors.push(Error::invalid(&conditions_path, new["status"]["conditions"].clone(), text));
        };
        if FINAL.iter().all(|(kind, _)| is_true(new, kind)) {
            report("Both success and failed conditions cannot be true at the same time".to_owned());
        }
        for (_, shown) in FINAL.iter().filter(|(kind, _)| is_true(old, kind) && !is_true(new, kind)) {
            report(format!("{shown} condition cannot be set to false once it is true"));
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::new("Name", "string"), Column::new("Resource", "string"), Column::new("Status", "string")];
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let resource = &object["spec"]["resource"];
        let shown = match text(resource, "group") {
            "" => text(resource, "resource").to_owned(),
            group => format!("{}.{group}", text(resource, "resource")),
        };
        let states =
            list(&object["status"], "conditions").iter().filter(|condition| text(condition, "status") == "True");
        let mut kinds = states.map(|condition| text(condition, "type"));
        let state = kinds.rfind(|kind| matches!(*kind, "Running" | "Failed" | "Succeeded")).unwrap_or("Unknown");
        vec![name(object).into(), shown.into(), state.into()]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn is_true(object: &Value, kind: &str) -> bool {
    let conditions = list(&object["status"], "conditions");
    conditions.iter().any(|condition| text(condition, "type") == kind && text(condition, "status") == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};

    fn migration(resource: Value) -> Value {
        json!({"metadata": {"name": "a"}, "spec": {"resource": resource}})
    }

    // proves: AG-23
    #[test]
    fn a_migration_names_a_resource_and_ends_once() {
        let old = created(&StorageVersionMigration, migration(json!({"group": "apps", "resource": "deployments"})));
        assert_eq!(messages(StorageVersionMigration.validate(&old)), [""; 0]);
        assert_eq!(
            errors_of(&StorageVersionMigration, migration(json!({}))),
            ["spec.resource.resource: Required value: resource is required to be set"]
        );
        let with = |kind: &str, revision: &str| {
            let mut object = old.clone();
            let condition =
                json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"});
            object["status"] = json!({"resourceVersion": revision, "conditions": [condition]});
            object
        };
        assert_eq!(messages(StorageVersionMigration.validate_status_update(&with("Running", "7"), &old)), [""; 0]);
        let errors =
            messages(StorageVersionMigration.validate_status_update(&with("Running", "8"), &with("Succeeded", "7")));
        assert_eq!(errors[0], "status.resourceVersion: Invalid value: \"8\": field is immutable");
        assert!(errors[1].ends_with("Success condition cannot be set to false once it is true"), "{errors:?}");
        let at = "2026-01-01T00:00:01Z";
        assert_eq!(row(&StorageVersionMigration, &old, at), "a | deployments.apps | Unknown");
        assert_eq!(row(&StorageVersionMigration, &with("Running", "7"), at), "a | deployments.apps | Running");
        assert_eq!(row(&StorageVersionMigration, &with("Other", "7"), at), "a | deployments.apps | Unknown");
    }
}
