//! Grows the file system of a mounted volume after the driver's resizer has grown the volume.

use super::driver::{Ability, Driver};
use super::messages::{CapacityRange, Expand, Publish};
use super::record::Record;
use super::{Csi, Volume};
use crate::api_request::request;
use crate::pods::resources::{List, read};
use crate::rpc::Failure;
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tonic::Code;

/// The condition with which the resizer hands a claim over to the node.
const PENDING: &str = "FileSystemResizePending";
const ERROR: &str = "NodeResizeError";
const IN_PROGRESS: &str = "NodeResizeInProgress";

impl Csi {
    pub(super) async fn expand(
        &self,
        driver: &Driver,
        record: &Record,
        volume: &Volume,
        publish: Publish,
    ) -> Result<(), String> {
        let Some(claim) = volume.claim.as_ref().filter(|_| !publish.readonly) else { return Ok(()) };
        let Some(size) = storage(volume.spec.capacity.as_ref()).filter(|_| waits_for_node(claim)) else {
            return Ok(());
        };
        let _lock = self.lock(record).await;
        if driver.can(Ability::Expand) {
            let expand = Expand {
                volume_id: publish.volume_id,
                volume_path: publish.target_path,
                capacity_range: Some(CapacityRange { required_bytes: size.value() }),
                staging_target_path: publish.staging_target_path,
                volume_capability: publish.volume_capability,
                secrets: self.secrets(volume.source.node_expand_secret_ref.as_ref()).await?,
            };
            if let Err(failure) = driver.run("NodeExpandVolume", expand).await {
                return self.report_failure(claim, failure).await;
            }
        }
        let conditions = conditions_without(claim, &[PENDING, "Resizing", ERROR]);
        let capacity = json!({"storage": size.to_string()});
        let status = json!({"capacity": capacity, "conditions": conditions, "allocatedResourceStatuses": null});
        self.patch_claim(claim, status).await
    }

    /// Writes the driver's error to the claim. Succeeds if a retry cannot help, so that the pod starts with the old size.
    async fn report_failure(&self, claim: &PersistentVolumeClaim, failure: Failure) -> Result<(), String> {
        let Some(code) = failure.final_code else { return Err(failure.message) };
        // The resizer accepts a reduced request only after the node has given up.
        let is_infeasible =
            matches!(code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound) || is_reduced(claim);
        let mut conditions = conditions_without(claim, &[ERROR]);
        let message = format!("failed to expand pvc with {}", failure.message);
        let old = claim.status.clone().unwrap_or_default();
        let reported = old.conditions.into_iter().flatten().find(|condition| condition.type_ == ERROR);
        let since = reported.and_then(|condition| condition.last_transition_time).unwrap_or(Time(Timestamp::now()));
        conditions.push(json!({"type": ERROR, "status": "True", "message": message, "lastTransitionTime": since}));
        let mut status = json!({"conditions": conditions});
        // Older resizers know neither field, and would never reset the state.
        if old.allocated_resources.is_some() || old.allocated_resource_statuses.is_some() {
            let state = if is_infeasible { "NodeResizeInfeasible" } else { IN_PROGRESS };
            status["allocatedResourceStatuses"] = json!({"storage": state});
        }
        self.patch_claim(claim, status).await.map_err(|error| format!("{}; {error}", failure.message))?;
        // `FailedPrecondition` means that the driver cannot expand a volume that is in use.
        if is_infeasible || code == Code::FailedPrecondition { Ok(()) } else { Err(failure.message) }
    }

    async fn patch_claim(&self, claim: &PersistentVolumeClaim, status: Value) -> Result<(), String> {
        let metadata = json!({"resourceVersion": claim.metadata.resource_version});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": status}));
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &claim.namespace().unwrap_or_default());
        request("update the claim", claims.patch_status(&claim.name_any(), &PatchParams::default(), &patch))
            .await
            .map(drop)
    }
}

fn waits_for_node(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    match status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage")) {
        Some(state) => state == "NodeResizePending" || state == IN_PROGRESS,
        // Older resizers set only the condition.
        None => status.conditions.iter().flatten().any(|condition| condition.type_ == PENDING),
    }
}

/// True if the claim now requests less than the size of its current expansion.
fn is_reduced(claim: &PersistentVolumeClaim) -> bool {
    let requested = storage(claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()));
    let allocated = storage(claim.status.as_ref().and_then(|status| status.allocated_resources.as_ref()));
    requested.zip(allocated).is_some_and(|(requested, allocated)| requested.value() < allocated.value())
}

fn conditions_without(claim: &PersistentVolumeClaim, types: &[&str]) -> Vec<Value> {
    let all = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    all.filter(|condition| !types.contains(&condition.type_.as_str())).map(|condition| json!(condition)).collect()
}

fn storage(list: Option<&List>) -> Option<Quantity> {
    read(list).remove("storage")
}
