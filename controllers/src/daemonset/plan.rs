//! Decides which pods of a DaemonSet to create and delete, and computes its status. Pure.

use super::fit::{Fit, is_updated, target};
use crate::objects::{
    created, is_available, is_finished, is_terminating, name, node_name, phase, ready_condition, share_of,
};
use crate::pods::BURST_PODS_MAX;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state that decisions depend on.
#[derive(Debug)]
pub(super) struct Observed<'a> {
    pub set: &'a DaemonSet,
    /// All nodes, each with the result of its check against the template.
    pub nodes: &'a [(Fit, Arc<Node>)],
    /// The pods that belong to the set.
    pub pods: &'a [Arc<Pod>],
    /// Hash of the current template.
    pub hash: &'a str,
    pub now: Timestamp,
}

/// Pods to create and delete.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Names of the nodes that get a pod.
    pub create: Vec<String>,
    pub delete: Vec<Arc<Pod>>,
    /// Pods that have failed or ended. They are deleted with a delay that grows, because a kubelet may reject each new one.
    pub ended: Vec<Arc<Pod>>,
}

/// The nodes of the cluster and the set's pods on them, by node name.
type Places<'a> = BTreeMap<&'a str, Place<'a>>;

struct Place<'a> {
    fit: Fit,
    /// Bound pods first, then by age.
    pods: Vec<&'a Arc<Pod>>,
}

impl Observed<'_> {
    fn places(&self) -> Places<'_> {
        let mut places: Places<'_> = self
            .nodes
            .iter()
            .map(|(fit, node)| (name(&node.metadata), Place { fit: *fit, pods: Vec::new() }))
            .collect();
        for pod in self.pods {
            // A pod that has ended and is being deleted needs nothing from this controller.
            if is_finished(pod) && is_terminating(&pod.metadata) {
                continue;
            }
            if let Some(place) = target(pod).and_then(|node| places.get_mut(node)) {
                place.pods.push(pod);
            }
        }
        for place in places.values_mut() {
            place.pods.sort_by_key(|pod| (node_name(pod).is_empty(), created(&pod.metadata), name(&pod.metadata)));
        }
        places
    }

    fn is_available(&self, pod: &Pod) -> bool {
        let min_ready_seconds = self.set.spec.min_ready_seconds.unwrap_or(0);
        is_available(pod, min_ready_seconds, self.now)
    }

    fn is_updated(&self, pod: &Pod) -> bool {
        is_updated(self.set, self.hash, pod)
    }

    fn rolling(&self) -> Option<RollingUpdateDaemonSet> {
        let strategy = self.set.spec.update_strategy.as_ref()?;
        (strategy.type_.as_deref() != Some("OnDelete")).then(|| strategy.rolling_update.clone().unwrap_or_default())
    }

    /// Number of nodes on which an old pod may run beside a new one.
    fn max_surge(&self, nodes: i32) -> usize {
        let surge = self.rolling().and_then(|rolling| rolling.max_surge);
        let surge = surge.map_or(0, |share| share_of(&share, nodes, true));
        usize::try_from(surge).unwrap_or(0)
    }

    /// Number of nodes that may be without an available pod during an update.
    fn max_unavailable(&self, nodes: i32) -> usize {
        let share = self.rolling().and_then(|rolling| rolling.max_unavailable).unwrap_or(IntOrString::Int(1));
        usize::try_from(share_of(&share, nodes, true)).unwrap_or(0)
    }
}

/// Brings the pods to the right nodes; when they are there, replaces old ones.
pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let places = observed.places();
    let mut plan = place_pods(observed, &places);
    // Nodes whose pods have ended do not stop the update of the others.
    if plan.create.is_empty() && plan.delete.is_empty() && observed.rolling().is_some() {
        let count = places.values().filter(|place| place.fit == Fit::Yes).count();
        let count = i32::try_from(count).unwrap_or(i32::MAX);
        // At least one pod may be unavailable, unless no node fits: nothing would replace it.
        let unavailable = observed.max_unavailable(count).max(usize::from(count > 0));
        match observed.max_surge(count) {
            0 => replace(observed, &places, unavailable, &mut plan),
            surge => replace_with_surge(observed, &places, surge, usize::try_from(count).unwrap_or(0), &mut plan),
        }
    }
    plan.create.truncate(BURST_PODS_MAX);
    plan.delete.truncate(BURST_PODS_MAX);
    // An old pod that has ended is replaced without a delay.
    plan.ended.retain(|pod| !plan.delete.iter().any(|deleted| Arc::ptr_eq(deleted, pod)));
    plan
}

fn place_pods(observed: &Observed<'_>, places: &Places<'_>) -> Plan {
    let (mut plan, has_surge) = (Plan::default(), observed.max_surge(1) > 0);
    for (node, place) in places {
        let alive = || place.pods.iter().copied().filter(|pod| !is_terminating(&pod.metadata));
        if place.fit == Fit::No {
            plan.delete.extend(alive().cloned());
            continue;
        }
        let (ended, running): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = alive().partition(|pod| is_finished(pod));
        let has_ended = !ended.is_empty();
        plan.ended.extend(ended.into_iter().cloned());
        if !has_surge {
            if place.pods.is_empty() && place.fit == Fit::Yes {
                plan.create.push((*node).to_owned());
            }
            plan.delete.extend(running.into_iter().skip(1).cloned());
            continue;
        }
        // The next pod is created when the one that has ended is deleted, which is delayed.
        if running.is_empty() && !has_ended && place.fit == Fit::Yes {
            plan.create.push((*node).to_owned());
        }
        plan.delete.extend(surplus(observed, running).cloned());
    }
    // The garbage collector of pods does not delete pods that no node has.
    let is_lost = |pod: &&Arc<Pod>| {
        node_name(pod).is_empty()
            && !is_terminating(&pod.metadata)
            && target(pod).is_some_and(|node| !places.contains_key(node))
    };
    plan.delete.extend(observed.pods.iter().filter(is_lost).cloned());
    plan
}

