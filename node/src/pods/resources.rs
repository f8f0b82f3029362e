//! Computes the requests and limits of pods and containers, and converts them to the units of the kernel. Pure.

use super::observed::{containers, is_sidecar};
use crate::static_pods::is_static;
use api_machinery::amounts::{Amounts, add, raise};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource;
use node_cri::Resources;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Length of the period to which the CPU quota applies.
pub(crate) const CPU_PERIOD_MICROSECONDS: u64 = 100_000;
/// The kernel rejects quotas and shares outside of these ranges.
const CPU_QUOTA_MICROSECONDS_MIN: u64 = 1000;
const CPU_QUOTA_MICROSECONDS_MAX: u64 = 1 << 43;
const CPU_SHARES_MIN: u64 = 2;
const CPU_SHARES_MAX: u64 = 262_144;
/// Priority of the class `system-cluster-critical`.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;

pub(crate) type List = BTreeMap<String, resource::Quantity>;

/// CPU in thousandths and memory in bytes of a container, a pod or a group of pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Size {
    pub(crate) cpu_request: u64,
    pub(crate) cpu_limit: Option<u64>,
    pub(crate) memory_request: u64,
    pub(crate) memory_limit: Option<u64>,
}

impl Size {
    /// A container without a limit has that of the pod's `resources`.
    pub(crate) fn of_container(pod: &Pod, container: &Container) -> Self {
        let own = container.resources.as_ref();
        let requests = read(own.and_then(|own| own.requests.as_ref()));
        let limit = |name| limit(own, name).or_else(|| limit(pod.spec.as_ref()?.resources.as_ref(), name));
        Self {
            cpu_request: amount(&requests, "cpu").or(limit("cpu")).unwrap_or(0),
            cpu_limit: limit("cpu"),
            memory_request: amount(&requests, "memory").unwrap_or(0),
            memory_limit: limit("memory"),
        }
    }

    /// A pod is limited if its own `resources` or all of its containers are.
    pub(crate) fn of_pod(pod: &Pod) -> Self {
        let Some(spec) = &pod.spec else { return Self::default() };
        let (requests, limits) = (requests(spec), limits(spec));
        let limit = |name| {
            let is_limited = limit(spec.resources.as_ref(), name).is_some()
                || containers(pod).all(|container| limit(container.resources.as_ref(), name).is_some());
            amount(&limits, name).filter(|limit| is_limited && *limit > 0)
        };
        Self {
            cpu_request: amount(&requests, "cpu").unwrap_or(0),
            cpu_limit: limit("cpu"),
            memory_request: amount(&requests, "memory").unwrap_or(0),
            memory_limit: limit("memory"),
        }
    }

    /// This size with limits that are not below those of `other`.
    pub(crate) fn widened(self, other: Self) -> Self {
        let higher = |a: Option<u64>, b: Option<u64>| Some(a?.max(b?));
        Self {
            cpu_limit: higher(self.cpu_limit, other.cpu_limit),
            memory_limit: higher(self.memory_limit, other.memory_limit),
            ..self
        }
    }

    /// The CPU request in the unit of cgroup v1.
    pub(crate) fn cpu_shares(self) -> u64 {
        (self.cpu_request.saturating_mul(1024) / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)
    }

    /// The CPU request in the unit of cgroup v2, from 1 to 10,000.
    pub(crate) fn cpu_weight(self) -> u64 {
        1 + (self.cpu_shares() - CPU_SHARES_MIN) * 9999 / (CPU_SHARES_MAX - CPU_SHARES_MIN)
    }

    pub(crate) fn cpu_quota_microseconds(self) -> Option<u64> {
        let quota = self.cpu_limit?.saturating_mul(CPU_PERIOD_MICROSECONDS) / 1000;
        Some(quota.clamp(CPU_QUOTA_MICROSECONDS_MIN, CPU_QUOTA_MICROSECONDS_MAX))
    }

    pub(crate) fn for_kernel(self) -> Resources {
        Resources {
            cpu_period: self.cpu_limit.map_or(0, |_| CPU_PERIOD_MICROSECONDS).cast_signed(),
            cpu_quota: self.cpu_quota_microseconds().unwrap_or(0).cast_signed(),
            cpu_shares: self.cpu_shares().cast_signed(),
            memory_limit_bytes: self.memory_limit.unwrap_or(0).cast_signed(),
            ..Resources::default()
        }
    }
}

/// The QoS class, which the API server writes to the status.
pub(crate) fn qos_class(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.qos_class.as_deref()).unwrap_or("Burstable")
}

pub(crate) fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// True for a pod that is neither evicted nor rejected when the node is under pressure.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL_PRIORITY || is_static(pod)
}

