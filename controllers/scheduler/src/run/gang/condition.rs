//! Writes the condition `PodGroupInitiallyScheduled`. Once it is true, it never changes.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};

const TYPE: &str = "PodGroupInitiallyScheduled";

/// Records the outcome of a trial: `failure` is its message, or `None` if the gang is placed.
pub(super) async fn write(client: Client, group: &PodGroup, failure: Option<&str>) {
    let Some(patch) = patch(group, failure) else { return };
    let groups: Api<PodGroup> = Api::namespaced(client, group.metadata.namespace.as_deref().unwrap_or_default());
    let name = group.metadata.name.as_deref().unwrap_or_default();
    if let Err(error) = groups.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await {
        tracing::debug!(pod_group = name, %error, "failed to set the condition PodGroupInitiallyScheduled");
    }
}

fn patch(group: &PodGroup, failure: Option<&str>) -> Option<Value> {
    let current =
        group.status.iter().flat_map(|status| status.conditions.iter().flatten()).find(|one| one.type_ == TYPE);
    if current.is_some_and(|current| current.status == "True" || Some(current.message.as_str()) == failure) {
        return None;
    }
    let (status, reason) = if failure.is_some() { ("False", "Unschedulable") } else { ("True", "Scheduled") };
    let since = current.filter(|current| current.status == status).map(|current| current.last_transition_time.clone());
    let condition = json!({
        "type": TYPE, "status": status, "reason": reason, "message": failure.unwrap_or_default(),
        "lastTransitionTime": since.unwrap_or(Time(Timestamp::now())), "observedGeneration": group.metadata.generation,
    });
    let mut metadata = json!({ "uid": group.metadata.uid });
    if failure.is_some() {
        // The informer may not show an earlier success yet.
        metadata["resourceVersion"] = json!(group.metadata.resource_version);
    }
    Some(json!({ "metadata": metadata, "status": { "conditions": [condition] } }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object;

    #[test]
    fn only_changes_are_written_and_success_is_final() {
        let apply = |patch: Option<Value>| -> PodGroup { object(json!({"status": patch.unwrap()["status"]})) };
        let failed = apply(patch(&PodGroup::default(), Some("full")));
        assert_eq!(patch(&failed, Some("full")), None);
        let placed = apply(patch(&failed, None));
        assert_eq!((patch(&placed, None), patch(&placed, Some("full"))), (None, None));
    }
}
