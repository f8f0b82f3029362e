//! The names of the limits that apply to a kind, and the amounts that an object of it uses.

use crate::amounts::{Amounts, read};
use crate::gvk::GroupResource;
use crate::meta;
use crate::pod::{Basis, resources};
use crate::quantity::{Format, Quantity};
use crate::value::{bool_at, get, i64_at, items_at, str_or_empty};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use std::collections::BTreeMap;

const POD_LIMITS: &[&str] = &[
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
];
const SERVICE_LIMITS: &[&str] = &["services", "services.nodeports", "services.loadbalancers"];
const CLAIM_LIMITS: &[&str] = &["persistentvolumeclaims", "requests.storage"];
/// Between the name of a storage class and one of [`CLAIM_LIMITS`].
const BY_STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
const BY_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// Extended resources that are made from the name of a device class.
const IMPLICIT_DEVICES: &str = "deviceclass.resource.kubernetes.io/";
/// Kinds whose number could be limited by the plural name before `count/` existed.
const COUNTED_BY_NAME: &[&str] = &["configmaps", "replicationcontrollers", "resourcequotas", "secrets"];
/// Devices that a request for all devices of a class can get at most.
const DEVICES_MAX: i64 = 32;

/// Kinds of which more than the number is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rules {
    Pods,
    Services,
    Claims,
    DeviceClaims,
    Count,
}

impl Rules {
    pub(super) fn of(resource: GroupResource<'_>) -> Self {
        match (resource.group, resource.resource) {
            ("", "pods") => Self::Pods,
            ("", "services") => Self::Services,
            ("", "persistentvolumeclaims") => Self::Claims,
            ("resource.k8s.io", "resourceclaims") => Self::DeviceClaims,
            _ => Self::Count,
        }
    }
}

/// The limit of the number of objects: `count/deployments.apps`.
pub fn count_name(resource: GroupResource<'_>) -> String {
    format!("count/{resource}")
}

/// True if the limit `name` of a quota applies to objects of this kind.
pub fn is_limited(resource: GroupResource<'_>, name: &str) -> bool {
    if let Some(counted) = name.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return plural == resource.resource && group == resource.group;
    }
    match Rules::of(resource) {
        Rules::Pods => {
            POD_LIMITS.contains(&name)
                || name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-")
                || name.strip_prefix("requests.").is_some_and(is_extended)
        }
        Rules::Services => SERVICE_LIMITS.contains(&name),
        Rules::Claims => CLAIM_LIMITS.contains(&name.split_once(BY_STORAGE_CLASS).map_or(name, |(_, limit)| limit)),
        Rules::DeviceClaims => name.ends_with(BY_DEVICE_CLASS),
        Rules::Count => resource.group.is_empty() && resource.resource == name && COUNTED_BY_NAME.contains(&name),
    }
}

/// True if the usage of this limit depends on the content of the objects, not only on their number.
pub fn needs_objects(resource: GroupResource<'_>, name: &str) -> bool {
    let is_number = name.starts_with("count/") || matches!(name, "services" | "persistentvolumeclaims");
    Rules::of(resource) != Rules::Count && !is_number
}

/// True for resources that are not part of Kubernetes, such as `example.com/gpu`.
fn is_extended(name: &str) -> bool {
    name.starts_with(IMPLICIT_DEVICES) || (name.contains('/') && !name.contains("kubernetes.io/"))
}

/// The amounts that an object uses, by the names of the limits.
pub fn usage(resource: GroupResource<'_>, object: &Value, now: Timestamp) -> Amounts {
    let mut used = Amounts::from([(count_name(resource), number(1))]);
    match Rules::of(resource) {
        Rules::Pods if is_over(object, now) => {}
        Rules::Pods => {
            let of = |key| resources(object, key, Basis::Charged);
            add_pod(&of("requests"), &of("limits"), &mut used);
        }
        Rules::Services => add_service(&object["spec"], &mut used),
        Rules::Claims => add_claim(object, &mut used),
        Rules::DeviceClaims => add_devices(object, &mut used),
        Rules::Count if resource.group.is_empty() && COUNTED_BY_NAME.contains(&resource.resource) => {
            used.insert(resource.resource.to_owned(), number(1));
        }
        Rules::Count => {}
    }
    used
}

fn number(count: i64) -> Quantity {
    Quantity::from_units(count, Format::DecimalSi)
}