/// The pod's request of one resource, in the unit of [`amount`].
pub(crate) fn request(pod: &Pod, name: &str) -> u64 {
    // A pod can name tens of thousands of other resources.
    let read_one = |list: Option<&List>| -> Amounts {
        let quantity: Option<Quantity> = list.and_then(|list| list.get(name)?.0.parse().ok());
        quantity.into_iter().map(|quantity| (name.to_owned(), quantity)).collect()
    };
    pod.spec.as_ref().and_then(|spec| amount(&requests_read_by(spec, read_one), name)).unwrap_or(0)
}

/// The part of the pod's own memory request that exceeds the requests of its containers. Overhead does not count.
pub(crate) fn unclaimed_memory_bytes(spec: &PodSpec) -> u64 {
    let Some(own) = &spec.resources else { return 0 };
    let requests = |resources: &ResourceRequirements| read(resources.requests.as_ref());
    let memory = |amounts: Amounts| amount(&amounts, "memory").unwrap_or(0);
    memory(requests(own)).saturating_sub(memory(total_of_containers(spec, requests)))
}

/// The requests of a pod with its overhead.
pub(crate) fn requests(spec: &PodSpec) -> Amounts {
    requests_read_by(spec, read)
}

fn requests_read_by(spec: &PodSpec, read: impl Fn(Option<&List>) -> Amounts) -> Amounts {
    let mut sum = total(spec, |resources| read(resources.requests.as_ref()));
    add(&mut sum, &read(spec.overhead.as_ref()));
    sum
}

/// The limits of a pod. Its overhead counts only for resources that are limited.
pub(crate) fn limits(spec: &PodSpec) -> Amounts {
    let mut sum = total(spec, |resources| read(resources.limits.as_ref()));
    let mut overhead = read(spec.overhead.as_ref());
    overhead.retain(|name, _| sum.get(name).is_some_and(|limit| !limit.is_zero()));
    add(&mut sum, &overhead);
    sum
}

/// Thousandths for `cpu`, otherwise whole units.
pub(crate) fn amount(amounts: &Amounts, name: &str) -> Option<u64> {
    units(*amounts.get(name)?, name)
}

fn units(quantity: Quantity, name: &str) -> Option<u64> {
    u64::try_from(if name == "cpu" { quantity.milli_value() } else { quantity.value() }).ok()
}

fn limit(resources: Option<&ResourceRequirements>, name: &str) -> Option<u64> {
    units(resources?.limits.as_ref()?.get(name)?.0.parse().ok()?, name).filter(|limit| *limit > 0)
}

/// The requests or limits of a pod. Its own values replace those of its containers.
fn total(spec: &PodSpec, amounts: impl Fn(&ResourceRequirements) -> Amounts) -> Amounts {
    let mut sum = total_of_containers(spec, &amounts);
    sum.extend(spec.resources.as_ref().map(amounts).unwrap_or_default());
    sum
}

/// Adds up the requests or limits. An init container counts together with the sidecars that started before it, and
/// matters only if that is more than all long-running containers need.
fn total_of_containers(spec: &PodSpec, amounts: impl Fn(&ResourceRequirements) -> Amounts) -> Amounts {
    let of = |resources: Option<&ResourceRequirements>| resources.map(&amounts).unwrap_or_default();
    let mut sum = Amounts::new();
    spec.containers.iter().for_each(|container| add(&mut sum, &of(container.resources.as_ref())));
    let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
    for container in spec.init_containers.iter().flatten() {
        let mut own = of(container.resources.as_ref());
        if is_sidecar(container) {
            add(&mut sum, &own);
            add(&mut sidecars, &own);
            continue;
        }
        // Only its own resources: for the others, the sum already covers the sidecars.
        for (name, amount) in &mut own {
            *amount = sidecars.get(name).map_or(*amount, |more| amount.plus(*more));
        }
        raise(&mut peak, &own);
    }
    raise(&mut sum, &peak);
    sum
}

pub(crate) fn read(list: Option<&List>) -> Amounts {
    let amounts = list.into_iter().flatten();
    amounts.filter_map(|(name, amount)| Some((name.clone(), amount.0.parse().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    // proves: KL-23
    #[test]
    fn a_pod_is_limited_by_its_own_resources_or_by_those_of_all_containers() {
        let check = |own: Value| {
            let containers = json!([
                {"name": "a", "resources": {"limits": {"cpu": "1", "memory": "100"}}},
                {"name": "b", "resources": {"limits": {"cpu": "2"}}},
            ]);
            let spec = json!({"containers": containers, "overhead": {"cpu": "10m", "memory": "5"}, "resources": own});
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let (size, last) = (Size::of_pod(&pod), super::containers(&pod).last().unwrap());
            (size.cpu_limit, size.memory_limit, Size::of_container(&pod, last).memory_limit)
        };
        assert_eq!(check(Value::Null), (Some(3010), None, None));
        assert_eq!(check(json!({"limits": {"memory": "300"}})), (Some(3010), Some(305), Some(300)));
    }
}
