//! Decisions about changed resources of a running pod (`pods/resize`). Pure.
//!
//! ```text
//! desired (spec) --PodResizePending--> allocated (roster) --PodResizeInProgress--> applied (runtime, status)
//! ```
//!
//! After a restart of the agent, the pod's status has the applied resources. The exceptions are a higher limit in `status.resources`,
//! which is reported before it is applied, and a status from a backup (`worker/last_resize.rs`).

use super::observed::containers;
use super::resources::{self, List, Size};
use crate::options::Capacity;
use api_machinery::amounts::Amounts;
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use node_cri::ContainerStatus;
use serde_json::json;
use std::cmp::Reverse;

/// Reason and message of a condition about a resize.
pub(crate) type Obstacle = (&'static str, String);

/// A pod's requests of the resources in [`RESIZABLE`].
pub(crate) type Requests = [u64; 2];

const RESIZABLE: [&str; 2] = ["memory", "cpu"];
/// Annotation with the [`Size`] that a container was created with, as JSON.
const SIZE_ANNOTATION: &str = "raftsman.io/size";
/// Reason of a resize that may fit when other pods end or shrink.
pub(crate) const DEFERRED: &str = "Deferred";
/// Type of the condition of a resize that is allocated, but not yet applied.
pub(crate) const IN_PROGRESS: &str = "PodResizeInProgress";

/// A resource that a policy assigns to the containers of Guaranteed pods once and for all.
pub(crate) struct Pinned {
    pub(crate) resource: &'static str,
    /// The policy's name in messages.
    pub(crate) policy: &'static str,
}

impl Pinned {
    /// Rejects a change of this resource, with the kubelet's message.
    pub(crate) fn obstacle(&self, desired: &Pod, allocated: &Pod) -> Option<Obstacle> {
        let request = |container: &Container| {
            let requests = resources::read(container.resources.as_ref().and_then(|own| own.requests.as_ref()));
            resources::amount(&requests, self.resource)
        };
        let is_changed = containers(desired).map(request).ne(containers(allocated).map(request));
        (is_changed && resources::qos_class(desired) == "Guaranteed")
            .then(|| ("Infeasible", format!("Resize is infeasible for Guaranteed Pods alongside {}", self.policy)))
    }
}

/// Sorts deferred resizes as the kubelet does: higher priorities first, then Guaranteed pods, then those that have waited longer.
pub(crate) fn rank(pod: &Pod) -> impl Ord + use<> {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let since =
        conditions.find(|one| one.type_ == "PodResizePending").and_then(|one| one.last_transition_time.as_ref());
    let since = since.map_or(Timestamp::MAX, |time| time.0);
    (Reverse(resources::priority(pod)), resources::qos_class(pod) != "Guaranteed", since)
}

pub(crate) fn has_same_resources(a: &Pod, b: &Pod) -> bool {
    let is_same = |(a, b): (&Container, &Container)| a.resources == b.resources;
    containers(a).zip(containers(b)).all(is_same) && a.spec.iter().zip(&b.spec).all(|(a, b)| a.resources == b.resources)
}

/// Returns `pod` with the resources of `other`, which is another version of it.
pub(crate) fn with_resources_of(pod: &Pod, other: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let (Some(spec), Some(other_spec)) = (&mut pod.spec, &other.spec) {
        spec.resources.clone_from(&other_spec.resources);
        containers_mut(spec).zip(containers(other)).for_each(|(own, other)| own.resources.clone_from(&other.resources));
    }
    pod
}

/// Returns the pod with the resources that its status reports.
pub(crate) fn as_reported(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    let (Some(spec), Some(status)) = (&mut pod.spec, &pod.status) else { return pod };
    for container in containers_mut(spec) {
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        let reported = statuses.find(|one| one.name == container.name).and_then(|one| one.resources.as_ref());
        if let Some((own, reported)) = container.resources.as_mut().zip(reported) {
            copy_resizable(&mut own.requests, reported.requests.as_ref());
            copy_resizable(&mut own.limits, reported.limits.as_ref());
        }
    }
    let overhead = resources::read(spec.overhead.as_ref());
    let restore = |own: &mut Option<List>, reported: &Option<List>| {
        for (name, total) in
            resources::read(reported.as_ref()).into_iter().filter(|(name, _)| RESIZABLE.contains(&name.as_str()))
        {
            if let Some(amount) = own.as_mut().and_then(|own| own.get_mut(&name)) {
                amount.0 = total.minus(overhead.get(&name).copied().unwrap_or(Quantity::ZERO)).to_string();
            }
        }
    };
    if let (Some(own), Some(reported)) = (&mut spec.resources, &status.resources) {
        restore(&mut own.requests, &reported.requests);
        restore(&mut own.limits, &reported.limits);
    }
    pod
}

/// Copies only CPU and memory, so that a forged status cannot add devices or remove other limits.
fn copy_resizable(own: &mut Option<List>, reported: Option<&List>) {
    for name in RESIZABLE {
        if let Some(amount) = reported.and_then(|list| list.get(name)) {
            own.get_or_insert_default().insert(name.to_owned(), amount.clone());
        } else if own.as_mut().is_some_and(|list| list.remove(name).is_some() && list.is_empty()) {
            *own = None;
        }
    }
}

/// The pod's limits that are higher in the spec than in `status.resources`.
pub(crate) fn raised_limits(pod: &Pod) -> Amounts {
    let Some(spec) = &pod.spec else { return Amounts::new() };
    let reported = resources::read(pod.status.as_ref().and_then(|status| status.resources.as_ref()?.limits.as_ref()));
    let mut limits = resources::limits(spec);
    // A sum can exceed the largest quantity, but the status cannot. Such a limit would be reported again at every sync.
    limits.retain(|name, limit| reported.get(name).is_some_and(|old| *old < *limit && old.value() < i64::MAX));
    limits
}

/// True if the status may show [`raised_limits`] that the containers inherit, but do not have yet.
pub(crate) fn may_report_unapplied_limits(pod: &Pod) -> bool {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return false };
    spec.resources.is_some() && status.conditions.iter().flatten().any(|one| one.type_ == IN_PROGRESS)
}

