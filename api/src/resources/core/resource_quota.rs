//! ResourceQuota: limits on the resources that the objects of a namespace use together.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::pod_spec::quantities::{is_quota_resource, validate_resource_name, validate_value};
use crate::resources::value::{canonical_quantities, child, has, keep, list, name, pairs, quantity, set, text, texts};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::quantity::Quantity;
use api_machinery::schema::Schema;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Scopes that exclude each other.
const CONFLICTS: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// Scopes without values.
const PLAIN: [&str; 5] = ["Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "CrossNamespacePodAffinity"];
/// Scopes with values.
const VALUED: [&str; 2] = ["PriorityClass", "VolumeAttributesClass"];

static INFO: KindInfo = KindInfo {
    short_names: &["quota"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("", "ResourceQuota", "resourcequotas", "resourcequota")
};

#[derive(Debug)]
pub struct ResourceQuota;

impl Strategy for ResourceQuota {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(spec) = child(object, "spec") {
            canonical_quantities(spec, "hard");
        }
        if let Some(status) = child(object, "status") {
            canonical_quantities(status, "hard");
            canonical_quantities(status, "used");
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        validate_amounts(spec, "hard", &path, &mut errors);
        validate_scopes(spec, &path.child("scopes"), &mut errors);
        validate_selector(spec, &path.child("scopeSelector").child("matchExpressions"), &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        let scopes = |object: &Value| texts(&object["spec"], "scopes").map(str::to_owned).collect::<BTreeSet<String>>();
        if scopes(new) != scopes(old) {
            let path = Path::of(&["spec", "scopes"]);
            errors.push(Error::invalid(&path, new["spec"]["scopes"].clone(), check::IMMUTABLE));
        }
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        for key in ["hard", "used"] {
            validate_amounts(&new["status"], key, &Path::root("status"), &mut errors);
        }
        errors
    }

    /// Warns about requests that exceed the limits.
    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let hard = &object["spec"]["hard"];
        let of = |resource: &str| {
            let mut request = format!("requests.{resource}");
            if !has(hard, &request) && matches!(resource, "cpu" | "memory") {
                request = resource.to_owned();
            }
            let limit = format!("limits.{resource}");
            let (requested, limited) = (quantity(&hard[&request])?, quantity(&hard[&limit])?);
            (requested > limited)
                .then(|| format!("ResourceQuota {request} ({requested}) should be less than {limit} ({limited})"))
        };
        let resources = ["cpu", "memory", "storage", "ephemeral-storage"].into_iter().filter(|_| old.is_none());
        resources.filter_map(of).collect()
    }

    fn guides_admission(&self) -> bool {
        true
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("Request", "string"), Column::new("Limit", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let status = &object["status"];
        let (mut requests, mut limits) = (Vec::new(), Vec::new());
        for (name, hard) in pairs(status, "hard") {
            let amount = |value| quantity(value).unwrap_or(Quantity::ZERO);
            let used = format!("{name}: {}/{}", amount(&status["used"][name]), amount(hard));
            if name.starts_with("limits.") { &mut limits } else { &mut requests }.push(used);
        }
        vec![name(object).into(), requests.join(", ").into(), limits.join(", ").into(), cells::age(object, now)]
    }
}

fn validate_amounts(owner: &Value, key: &'static str, path: &Path, errors: &mut ErrorList) {
    for (name, amount) in pairs(owner, key) {
        let path = path.child(key).key(name);
        validate_resource_name(name, &path, errors);
        if !name.contains('/') && !is_quota_resource(name) {
            errors.push(Error::invalid(&path, name, "must be a standard resource for quota"));
        }
        validate_value(name, amount, &path, errors);
    }
}

fn validate_scopes(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let invalid = |text| Error::invalid(path, spec["scopes"].clone(), text);
    let unfit = unfit_counts(spec);
    for scope in texts(spec, "scopes") {
        // Each error repeats all scopes.
        if errors.is_full() {
            return;
        }
        if !is_known(scope) {
            errors.push(invalid("unsupported scope"));
        }
        repeat(unfit.get(scope).copied().unwrap_or(0), || invalid("unsupported scope applied to resource"), errors);
    }
    errors.extend(conflicts(&texts(spec, "scopes").collect()).map(|_| invalid("conflicting scopes")));
}

fn validate_selector(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let selector = &spec["scopeSelector"];
    let expressions = list(selector, "matchExpressions");
    let unfit = unfit_counts(spec);
    let unfit_error = || {
        let shown = Schema::internal_line("ScopeSelector", selector);
        Error::invalid(path, selector.clone(), "unsupported scope applied to resource").shown(shown)
    };
    for expression in expressions {
        let (scope, operator) = (text(expression, "scopeName"), text(expression, "operator"));
        let operator_path = path.child("operator");
        if !is_known(scope) {
            errors.push(Error::invalid(&path.child("scopeName"), scope, "unsupported scope"));
        }
        repeat(unfit.get(scope).copied().unwrap_or(0), unfit_error, errors);
        if PLAIN.contains(&scope) && operator != "Exists" {
            let text = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                        ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort \
                        or ResourceQuotaScopeCrossNamespacePodAffinity";
            errors.push(Error::invalid(&operator_path, operator, text));
        }
        let values = list(expression, "values");
        match operator {
            "In" | "NotIn" if values.is_empty() => {
                let text = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                errors.push(Error::required(&path.child("values"), text));
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let text = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                errors.push(Error::invalid(&path.child("values"), values.to_vec(), text));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => errors.push(Error::invalid(&operator_path, operator, "not a valid selector operator")),
        }
    }
    let scopes = expressions.iter().map(|expression| text(expression, "scopeName")).collect();
    let invalid = |_| Error::invalid(path, spec["scopes"].clone(), "conflicting scopes");
    errors.extend(conflicts(&scopes).map(invalid));
}

/// Adds an error `count` times, or until the list is full.
fn repeat(count: usize, error: impl Fn() -> Error, errors: &mut ErrorList) {
    for _ in 0..count {
        if errors.is_full() {
            return;
        }
        errors.push(error());
    }
}

fn is_known(scope: &str) -> bool {
    PLAIN.contains(&scope) || VALUED.contains(&scope)
}

fn conflicts(scopes: &BTreeSet<&str>) -> impl Iterator<Item = [&'static str; 2]> {
    CONFLICTS.into_iter().filter(|pair| pair.iter().all(|scope| scopes.contains(scope)))
}

/// For each known scope, the number of limited resources that it does not apply to.
fn unfit_counts(spec: &Value) -> BTreeMap<&'static str, usize> {
    PLAIN.into_iter().chain(VALUED).map(|scope| (scope, unfit_count(spec, scope))).collect()
}

fn unfit_count(spec: &Value, scope: &str) -> usize {
    const COMPUTE: &[&str] =
        &["pods", "cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
    let fit = match scope {
        "BestEffort" => &COMPUTE[..1],
        "VolumeAttributesClass" => &["persistentvolumeclaims", "requests.storage"],
        _ => COMPUTE,
    };
    pairs(spec, "hard").filter(|(name, _)| is_quota_resource(name) && !fit.contains(name)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};

    fn quota(spec: Value) -> Value {
        json!({"metadata": {"name": "q", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-01, AM-33
    #[test]
    fn invalid_quotas_get_the_error_messages_of_kube_apiserver() {
        for (spec, want) in [
            (json!({"hard": {"cpu": "1", "requests.nvidia.com/gpu": "1", "count/jobs.batch": "3"}}), ""),
            (
                json!({"hard": {"storage": "1", "pods": "1.5"}}),
                "spec.hard[pods]: Invalid value: \"1500m\": must be an integer; spec.hard[storage]: Invalid value: \
                 \"storage\": must be a standard resource for quota",
            ),
            (
                json!({"hard": {"services": "1"}, "scopes": ["BestEffort", "NotBestEffort"]}),
                "spec.scopes: Invalid value: [\"BestEffort\",\"NotBestEffort\"]: unsupported scope applied to resource; \
                 spec.scopes: Invalid value: [\"BestEffort\",\"NotBestEffort\"]: unsupported scope applied to resource; \
                 spec.scopes: Invalid value: [\"BestEffort\",\"NotBestEffort\"]: conflicting scopes",
            ),
            (
                json!({"scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In"}]}}),
                "spec.scopeSelector.matchExpressions.values: Required value: must be at least one value when `operator` is \
                 'In' or 'NotIn' for scope selector",
            ),
        ] {
            assert_eq!(errors_of(&ResourceQuota, quota(spec)).join("; "), want);
        }
        let old = created(&ResourceQuota, quota(json!({"scopes": ["Terminating"]})));
        assert_eq!(
            messages(ResourceQuota.validate_update(&created(&ResourceQuota, quota(json!({}))), &old)),
            ["spec.scopes: Invalid value: null: field is immutable"]
        );
    }

    // proves: AG-01, AM-30
    #[test]
    fn a_row_shows_used_and_limited_amounts() {
        let hard = json!({"limits.cpu": "2", "requests.cpu": "3000m", "pods": "5"});
        let mut object = created(&ResourceQuota, quota(json!({ "hard": hard })));
        assert_eq!(
            ResourceQuota.warnings(&object, None),
            ["ResourceQuota requests.cpu (3) should be less than limits.cpu (2)"]
        );
        object["status"] = json!({"hard": object["spec"]["hard"], "used": {"pods": "1"}});
        assert_eq!(
            row(&ResourceQuota, &object, "2026-01-01T00:00:02Z"),
            "q | pods: 1/5, requests.cpu: 0/3 | limits.cpu: 0/2 | 2s"
        );
    }

    /// Takes many minutes if the resources are searched, or all scopes are copied, for each scope.
    #[test]
    fn many_scopes_are_validated_in_linear_time() {
        let counts: Value = (0..30_000).map(|index| (format!("count/r{index}"), json!("1"))).collect();
        let expression = json!({"scopeName": "BestEffort", "operator": "Exists"});
        for mut spec in [
            json!({"scopes": vec!["BestEffort"; 100_000]}),
            json!({"scopeSelector": {"matchExpressions": vec![expression; 30_000]}}),
        ] {
            spec["hard"] = counts.clone();
            assert!(ResourceQuota.validate(&quota(spec.clone())).is_empty());
            spec["hard"] = json!({"services": "1"});
            assert!(ResourceQuota.validate(&quota(spec)).is_full());
        }
        assert!(ResourceQuota.validate(&quota(json!({"scopes": vec!["unknown"; 100_000]}))).is_full());
    }
}
