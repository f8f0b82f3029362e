//! Finds the ResourceClaims of a pod, checks that the pod may use them, and selects the devices of a container. Pure.

use super::dra_api::{ClaimId, PreparedDevice};
use crate::pods::observed::uid;
use k8s_openapi::api::core::v1::{Container, Pod, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The record of a pod, by the UID of the claim.
pub(super) type Claims = BTreeMap<String, Claim>;

/// The record of a claim. It is written before the first call of a driver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) id: ClaimId,
    /// Driver, pool and name of each device.
    allocated: BTreeSet<[String; 3]>,
    /// The devices that are allocated without `adminAccess` or `shareID`. Empty in the records of older releases.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    exclusive: BTreeSet<[String; 3]>,
    /// `None` until all drivers have prepared the claim.
    pub(super) prepared: Option<Vec<PreparedDevice>>,
}

/// A pod's reference to a ResourceClaim.
#[derive(Debug)]
pub(super) struct Reference<'a> {
    /// The name in `spec.resourceClaims`; `None` for the claim that the scheduler has created for extended resources.
    in_pod: Option<&'a str>,
    pub(super) name: &'a str,
    /// True if the claim was generated from a template.
    must_be_owned: bool,
}

impl Claim {
    /// Checks that the claim is allocated, and reserved for the pod.
    pub(super) fn new(pod: &Pod, reference: &Reference<'_>, claim: &ResourceClaim) -> Result<Self, String> {
        let (namespace, pod_name) = (pod.namespace().unwrap_or_default(), pod.name_any());
        let (name, claim_uid) = (reference.name, claim.uid().unwrap_or_default());
        let is_owned = claim.owner_references().iter().any(|one| one.controller == Some(true) && one.uid == uid(pod));
        if reference.must_be_owned && !is_owned {
            return Err(format!(
                "ResourceClaim {namespace}/{name} was not created for Pod {namespace}/{pod_name} (Pod is not owner)"
            ));
        }
        let status = claim.status.clone().unwrap_or_default();
        if !status.reserved_for.iter().flatten().any(|consumer| consumer.uid == uid(pod)) {
            let pod_uid = uid(pod);
            return Err(format!("pod {pod_name} ({pod_uid}) is not allowed to use ResourceClaim {name} ({claim_uid})"));
        }
        let allocation = status.allocation.ok_or_else(|| format!("ResourceClaim {name}: not allocated"))?;
        let results = allocation.devices.and_then(|devices| devices.results).unwrap_or_default();
        let device = |one: &DeviceRequestAllocationResult| [&one.driver, &one.pool, &one.device].map(String::clone);
        let exclusive = results.iter().filter(|one| one.admin_access != Some(true) && one.share_id.is_none());
        Ok(Self {
            id: ClaimId { namespace, uid: claim_uid, name: name.to_owned() },
            allocated: results.iter().map(device).collect(),
            exclusive: exclusive.map(device).collect(),
            prepared: None,
        })
    }

    pub(super) fn drivers(&self) -> BTreeSet<String> {
        self.allocated.iter().map(|[driver, ..]| driver.clone()).collect()
    }

    /// True if the claim of a pod that has ended must be unprepared first: it has one of these devices, or is an earlier
    /// allocation of this claim.
    pub(super) fn must_wait_for(&self, old: &Self) -> bool {
        match self.id == old.id {
            true => self.allocated != old.allocated,
            false => !self.allocated.is_disjoint(&old.allocated),
        }
    }

    /// True if both claims hold a device exclusively, or if they are different allocations of one claim.
    pub(super) fn conflicts_with(&self, active: &Self) -> bool {
        match self.id == active.id {
            true => self.allocated != active.allocated,
            false => !self.exclusive.is_disjoint(&active.exclusive),
        }
    }
}

pub(crate) fn has_claims(pod: &Pod) -> bool {
    !references(pod).is_ok_and(|all| all.is_empty())
}

