//! ValidatingAdmissionPolicy: CEL expressions that written objects must meet.

use super::expressions;
use super::matching::{self, FAILURE_POLICIES};
use super::params::{self, ParamAccess};
use super::{CATEGORIES, GROUP, name_warning, validate_name};
use crate::admission::dynamic::environment::{Environment, Purpose};
use crate::registry::strategy::{Column, Cx, Hooks, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::{create_with_status, keep_metadata, reset_with_metadata, update_with_status};
use crate::resources::value::{child, default_absent, has, list, name, same, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeSet;

const ANNOTATIONS_MAX: usize = 20;
const ANNOTATION_BYTES_MAX: usize = 5 * 1024;

static INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster(GROUP, "ValidatingAdmissionPolicy", "validatingadmissionpolicies", "validatingadmissionpolicy")
};

static ACCESS: ParamAccess<ValidatingAdmissionPolicy> =
    ParamAccess { strategy: &ValidatingAdmissionPolicy, policies: None };

#[derive(Debug)]
pub struct ValidatingAdmissionPolicy;

impl Strategy for ValidatingAdmissionPolicy {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        let Some(spec) = matching::spec(object) else { return };
        default_absent(spec, "failurePolicy", "Fail");
        matching::default_resources(spec, "matchConstraints");
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        create_with_status(object);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = validate(object, false);
        validate_name(object, &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validate(new, has_same_conditions(&new["spec"], &old["spec"]))
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let path = Path::of(&["status", "typeChecking", "expressionWarnings"]);
        for (index, warning) in list(&new["status"]["typeChecking"], "expressionWarnings").iter().enumerate() {
            check::required(text(warning, "warning"), &path.index(index).child("warning"), &mut errors);
            check::required(text(warning, "fieldRef").trim(), &path.index(index).child("fieldRef"), &mut errors);
        }
        check::conditions(&new["status"], &Path::of(&["status", "conditions"]), &mut errors);
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        name_warning(object, old).into_iter().collect()
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(&ACCESS)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("Validations", "integer"), Column::new("ParamKind", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let validations = list(&object["spec"], "validations").len();
        vec![name(object).into(), validations.into(), param_kind(object), cells::age(object, now)]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

/// The kind of the parameters in a table cell.
pub(super) fn param_kind(policy: &Value) -> Value {
    match &policy["spec"]["paramKind"] {
        Value::Null => "<unset>".into(),
        kind => format!("{}/{}", text(kind, "apiVersion"), text(kind, "kind")).into(),
    }
}

/// True if an update does not affect the validity of the match conditions, so they are not validated again.
pub(super) fn has_same_conditions(new: &Value, old: &Value) -> bool {
    ["paramKind", "matchConditions"].iter().all(|key| same(&new[*key], &old[*key]))
}

/// Validates the fields that both kinds of policies have, up to the variables.
pub(super) fn validate_common(spec: &Value, skip_conditions: bool, path: &Path, errors: &mut ErrorList) -> Environment {
    check::one_of(text(spec, "failurePolicy"), FAILURE_POLICIES, &path.child("failurePolicy"), errors);
    let has_params = has(spec, "paramKind");
    if has_params {
        params::validate_kind(&spec["paramKind"], &path.child("paramKind"), errors);
    }
    let (constraints, constraints_path) = (&spec["matchConstraints"], path.child("matchConstraints"));
    if constraints.is_null() {
        errors.push(Error::required(&constraints_path, ""));
    } else {
        matching::validate_resources(constraints, &constraints_path, errors);
        if list(constraints, "resourceRules").is_empty() {
            errors.push(Error::required(&constraints_path.child("resourceRules"), ""));
        }
    }
    if !skip_conditions {
        expressions::validate_conditions(spec, has_params, path, errors);
    }
    expressions::validate_variables(spec, has_params, path, errors)
}

fn validate(object: &Value, skip_conditions: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    let mut environment = validate_common(spec, skip_conditions, &path, &mut errors);
    let (validations, annotations) = (list(spec, "validations"), list(spec, "auditAnnotations"));
    if validations.is_empty() && annotations.is_empty() {
        for key in ["validations", "auditAnnotations"] {
            let text = "validations or auditAnnotations must contain at least one item";
            errors.push(Error::required(&path.child(key), text));
        }
        return errors;
    }
    for (index, validation) in validations.iter().enumerate() {
        validate_validation(validation, &mut environment, &path.child("validations").index(index), &mut errors);
    }
    let path = path.child("auditAnnotations");
    if annotations.len() > ANNOTATIONS_MAX {
        let text = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errors.push(Error::invalid(&path, spec["auditAnnotations"].clone(), text));
    }
    let mut keys = BTreeSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        // Each key is checked together with the name of the policy. A long name causes errors that fill the list.
        if errors.is_full() {
            break;
        }
        let path = path.index(index);
        let key = text(annotation, "key");
        check::qualified_name(&format!("{}/{key}", name(object)), &path.child("key"), &mut errors);
        let (expression, value_path) = (text(annotation, "valueExpression").trim(), path.child("valueExpression"));
        if expression.len() > ANNOTATION_BYTES_MAX {
            let text = format!("must not exceed {ANNOTATION_BYTES_MAX} bytes in length");
            errors.push(Error::required(&value_path, text));
        } else {
            let text = "valueExpression is not specified";
            expressions::validate(environment.compile(expression, Purpose::Annotation), text, &value_path, &mut errors);
        }
        if !keys.insert(key) {
            errors.push(Error::duplicate(&path.child("key"), key));
        }
    }
    errors
}

fn validate_validation(validation: &Value, environment: &mut Environment, path: &Path, errors: &mut ErrorList) {
    let expression = text(validation, "expression");
    expressions::validate(
        environment.compile(expression, Purpose::Validation),
        "expression is not specified",
        &path.child("expression"),
        errors,
    );
    let empty = "must be non-empty if specified";
    let (message, message_path) = (text(validation, "messageExpression"), path.child("messageExpression"));
    if !message.is_empty() && message.trim().is_empty() {
        errors.push(Error::invalid(&message_path, message, empty));
    } else if !message.is_empty() {
        expressions::validate(environment.compile(message, Purpose::Message), "", &message_path, errors);
    }
    let message = text(validation, "message");
    if !message.is_empty() && message.trim().is_empty() {
        errors.push(Error::invalid(&path.child("message"), message, empty));
    } else if message.trim().contains(['\n', '\r']) {
        errors.push(Error::invalid(&path.child("message"), message, "must not contain line breaks"));
    }
    if has(validation, "reason") {
        let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
        check::one_of(text(validation, "reason"), &reasons, &path.child("reason"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};
    use serde_json::json;

    fn policy(more: Value) -> Value {
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let mut spec = json!({"matchConstraints": {"resourceRules": [rule]}});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-16
    #[test]
    fn policies_are_validated() {
        let check = |expression: &str| json!({"validations": [{"expression": expression}]});
        let cases = [
            (check("object.spec.replicas <= 5"), ""),
            (
                json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "variables": [{"name": "a", "expression": "1"}],
                    "validations": [{"expression": "params.data.a == variables.a"}]}),
                "",
            ),
            (
                json!({}),
                "spec.validations: Required value: validations or auditAnnotations must contain at least one item; \
                 spec.auditAnnotations: Required value: validations or auditAnnotations must contain at least one item",
            ),
            (
                check("params.a"),
                "spec.validations[0].expression: Invalid value: \"params.a\": compilation failed: ERROR: <input>:1:1: \
                 undeclared reference to 'params' (in container '')\n | params.a\n | ^",
            ),
            (
                json!({"matchConstraints": null, "validations": [{"expression": " ", "message": "a\nb", "reason": "No"}]}),
                "spec.matchConstraints: Required value; spec.validations[0].expression: Required value: expression is not \
                 specified; spec.validations[0].message: Invalid value: \"a\\nb\": must not contain line breaks; \
                 spec.validations[0].reason: Unsupported value: \"No\": supported values: \"Forbidden\", \"Invalid\", \
                 \"RequestEntityTooLarge\"",
            ),
            (
                json!({"paramKind": {"apiVersion": "a/b/c"}, "auditAnnotations": [{"key": "k", "valueExpression": "'a'"}]}),
                "spec.paramKind.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c; \
                 spec.paramKind.kind: Required value",
            ),
        ];
        for (spec, wanted) in cases {
            assert_eq!(errors_of(&ValidatingAdmissionPolicy, policy(spec.clone())).join("; "), wanted, "{spec}");
        }
    }

    // proves: AG-16, AM-30
    #[test]
    fn a_row_shows_the_kind_of_the_parameters() {
        let at = "2026-01-01T00:00:01Z";
        let object = created(&ValidatingAdmissionPolicy, policy(json!({"validations": [{}]})));
        assert_eq!(object["spec"]["matchConstraints"]["matchPolicy"], "Equivalent");
        assert_eq!(row(&ValidatingAdmissionPolicy, &object, at), "p | 1 | <unset> | 1s");
        let object = policy(json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}));
        assert_eq!(row(&ValidatingAdmissionPolicy, &object, at), "p | 0 | v1/ConfigMap | 1s");
    }

    /// Takes minutes if the name is copied for each annotation.
    #[test]
    fn a_long_name_is_not_copied_for_each_audit_annotation() {
        let mut object =
            created(&ValidatingAdmissionPolicy, policy(json!({"auditAnnotations": vec![json!({}); 200_000]})));
        object["metadata"]["name"] = json!("a".repeat(10_000_000));
        assert!(validate(&object, false).is_full());
    }

    #[test]
    fn a_warning_may_be_blank_but_its_field_may_not() {
        let warnings = json!([{"fieldRef": " ", "warning": " "}]);
        let object = json!({"status": {"typeChecking": {"expressionWarnings": warnings}}});
        assert_eq!(
            messages(ValidatingAdmissionPolicy.validate_status_update(&object, &object)),
            ["status.typeChecking.expressionWarnings[0].fieldRef: Required value"]
        );
    }
}
