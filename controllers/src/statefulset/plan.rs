//! Decides which pods of a StatefulSet to create, delete and repair, and computes its status. Pure.

use super::identity::{REVISION, new_pod, ordinal, ordinals};
use crate::objects::{is_available, is_finished, is_terminating, phase, ready_condition, share_of};
use crate::pods::BURST_PODS_MAX;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state that decisions depend on.
#[derive(Debug)]
pub(super) struct Observed<'a> {
    pub set: &'a StatefulSet,
    /// The pods that belong to the set. All have an ordinal.
    pub pods: &'a [Arc<Pod>],
    /// Name of the revision from which the set is being updated.
    pub current: &'a str,
    /// Template of that revision.
    pub current_template: &'a PodTemplateSpec,
    /// Name of the revision with the set's template.
    pub update: &'a str,
    pub now: Timestamp,
}

/// An action for one pod.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Creates the missing claims of the pod with this ordinal, and the pod.
    Create(i32),
    /// Creates the missing claims of a pending pod.
    AddClaims(Arc<Pod>),
    /// Corrects labels and volumes of a pod, and the owners of its claims.
    Repair(Arc<Pod>),
    /// Corrects the owners of a pod's claims.
    OwnClaims(Arc<Pod>),
    Delete(Arc<Pod>),
}

/// Actions that bring the set to its requested state.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Each phase starts when the previous one is complete. An error ends the plan.
    pub phases: [Vec<Step>; 4],
    /// Pods of the current revision that the last phase deletes.
    pub outdated: i32,
}

impl<'a> Observed<'a> {
    /// True if the set does not wait for one pod before it creates or deletes the next one.
    pub(super) fn is_parallel(&self) -> bool {
        self.set.spec.pod_management_policy.as_deref() == Some("Parallel")
    }