/// Fails while a claim has not been generated from its template.
pub(super) fn references(pod: &Pod) -> Result<Vec<Reference<'_>>, String> {
    let (status, mut all) = (pod.status.as_ref(), Vec::new());
    let statuses = status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let statuses: BTreeMap<&str, &PodResourceClaimStatus> = statuses.map(|one| (one.name.as_str(), one)).collect();
    for claim in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        let (name, must_be_owned) = match (&claim.resource_claim_name, statuses.get(claim.name.as_str()).copied()) {
            (Some(name), _) => (Some(name.as_str()), false),
            // Without a name, no claim is needed.
            (None, Some(generated)) => (generated.resource_claim_name.as_deref(), true),
            (None, None) => {
                let full_name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
                return Err(format!("pod {full_name:?}: ResourceClaim not created yet"));
            }
        };
        all.extend(name.map(|name| Reference { in_pod: Some(claim.name.as_str()), name, must_be_owned }));
    }
    let extended = status.and_then(|status| status.extended_resource_claim_status.as_ref());
    all.extend(extended.map(|one| Reference { in_pod: None, name: &one.resource_claim_name, must_be_owned: false }));
    Ok(all)
}

/// Removes the references that repeat an earlier one under another name.
pub(super) fn distinct(mut references: Vec<Reference<'_>>) -> Vec<Reference<'_>> {
    let mut seen = BTreeSet::new();
    references.retain(|one| seen.insert((one.name, one.must_be_owned)));
    references
}

/// The CDI devices of a container. Fails unless all claims of the pod are prepared.
pub(super) fn cdi_devices(pod: &Pod, container: &Container, claims: &Claims) -> Result<BTreeSet<String>, String> {
    let mut names = BTreeSet::new();
    let prepared = claims.values().filter_map(|claim| Some((claim.id.name.as_str(), claim.prepared.as_ref()?)));
    let by_name: BTreeMap<&str, &Vec<PreparedDevice>> = prepared.collect();
    let requests = requests(pod, container);
    for reference in references(pod)? {
        let prepared = by_name.get(reference.name);
        let prepared = prepared.ok_or_else(|| format!("ResourceClaim {} is not prepared", reference.name))?;
        for request in requests.get(&reference.in_pod).into_iter().flatten().copied() {
            let is_wanted = |device: &&PreparedDevice| {
                let served = &device.request_names;
                request.is_empty() || served.is_empty() || served.iter().any(|name| name == request)
            };
            names.extend(prepared.iter().filter(is_wanted).flat_map(|device| device.cdi_device_ids.clone()));
        }
    }
    Ok(names)
}

/// The requests that a container uses, by [`Reference::in_pod`]. An empty name stands for all requests of the claim.
fn requests<'a>(pod: &'a Pod, container: &'a Container) -> BTreeMap<Option<&'a str>, Vec<&'a str>> {
    let extended = pod.status.iter().flat_map(|status| &status.extended_resource_claim_status);
    let own = extended.flat_map(|one| &one.request_mappings).filter(|one| one.container_name == container.name);
    let mut all = BTreeMap::from([(None, Vec::from_iter(own.map(|one| one.request_name.as_str())))]);
    for one in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
        all.entry(Some(one.name.as_str())).or_default().push(one.request.as_deref().unwrap_or_default());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn pod(claims: Value, status: Value) -> Pod {
        let metadata = json!({"name": "p", "namespace": "a", "uid": "u"});
        from_value(json!({"metadata": metadata, "spec": {"resourceClaims": claims}, "status": status})).unwrap()
    }

    fn claim(name: &str, device: &str, prepared: Value) -> Claim {
        let id = json!({"namespace": "a", "uid": name, "name": name});
        from_value(json!({"id": id, "allocated": [["d", "p", device]], "prepared": prepared})).unwrap()
    }

    #[test]
    fn a_generated_claim_must_exist_belong_to_the_pod_and_be_reserved_for_it() {
        let template = || json!([{"name": "x", "resourceClaimTemplateName": "t"}]);
        let error = references(&pod(template(), json!({}))).unwrap_err();
        assert_eq!(error, "pod \"a/p\": ResourceClaim not created yet");
        assert!(!has_claims(&pod(template(), json!({"resourceClaimStatuses": [{"name": "x"}]}))));
        let pod = pod(template(), json!({"resourceClaimStatuses": [{"name": "x", "resourceClaimName": "c"}]}));
        for (owner, consumer, allocation, wanted) in [
            ("u", "u", json!({}), None),
            ("v", "u", json!({}), Some("ResourceClaim a/c was not created for Pod a/p (Pod is not owner)")),
            ("u", "v", json!({}), Some("pod p (u) is not allowed to use ResourceClaim c (1)")),
            ("u", "u", Value::Null, Some("ResourceClaim c: not allocated")),
        ] {
            let metadata = json!({"uid": "1", "ownerReferences": [{"uid": owner, "controller": true}]});
            let status = json!({"reservedFor": [{"uid": consumer}], "allocation": allocation});
            let claim = from_value(json!({"metadata": metadata, "status": status})).unwrap();
            assert_eq!(Claim::new(&pod, &references(&pod).unwrap()[0], &claim).err().as_deref(), wanted);
        }
    }

    #[test]
    fn a_container_gets_the_devices_of_the_requests_that_it_names() {
        let mapping = json!({"containerName": "mapped", "requestName": "two"});
        let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": [mapping]}});
        let pod = pod(json!([{"name": "x", "resourceClaimName": "c"}]), status);
        let check = |container: Value, prepared: Value| {
            let claims = Claims::from([("c".to_owned(), claim("c", "0", prepared))]);
            cdi_devices(&pod, &from_value(container).unwrap(), &claims).map(String::from_iter)
        };
        let device = |requests: &[&str], id: &str| json!({"request_names": requests, "cdi_device_ids": [id]});
        let prepared = json!([device(&["one"], "1"), device(&["two"], "2"), device(&[], "3")]);
        for (container, wanted) in [
            (json!({"resources": {"claims": [{"name": "x"}]}}), "123"),
            (json!({"resources": {"claims": [{"name": "x", "request": "one"}]}}), "13"),
            (json!({"name": "mapped"}), "23"),
            (json!({}), ""),
        ] {
            assert_eq!(check(container, prepared.clone()).unwrap(), wanted);
        }
        assert_eq!(check(json!({}), Value::Null).unwrap_err(), "ResourceClaim c is not prepared");
    }

    #[test]
    fn a_claim_waits_for_the_previous_user_of_its_devices_and_for_its_previous_allocation() {
        let old = claim("c", "0", Value::Null);
        let waits = |(name, device): (&str, &str)| claim(name, device, Value::Null).must_wait_for(&old);
        assert_eq!([("c", "0"), ("c", "1"), ("d", "0"), ("d", "1")].map(waits), [false, true, true, false]);
    }

    #[test]
    fn a_claim_that_a_pod_names_many_times_is_prepared_once() {
        let names = || (0..20_000).map(|number| format!("x{number}"));
        let pod = pod(names().map(|name| json!({"name": name, "resourceClaimName": "c"})).collect(), json!({}));
        assert_eq!(distinct(references(&pod).unwrap()).len(), 1);
        let used: Value = names().map(|name| json!({ "name": name })).collect();
        let container: Container = from_value(json!({"resources": {"claims": used}})).unwrap();
        let prepared = json!([{"request_names": [], "cdi_device_ids": ["1"]}]);
        let claims = Claims::from([("c".to_owned(), claim("c", "0", prepared))]);
        assert_eq!(Vec::from_iter(cdi_devices(&pod, &container, &claims).unwrap()), ["1"]);
    }
}
