//! Decides if the node is under pressure, and which pod to evict. Pure.

use super::policy::{Policy, Resource, Signal};
use crate::container_setup::usage::Usage;
use crate::node::state::Pressure;
use crate::pods::observed::containers;
use crate::pods::plan::{EVICTED, EVICTION_GRACE_SECONDS, PodFailure};
use crate::pods::resources::{priority, request};
use crate::pods::worker::grace;
use crate::stats::machine::Level;
use api_machinery::quantity::{Format, Quantity};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of containers in the message of an eviction. A pod can have thousands.
const NAMED_CONTAINERS_MAX: usize = 32;

/// Memory has two levels: first that of the machine, then that of the cgroup of all pods. Soft thresholds apply only to the first.
pub(super) type Levels = Vec<(Signal, Level)>;

#[derive(Default)]
pub(super) struct Tracker {
    /// By the index of the threshold.
    met_since: BTreeMap<usize, Instant>,
    last_short_at: BTreeMap<Resource, Instant>,
    /// True if the last check has postponed an eviction.
    has_postponed: bool,
}

/// A threshold that requires an eviction.
pub(super) struct Shortage {
    pub(super) signal: Signal,
    /// Matters only for the signals of disks.
    pub(super) files: Files,
    is_soft: bool,
    threshold: u64,
    available: u64,
}

/// The files of pods that are on the full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Files {
    /// Images have no file system of their own.
    All,
    /// Writable layers: the file system of images is full.
    Layers,
    /// The node's file system is full, and images are on another one.
    LogsAndVolumes,
}

/// A pod's usage of the resource that is short.
#[derive(Default)]
pub(super) struct Used {
    pub(super) total: u64,
    /// By name. Empty for inodes and process IDs.
    pub(super) containers: BTreeMap<String, u64>,
}

impl Files {
    /// File systems are distinguished by their size and free space. Device numbers also differ between the subvolumes of one Btrfs.
    fn of(signal: Signal, levels: &Levels) -> Self {
        let level = |wanted: Signal| levels.iter().find(|one| one.0 == wanted).map(|one| &one.1);
        let is_of_node = |images: &Level| {
            // The free space can change between the two measurements.
            level(Signal::NodeBytes).is_some_and(|node| {
                node.capacity == images.capacity && node.available.abs_diff(images.available) <= node.capacity / 100
            })
        };
        match signal {
            _ if level(Signal::ImageBytes).is_none_or(is_of_node) => Self::All,
            Signal::ImageBytes | Signal::ImageInodes => Self::Layers,
            _ => Self::LogsAndVolumes,
        }
    }

    /// The bytes or inodes of these files of a pod.
    pub(super) fn used(self, pod: &Pod, usage: Usage, resource: Resource) -> Used {
        let (all, of_layers, containers) = match resource {
            Resource::Inodes => (usage.inodes, usage.layer_inodes, BTreeMap::new()),
            _ => (usage.disk_bytes(pod), usage.layers.values().sum::<u64>() + usage.previous_layers, usage.containers),
        };
        let total = match self {
            Self::All => all,
            Self::Layers => of_layers,
            Self::LogsAndVolumes => all.saturating_sub(of_layers),
        };
        Used { total, containers }
    }
}

impl Tracker {
    /// Returns the node's conditions and its most urgent shortage.
    pub(super) fn observe(&mut self, policy: &Policy, levels: &Levels, now: Instant) -> (Pressure, Option<Shortage>) {
        let mut shortages = Vec::new();
        for (index, one) in policy.thresholds.iter().enumerate() {
            let since = self.met_since.remove(&index);
            let is_reclaiming = since.is_some_and(|since| now - since >= one.grace);
            let needed = |all| one.amount.of(all).saturating_add(if is_reclaiming { one.reclaim.of(all) } else { 0 });
            // File systems that do not count inodes report a capacity of 0.
            let is_short = |level: &Level| level.capacity > 0 && level.available < needed(level.capacity);
            let count = if one.grace.is_zero() { levels.len() } else { 1 };
            let mut own = levels.iter().filter(|(signal, _)| *signal == one.signal).take(count);
            let Some(&(signal, level)) = own.find(|(_, level)| is_short(level)) else {
                continue;
            };
            let since = since.unwrap_or(now);
            self.met_since.insert(index, since);
            self.last_short_at.insert(signal.resource(), now);
            if now - since >= one.grace {
                let threshold = one.amount.of(level.capacity);
                shortages.push(Shortage {
                    signal,
                    files: Files::of(signal, levels),
                    is_soft: !one.grace.is_zero(),
                    threshold,
                    available: level.available,
                });
            }
        }
        let lacks = |resource| self.last_short_at.get(&resource).is_some_and(|at| now - *at < policy.transition_period);
        let disk = lacks(Resource::Storage) || lacks(Resource::Inodes);
        let pressure = Pressure { memory: lacks(Resource::Memory), disk, pids: lacks(Resource::Pids) };
        self.has_postponed &= !shortages.is_empty();
        (pressure, shortages.into_iter().min_by_key(|one| (one.signal, one.is_soft)))
    }

