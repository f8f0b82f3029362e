//! Decides on the next step for a Deployment, as a pure function of its observed state.

use super::numbers::*;
use super::template::{new_set, next_revision, revision, set_annotations};
use super::{progress, rollback, scale};
use crate::objects::{Labels, is_terminating, phase, uid};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use std::sync::Arc;

/// Observed state of a Deployment.
pub struct Observed {
    pub deployment: Arc<Deployment>,
    /// ReplicaSets of the Deployment.
    pub sets: Vec<Arc<ReplicaSet>>,
    /// The set with the current template.
    pub new: Option<Arc<ReplicaSet>>,
    /// The other sets, oldest first.
    pub old: Vec<Arc<ReplicaSet>>,
    /// Pods of all sets; used with the strategy Recreate only.
    pub pods: Vec<Arc<Pod>>,
    pub now: Timestamp,
}

/// The next step. Its change triggers another reconciliation, which finds the step after it.
#[derive(Debug)]
pub enum Step {
    /// Set this condition, because the Deployment was paused or resumed.
    Condition(DeploymentCondition),
    /// Create a set for the current template.
    Create(Box<ReplicaSet>),
    /// Update a set's annotations and its minReadySeconds.
    Annotate(Arc<ReplicaSet>, Labels),
    /// Write the revision annotation of the Deployment.
    Revision(i64),
    /// Update the Deployment, because its annotation requests a rollback.
    RollBack(Box<rollback::Rollback>),
    /// Change the numbers of replicas.
    Resize(Vec<scale::Resize>),
    /// Delete sets beyond the history limit.
    CleanUp(Vec<Arc<ReplicaSet>>),
    /// Only update the status, if it has changed.
    UpdateStatus,
}

/// Returns the next step and the new status.
pub fn plan(observed: &Observed) -> (Step, DeploymentStatus) {
    let Observed { deployment, sets, new, old, now, .. } = observed;
    let counts = || progress::counts(deployment, new.as_ref(), old, *now);
    if is_terminating(&deployment.metadata) {
        return (Step::UpdateStatus, counts());
    }
    if let Some(condition) = progress::pause(deployment, *now) {
        return (Step::Condition(condition), counts());
    }
    let is_paused = deployment.spec.paused.unwrap_or(false);
    let must_scale = is_paused || scale::is_scaling(deployment, sets);
    let resizes = if must_scale { scale::scale(deployment, new.as_ref(), old) } else { Vec::new() };
    // With the strategy Recreate, `scale` resizes nothing while several sets have replicas. The rollout then continues until one
    // is left; kube-controller-manager would wait forever.
    let only_scales = is_paused || !resizes.is_empty();
    // Progress is the difference from the last status, so each status of a rollout must report it.
    let status = if only_scales { counts() } else { progress::rollout(deployment, new.as_ref(), old, *now) };
    if let Some(new) = new
        && let Some(step) = update_revision(deployment, new, old)
    {
        return (step, status);
    }
    if !is_paused && let Some(rollback) = rollback::plan(deployment, new.as_ref(), old) {
        return (Step::RollBack(Box::new(rollback)), status);
    }
    if only_scales {
        let step = if resizes.is_empty() { clean_up(deployment, old) } else { Step::Resize(resizes) };
        return (step, status);
    }
    let step = if recreates(deployment) {
        recreate(observed, new.as_ref(), old)
    } else {
        roll(deployment, new.as_ref(), old, sets)
    };
    match step {
        Step::UpdateStatus if progress::is_complete(deployment, &status) => (clean_up(deployment, old), status),
        step => (step, status),
    }
}

/// Updates revision and annotations of the set with the current template.
fn update_revision(deployment: &Deployment, new: &Arc<ReplicaSet>, old: &[Arc<ReplicaSet>]) -> Option<Step> {
    let wanted = next_revision(old).max(revision(&new.metadata));
    let stale = new.spec.min_ready_seconds.unwrap_or(0) != deployment.spec.min_ready_seconds.unwrap_or(0);
    if let Some(annotations) = set_annotations(deployment, new, wanted) {
        return Some(Step::Annotate(Arc::clone(new), annotations));
    }
    if stale {
        return Some(Step::Annotate(Arc::clone(new), new.metadata.annotations.clone().unwrap_or_default()));
    }
    (revision(&deployment.metadata) != wanted).then_some(Step::Revision(wanted))
}

fn roll(
    deployment: &Deployment,
    new: Option<&Arc<ReplicaSet>>,
    old: &[Arc<ReplicaSet>],
    sets: &[Arc<ReplicaSet>],
) -> Step {
    let Some(new) = new else {
        let size = scale::new_set_replicas(deployment, sets, 0);
        return Step::Create(Box::new(new_set(deployment, next_revision(old), size)));
    };
    let resizes = scale::roll(deployment, new, old);
    if resizes.is_empty() { Step::UpdateStatus } else { Step::Resize(resizes) }
}

fn recreate(observed: &Observed, new: Option<&Arc<ReplicaSet>>, old: &[Arc<ReplicaSet>]) -> Step {
    let deployment = &observed.deployment;
    let shrinking: Vec<_> = old.iter().filter(|set| set_replicas(set) > 0).map(|set| (Arc::clone(set), 0)).collect();
    if !shrinking.is_empty() {
        return Step::Resize(shrinking);
    }
    // The informer of pods may lag behind the informer of sets.
    if sum_status(old, |status| status.replicas) > 0 {
        return Step::UpdateStatus;
    }
    let new_uid = new.map(|set| uid(&set.metadata));
    let is_old = |pod: &Pod| crate::objects::controller_of(&pod.metadata).map(|owner| owner.uid.as_str()) != new_uid;
    if observed.pods.iter().any(|pod| is_old(pod) && !matches!(phase(pod), "Succeeded" | "Failed")) {
        return Step::UpdateStatus;
    }
    match new {
        None => Step::Create(Box::new(new_set(deployment, next_revision(old), replicas(deployment)))),
        Some(new) if set_replicas(new) != replicas(deployment) => {
            Step::Resize(vec![(Arc::clone(new), replicas(deployment))])
        }
        Some(_) => Step::UpdateStatus,
    }
}

/// Deletes old sets beyond the history limit that have no pods, the oldest revisions first.
fn clean_up(deployment: &Deployment, old: &[Arc<ReplicaSet>]) -> Step {
    let Some(limit) = deployment.spec.revision_history_limit else { return Step::UpdateStatus };
    let mut alive: Vec<_> = old.iter().filter(|set| !is_terminating(&set.metadata)).cloned().collect();
    let surplus = alive.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    alive.sort_by_key(|set| revision(&set.metadata));
    alive.truncate(surplus);
    alive.retain(|set| {
        let status = set.status.clone().unwrap_or_default();
        status.replicas == 0 && set_replicas(set) == 0 && set.metadata.generation <= status.observed_generation
    });
    if alive.is_empty() { Step::UpdateStatus } else { Step::CleanUp(alive) }
}
