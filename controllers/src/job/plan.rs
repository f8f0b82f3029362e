//! Decides if a Job has ended and which pods to create or delete. Pure.

use super::backoff::{Failures, finished_at};
use super::observed::{
    INDEX_FAILURES, INDEX_IGNORED_FAILURES, IndexState, Observed, failures_in, index_of, true_condition,
};
use super::pods::{Missing, surplus};
use super::policies::{Effect, met_success_rule};
use crate::objects::{is_terminating, phase, uid};
use crate::pods::BURST_PODS_MAX;
use jiff::SignedDuration;
use k8s_openapi::api::batch::v1::JobStatus;
use k8s_openapi::api::core::v1::Pod;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// The limit of failures if the spec has none, as in kube-apiserver.
const BACKOFF_LIMIT: i32 = 6;

/// The reason for the success or failure of a Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub is_success: bool,
    pub reason: String,
    pub message: String,
}

impl End {
    fn failure(reason: &str, message: impl Into<String>) -> Self {
        Self { is_success: false, reason: reason.to_owned(), message: message.into() }
    }

    pub(super) fn success(reason: &str, message: impl Into<String>) -> Self {
        Self { is_success: true, ..Self::failure(reason, message) }
    }

    /// Type of the condition that is true from the decision on, while pods are stopped and counted.
    pub(super) fn interim(&self) -> &'static str {
        if self.is_success { "SuccessCriteriaMet" } else { "FailureTarget" }
    }

    /// Type of the condition of a finished Job.
    pub(super) fn last(&self) -> &'static str {
        if self.is_success { "Complete" } else { "Failed" }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) enum Action {
    #[default]
    Nothing,
    Create(Vec<Missing>),
    /// Delete pods of a Job that has ended. They keep their finalizer until they are counted.
    Stop(Vec<Arc<Pod>>),
    /// Remove the finalizer of pods and delete them. They do not count as failed.
    Remove(Vec<Arc<Pod>>),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub action: Action,
    /// Set if the Job has ended by a limit or a policy. That it has enough succeeded pods is decided after the action.
    pub end: Option<End>,
    /// Number of succeeded pods or indexes, including those that the status does not count yet.
    pub succeeded: i64,
    /// `None` for a Job without indexes.
    pub indexes: Option<IndexState>,
    pub failures: Failures,
    /// Time until the next decision that depends on the time only.
    pub recheck: Option<Duration>,
}

pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let status = observed.job.status.clone().unwrap_or_default();
    let (succeeded, failed) = uncounted(observed, &status);
    let counted_failures = failed.iter().filter(|pod| observed.effect(pod) != Effect::Ignore).count();
    let indexes = observed.is_indexed().then(|| IndexState::new(observed));
    let [listed_succeeded, listed_failed] = listed(&status).map(<[String]>::len);
    let all_failed = total(status.failed, counted_failures + listed_failed);
    let all_succeeded = match &indexes {
        Some(indexes) => indexes.succeeded.len(),
        None => total(status.succeeded, succeeded.len() + listed_succeeded),
    };
    let deadline = time_to_deadline(observed, &status);
    let mut plan = Plan {
        end: end(observed, &status, all_failed, deadline, indexes.as_ref()),
        succeeded: all_succeeded,
        indexes,
        failures: observed.failures.after(&succeeded, &failed),
        ..Plan::default()
    };
    if let Some(end) = &plan.end {
        let pods = observed.active().take(BURST_PODS_MAX).cloned().collect();
        // The next round would count the terminating pods of this one as failed.
        let has_next_round = observed.active().count() > BURST_PODS_MAX;
        plan.action = if end.is_success && has_next_round {
            Action::Remove(pods)
        } else if end.is_success && true_condition(&status, end.interim()).is_none() {
            // Store the condition first. If that write failed after the stop, the pods would count as failed and could exceed `backoffLimit`.
            Action::Nothing
        } else {
            Action::Stop(pods)
        };
        return plan;
    }
    plan.recheck = deadline;
    if !is_terminating(&observed.job.metadata) {
        let (action, delay) = manage(observed, &plan);
        plan.action = action;
        plan.recheck = plan.recheck.into_iter().chain(delay).min();
    }
    plan
}

