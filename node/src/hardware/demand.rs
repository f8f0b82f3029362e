//! Computes the hardware that containers and pods need. Pure.

use super::cpu_policy::exclusive_count;
use super::device_plugins::Resources;
use super::memory_policy::bound_bytes;
use super::settings::Settings;
use crate::pods::observed::is_sidecar;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Demand {
    /// By the name of the resource.
    pub(super) devices: BTreeMap<String, usize>,
    pub(super) cpus: usize,
    pub(super) memory_bytes: u64,
}

impl Demand {
    pub(super) fn of_container(settings: &Settings, resources: &Resources, pod: &Pod, container: &Container) -> Self {
        Self {
            devices: device_requests(pod, container, resources),
            cpus: settings.cpu.as_ref().map_or(0, |_| exclusive_count(pod, container)),
            memory_bytes: settings.memory.as_ref().map_or(0, |_| bound_bytes(pod, container)),
        }
    }

    /// The peak demand of the containers that run at the same time.
    pub(super) fn of_pod(settings: &Settings, resources: &Resources, pod: &Pod) -> Self {
        let (mut running, mut peak) = (Self::default(), Self::default());
        for (container, is_plain_init) in in_order(pod) {
            let now = Self::of_container(settings, resources, pod, container).combine(&running, u64::saturating_add);
            peak = peak.combine(&now, u64::max);
            if !is_plain_init {
                running = now;
            }
        }
        peak
    }

    fn combine(mut self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        let of_counts = |a: usize, b: usize| usize::try_from(operation(a as u64, b as u64)).unwrap_or(usize::MAX);
        for (name, count) in &other.devices {
            let own = self.devices.entry(name.clone()).or_default();
            *own = of_counts(*own, *count);
        }
        self.cpus = of_counts(self.cpus, other.cpus);
        self.memory_bytes = operation(self.memory_bytes, other.memory_bytes);
        self
    }
}

/// The containers in the order of their start, each with true if it is an init container and not a sidecar.
pub(super) fn in_order(pod: &Pod) -> Vec<(&Container, bool)> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten().map(|container| (container, !is_sidecar(container)));
    init.chain(spec.containers.iter().map(|container| (container, false))).collect()
}

/// The numbers of devices that a container needs from plugins. Other extended resources are only counted.
fn device_requests(pod: &Pod, container: &Container, resources: &Resources) -> BTreeMap<String, usize> {
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let is_claimed = |name: &str| {
        let mut mappings = claim.iter().flat_map(|claim| &claim.request_mappings);
        mappings.any(|one| one.container_name == container.name && one.resource_name == name)
    };
    let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
    let limits = limits.filter(|(name, _)| resources.contains_key(*name) && !is_claimed(name));
    let counts = limits.filter_map(|(name, amount)| {
        let count = usize::try_from(amount.0.parse::<Quantity>().ok()?.value()).ok()?;
        (count > 0).then(|| (name.clone(), count))
    });
    counts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::tests::machine::settings;
    use serde_json::json;

    #[test]
    fn an_init_container_counts_together_with_the_sidecars_before_it() {
        let settings = settings("cpuManagerPolicy: static\nkubeReserved: {cpu: 1}");
        let of = |cpu: &str| json!({"requests": {"cpu": cpu}});
        for (init, wanted) in [("2", 4), ("5", 6)] {
            let init = json!([{"restartPolicy": "Always", "resources": of("1")}, {"resources": of(init)}]);
            let spec = json!({"initContainers": init, "containers": [{"resources": of("1")}, {"resources": of("2")}]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec, "status": {"qosClass": "Guaranteed"}})).unwrap();
            assert_eq!(Demand::of_pod(&settings, &Resources::new(), &pod).cpus, wanted);
        }
    }
}
