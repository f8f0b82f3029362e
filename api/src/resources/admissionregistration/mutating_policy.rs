//! MutatingAdmissionPolicy: CEL expressions that change written objects.

use super::expressions;
use super::params::ParamAccess;
use super::validating_policy::{has_same_conditions, param_kind, validate_common};
use super::{CATEGORIES, GROUP, matching, name_warning, validate_name};
use crate::admission::dynamic::environment::{Environment, Purpose};
use crate::registry::strategy::{Column, Cx, Hooks, KindInfo, Strategy};
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::value::{default_absent, has, list, name, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;

pub(crate) static INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    ..KindInfo::cluster(GROUP, "MutatingAdmissionPolicy", "mutatingadmissionpolicies", "mutatingadmissionpolicy")
};

static ACCESS: ParamAccess<MutatingAdmissionPolicy> =
    ParamAccess { strategy: &MutatingAdmissionPolicy, policies: None };

/// The types of patches, and the field that has the expression of each.
const PATCHES: [(&str, &str); 2] = [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];

#[derive(Debug)]
pub struct MutatingAdmissionPolicy;

impl Strategy for MutatingAdmissionPolicy {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = matching::spec(object) else { return };
        default_absent(spec, "failurePolicy", "Fail");
        matching::default_resources(spec, "matchConstraints");
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["spec"]);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = validate(&object["spec"], false);
        validate_name(object, &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validate(&new["spec"], has_same_conditions(&new["spec"], &old["spec"]))
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        name_warning(object, old).into_iter().collect()
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(&ACCESS)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("Mutations", "integer"), Column::new("ParamKind", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mutations = list(&object["spec"], "mutations").len();
        vec![name(object).into(), mutations.into(), param_kind(object), cells::age(object, now)]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate(spec: &Value, skip_conditions: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let mut environment = validate_common(spec, skip_conditions, &path, &mut errors);
    matching::validate_mutable(&spec["matchConstraints"], &path.child("matchConstraints"), &mut errors);
    if list(spec, "mutations").is_empty() {
        errors.push(Error::required(&path.child("mutations"), "mutations must contain at least one item"));
    }
    for (index, mutation) in list(spec, "mutations").iter().enumerate() {
        validate_mutation(mutation, &mut environment, &path.child("mutations").index(index), &mut errors);
    }
    let policy = text(spec, "reinvocationPolicy");
    check::required_one_of(policy, &["IfNeeded", "Never"], &path.child("reinvocationPolicy"), &mut errors);
    errors
}

fn validate_mutation(mutation: &Value, environment: &mut Environment, path: &Path, errors: &mut ErrorList) {
    let kind = text(mutation, "patchType");
    let Some((_, own)) = PATCHES.iter().find(|(known, _)| *known == kind) else {
        check::required_one_of(kind, &["ApplyConfiguration", "JSONPatch"], &path.child("patchType"), errors);
        return;
    };
    if has(mutation, own) {
        let path = path.child(*own).child("expression");
        let purpose = if kind == "JSONPatch" { Purpose::JsonPatch } else { Purpose::ApplyConfiguration };
        expressions::validate(
            environment.compile(text(&mutation[*own], "expression").trim(), purpose),
            "",
            &path,
            errors,
        );
    } else {
        errors.push(Error::required(&path.child(*own), format!("must be specified when patchType is {kind}")));
    }
    for (_, other) in PATCHES.iter().filter(|(known, field)| *known != kind && has(mutation, field)) {
        let text = format!("must not be specified when patchType is {kind}");
        errors.push(Error::invalid(&path.child(*other), format!("{{{other}}}"), text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, row};
    use serde_json::json;

    fn policy(operation: &str, mutations: Value) -> Value {
        let rule = json!({"operations": [operation], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        json!({"metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"matchConstraints": {"resourceRules": [rule]}, "mutations": mutations, "reinvocationPolicy": "Never"}})
    }

    // proves: AG-17
    #[test]
    fn mutations_have_the_expression_of_their_type() {
        let apply = json!([{"patchType": "ApplyConfiguration",
            "applyConfiguration": {"expression": "Object{metadata: Object.metadata{labels: {'a': 'b'}}}"}}]);
        let patch = json!({"patchType": "JSONPatch", "applyConfiguration": {}});
        let cases = [
            (policy("CREATE", apply.clone()), ""),
            (
                policy("DELETE", apply),
                "spec.matchConstraints.resourceRules.operations: Unsupported value: \"DELETE\": supported values: \"*\", \
                 \"CONNECT\", \"CREATE\", \"UPDATE\"",
            ),
            (policy("*", json!([])), "spec.mutations: Required value: mutations must contain at least one item"),
            (
                policy("*", json!([patch])),
                "spec.mutations[0].jsonPatch: Required value: must be specified when patchType is JSONPatch; \
                 spec.mutations[0].applyConfiguration: Invalid value: \"{applyConfiguration}\": must not be specified when \
                 patchType is JSONPatch",
            ),
            (policy("*", json!([{}])), "spec.mutations[0].patchType: Required value"),
        ];
        for (object, wanted) in cases {
            assert_eq!(errors_of(&MutatingAdmissionPolicy, object).join("; "), wanted);
        }
        let object = policy("*", json!([{}]));
        assert_eq!(row(&MutatingAdmissionPolicy, &object, "2026-01-01T00:00:01Z"), "p | 1 | <unset> | 1s");
    }
}
