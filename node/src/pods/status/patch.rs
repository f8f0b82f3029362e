//! Computes the patch of a pod's status. Pure.
//!
//! Like the kubelet's, it is a strategic merge patch with only the changes, and has the pod's UID as its precondition. It
//! keeps what other clients write to the status at the same time.

use super::conditions::OWN;
use crate::pods::observed::uid;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};

/// Lists that a strategic merge patch appends to, unless it contains `$patch: replace`.
const MERGED_LISTS: [&str; 2] = ["hostIPs", "podIPs"];

/// Returns the patch; `None` if the pod's status already has the values of `new`. Fields that are not in `new` and the
/// conditions of other clients do not change.
pub fn patch(pod: &Pod, new: &Value) -> Option<Value> {
    let old = pod.status.as_ref().and_then(|status| serde_json::to_value(status).ok()).unwrap_or_default();
    let mut changes = Map::new();
    for (key, value) in new.as_object().into_iter().flatten() {
        let before = &old[key.as_str()];
        if key == "conditions" {
            changes.extend(conditions(before, value));
        } else if let Some(change) = change(before, value, MERGED_LISTS.contains(&key.as_str())) {
            changes.insert(key.clone(), change);
        }
    }
    (!changes.is_empty()).then(|| json!({ "metadata": { "uid": uid(pod) }, "status": changes }))
}

fn change(before: &Value, now: &Value, is_merged: bool) -> Option<Value> {
    if before == now {
        return None;
    }
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            let removed = before.keys().filter(|key| !now.contains_key(*key)).map(|key| (key.clone(), Value::Null));
            let changed = now.iter().filter_map(|(key, value)| {
                Some((key.clone(), change(before.get(key).unwrap_or(&Value::Null), value, false)?))
            });
            Some(removed.chain(changed).collect())
        }
        (Value::Array(_), Value::Array(now)) if is_merged => {
            Some([json!({ "$patch": "replace" })].into_iter().chain(now.iter().cloned()).collect())
        }
        _ => Some(now.clone()),
    }
}

/// The changed conditions, and the order of all: those of other clients first, as in the kubelet.
fn conditions(before: &Value, now: &Value) -> Vec<(String, Value)> {
    let [before, now] = [before, now].map(|list| list.as_array().map(Vec::as_slice).unwrap_or_default());
    let is_in = |list: &[Value], kind: &str| list.iter().any(|one| one["type"] == kind);
    let mut items: Vec<Value> = now.iter().filter(|one| !before.contains(one)).cloned().collect();
    for item in &mut items {
        for key in ["reason", "message"] {
            // A field that is missing becomes null, which removes its old value.
            item[key] = item[key].take();
        }
    }
    let removed = OWN.into_iter().filter(|kind| is_in(before, kind) && !is_in(now, kind));
    items.extend(removed.map(|kind| json!({ "$patch": "delete", "type": kind })));
    if items.is_empty() {
        return Vec::new();
    }
    let others = before.iter().filter(|one| !OWN.iter().any(|own| one["type"] == *own));
    // Both the agent and other clients set `DisruptionTarget`.
    let others = others.filter(|one| now.iter().all(|own| own["type"] != one["type"]));
    let order: Value = others.chain(now).map(|one| json!({ "type": one["type"] })).collect();
    vec![("$setElementOrder/conditions".to_owned(), order), ("conditions".to_owned(), Value::Array(items))]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(old: Value, new: Value, want: Value) {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "u"}, "status": old})).unwrap();
        let got = patch(&pod, &new);
        assert_eq!(got.as_ref().map_or(&Value::Null, |patch| &patch["status"]), &want, "{new}");
        assert!(got.is_none_or(|patch| patch["metadata"]["uid"] == "u"));
    }

    #[test]
    fn only_changed_fields_are_written() {
        let old = json!({"phase": "Running", "qosClass": "Burstable", "podIPs": [{"ip": "1"}],
            "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}});
        check(old.clone(), json!({"phase": "Running", "reason": null}), Value::Null);
        check(old.clone(), json!({"phase": "Failed", "podIP": "1"}), json!({"phase": "Failed", "podIP": "1"}));
        check(old.clone(), json!({"phase": null}), json!({"phase": null}));
        check(old.clone(), json!({"podIPs": [{"ip": "2"}]}), json!({"podIPs": [{"$patch": "replace"}, {"ip": "2"}]}));
        check(
            old,
            json!({"resources": {"limits": {"cpu": "2"}}}),
            json!({"resources": {"limits": {"cpu": "2", "memory": null}}}),
        );
        check(json!({}), json!({"podIPs": [{"ip": "2"}]}), json!({"podIPs": [{"ip": "2"}]}));
    }

    #[test]
    fn conditions_of_other_clients_are_kept() {
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let old = json!({"conditions": [condition("PodScheduled", "True"), condition("Ready", "False"), condition("gate", "True")]});
        check(
            old.clone(),
            json!({"conditions": [condition("Ready", "False"), condition("PodScheduled", "True")]}),
            Value::Null,
        );
        check(
            old.clone(),
            json!({"conditions": [condition("Ready", "True"), condition("PodScheduled", "True")]}),
            json!({
                "$setElementOrder/conditions": [{"type": "gate"}, {"type": "Ready"}, {"type": "PodScheduled"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null, "message": null}],
            }),
        );
        check(
            old,
            json!({"conditions": []}),
            json!({
                "$setElementOrder/conditions": [{"type": "gate"}],
                "conditions": [{"$patch": "delete", "type": "Ready"}, {"$patch": "delete", "type": "PodScheduled"}],
            }),
        );
    }
}
