//! PodGroup (beta): pods that are to be scheduled together, by a scheduler that supports it.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::value::{has, int, list, name, remove, text};
use crate::resources::{cells, check, lifecycle};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::value;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Highest priority outside of the system classes.
const PRIORITY_MAX: i64 = 1_000_000_000;
/// Fields of features that are disabled by default in kube-apiserver 1.37.
const DISABLED: [&str; 4] =
    ["parentCompositePodGroupName", "preemptionPolicy", "resourceClaims", "schedulingConstraints"];

static INFO: KindInfo = KindInfo {
    version: "v1beta1",
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("scheduling.k8s.io", "PodGroup", "podgroups", "podgroup")
};

#[derive(Debug)]
pub struct PodGroup;

impl Strategy for PodGroup {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        value::set_default(object, &["spec", "disruptionMode"], json!({"single": {}}));
        value::remove(object, &["status", "resourceClaimStatuses"]);
        drop_disabled(&mut object["spec"]);
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        lifecycle::create_with_status(object);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        lifecycle::update_with_status(new, old);
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        lifecycle::keep_metadata(new, old);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        lifecycle::reset_with_metadata(subresource)
    }

    fn validate(&self, object: &Value) -> ErrorList {
        self.validate_update(object, object)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let (path, mut errors) = (Path::root("spec"), ErrorList::new());
        if let Some(workload) = new["spec"].get("workloadRef") {
            let path = path.child("workloadRef");
            check::subdomain(text(workload, "workloadName"), &path.child("workloadName"), &mut errors);
            check::dns_label(text(workload, "templateName"), &path.child("templateName"), &mut errors);
        }
        validate_spec(&new["spec"], &old["spec"], &path, &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        check::conditions(&new["status"], &Path::of(&["status", "conditions"]), &mut errors);
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Policy", "string"),
            Column::new("Workload", "string"),
            Column::new("Status", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let policy = if has(&spec["schedulingPolicy"], "gang") { "Gang" } else { "Basic" };
        let workload = cells::or_none(text(&spec["workloadRef"], "workloadName").to_owned());
        vec![name(object).into(), policy.into(), workload.into(), status_cell(object).into(), cells::age(object, now)]
    }
}

fn status_cell(group: &Value) -> &str {
    let condition = |kind: &str| list(&group["status"], "conditions").iter().find(|one| text(one, "type") == kind);
    match (condition("DisruptionTarget"), condition("PodGroupInitiallyScheduled")) {
        (Some(disruption), _) => text(disruption, "reason"),
        (None, Some(scheduled)) if text(scheduled, "status") == "True" => "Scheduled",
        (None, Some(_)) => "Unschedulable",
        (None, None) => "Pending",
    }
}

pub(super) fn drop_disabled(spec: &mut Value) {
    DISABLED.iter().for_each(|field| remove(spec, field));
}

/// Validates the spec of a group, or a template for it. Only the size of a gang may change.
pub(super) fn validate_spec(spec: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let (policy, policy_path) = (&spec["schedulingPolicy"], path.child("schedulingPolicy"));
    either(policy, ["basic", "gang"], &policy_path, errors);
    if let Some(count @ ..1) = policy.get("gang").map(|gang| int(gang, "minCount").unwrap_or(0)) {
        errors.push(Error::invalid(
            &policy_path.child("gang").child("minCount"),
            count,
            "must be greater than or equal to 1",
        ));
    }
    if has(spec, "disruptionMode") {
        either(&spec["disruptionMode"], ["single", "all"], &path.child("disruptionMode"), errors);
    }
    if has(spec, "priorityClassName") {
        check::subdomain(text(spec, "priorityClassName"), &path.child("priorityClassName"), errors);
    }
    if let Some(priority) = int(spec, "priority").filter(|priority| *priority > PRIORITY_MAX) {
        errors.push(Error::invalid(
            &path.child("priority"),
            priority,
            format!("must be less than or equal to {PRIORITY_MAX}"),
        ));
    }
    // An empty map is a choice here, so the comparison is exact.
    for field in [
        &["schedulingPolicy", "basic"][..],
        &["disruptionMode"],
        &["priorityClassName"],
        &["priority"],
        &["workloadRef"],
    ] {
        if value::get(spec, field) != value::get(old, field) {
            errors.push(Error::invalid(&path.child(field.join(".")), Value::Null, check::IMMUTABLE));
        }
    }
}

fn either(union: &Value, [one, other]: [&str; 2], path: &Path, errors: &mut ErrorList) {
    if has(union, one) == has(union, other) {
        errors.push(Error::invalid_hidden(path, format!("must specify exactly one of: `{one}`, `{other}`")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::row;

    #[test]
    fn a_row_shows_the_policy_the_workload_and_the_progress_of_a_group() {
        let basic = json!({"schedulingPolicy": {"basic": {}}});
        let gang = json!({"schedulingPolicy": {"gang": {"minCount": 2}}, "workloadRef": {"workloadName": "w"}});
        let scheduled = |status: &str| json!({"type": "PodGroupInitiallyScheduled", "status": status});
        let disrupted = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
        for (spec, conditions, wanted) in [
            (&basic, json!([]), "Basic | <none> | Pending"),
            (&gang, json!([scheduled("False")]), "Gang | w | Unschedulable"),
            (&gang, json!([scheduled("True")]), "Gang | w | Scheduled"),
            (&gang, json!([scheduled("True"), disrupted]), "Gang | w | PreemptionByScheduler"),
        ] {
            let metadata = json!({"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"});
            let group = json!({"metadata": metadata, "spec": spec, "status": {"conditions": conditions}});
            assert_eq!(row(&PodGroup, &group, "2026-01-01T00:00:01Z"), format!("a | {wanted} | 1s"));
        }
    }

    #[test]
    fn the_conditions_of_a_group_are_validated() {
        let errors = |status: &str| {
            let condition =
                json!({"type": "A", "status": status, "reason": "B", "lastTransitionTime": "2026-01-01T00:00:00Z"});
            PodGroup.validate_status_update(&json!({"status": {"conditions": [condition]}}), &json!({})).len()
        };
        assert_eq!((errors("True"), errors("Maybe")), (0, 1));
    }
}
