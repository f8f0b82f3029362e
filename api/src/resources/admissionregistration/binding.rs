//! ValidatingAdmissionPolicyBinding and MutatingAdmissionPolicyBinding: apply a policy, with parameters, to some resources.

use super::params::{self, ParamAccess};
use super::{CATEGORIES, GROUP, matching, name_warning, validate_name};
use crate::registry::strategy::{Column, Cx, Hooks, KindInfo, Strategy};
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::value::{list, name, pairs, text, texts};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeSet;

/// ValidatingAdmissionPolicyBinding or MutatingAdmissionPolicyBinding.
#[derive(Debug)]
pub struct PolicyBinding {
    info: &'static KindInfo,
    access: &'static ParamAccess<PolicyBinding>,
    is_mutating: bool,
}

static VALIDATING_INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    ..KindInfo::cluster(
        GROUP,
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
        "validatingadmissionpolicybinding",
    )
};

pub(crate) static MUTATING_INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    ..KindInfo::cluster(
        GROUP,
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        "mutatingadmissionpolicybinding",
    )
};

pub static VALIDATING: PolicyBinding =
    PolicyBinding { info: &VALIDATING_INFO, access: &VALIDATING_ACCESS, is_mutating: false };
pub static MUTATING: PolicyBinding =
    PolicyBinding { info: &MUTATING_INFO, access: &MUTATING_ACCESS, is_mutating: true };

static VALIDATING_ACCESS: ParamAccess<PolicyBinding> =
    ParamAccess { strategy: &VALIDATING, policies: Some("validatingadmissionpolicies") };
static MUTATING_ACCESS: ParamAccess<PolicyBinding> =
    ParamAccess { strategy: &MUTATING, policies: Some("mutatingadmissionpolicies") };

impl Strategy for PolicyBinding {
    fn info(&self) -> &'static KindInfo {
        self.info
    }

    fn default(&self, object: &mut Value) {
        if let Some(spec) = matching::spec(object) {
            matching::default_resources(spec, "matchResources");
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["spec"]);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = self.validate_spec(&object["spec"]);
        validate_name(object, &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, _old: &Value) -> ErrorList {
        self.validate_spec(&new["spec"])
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        name_warning(object, old).into_iter().collect()
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(self.access)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("PolicyName", "string"), Column::new("ParamRef", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let reference = &object["spec"]["paramRef"];
        let namespace = cells::or(text(reference, "namespace").to_owned(), "*");
        let shown = match text(reference, "name") {
            "" if reference["selector"].is_null() => "<unset>".to_owned(),
            "" => go_selector(&reference["selector"]),
            name => format!("{namespace}/{name}"),
        };
        vec![name(object).into(), text(&object["spec"], "policyName").into(), shown.into(), cells::age(object, now)]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

impl PolicyBinding {
    fn validate_spec(&self, spec: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let path = Path::root("spec");
        let (policy, policy_path) = (text(spec, "policyName"), path.child("policyName"));
        if !policy.is_empty() {
            check::subdomain(policy, &policy_path, &mut errors);
        } else if self.is_mutating {
            errors.push(Error::required(&policy_path, ""));
        }
        params::validate_reference(&spec["paramRef"], &path.child("paramRef"), &mut errors);
        let resources = &spec["matchResources"];
        matching::validate_resources(resources, &path.child("matchResources"), &mut errors);
        if self.is_mutating {
            matching::validate_mutable(resources, &path.child("matchResources"), &mut errors);
            return errors;
        }
        validate_actions(spec, &path.child("validationActions"), &mut errors);
        check::required(policy, &policy_path, &mut errors);
        if list(spec, "validationActions").is_empty() {
            errors.push(Error::required(&path.child("validationActions"), ""));
        }
        errors
    }
}

fn validate_actions(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let mut actions = BTreeSet::new();
    for (index, action) in texts(spec, "validationActions").enumerate() {
        check::one_of(action, &["Audit", "Deny", "Warn"], &path.index(index), errors);
        if !actions.insert(action) {
            errors.push(Error::duplicate(&path.index(index), action));
        }
    }
    if actions.contains("Deny") && actions.contains("Warn") {
        let text = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                    response and headers serves no purpose)";
        errors.push(Error::invalid(path, spec["validationActions"].clone(), text));
    }
}

/// A selector formatted as its Go struct, which kube-apiserver shows in this table.
fn go_selector(selector: &Value) -> String {
    let label = |(key, value): (&str, &Value)| format!("{key}: {},", value.as_str().unwrap_or(""));
    let expression = |expression: &Value| {
        let (key, operator) = (text(expression, "key"), text(expression, "operator"));
        let values = texts(expression, "values").collect::<Vec<_>>().join(" ");
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
    };
    let labels: String = pairs(selector, "matchLabels").map(label).collect();
    let expressions: String = list(selector, "matchExpressions").iter().map(expression).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, row};
    use serde_json::json;

    fn binding(spec: Value) -> Value {
        json!({"metadata": {"name": "b", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-16, AG-17
    #[test]
    fn bindings_are_validated() {
        let params = |params: Value| json!({"policyName": "p", "validationActions": ["Deny"], "paramRef": params});
        let cases = [
            (params(json!({"name": "a", "parameterNotFoundAction": "Deny"})), ""),
            (json!({}), "spec.policyName: Required value; spec.validationActions: Required value"),
            (
                params(json!({})),
                "spec.paramRef: Required value: one of name or selector must be specified; \
                 spec.paramRef.parameterNotFoundAction: Required value",
            ),
            (
                json!({"policyName": "p", "validationActions": ["Warn", "Warn", "Deny"]}),
                "spec.validationActions[1]: Duplicate value: \"Warn\"; spec.validationActions: Invalid value: \
                 [\"Warn\",\"Warn\",\"Deny\"]: must not contain both Deny and Warn (repeating the same validation failure \
                 information in the API response and headers serves no purpose)",
            ),
        ];
        for (spec, wanted) in cases {
            assert_eq!(errors_of(&VALIDATING, binding(spec)).join("; "), wanted);
        }
        assert_eq!(errors_of(&MUTATING, binding(json!({}))), ["spec.policyName: Required value"]);
    }

    // proves: AG-16, AM-30
    #[test]
    fn a_row_shows_the_parameters() {
        let shown = |params: Value| {
            row(&VALIDATING, &binding(json!({"policyName": "p", "paramRef": params})), "2026-01-01T00:00:01Z")
        };
        assert_eq!(shown(Value::Null), "b | p | <unset> | 1s");
        assert_eq!(shown(json!({"name": "x"})), "b | p | */x | 1s");
        let expression = json!({"key": "k", "operator": "In", "values": ["x", "y"]});
        assert_eq!(
            shown(json!({"selector": {"matchLabels": {"a": "b"}, "matchExpressions": [expression]}})),
            "b | p | &LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{\
             LabelSelectorRequirement{Key:k,Operator:In,Values:[x y],},},} | 1s"
        );
    }
}
