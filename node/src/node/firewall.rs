//! Reports a failing firewall in the condition `NetworkUnavailable`. Pure.
//!
//! The taint of this condition only keeps new pods away. With `Ready=False`, one tenant whose policies cause the failure could get
//! the running pods of all tenants evicted.

use super::state::condition;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

/// Message of the condition and of events. It omits the error of `nft`, which can quote the rules of any namespace.
pub(crate) const MESSAGE: &str = "the node cannot update its rules for NetworkPolicies";
const TYPE: &str = "NetworkUnavailable";
const REASON: &str = "NetworkPoliciesFailed";

/// The condition to write, if any. CNI plugins and cloud providers set it, too; their failures are neither replaced nor cleared.
pub(super) fn network_condition(is_failing: bool, current: Option<&Node>) -> Option<Value> {
    let stored = current.and_then(|node| node.status.as_ref()?.conditions.as_ref());
    let failure = stored.into_iter().flatten().find(|one| one.type_ == TYPE && one.status == "True");
    match failure {
        Some(failure) if failure.reason.as_deref() != Some(REASON) => None,
        _ if is_failing => Some(condition(TYPE, "True", REASON, MESSAGE)),
        Some(_) => Some(condition(TYPE, "False", "NetworkPoliciesRecovered", "the node starts new pods again")),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_network_failures_of_other_components_are_left_alone() {
        for (status, reason, wanted) in [
            ("True", "NoRouteCreated", json!([null, null])),
            ("False", "RouteCreated", json!(["True", null])),
            ("True", REASON, json!(["True", "False"])),
        ] {
            let node = json!({"status": {"conditions": [condition(TYPE, status, reason, "")]}});
            let node: Node = serde_json::from_value(node).unwrap();
            let written = |is_failing| network_condition(is_failing, Some(&node)).unwrap_or_default()["status"].clone();
            assert_eq!(json!([written(true), written(false)]), wanted, "{reason}");
        }
    }
}
