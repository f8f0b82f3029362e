//! NodeDeclaredFeatureValidator: rejects a change of a pod that needs a feature which its node does not declare.

use crate::registry::{Cx, Kind, Registry};
use api_machinery::status::{Status, reason};
use api_machinery::{meta, value};
use serde_json::Value;

/// Checks a resize. Validation rejects other updates that change resources.
pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), Status> {
    let name = value::str_or_empty(new, &["spec", "nodeName"]);
    let mut missing = needed(&new["spec"], &old["spec"]);
    if name.is_empty() || missing.is_empty() {
        return Ok(());
    }
    let forbidden = |why: String| Status::forbidden(kind.resource(), meta::name(new), why);
    let node = match super::cluster_object(registry, "nodes", name).await {
        Err(status) if status.reason == reason::NOT_FOUND => return Err(forbidden(format!("node {name:?} not found"))),
        found => found?,
    };
    let node = registry.decode_in_turn(cx.user, &node).await.map_err(Status::internal_error)?;
    let declared = value::items_at(&node, &["status", "declaredFeatures"]);
    missing.retain(|feature| declared.iter().all(|own| own.as_str() != Some(*feature)));
    if missing.is_empty() {
        return Ok(());
    }
    Err(forbidden(format!(
        "pod update requires features {} which are not available on node {name:?}",
        missing.join(", ")
    )))
}

/// The features that a node needs to change a pod from the spec `old` to `new`.
fn needed(new: &Value, old: &Value) -> Vec<&'static str> {
    let is_resized = |new: &Value, old: &Value| !value::semantic_eq(new.get("resources"), old.get("resources"));
    let mut pairs = value::items_at(new, &["initContainers"]).iter().zip(value::items_at(old, &["initContainers"]));
    let mut features = Vec::new();
    if is_resized(new, old) {
        features.push("InPlacePodLevelResourcesVerticalScaling");
    }
    if pairs.any(|(new, old)| old["restartPolicy"] != "Always" && is_resized(new, old)) {
        features.push("InPlacePodVerticalScalingInitContainers");
    }
    features
}

#[cfg(test)]
mod tests {
    use super::needed;
    use serde_json::json;

    #[test]
    fn only_resizes_of_the_pod_and_of_plain_init_containers_need_a_feature() {
        let spec = |[pod, init, sidecar, main]: [&str; 4]| {
            let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
            json!({"resources": cpu(pod), "containers": [{"resources": cpu(main)}],
                "initContainers": [{"resources": cpu(init)}, {"resources": cpu(sidecar), "restartPolicy": "Always"}]})
        };
        for (amounts, expected) in [
            (["1", "1", "2", "2"], ""),
            (["2", "1", "1", "1"], "InPlacePodLevelResourcesVerticalScaling"),
            (["1", "2", "1", "1"], "InPlacePodVerticalScalingInitContainers"),
        ] {
            assert_eq!(needed(&spec(amounts), &spec(["1"; 4])).join(" "), expected);
        }
    }
}