/// True if the pod has ended, or should have been gone for its whole grace period: then its node may be lost. Such pods use no
/// resources but still count as objects.
fn is_over(pod: &Value, now: Timestamp) -> bool {
    if matches!(str_or_empty(pod, &["status", "phase"]), "Failed" | "Succeeded") {
        return true;
    }
    let deleted = meta::deletion_timestamp(pod).and_then(|when| when.parse::<Timestamp>().ok());
    let (Some(deleted), Some(grace)) = (deleted, meta::deletion_grace_period_seconds(pod)) else { return false };
    deleted.saturating_add(SignedDuration::from_secs(grace)).is_ok_and(|end| now > end)
}

/// Adds the usage of a pod, or of a container, with these requests and limits.
pub(super) fn add_pod(requests: &Amounts, limits: &Amounts, used: &mut Amounts) {
    used.insert("pods".to_owned(), number(1));
    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(request) = requests.get(name) {
            used.insert(name.to_owned(), *request);
            used.insert(format!("requests.{name}"), *request);
        }
        if let Some(limit) = limits.get(name) {
            used.insert(format!("limits.{name}"), *limit);
        }
    }
    for (name, request) in requests {
        let is_huge_page = name.starts_with("hugepages-");
        if is_huge_page {
            used.insert(name.clone(), *request);
        }
        if is_huge_page || is_extended(name) {
            used.insert(format!("requests.{name}"), *request);
        }
    }
}

fn add_service(spec: &Value, used: &mut Amounts) {
    let ports = items_at(spec, &["ports"]);
    let is_balanced = spec["type"] == "LoadBalancer";
    let node_ports = match str_or_empty(spec, &["type"]) {
        // Ports are not allocated yet when a request is charged, so the intent counts.
        "LoadBalancer" if bool_at(spec, &["allocateLoadBalancerNodePorts"]) == Some(false) => {
            ports.iter().filter(|port| i64_at(port, &["nodePort"]).unwrap_or(0) != 0).count()
        }
        "LoadBalancer" | "NodePort" => ports.len(),
        _ => 0,
    };
    let counts = [1, node_ports as i64, i64::from(is_balanced)];
    used.extend(SERVICE_LIMITS.iter().zip(counts).map(|(name, count)| ((*name).to_owned(), number(count))));
}

fn add_claim(claim: &Value, used: &mut Amounts) {
    let storage = |path: &[&str]| read(claim, path).remove("storage").map(whole_bytes);
    let mut amounts = vec![(CLAIM_LIMITS[0], number(1))];
    if let Some(requested) = storage(&["spec", "resources", "requests"]) {
        // After a failed expansion the volume may be larger than the claim.
        let allocated = storage(&["status", "allocatedResources"]).unwrap_or(Quantity::ZERO);
        amounts.push((CLAIM_LIMITS[1], if allocated > requested { allocated } else { requested }));
    }
    let class = match storage_class(claim) {
        // An update may add an empty annotation to a claim that already has a volume of the class in its spec.
        "" => str_or_empty(claim, &["spec", "storageClassName"]),
        class => class,
    };
    for (name, amount) in amounts {
        used.insert(name.to_owned(), amount);
        if !class.is_empty() {
            used.insert(format!("{class}{BY_STORAGE_CLASS}{name}"), amount);
        }
    }
}

/// The storage class of a claim; empty if it has none. Older clients set an annotation.
pub fn storage_class(claim: &Value) -> &str {
    meta::annotation(claim, "volume.beta.kubernetes.io/storage-class")
        .unwrap_or_else(|| str_or_empty(claim, &["spec", "storageClassName"]))
}

fn whole_bytes(amount: Quantity) -> Quantity {
    if amount.is_whole() { amount } else { Quantity::from_units(amount.value(), amount.format()) }
}