fn total(counted: Option<i32>, new: usize) -> i64 {
    i64::from(counted.unwrap_or(0)).saturating_add(i64::try_from(new).unwrap_or(i64::MAX))
}

/// The uids of succeeded and of failed pods that the status lists but does not count yet.
pub(super) fn listed(status: &JobStatus) -> [&[String]; 2] {
    let lists = status.uncounted_terminated_pods.as_ref();
    let (succeeded, failed) =
        (lists.and_then(|lists| lists.succeeded.as_deref()), lists.and_then(|lists| lists.failed.as_deref()));
    [succeeded, failed].map(Option::unwrap_or_default)
}

/// The succeeded and the failed pods that the status does not mention yet.
fn uncounted<'a>(observed: &'a Observed<'_>, status: &JobStatus) -> (Vec<&'a Arc<Pod>>, Vec<&'a Arc<Pod>>) {
    let [succeeded, failed] = listed(status).map(|uids| uids.iter().map(String::as_str).collect::<HashSet<_>>());
    let is_valid = |pod: &&Arc<Pod>| !observed.is_indexed() || observed.valid_index(pod).is_some();
    let is_new = |known: &HashSet<&str>, pod: &Pod| !known.contains(uid(&pod.metadata));
    let pods = || observed.tracked().filter(is_valid);
    (
        pods().filter(|pod| phase(pod) == "Succeeded" && is_new(&succeeded, pod)).collect(),
        pods().filter(|pod| observed.has_failed(pod) && is_new(&failed, pod)).collect(),
    )
}

/// Time until `activeDeadlineSeconds` have passed; zero if they have.
fn time_to_deadline(observed: &Observed<'_>, status: &JobStatus) -> Option<Duration> {
    let limit = observed.spec.active_deadline_seconds.filter(|_| !observed.is_suspended())?;
    let started = status.start_time.as_ref().map_or(observed.now, |time| time.0);
    let left = SignedDuration::from_secs(limit).saturating_sub(observed.now.duration_since(started));
    Some(Duration::try_from(left).unwrap_or_default())
}

fn end(
    observed: &Observed<'_>,
    status: &JobStatus,
    failed: i64,
    deadline: Option<Duration>,
    indexes: Option<&IndexState>,
) -> Option<End> {
    for (kind, is_success) in [("SuccessCriteriaMet", true), ("FailureTarget", false)] {
        if let Some(condition) = true_condition(status, kind) {
            let [reason, message] =
                [&condition.reason, &condition.message].map(|text| text.clone().unwrap_or_default());
            return Some(End { is_success, reason, message });
        }
    }
    let spec = observed.spec;
    // Only pods that still have the finalizer can match a rule. Those that are deleted for a suspension or a lower parallelism lose
    // it first, so they cannot fail the Job, unlike in kube-controller-manager.
    let mut failed_pods =
        observed.tracked().filter(|pod| spec.pod_failure_policy.is_some() && observed.has_failed(pod));
    let message = failed_pods.find_map(|pod| match observed.effect(pod) {
        Effect::FailJob(message) => Some(message),
        _ => None,
    });
    if let Some(message) = message {
        return Some(End::failure("PodFailurePolicy", message));
    }
    if failed > spec.backoff_limit.unwrap_or(BACKOFF_LIMIT).into() || has_too_many_restarts(observed) {
        return Some(End::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
    }
    if deadline.is_some_and(|left| left.is_zero()) {
        return Some(End::failure("DeadlineExceeded", "Job was active longer than specified deadline"));
    }
    let indexes = indexes?;
    if let Some(failed) = indexes.failed.as_ref().map(super::indexes::Indexes::len).filter(|failed| *failed > 0) {
        if spec.max_failed_indexes.is_some_and(|limit| failed > limit.into()) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(End::failure("MaxFailedIndexesExceeded", message));
        }
        if failed + indexes.succeeded.len() >= observed.completions() {
            return Some(End::failure("FailedIndexes", "Job has failed indexes"));
        }
    }
    let rule = met_success_rule(spec, &indexes.succeeded)?;
    Some(End::success("SuccessPolicy", format!("Matched rules at index {rule}")))
}