    /// True if the next check has to show whether the removal of images has freed enough space. It is never true twice in a row:
    /// a pod could prevent all evictions with a steady supply of tiny unused images.
    pub(super) fn postpones_eviction(&mut self, has_removed_images: bool) -> bool {
        self.has_postponed = has_removed_images && !self.has_postponed;
        self.has_postponed
    }
}

impl Shortage {
    /// The status of the evicted pod, with the kubelet's message.
    pub(super) fn failure(&self, policy: &Policy, pod: &Pod, used: &Used) -> PodFailure {
        let [threshold, available] =
            [self.threshold, self.available].map(|units| Quantity::from_units(units.cast_signed(), Format::BinarySi));
        let resource = self.signal.resource().name();
        let message = format!(
            "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. {}",
            consumers(pod, used, resource)
        );
        let seconds = match self.is_soft {
            true => grace(pod, None).as_secs().cast_signed().min(policy.pod_grace_seconds_max),
            false => EVICTION_GRACE_SECONDS,
        };
        PodFailure {
            reason: EVICTED.to_owned(),
            event: message.clone(),
            message,
            grace_seconds: Some(seconds),
            is_disruption: true,
        }
    }
}

/// The sentences about the pod's own request, and about the containers that use more than they request.
fn consumers(pod: &Pod, used: &Used, resource: &str) -> String {
    let requested = |resources: Option<&ResourceRequirements>| -> Option<Quantity> {
        resources?.requests.as_ref()?.get(resource)?.0.parse().ok()
    };
    let bytes = |bytes: u64| Quantity::from_units(bytes.cast_signed(), Format::BinarySi);
    let sentence = |kind: &str, name: &str, used: Quantity, request: Quantity| {
        format!("{kind} {name} was using {used}, request is {request}, has larger consumption of {resource}. ")
    };
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let of_pod = requested(pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()));
    let of_pod = of_pod.map(|request| sentence("Pod", name, bytes(used.total), request));
    let of_containers = containers(pod).filter_map(|one| {
        let own = bytes(*used.containers.get(&one.name)?);
        let request = requested(one.resources.as_ref()).unwrap_or(Quantity::ZERO);
        (own > request).then(|| sentence("Container", &one.name, own, request))
    });
    of_pod.into_iter().chain(of_containers.take(NAMED_CONTAINERS_MAX)).collect()
}

