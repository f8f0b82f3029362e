//! Reports claims that wait for a larger volume (kube-controller-manager: `persistentvolume-expander-controller`).
//!
//! No built-in type of volume can be expanded by a controller. CSI volumes are expanded by the resizer of their driver.

use crate::Context;
use api_client::Delta;
use api_client::events::Level;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

pub fn start(context: &Context) {
    let recorder = context.recorder.named("volume_expand");
    context.informers.claims.on_change(move |delta| {
        if let Delta::Applied { old, new } = delta
            && awaited_size(new) > old.as_deref().and_then(awaited_size)
        {
            let message = "waiting for an external controller to expand this PVC";
            recorder.event(new.as_ref(), Level::Normal, "ExternalExpanding", message);
        }
    });
}

/// The requested size, if the claim has a volume that is smaller.
fn awaited_size(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let lists = [&claim.spec.as_ref()?.resources.as_ref()?.requests, &claim.status.as_ref()?.capacity];
    let [requested, present] = lists.map(|list| list.as_ref()?.get("storage")?.0.parse::<Quantity>().ok());
    requested.filter(|requested| present.is_some_and(|present| *requested > present))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    // proves: CT-28
    #[test]
    fn a_claim_waits_only_if_its_volume_is_too_small() {
        for (capacity, waits) in
            [(json!({}), false), (json!({"storage": "2048Mi"}), false), (json!({"storage": "2G"}), true)]
        {
            let claim =
                json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}, "status": {"capacity": capacity}});
            assert_eq!(awaited_size(&crate::testing::typed(claim)).is_some(), waits, "{capacity}");
        }
    }
}