/// True if containers that are restarted in their pods have failed too often.
fn has_too_many_restarts(observed: &Observed<'_>) -> bool {
    let spec = observed.spec;
    let policy = spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return false;
    }
    let running = observed.pods.iter().filter(|pod| matches!(phase(pod), "Running" | "Pending"));
    let statuses = running.filter_map(|pod| pod.status.as_ref());
    let containers =
        statuses.flat_map(|status| status.container_statuses.iter().chain(&status.init_container_statuses).flatten());
    let restarts: i64 = containers.map(|container| i64::from(container.restart_count)).sum();
    restarts >= i64::from(spec.backoff_limit.unwrap_or(BACKOFF_LIMIT)).max(1)
}

/// Brings the number of active pods to the requested one. Returns also the time until delayed pods can be created.
fn manage(observed: &Observed<'_>, plan: &Plan) -> (Action, Option<Duration>) {
    let (spec, active) = (observed.spec, observed.active().count());
    let limited = |mut pods: Vec<Arc<Pod>>| {
        pods.truncate(BURST_PODS_MAX);
        if pods.is_empty() { Action::Nothing } else { Action::Remove(pods) }
    };
    if observed.is_suspended() {
        return (limited(surplus(observed, active)), None);
    }
    let parallelism = usize::try_from(spec.parallelism.unwrap_or(1)).unwrap_or(0);
    let wanted = match spec.completions {
        // Once a pod has succeeded, the others are left to end.
        None if plan.succeeded > 0 => active,
        None => parallelism,
        Some(completions) => usize::try_from(i64::from(completions) - plan.succeeded).unwrap_or(0).min(parallelism),
    };
    let surplus = limited(surplus(observed, active.saturating_sub(wanted)));
    if matches!(surplus, Action::Remove(_)) {
        return (surplus, None);
    }
    let terminating = if observed.replaces_only_failed() { observed.terminating().count() } else { 0 };
    let missing = wanted.saturating_sub(active).saturating_sub(terminating).min(BURST_PODS_MAX);
    if missing == 0 {
        return (Action::Nothing, None);
    }
    if spec.backoff_limit_per_index.is_none() {
        let delay = plan.failures.delay(observed.now);
        if !delay.is_zero() {
            return (Action::Nothing, Some(delay));
        }
    }
    match &plan.indexes {
        None => (Action::Create(vec![Missing::default(); missing]), None),
        Some(indexes) => create_indexes(observed, indexes, missing),
    }
}

/// Creates pods for the first indexes without one. Those that have failed are delayed, each for its own time.
fn create_indexes(observed: &Observed<'_>, indexes: &IndexState, count: usize) -> (Action, Option<Duration>) {
    let terminating = observed.terminating().filter(|_| observed.replaces_only_failed());
    let occupied = observed.active().chain(terminating).filter_map(|pod| index_of(pod)).collect();
    let occupied = indexes.succeeded.union(&occupied).union(&indexes.failed.clone().unwrap_or_default());
    let (mut pods, mut delay) = (Vec::new(), None);
    for index in occupied.missing(count, observed.completions()) {
        let replaced = indexes.replaced.get(&index);
        match replaced.map(|pod| delay_of(observed, pod)).filter(|left| !left.is_zero()) {
            Some(left) => delay = Some(delay.map_or(left, |delay: Duration| delay.min(left))),
            None => pods.push(Missing { index: Some(index), replaced: replaced.cloned() }),
        }
    }
    (if pods.is_empty() { Action::Nothing } else { Action::Create(pods) }, delay)
}

/// Time until the failed pod of an index may be replaced.
fn delay_of(observed: &Observed<'_>, failed: &Pod) -> Duration {
    let earlier = [INDEX_FAILURES, INDEX_IGNORED_FAILURES].map(|key| failures_in(failed, key));
    let count = earlier.iter().map(|count| usize::try_from(*count).unwrap_or(0)).sum::<usize>() + 1;
    Failures { count, last: Some(finished_at(failed)) }.delay(observed.now)
}