/// Selects among pods with their usage: first those that use more than they request, then by lowest priority, then by excess.
pub(super) fn victim(candidates: Vec<(Used, Arc<Pod>)>, resource: Resource) -> Option<(Used, Arc<Pod>)> {
    candidates.into_iter().max_by_key(|(used, pod)| {
        let excess = i128::from(used.total) - i128::from(request(pod, resource.name()));
        (excess > 0, Reverse(priority(pod)), excess)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;
    use serde_json::json;
    use std::time::Duration;

    /// Each step has the second, the free GiB of 1000, and if pressure and an eviction follow.
    fn check(config: &str, steps: &[(u64, u64, bool, bool)]) {
        let (policy, mut tracker, start) =
            (kubelet_config(config).unwrap().eviction, Tracker::default(), Instant::now());
        for &(second, free, has_pressure, evicts) in steps {
            let levels = vec![
                (Signal::NodeBytes, Level { available: free << 30, capacity: 1000 << 30 }),
                (Signal::NodeInodes, Level { available: 0, capacity: 0 }),
            ];
            let (pressure, shortage) = tracker.observe(&policy, &levels, start + Duration::from_secs(second));
            assert_eq!((pressure.disk, shortage.is_some()), (has_pressure, evicts), "{config} at {second}");
        }
    }

    // proves: KL-17
    #[test]
    fn thresholds_have_grace_periods_minimum_reclaims_and_a_transition_period() {
        check("", &[(0, 2, false, false), (1, 0, true, true), (300, 2, true, false), (301, 2, false, false)]);
        check(
            "evictionSoft: {nodefs.available: 10%}\nevictionSoftGracePeriod: {nodefs.available: 1m}",
            &[(0, 99, true, false), (30, 100, true, false), (60, 99, true, false), (120, 99, true, true)],
        );
        check(
            "evictionHard: {nodefs.available: 5Gi, nodefs.inodesFree: 9}\nevictionMinimumReclaim: {nodefs.available: 2Gi}",
            &[(0, 6, false, false), (1, 4, true, true), (2, 6, true, true), (3, 7, true, false)],
        );
    }

    #[test]
    fn pods_above_their_request_go_first_and_then_those_with_low_priority() {
        let in_order = [(0, 10, 50), (0, 90, 100), (5, 0, 900), (-1, 999, 998)].map(|(priority, request, used)| {
            let spec = json!({"priority": priority, "resources": {"requests": {"memory": format!("{request}")}}});
            (used, Arc::new(serde_json::from_value::<Pod>(json!({ "spec": spec })).unwrap()))
        });
        for (first, (_, pod)) in in_order.iter().enumerate() {
            let candidates = in_order[first..]
                .iter()
                .map(|(total, pod)| (Used { total: *total, ..Used::default() }, Arc::clone(pod)));
            assert_eq!(victim(candidates.collect(), Resource::Memory).unwrap().1, *pod);
        }
    }

    #[test]
    fn the_removal_of_images_postpones_an_eviction_only_once() {
        let (policy, mut tracker) = (kubelet_config("").unwrap().eviction, Tracker::default());
        // Returns true if a pod is evicted although images were removed.
        let evicts = |free_gib: u64| {
            let levels = vec![(Signal::NodeBytes, Level { available: free_gib << 30, capacity: 1000 << 30 })];
            tracker.observe(&policy, &levels, Instant::now()).1.is_some() && !tracker.postpones_eviction(true)
        };
        assert_eq!([0, 0, 0, 9, 0, 0].map(evicts), [false, true, false, false, false, true]);
    }

    #[test]
    fn the_minimum_reclaim_of_a_soft_threshold_applies_only_after_its_grace_period() {
        check(
            "evictionSoft: {nodefs.available: 5Gi}\nevictionSoftGracePeriod: {nodefs.available: 1m}\n\
            evictionMinimumReclaim: {nodefs.available: 2Gi}",
            &[
                (0, 4, true, false),
                (30, 6, true, false),
                (60, 6, true, false),
                (70, 4, true, false),
                (130, 4, true, true),
                (140, 6, true, true),
            ],
        );
    }

    #[test]
    fn only_a_hard_threshold_applies_to_the_memory_of_all_pods() {
        let levels: Levels =
            [8, 0].map(|gib: u64| (Signal::Memory, Level { available: gib << 30, capacity: 16 << 30 })).into();
        let soft =
            "evictionHard: {}\nevictionSoft: {memory.available: 1Gi}\nevictionSoftGracePeriod: {memory.available: 1m}";
        for (config, has_pressure) in [("", true), (soft, false)] {
            let policy = kubelet_config(config).unwrap().eviction;
            assert_eq!(Tracker::default().observe(&policy, &levels, Instant::now()).0.memory, has_pressure, "{config}");
        }
    }

    #[test]
    fn only_the_files_on_the_full_disk_count() {
        let usage = Usage {
            containers: [("c".to_owned(), 7)].into(),
            layers: [("c".to_owned(), 5)].into(),
            ..Usage::default()
        };
        for (signal, image_capacity, wanted) in
            [(Signal::NodeBytes, 9, 7), (Signal::NodeBytes, 8, 2), (Signal::ImageBytes, 8, 5)]
        {
            let level = |capacity| Level { available: 0, capacity };
            let files =
                Files::of(signal, &vec![(Signal::NodeBytes, level(9)), (Signal::ImageBytes, level(image_capacity))]);
            assert_eq!(files.used(&Pod::default(), usage.clone(), Resource::Storage).total, wanted, "{files:?}");
        }
    }

    #[test]
    fn two_disks_of_equal_size_are_distinguished_by_their_free_space() {
        for (available, is_one_disk) in [(51, true), (900, false)] {
            let level = |available| Level { available, capacity: 1000 };
            let levels = vec![(Signal::NodeBytes, level(available)), (Signal::ImageBytes, level(50))];
            assert_eq!(matches!(Files::of(Signal::ImageBytes, &levels), Files::All), is_one_disk);
        }
    }

    #[test]
    fn the_message_names_the_containers_above_their_request() {
        let resources = json!({"requests": {"memory": "2Mi"}});
        let spec =
            json!({"resources": resources, "containers": [{"name": "a", "resources": resources}, {"name": "b"}]});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
        let used = Used { total: 3 << 20, containers: [("a".to_owned(), 2 << 20), ("b".to_owned(), 1 << 20)].into() };
        assert_eq!(
            consumers(&pod, &used, "memory"),
            "Pod p was using 3Mi, request is 2Mi, has larger consumption of memory. \
            Container b was using 1Mi, request is 0, has larger consumption of memory. "
        );
    }
}