/// The annotation for [`initial_size`]. Only containers that can inherit pod-level limits need it.
pub(crate) fn size_annotation(pod: &Pod, container: &Container) -> Option<(String, String)> {
    let can_inherit = pod.spec.as_ref()?.resources.is_some();
    can_inherit.then(|| (SIZE_ANNOTATION.to_owned(), json!(Size::of_container(pod, container)).to_string()))
}

pub(crate) fn initial_size(container: &ContainerStatus) -> Option<Size> {
    serde_json::from_str(container.annotations.get(SIZE_ANNOTATION)?).ok()
}

pub(crate) fn requests(all: &Amounts) -> Requests {
    RESIZABLE.map(|name| resources::amount(all, name).unwrap_or(0))
}

/// Returns the reason why the node cannot grant the desired requests, with the kubelet's message. Lower requests always fit.
pub(crate) fn obstacle(
    desired: Requests,
    allocated: Requests,
    others: &[Requests],
    allocatable: &Capacity,
) -> Option<Obstacle> {
    let mut deferred = None;
    for (at, all) in [allocatable.memory_bytes, allocatable.milli_cpu].into_iter().enumerate() {
        let (name, requested) = (RESIZABLE[at], desired[at]);
        if requested <= allocated[at] {
            continue;
        }
        if requested > all {
            let message = format!("Node didn't have enough capacity: {name}, requested: {requested}, capacity: {all}");
            return Some(("Infeasible", message));
        }
        let used = others.iter().map(|other| other[at]).fold(0, u64::saturating_add);
        if used > all - requested {
            let amounts = format!("requested: {requested}, used: {used}, capacity: {all}");
            deferred = Some((DEFERRED, format!("Node didn't have enough resource: {name}, {amounts}")));
        }
    }
    deferred
}

/// True if the container's `resizePolicy` requires a restart for this change.
pub(crate) fn needs_restart(container: &Container, from: Size, to: Size) -> bool {
    let mut policies = container.resize_policy.iter().flatten().filter(|one| one.restart_policy == "RestartContainer");
    policies.any(|policy| match policy.resource_name.as_str() {
        "cpu" => (from.cpu_request, from.cpu_limit) != (to.cpu_request, to.cpu_limit),
        _ => (from.memory_request, from.memory_limit) != (to.memory_request, to.memory_limit),
    })
}

pub(super) fn containers_mut(spec: &mut PodSpec) -> impl Iterator<Item = &mut Container> {
    spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_of_limits_above_the_largest_quantity_is_reported_only_once() {
        let resources = json!({"requests": {"memory": "1Mi"}, "limits": {"memory": "5Ei"}});
        let containers = ["a", "b"].map(|name| json!({"name": name, "resources": resources}));
        for (reported, is_raised) in [("6Ei", true), ("10Ei", false), ("9223372036854775807", false)] {
            let status = json!({"resources": {"limits": {"memory": reported}}});
            let pod = json!({"metadata": {}, "spec": {"containers": containers}, "status": status});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(raised_limits(&pod).contains_key("memory"), is_raised, "{reported}");
        }
    }

    #[test]
    fn only_resizable_resources_are_taken_from_the_status() {
        let containers = |limits| json!([{"name": "c", "resources": {"limits": limits}}]);
        let pod = json!({
            "spec": {"containers": containers(json!({"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi"}))},
            "status": {"containerStatuses": containers(json!({"cpu": "2", "a.io/gpu": "8"}))},
        });
        let reported = json!(as_reported(&serde_json::from_value(pod).unwrap()));
        assert_eq!(reported["spec"]["containers"], containers(json!({"cpu": "2", "ephemeral-storage": "1Gi"})));
    }
}