/// With a surge, one old and one new pod may run on a node until the new one is available.
fn surplus<'a>(observed: &Observed<'_>, running: Vec<&'a Arc<Pod>>) -> impl Iterator<Item = &'a Arc<Pod>> {
    let (new, old): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = running.into_iter().partition(|pod| observed.is_updated(pod));
    let replaced = match (new.first(), old.first()) {
        (Some(new), Some(old)) => ready_condition(old).is_none() || observed.is_available(new),
        _ => false,
    };
    new.into_iter().skip(1).chain(old.into_iter().skip(usize::from(!replaced)))
}

/// The new and the old pod of a node.
type Pair<'a> = (Option<&'a Arc<Pod>>, Option<&'a Arc<Pod>>);

/// The pods of a node that has at most one of each.
fn pair<'a>(observed: &Observed<'_>, place: &Place<'a>) -> Option<Pair<'a>> {
    let alive = place.pods.iter().copied().filter(|pod| !is_terminating(&pod.metadata));
    let (new, old): (Vec<_>, Vec<_>) = alive.partition(|pod| observed.is_updated(pod));
    (new.len() <= 1 && old.len() <= 1).then(|| (new.first().copied(), old.first().copied()))
}

/// Deletes old pods, so that at most `max_unavailable` nodes are without an available pod.
fn replace(observed: &Observed<'_>, places: &Places<'_>, max_unavailable: usize, plan: &mut Plan) {
    let (mut unavailable, mut candidates) = (0, Vec::new());
    for place in places.values().filter(|place| place.fit == Fit::Yes || !place.pods.is_empty()) {
        match pair(observed, place) {
            Some((Some(new), None)) if observed.is_available(new) => {}
            Some((None, Some(old))) if observed.is_available(old) => candidates.push(Arc::clone(old)),
            Some((None, Some(old))) => {
                unavailable += 1;
                plan.delete.push(Arc::clone(old));
            }
            _ => unavailable += 1,
        }
    }
    plan.delete.extend(candidates.into_iter().take(max_unavailable.saturating_sub(unavailable)));
}

/// Creates new pods beside at most `surge` old ones, and deletes old ones when the new ones are available.
fn replace_with_surge(observed: &Observed<'_>, places: &Places<'_>, surge: usize, wanted: usize, plan: &mut Plan) {
    let (mut surging, mut available) = (0, 0);
    let (mut candidates, mut leaving) = (Vec::new(), Vec::new());
    for (node, place) in places.iter().filter(|(_, place)| place.fit == Fit::Yes || !place.pods.is_empty()) {
        let Some((new, old)) = pair(observed, place) else {
            surging += 1;
            continue;
        };
        available += usize::from(old.or(new).is_some_and(|pod| observed.is_available(pod)));
        let Some(old) = old else { continue };
        match new {
            Some(new) if observed.is_available(new) => plan.delete.push(Arc::clone(old)),
            Some(_) => surging += 1,
            None if place.fit == Fit::Yes && !observed.is_available(old) => plan.create.push((*node).to_owned()),
            None if place.fit == Fit::Yes => candidates.push((*node).to_owned()),
            None if observed.is_available(old) => leaving.push(Arc::clone(old)),
            None => plan.delete.push(Arc::clone(old)),
        }
    }
    // Pods on nodes that get no new ones stay until there are enough available ones elsewhere.
    plan.delete.extend(leaving.into_iter().take(available.saturating_sub(wanted)));
    plan.create.extend(candidates.into_iter().take(surge.saturating_sub(surging)));
}

/// Counts nodes and their pods. `is_processed` is false if the plan for the current generation was not tried yet.
pub(super) fn status(observed: &Observed<'_>, is_processed: bool) -> DaemonSetStatus {
    let old = observed.set.status.clone().unwrap_or_default();
    let generation = if is_processed { observed.set.metadata.generation } else { old.observed_generation };
    let mut status = DaemonSetStatus {
        collision_count: old.collision_count,
        conditions: old.conditions,
        observed_generation: generation,
        ..DaemonSetStatus::default()
    };
    let (mut available, mut updated) = (0, 0);
    for place in observed.places().values() {
        let first = place.pods.first();
        if place.fit != Fit::Yes {
            status.number_misscheduled += i32::from(first.is_some());
            continue;
        }
        status.desired_number_scheduled += 1;
        let Some(pod) = first else { continue };
        status.current_number_scheduled += 1;
        status.number_ready += i32::from(ready_condition(pod).is_some());
        available += i32::from(observed.is_available(pod));
        updated += i32::from(observed.is_updated(pod));
    }
    let unavailable = status.desired_number_scheduled - available;
    let counted = |count: i32| Some(count).filter(|count| *count != 0);
    (status.number_available, status.number_unavailable) = (counted(available), counted(unavailable));
    status.updated_number_scheduled = counted(updated);
    status
}

/// The event about a pod that has ended.
pub(super) fn ended_event(pod: &Pod) -> (&'static str, String) {
    let place = || {
        format!(
            "{}/{} on node {}",
            pod.metadata.namespace.as_deref().unwrap_or_default(),
            name(&pod.metadata),
            node_name(pod)
        )
    };
    match phase(pod) {
        "Succeeded" => ("SucceededDaemonPod", format!("Found succeeded daemon pod {}, will try to delete it", place())),
        _ => ("FailedDaemonPod", format!("Found failed daemon pod {}, will try to kill it", place())),
    }
}
