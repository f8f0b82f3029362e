//! The state of a Job and its pods that decisions depend on.

use super::backoff::{Failures, finished_at};
use super::indexes::Indexes;
use super::policies::{Effect, effect};
use crate::objects::{annotation, is_active, is_finished, is_terminating, number_annotation, phase, uid};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Finalizer that keeps a pod until the status of its Job counts it.
pub(super) const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label with the completion index of a pod.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotations with the number of earlier pods of the same index that failed: those that count, and those that a policy
/// ignores.
pub(super) const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

#[derive(Debug)]
pub(super) struct Observed<'a> {
    pub job: &'a Job,
    pub spec: &'a JobSpec,
    /// The pods that belong to the Job.
    pub pods: &'a [Arc<Pod>],
    /// Uids of pods without the finalizer that are still shown with it.
    pub released: &'a HashSet<String>,
    /// The failures that earlier calls counted.
    pub failures: Failures,
    pub now: Timestamp,
}

/// The condition `Complete` or `Failed`, if it is true.
pub(crate) fn end_of(job: &Job) -> Option<&JobCondition> {
    ["Complete", "Failed"].into_iter().find_map(|kind| true_condition(job.status.as_ref()?, kind))
}

pub(super) fn true_condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == kind && condition.status == "True")
}

pub(super) fn has_finalizer(pod: &Pod) -> bool {
    crate::objects::has_finalizer(&pod.metadata, TRACKING)
}

/// The completion index of a pod.
pub(super) fn index_of(pod: &Pod) -> Option<i64> {
    number_annotation(&pod.metadata, INDEX).filter(|index| *index >= 0)
}

/// Number of failures in an annotation, which users can change.
pub(super) fn failures_in(pod: &Pod, key: &str) -> i32 {
    annotation(&pod.metadata, key).and_then(|count| count.parse().ok()).filter(|count| *count >= 0).unwrap_or(0)
}

impl Observed<'_> {
    pub(super) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub(super) fn completions(&self) -> i64 {
        self.spec.completions.unwrap_or(0).into()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// True if a pod is replaced only after it has ended, not when its deletion begins.
    pub(super) fn replaces_only_failed(&self) -> bool {
        let spec = self.spec;
        spec.pod_failure_policy.is_some() || spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(|pod| is_active(pod))
    }

    /// Pods that are being deleted and have not ended.
    pub(super) fn terminating(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(|pod| is_terminating(&pod.metadata) && !is_finished(pod))
    }

    /// The completion index of a pod, if the Job has it.
    pub(super) fn valid_index(&self, pod: &Pod) -> Option<i64> {
        index_of(pod).filter(|index| *index < self.completions())
    }

    /// Pods that the status may not count yet.
    pub(super) fn tracked(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(|pod| has_finalizer(pod) && !self.released.contains(uid(&pod.metadata)))
    }

    /// True if a pod counts as failed. A pod that is being deleted may never reach that phase.
    pub(super) fn has_failed(&self, pod: &Pod) -> bool {
        match phase(pod) {
            "Failed" => true,
            "Succeeded" => false,
            _ => is_terminating(&pod.metadata) && !self.replaces_only_failed(),
        }
    }

    pub(super) fn effect(&self, failed: &Pod) -> Effect {
        effect(self.spec.pod_failure_policy.as_ref(), failed)
    }
}

/// The indexes of an indexed Job.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexState {
    /// The succeeded indexes in the last status.
    pub before: Indexes,
    pub succeeded: Indexes,
    /// `None` without a limit of failures per index.
    pub failed: Option<Indexes>,
    /// The last failed pod of each index that waits for a new one. It keeps its finalizer until then, because the new pod
    /// gets its number of failures.
    pub replaced: HashMap<i64, Arc<Pod>>,
}

impl IndexState {
    pub(super) fn new(observed: &Observed<'_>) -> Self {
        let (completions, status) = (observed.completions(), observed.job.status.as_ref());
        let parse = |text: Option<&String>| Indexes::parse(text.map_or("", String::as_str), completions);
        // No index may be in both sets, even if it has several pods.
        let with_pods = |own: &Indexes, other: &Indexes, wanted: &dyn Fn(&Pod) -> bool| {
            let pods = observed.tracked().filter(|pod| wanted(pod));
            let indexes = pods.filter_map(|pod| observed.valid_index(pod)).filter(|index| !other.contains(*index));
            own.union(&indexes.collect())
        };
        let before = parse(status.and_then(|status| status.completed_indexes.as_ref()));
        let failed = parse(status.and_then(|status| status.failed_indexes.as_ref()));
        let succeeded = with_pods(&before, &failed, &|pod| phase(pod) == "Succeeded");
        let Some(limit) = observed.spec.backoff_limit_per_index else {
            return Self { before, succeeded, ..Self::default() };
        };
        let is_failed = |pod: &Pod| {
            observed.has_failed(pod)
                && match observed.effect(pod) {
                    Effect::FailIndex => true,
                    Effect::Ignore => false,
                    Effect::Count | Effect::FailJob(_) => failures_in(pod, INDEX_FAILURES) >= limit,
                }
        };
        let failed = with_pods(&failed, &succeeded, &is_failed);
        let active: HashSet<i64> = observed.active().filter_map(|pod| index_of(pod)).collect();
        let mut candidates: HashMap<i64, Vec<&Arc<Pod>>> = HashMap::new();
        let age = |pod: &Pod| {
            let [counted, ignored] = [INDEX_FAILURES, INDEX_IGNORED_FAILURES].map(|key| failures_in(pod, key));
            (counted.saturating_add(ignored), finished_at(pod))
        };
        for pod in observed.tracked().filter(|pod| observed.has_failed(pod)) {
            let Some(index) = observed.valid_index(pod) else { continue };
            if !succeeded.contains(index) && !failed.contains(index) && !active.contains(&index) {
                candidates.entry(index).or_default().push(pod);
            }
        }
        let last = |pods: Vec<&Arc<Pod>>| pods.into_iter().max_by_key(|pod| age(pod)).cloned();
        let replaced = candidates.into_iter().filter_map(|(index, pods)| Some((index, last(pods)?))).collect();
        Self { before, succeeded, failed: Some(failed), replaced }
    }
}
