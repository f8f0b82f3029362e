//! Restricts how a kubelet changes a PersistentVolumeClaim: it reports the result of an expansion.

use api_machinery::gotext::quote;
use api_machinery::schema::Schema;
use api_machinery::{textdiff, value};
use serde_json::Value;

/// The fields of the status that a kubelet may change.
const REPORTED: [&str; 4] = ["allocatedResourceStatuses", "allocatedResources", "capacity", "conditions"];

pub(super) fn check(node: &str, subresource: Option<&str>, new: &Value, old: &Value) -> Result<(), String> {
    if subresource != Some("status") {
        return Err(super::ONLY_CLAIM_STATUS.to_owned());
    }
    let rest = |claim: &Value| {
        let mut claim = claim.clone();
        REPORTED.iter().for_each(|key| drop(value::remove(&mut claim, &["status", key])));
        ["resourceVersion", "managedFields"].iter().for_each(|key| drop(value::remove(&mut claim, &["metadata", key])));
        claim
    };
    let (new, old) = (rest(new), rest(old));
    if value::semantic_eq(Some(&new), Some(&old)) {
        return Ok(());
    }
    let [old, new] = [old, new].map(|claim| Schema::internal_lines("PersistentVolumeClaim", &claim));
    Err(format!(
        "node {} is not allowed to update fields other than status.quantity and status.conditions: {}",
        quote(node),
        textdiff::unified(&old, &new)
    ))
}

#[cfg(test)]
mod tests {
    use super::check;
    use serde_json::json;

    // proves: EX-24
    #[test]
    fn a_kubelet_changes_only_the_size_and_the_conditions_of_a_claim() {
        let old = json!({"metadata": {"name": "c", "resourceVersion": "1"}, "status": {"phase": "Bound"}});
        let status = json!({"phase": "Bound", "capacity": {"storage": "2Gi"}, "conditions": []});
        let grown = json!({"metadata": {"name": "c"}, "status": status});
        assert_eq!(check("n", Some("status"), &grown, &old), Ok(()));
        assert_eq!(check("n", None, &grown, &old), Err("may only update PVC status".to_owned()));
        let lost = json!({"metadata": {"name": "c"}, "status": {"phase": "Lost"}});
        let error = check("n", Some("status"), &lost, &old).expect_err("the phase belongs to the controller");
        assert!(error.starts_with("node \"n\" is not allowed to update fields other than"), "{error}");
    }
}
