//! Decides which pods to create or delete for a ReplicaSet, and computes its status. Pure.

use super::rank;
use crate::objects::{created, is_active, is_available, is_finished, is_terminating, phase, ready_condition};
use crate::pods::BURST_PODS_MAX;
use api_client::events::condition_message;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use std::sync::Arc;
use std::time::Duration;

/// Sets with at most this many pods are reconciled at once after each change.
const UNBATCHED_PODS_MAX: u32 = 200;
/// Delay of a reconciliation for each further pod, and its limit.
const BATCH_DELAY_PER_POD: Duration = Duration::from_micros(50);
const BATCH_DELAY_MAX: Duration = Duration::from_secs(1);
/// A failed pod counts as recent for this time after its creation.
const RECENT_FAILURE: Duration = Duration::from_secs(600);
/// Recent failures that cause no delay, in addition to one per replica.
const FAILURES_WITHOUT_DELAY: usize = 10;
/// Time between the creation of the last failed pod and that of further pods.
pub(super) const REPLACEMENT_DELAY: Duration = Duration::from_secs(30);

/// Action that brings the number of pods to the requested one.
#[derive(Clone, Debug)]
pub enum Action {
    Nothing,
    Create(usize),
    /// Pods are missing, but many have failed recently.
    Delay(Duration),
    Delete(Vec<Arc<Pod>>),
}

/// Compares the pods that belong to the set with the requested number. `related` is called only to select pods for deletion.
pub fn plan(set: &ReplicaSet, pods: &[Arc<Pod>], related: impl FnOnce() -> Vec<Arc<Pod>>, now: Timestamp) -> Action {
    let mut active: Vec<Arc<Pod>> = pods.iter().filter(|pod| is_active(pod)).cloned().collect();
    let wanted = usize::try_from(replicas(set)).unwrap_or(0);
    if active.len() < wanted {
        let count = (wanted - active.len()).min(BURST_PODS_MAX);
        return replacement_delay(pods, wanted, now).map_or(Action::Create(count), Action::Delay);
    }
    if active.len() == wanted {
        return Action::Nothing;
    }
    let surplus = (active.len() - wanted).min(BURST_PODS_MAX);
    rank::sort_for_deletion(&mut active, &related(), now);
    active.truncate(surplus);
    Action::Delete(active)
}

/// Computes the status from the pods. `failure` contains the reason and message of a failed creation or deletion.
pub fn status(
    set: &ReplicaSet,
    pods: &[Arc<Pod>],
    failure: Option<(&str, String)>,
    now: Timestamp,
) -> ReplicaSetStatus {
    let min_ready_seconds = set.spec.min_ready_seconds.unwrap_or(0);
    let active: Vec<&Arc<Pod>> = pods.iter().filter(|pod| is_active(pod)).collect();
    let count = |test: &dyn Fn(&Pod) -> bool| {
        Some(i32::try_from(active.iter().filter(|pod| test(pod)).count()).unwrap_or(i32::MAX))
            .filter(|count| *count > 0)
    };
    let is_leaving = |pod: &&Arc<Pod>| is_terminating(&pod.metadata) && !is_finished(pod);
    let terminating = i32::try_from(pods.iter().filter(is_leaving).count()).unwrap_or(i32::MAX);
    ReplicaSetStatus {
        replicas: i32::try_from(active.len()).unwrap_or(i32::MAX),
        // The controller counts these, because it must yield if the template has many labels.
        fully_labeled_replicas: None,
        ready_replicas: count(&|pod| ready_condition(pod).is_some()),
        available_replicas: count(&|pod| is_available(pod, min_ready_seconds, now)),
        terminating_replicas: Some(terminating),
        observed_generation: set.metadata.generation,
        conditions: conditions(set, failure, now),
    }
}

/// Time for which the changes of a set with this many pods are collected. A reconciliation reads all its pods, and during a
/// rollout one of them changes all the time: without a delay, each large set would occupy a core.
pub fn batch_delay(pods: i32) -> Duration {
    let further = u32::try_from(pods).unwrap_or(0).saturating_sub(UNBATCHED_PODS_MAX);
    (BATCH_DELAY_PER_POD * further).min(BATCH_DELAY_MAX)
}

/// Requested number of replicas (default: 1).
pub fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

/// The remaining wait if pods keep failing, for example because their node rejects them. kube-controller-manager is slowed only by
/// its limit of requests per second, which these controllers do not have.
fn replacement_delay(pods: &[Arc<Pod>], wanted: usize, now: Timestamp) -> Option<Duration> {
    let failed = pods.iter().filter(|pod| phase(pod) == "Failed");
    // Pods from the future do not count, so a clock that was set back causes no long wait.
    let ages = failed.filter_map(|pod| Duration::try_from(now.duration_since(created(&pod.metadata))).ok());
    let recent: Vec<Duration> = ages.filter(|age| *age < RECENT_FAILURE).collect();
    let left = REPLACEMENT_DELAY.saturating_sub(*recent.iter().min()?);
    (recent.len() > wanted + FAILURES_WITHOUT_DELAY && !left.is_zero()).then_some(left)
}

fn conditions(set: &ReplicaSet, failure: Option<(&str, String)>, now: Timestamp) -> Option<Vec<ReplicaSetCondition>> {
    let old = set.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let (mut failed, mut kept): (Vec<_>, Vec<_>) =
        old.into_iter().partition(|condition| condition.type_.as_deref() == Some("ReplicaFailure"));
    match (failure, failed.pop()) {
        (None, _) => {}
        (Some(_), Some(standing)) => kept.push(standing),
        (Some((reason, message)), None) => kept.push(ReplicaSetCondition {
            type_: Some("ReplicaFailure".into()),
            status: Some("True".into()),
            reason: Some(reason.into()),
            message: Some(condition_message(message)),
            last_transition_time: Some(Time(now)),
        }),
    }
    Some(kept).filter(|conditions| !conditions.is_empty())
}