/// Adds the devices that a ResourceClaim can get at most, by class.
fn add_devices(claim: &Value, used: &mut Amounts) {
    let mut devices: BTreeMap<&str, i64> = BTreeMap::new();
    for request in items_at(claim, &["spec", "devices", "requests"]) {
        // Only one of the alternatives is used.
        let mut most: BTreeMap<&str, i64> = BTreeMap::new();
        for one in get(request, &["exactly"]).into_iter().chain(items_at(request, &["firstAvailable"])) {
            let count = match str_or_empty(one, &["allocationMode"]) {
                "ExactCount" => i64_at(one, &["count"]).unwrap_or(0),
                "All" => DEVICES_MAX,
                _ => 0,
            };
            let highest = most.entry(str_or_empty(one, &["deviceClassName"])).or_default();
            *highest = count.max(*highest);
        }
        for (class, count) in most {
            let sum = devices.entry(class).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    used.extend(devices.into_iter().map(|(class, count)| (format!("{class}{BY_DEVICE_CLASS}"), number(count))));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amounts::text;
    use serde_json::json;

    fn resource(name: &'static str) -> GroupResource<'static> {
        let (resource, group) = name.split_once('.').unwrap_or((name, ""));
        GroupResource { group, resource }
    }

    // proves: EX-18
    #[test]
    fn limits_apply_to_the_kinds_that_use_them() {
        for (kind, name, want) in [
            ("pods", "cpu", true),
            ("pods", "requests.example.com/gpu", true),
            ("pods", "requests.hugepages-2Mi", true),
            ("pods", "requests.storage", false),
            ("pods", "count/pods", true),
            ("persistentvolumeclaims", "requests.storage", true),
            ("persistentvolumeclaims", "gold.storageclass.storage.k8s.io/requests.storage", true),
            ("persistentvolumeclaims", "gold.storageclass.storage.k8s.io/pods", false),
            ("deployments.apps", "count/deployments.apps", true),
            ("deployments.apps", "count/deployments.extensions", false),
            ("secrets", "secrets", true),
            ("configmaps", "secrets", false),
            ("resourceclaims.resource.k8s.io", "gpu.deviceclass.resource.k8s.io/devices", true),
            ("services", "services.nodeports", true),
        ] {
            assert_eq!(is_limited(resource(kind), name), want, "{kind} {name}");
        }
    }

    // proves: EX-18
    #[test]
    fn each_kind_has_its_usage() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().expect("a time");
        let amounts = json!({"requests": {"cpu": "1", "example.com/gpu": "2"}, "limits": {"cpu": "2"}});
        let pod = |status: Value, deleted: &str| {
            json!({"metadata": {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": 30},
                "spec": {"containers": [{"name": "a", "resources": amounts}]}, "status": status})
        };
        let running = "count/pods=1,cpu=1,limits.cpu=2,pods=1,requests.cpu=1,requests.example.com/gpu=2";
        let ports = json!([{"port": 1, "nodePort": 30001}, {"port": 2}]);
        let service = |kind: &str, allocates: bool| json!({"spec": {"type": kind, "ports": ports, "allocateLoadBalancerNodePorts": allocates}});
        let claim = json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}},
            "status": {"allocatedResources": {"storage": "2Gi"}}});
        let devices = json!({"spec": {"devices": {"requests": [
            {"exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2}},
            {"firstAvailable": [{"deviceClassName": "gpu", "allocationMode": "All"},
                {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1}]}]}}});
        for (kind, object, want) in [
            ("pods", pod(json!({"phase": "Running"}), "2026-01-01T00:00:40Z"), running),
            ("pods", pod(json!({"phase": "Failed"}), "2026-01-01T00:00:40Z"), "count/pods=1"),
            ("pods", pod(json!({"phase": "Running"}), "2026-01-01T00:00:20Z"), "count/pods=1"),
            (
                "services",
                service("LoadBalancer", false),
                "count/services=1,services=1,services.loadbalancers=1,services.nodeports=1",
            ),
            (
                "services",
                service("NodePort", true),
                "count/services=1,services=1,services.loadbalancers=0,services.nodeports=2",
            ),
            (
                "persistentvolumeclaims",
                claim,
                "count/persistentvolumeclaims=1,gold.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
                 gold.storageclass.storage.k8s.io/requests.storage=2Gi,persistentvolumeclaims=1,requests.storage=2Gi",
            ),
            (
                "resourceclaims.resource.k8s.io",
                devices,
                "count/resourceclaims.resource.k8s.io=1,gpu.deviceclass.resource.k8s.io/devices=34",
            ),
            ("secrets", json!({}), "count/secrets=1,secrets=1"),
            ("jobs.batch", json!({}), "count/jobs.batch=1"),
        ] {
            assert_eq!(text(&usage(resource(kind), &object, now)), want);
        }
    }
}