    fn is_available(&self, pod: &Pod) -> bool {
        is_ready(pod) && is_available(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn is_updated(&self, pod: &Pod) -> bool {
        revision(pod) == Some(self.update)
    }

    /// First position that is updated; pods before it keep the current revision.
    fn partition(&self) -> i32 {
        let rolling = self.set.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        rolling.and_then(|rolling| rolling.partition).unwrap_or(0)
    }

    /// Number of positions whose new pods get the current revision. Without `rollingUpdate`, kube-controller-manager takes the
    /// progress of the update from the status. That is wrong for a parallel set, which can replace its pods in any order.
    fn outdated_positions(&self) -> i32 {
        match &self.set.spec.update_strategy {
            Some(strategy)
                if strategy.type_.as_deref() == Some("RollingUpdate")
                    && strategy.rolling_update.is_none()
                    && !self.is_parallel() =>
            {
                self.set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or(0)
            }
            _ => self.partition(),
        }
    }

    pub(super) fn new_pod(&self, ordinal: i32) -> Pod {
        let position = ordinal - ordinals(self.set).start;
        if position < self.outdated_positions() {
            return new_pod(self.set, self.current_template.clone(), ordinal, self.current);
        }
        new_pod(self.set, self.set.spec.template.clone(), ordinal, self.update)
    }

    /// The requested pods that exist, by ordinal, and the others, the highest ordinal first.
    fn split(&self) -> (BTreeMap<i32, &'a Arc<Pod>>, Vec<&'a Arc<Pod>>) {
        let all = self.pods.iter().filter_map(|pod| Some((ordinal(self.set, pod)?, pod)));
        let (wanted, surplus): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.partition(|(ordinal, _)| ordinals(self.set).contains(ordinal));
        (wanted, surplus.into_values().rev().collect())
    }
}

/// Creates missing pods in the order of their ordinals, deletes surplus ones in the reverse order, then replaces outdated ones.
/// A set that is not parallel waits for each pod.
pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let mut plan = Plan::default();
    let (wanted, surplus) = observed.split();
    if !keep(observed, &wanted, &mut plan.phases[0]) {
        return plan;
    }
    plan.phases[1] = surplus.iter().map(|pod| Step::OwnClaims(Arc::clone(pod))).collect();
    if observed.is_parallel() {
        let alive = surplus.iter().filter(|pod| !is_terminating(&pod.metadata));
        plan.phases[2] = alive.take(BURST_PODS_MAX).map(|pod| Step::Delete(Arc::clone(pod))).collect();
    } else if let Some(last) = surplus.first() {
        let is_unavailable = |pod: &&&Arc<Pod>| is_terminating(&pod.metadata) || !observed.is_available(pod);
        let first_unavailable = surplus.iter().rev().find(is_unavailable);
        let may_end = observed.is_available(last) || first_unavailable.is_some_and(|pod| Arc::ptr_eq(pod, last));
        if !is_terminating(&last.metadata) && may_end {
            plan.phases[2].push(Step::Delete(Arc::clone(last)));
        }
        return plan;
    }
    replace(observed, &wanted, &mut plan);
    plan
}

/// Creates and repairs the requested pods. Returns false if the set must wait for one of them.
fn keep(observed: &Observed<'_>, pods: &BTreeMap<i32, &Arc<Pod>>, steps: &mut Vec<Step>) -> bool {
    let (is_parallel, mut created) = (observed.is_parallel(), 0);
    for ordinal in ordinals(observed.set) {
        let Some(pod) = pods.get(&ordinal).copied() else {
            steps.push(Step::Create(ordinal));
            created += 1;
            if !is_parallel || created == BURST_PODS_MAX {
                return false;
            }
            continue;
        };
        // It is created again when it is gone.
        if is_finished(pod) {
            if !is_terminating(&pod.metadata) {
                steps.push(Step::Delete(Arc::clone(pod)));
            }
            if !is_parallel {
                return false;
            }
            continue;
        }
        if phase(pod) == "Pending" {
            steps.push(Step::AddClaims(Arc::clone(pod)));
        }
        if !is_parallel && (is_terminating(&pod.metadata) || !observed.is_available(pod)) {
            return false;
        }
        steps.push(Step::Repair(Arc::clone(pod)));
    }
    true
}

/// Deletes outdated pods, the highest ordinal first, so that at most `maxUnavailable` pods are unavailable. Outdated pods that
/// are not ready are deleted first and without a limit, so that a template without a working pod can be corrected. Only a
/// parallel set gets here with such pods.
fn replace(observed: &Observed<'_>, pods: &BTreeMap<i32, &Arc<Pod>>, plan: &mut Plan) {
    let Some(strategy) = &observed.set.spec.update_strategy else { return };
    if strategy.type_.as_deref() == Some("OnDelete") {
        return;
    }
    let range = ordinals(observed.set);
    let replicas = range.end - range.start;
    let share = strategy.rolling_update.as_ref().and_then(|rolling| rolling.max_unavailable.as_ref());
    let max_unavailable = share.map_or(1, |share| share_of(share, replicas, false)).max(1);
    let is_ending = |pod: &Pod| is_terminating(&pod.metadata) || is_finished(pod);
    let is_counted = |pod: &&&Arc<Pod>| is_ending(pod) || !observed.is_available(pod);
    let count = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
    let missing = replicas.saturating_sub(count(pods.len()));
    let unavailable = missing.saturating_add(count(pods.values().filter(is_counted).count()));
    let first = range.start.saturating_add(observed.partition());
    let candidates = pods.range(first..).rev().map(|(_, pod)| *pod);
    let outdated = candidates.filter(|pod| !observed.is_updated(pod) && !is_ending(pod));
    let (ready, broken): (Vec<_>, Vec<_>) = outdated.partition(|pod| is_ready(pod));
    // A young pod is ready, but not yet for `minReadySeconds`. It serves requests, so `maxUnavailable` limits its deletion. It is
    // subtracted from the unavailable pods, or it would block its own replacement.
    let (available, young): (Vec<_>, Vec<_>) = ready.into_iter().partition(|pod| observed.is_available(pod));
    let capacity = usize::try_from(max_unavailable.saturating_sub(unavailable - count(young.len()))).unwrap_or(0);
    let limited = young.into_iter().chain(available).take(capacity);
    for pod in broken.into_iter().chain(limited).take(BURST_PODS_MAX) {
        plan.phases[3].push(Step::Delete(Arc::clone(pod)));
        plan.outdated += i32::from(revision(pod) == Some(observed.current));
    }
}

/// Counts the pods. `outdated` is the number of pods of the current revision that were just deleted.
pub(super) fn status(observed: &Observed<'_>, outdated: i32) -> StatefulSetStatus {
    let (set, pods) = (observed.set, observed.pods);
    let count =
        |test: &dyn Fn(&Pod) -> bool| i32::try_from(pods.iter().filter(|pod| test(pod)).count()).unwrap_or(i32::MAX);
    let with_revision = |name: &str| {
        count(&|pod| !phase(pod).is_empty() && !is_terminating(&pod.metadata) && revision(pod) == Some(name))
    };
    let (replicas, ready) = (count(&|pod| !phase(pod).is_empty()), count(&is_ready));
    let updated = with_revision(observed.update);
    let (mut current, mut revision) = (with_revision(observed.current) - outdated, observed.current);
    let wanted = set.spec.replicas.unwrap_or(1);
    if [updated, ready, replicas] == [wanted; 3] {
        (current, revision) = (updated, observed.update);
    }
    let counted = |count: i32| Some(count).filter(|count| *count != 0);
    let old = set.status.as_ref();
    StatefulSetStatus {
        available_replicas: Some(count(&|pod| observed.is_available(pod))),
        collision_count: Some(old.and_then(|status| status.collision_count).unwrap_or(0)),
        conditions: old.and_then(|status| status.conditions.clone()),
        current_replicas: counted(current),
        current_revision: Some(revision.to_owned()),
        observed_generation: set.metadata.generation,
        ready_replicas: counted(ready),
        replicas,
        update_revision: Some(observed.update.to_owned()),
        updated_replicas: counted(updated),
    }
}

fn is_ready(pod: &Pod) -> bool {
    phase(pod) == "Running" && ready_condition(pod).is_some()
}

/// Name of the revision from which a pod was created.
pub(super) fn revision(pod: &Pod) -> Option<&str> {
    pod.metadata.labels.as_ref()?.get(REVISION).map(String::as_str)
}
