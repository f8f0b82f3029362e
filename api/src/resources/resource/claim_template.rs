//! ResourceClaimTemplate: the claims that each pod with a reference to the template gets.

use super::access::AdminAccess;
use super::claim::spec;
use super::{GROUP, rules};
use crate::registry::strategy::{Column, Cx, Hooks, KindInfo, Strategy};
use crate::resources::value::{child, name};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;

pub(crate) static INFO: KindInfo =
    KindInfo::namespaced(GROUP, "ResourceClaimTemplate", "resourceclaimtemplates", "resourceclaimtemplate");

static ACCESS: AdminAccess = AdminAccess { kind: "ResourceClaimTemplate", spec: |template| &template["spec"]["spec"] };

/// Fields that the metadata of a template may not have.
const OTHER_METADATA: [&str; 13] = [
    "name",
    "generateName",
    "namespace",
    "selfLink",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "ownerReferences",
    "finalizers",
    "managedFields",
];

#[derive(Debug)]
pub struct ResourceClaimTemplate;

impl Strategy for ResourceClaimTemplate {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        child(spec, "metadata");
        if let Some(claim) = child(spec, "spec") {
            rules::default_claim(claim);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        spec::drop_disabled(&mut object["spec"]["spec"]);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, _old: &Value) {
        spec::drop_disabled(&mut new["spec"]["spec"]);
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (template, path) = (&object["spec"], Path::root("spec"));
        let metadata = path.child("metadata");
        check::annotations(&template["metadata"]["annotations"], &metadata.child("annotations"), &mut errors);
        check::labels(&template["metadata"]["labels"], &metadata.child("labels"), &mut errors);
        let is_set = |field: &&str| match &template["metadata"][*field] {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            _ => true,
        };
        for field in OTHER_METADATA.into_iter().filter(is_set) {
            errors.push(Error::forbidden(&metadata.child(field), "cannot be set"));
        }
        spec::validate(&template["spec"], &path.child("spec"), &mut errors);
        errors
    }

    fn is_slow_to_validate(&self, new: &Value, old: Option<&Value>) -> bool {
        old.is_none() && spec::has_long_selectors(&new["spec"]["spec"])
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        check::immutable(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        errors
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(&ACCESS)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), cells::age(object, now)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, row};
    use serde_json::json;

    // proves: AG-22
    #[test]
    fn the_claim_of_a_template_is_validated() {
        let template = |request: Value| {
            json!({"metadata": {"name": "a", "namespace": "b", "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"spec": {"devices": {"requests": [request]}}}})
        };
        let good = template(json!({"name": "r", "exactly": {"deviceClassName": "gpu"}}));
        assert_eq!(errors_of(&ResourceClaimTemplate, good.clone()), [""; 0]);
        assert_eq!(
            errors_of(&ResourceClaimTemplate, template(json!({"name": "r", "exactly": {}}))),
            ["spec.spec.devices.requests[0].exactly.deviceClassName: Required value"]
        );
        let mut named = good.clone();
        named["spec"]["metadata"] = json!({"name": "x", "labels": {"a": "b"}});
        assert_eq!(errors_of(&ResourceClaimTemplate, named), ["spec.metadata.name: Forbidden: cannot be set"]);
        assert_eq!(row(&ResourceClaimTemplate, &good, "2026-01-01T00:00:01Z"), "a | 1s");
    }

    #[test]
    fn an_update_checks_only_that_the_spec_is_unchanged() {
        let template = |expression: &str| {
            let exactly = json!({"deviceClassName": "gpu", "selectors": [{"cel": {"expression": expression}}]});
            json!({"spec": {"spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}}}})
        };
        assert!(ResourceClaimTemplate.validate_update(&template("nothing"), &template("nothing")).is_empty());
        assert!(!ResourceClaimTemplate.validate_update(&template("true"), &template("false")).is_empty());
    }
}
