//! Grows the file system of a mounted volume after the driver's resizer has grown the volume.

use super::driver::{Ability, Driver};
use super::messages::{CapacityRange, Expand, Publish};
use super::{Csi, Volume};
use crate::api_request::request;
use crate::pods::resources::{List, read};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

/// The condition with which the resizer hands a claim over to the node.
const PENDING: &str = "FileSystemResizePending";

impl Csi {
    pub(super) async fn expand(&self, driver: &Driver, volume: &Volume, publish: Publish) -> Result<(), String> {
        let Some(claim) = volume.claim.as_ref().filter(|_| !publish.readonly) else { return Ok(()) };
        let mut conditions = claim.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        let storage = |list: Option<&List>| read(list).remove("storage");
        let is_pending = conditions.iter().any(|condition| condition.type_ == PENDING);
        let Some(size) = storage(volume.spec.capacity.as_ref()).filter(|_| is_pending) else { return Ok(()) };
        if driver.can(Ability::Expand) {
            let expand = Expand {
                volume_id: publish.volume_id,
                volume_path: publish.target_path,
                capacity_range: Some(CapacityRange { required_bytes: size.value() }),
                staging_target_path: publish.staging_target_path,
                volume_capability: publish.volume_capability,
                secrets: self.secrets(volume.source.node_expand_secret_ref.as_ref()).await?,
            };
            driver.run("NodeExpandVolume", expand).await?;
        }
        conditions.retain(|condition| ![PENDING, "Resizing", "NodeResizeError"].contains(&condition.type_.as_str()));
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": claim.metadata.resource_version},
            "status": {"capacity": {"storage": size.to_string()}, "conditions": conditions, "allocatedResourceStatuses": null},
        }));
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &claim.namespace().unwrap_or_default());
        request("update the claim", claims.patch_status(&claim.name_any(), &PatchParams::default(), &patch))
            .await
            .map(drop)
    }
}
