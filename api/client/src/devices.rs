//! Rules of dynamic resource allocation that scheduler and controllers share.

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
    ResourceClaimConsumerReference,
};

/// Keeps a claim while it has devices.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// ResourceClaims of one pod. The scheduler checks each for every node and writes it before the binding; the node records each.
pub const CLAIMS_MAX: usize = 256;

/// Driver, pool and name of a device.
pub type DeviceId<'a> = (&'a str, &'a str, &'a str);

/// The ResourceClaim behind an entry of a pod's `spec.resourceClaims`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimName<'a> {
    Shared(&'a str),
    /// Created from a template. The pod must be its owner.
    Generated(&'a str),
    NotCreatedYet,
    NotNeeded,
}

pub fn claims_of_pod(pod: &Pod) -> impl Iterator<Item = (&PodResourceClaim, ClaimName<'_>)> {
    let statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let generated: std::collections::BTreeMap<_, _> =
        statuses.map(|one| (&one.name, &one.resource_claim_name)).collect();
    pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()).map(move |entry| {
        let name = match (&entry.resource_claim_name, generated.get(&entry.name).copied()) {
            (Some(name), _) => ClaimName::Shared(name),
            (None, Some(Some(name))) => ClaimName::Generated(name),
            (None, Some(None)) => ClaimName::NotNeeded,
            (None, None) => ClaimName::NotCreatedYet,
        };
        (entry, name)
    })
}

impl<'a> ClaimName<'a> {
    pub fn get(self) -> Option<&'a str> {
        if let Self::Shared(name) | Self::Generated(name) = self { Some(name) } else { None }
    }

    /// False if another claim has taken the name of the generated one.
    pub fn accepts(self, claim: &ResourceClaim, pod: &Pod) -> bool {
        let mut owners = claim.metadata.owner_references.iter().flatten();
        matches!(self, Self::Shared(_))
            || owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref())
    }
}

pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

pub fn allocated_devices(
    allocation: &AllocationResult,
) -> impl Iterator<Item = (DeviceId<'_>, &DeviceRequestAllocationResult)> {
    let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
    results.map(|result| ((&*result.driver, &*result.pool, &*result.device), result))
}

pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// The entry of a pod in `status.reservedFor`.
pub fn consumer(pod: &Pod) -> ResourceClaimConsumerReference {
    let (name, uid) = (pod.metadata.name.clone().unwrap_or_default(), pod.metadata.uid.clone().unwrap_or_default());
    ResourceClaimConsumerReference { api_group: None, resource: "pods".to_owned(), name, uid }
}

pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    consumers(claim).iter().any(|consumer| Some(&consumer.uid) == pod.metadata.uid.as_ref())
}

/// True if the rule taints the device. A rule without a selector taints none.
pub fn rule_selects(rule: &DeviceTaintRule, (driver, pool, device): DeviceId) -> bool {
    let Some(selector) = &rule.spec.device_selector else { return false };
    let fields = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
    fields.into_iter().all(|(wanted, own)| wanted.as_deref().is_none_or(|wanted| wanted == own))
}

pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let covers = |own: &Option<String>, wanted: &str| own.as_deref().is_none_or(|own| own.is_empty() || own == wanted);
    let has_same_value = toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    covers(&toleration.effect, &taint.effect)
        && covers(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists") || has_same_value)
}
