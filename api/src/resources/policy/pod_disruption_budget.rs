//! PodDisruptionBudget: the number of pods that evictions must leave healthy.

use crate::registry::strategy::{Column, Cx, KindInfo, NameRule, Strategy, Subresource};
use crate::resources::lifecycle::{set_generation, update_with_status};
use crate::resources::value::{default_absent, existing_mut, has, int, name, set};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::schema::Schema;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Counters that a status always has.
const COUNTERS: [&str; 4] = ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"];

static INFO: KindInfo = KindInfo {
    short_names: &["pdb"],
    subresources: &[Subresource::STATUS],
    name_rule: NameRule::PathSegment,
    ..KindInfo::namespaced("policy", "PodDisruptionBudget", "poddisruptionbudgets", "poddisruptionbudget")
};

#[derive(Debug)]
pub struct PodDisruptionBudget;

impl Strategy for PodDisruptionBudget {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(status) = existing_mut(object, "status") {
            COUNTERS.iter().for_each(|key| default_absent(status, key, 0));
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        let mut status = json!({});
        COUNTERS.iter().for_each(|key| default_absent(&mut status, key, 0));
        set(object, "status", status);
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        let shares = ["minAvailable", "maxUnavailable"];
        if shares.iter().all(|key| has(spec, key)) {
            let shown = Schema::internal_line("PodDisruptionBudgetSpec", spec);
            let text = "minAvailable and maxUnavailable cannot be both set";
            errors.push(Error::invalid(&path, spec.clone(), text).shown(shown));
        }
        for key in shares.into_iter().filter(|key| has(spec, key)) {
            check::share(&spec[key], &path.child(key), &mut errors);
            check::share_of_all(&spec[key], &path.child(key), &mut errors);
        }
        check::label_selector(&spec["selector"], &path.child("selector"), &mut errors);
        if let Some(policy) = spec["unhealthyPodEvictionPolicy"].as_str() {
            let path = path.child("unhealthyPodEvictionPolicy");
            check::one_of(policy, &["AlwaysAllow", "IfHealthyBudget"], &path, &mut errors);
        }
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (status, path) = (&new["status"], Path::root("status"));
        check::conditions(status, &path.child("conditions"), &mut errors);
        for key in COUNTERS {
            check::not_negative(int(status, key).unwrap_or(0), &path.child(key), &mut errors);
        }
        errors
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Min Available", "string"),
            Column::new("Max Unavailable", "string"),
            Column::new("Allowed Disruptions", "integer"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let share = |key: &str| match &object["spec"][key] {
            Value::Null => "N/A".to_owned(),
            Value::String(percent) => percent.clone(),
            number => number.to_string(),
        };
        vec![
            name(object).into(),
            share("minAvailable").into(),
            share("maxUnavailable").into(),
            int(&object["status"], "disruptionsAllowed").unwrap_or(0).into(),
            cells::age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row, updated};

    fn budget(spec: Value) -> Value {
        json!({"metadata": {"name": "b", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-10, AM-33
    #[test]
    fn invalid_budgets_get_the_error_messages_of_kube_apiserver() {
        for (spec, want) in [
            (json!({"minAvailable": "50%"}), ""),
            (
                json!({"minAvailable": 1, "maxUnavailable": "101%"}),
                "spec: Invalid value: {\"MinAvailable\":1,\"Selector\":null,\"MaxUnavailable\":\"101%\",\
                 \"UnhealthyPodEvictionPolicy\":null}: minAvailable and maxUnavailable cannot be both set; \
                 spec.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%",
            ),
            (
                json!({"unhealthyPodEvictionPolicy": "Never"}),
                "spec.unhealthyPodEvictionPolicy: Unsupported value: \"Never\": supported values: \"AlwaysAllow\", \
                 \"IfHealthyBudget\"",
            ),
        ] {
            assert_eq!(errors_of(&PodDisruptionBudget, budget(spec)).join("; "), want);
        }
    }

    // proves: AG-10, AM-35
    #[test]
    fn the_status_of_a_budget_has_valid_conditions_and_counters() {
        let old = created(&PodDisruptionBudget, budget(json!({"maxUnavailable": 1})));
        assert_eq!(row(&PodDisruptionBudget, &old, "2026-01-01T00:00:04Z"), "b | N/A | 1 | 0 | 4s");
        let mut new = old.clone();
        new["spec"]["maxUnavailable"] = json!(2);
        assert_eq!(updated(&PodDisruptionBudget, new.clone(), &old)["metadata"]["generation"], 2);
        new["status"]["currentHealthy"] = json!(-1);
        new["status"]["conditions"] =
            json!([{"type": "A", "status": "Maybe", "reason": "1", "lastTransitionTime": "t"}]);
        assert_eq!(
            messages(PodDisruptionBudget.validate_status_update(&new, &old)),
            [
                "status.conditions[0].status: Unsupported value: \"Maybe\": supported values: \"False\", \"True\", \
                 \"Unknown\"",
                "status.conditions[0].reason: Invalid value: \"1\": a condition reason must start with alphabetic character, \
                 optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric \
                 character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', \
                 regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')",
                "status.currentHealthy: Invalid value: -1: must be greater than or equal to 0",
            ]
        );
    }

    #[test]
    fn a_change_from_no_pods_to_all_pods_increments_the_generation() {
        let old = created(&PodDisruptionBudget, budget(json!({"minAvailable": 1})));
        let new = updated(&PodDisruptionBudget, budget(json!({"minAvailable": 1, "selector": {}})), &old);
        assert_eq!(new["metadata"]["generation"], 2);
    }
}
