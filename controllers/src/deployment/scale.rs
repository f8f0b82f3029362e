//! Computes new sizes of ReplicaSets. Pure.

use super::numbers::*;
use super::template::scale_annotations;
use crate::objects::{annotation, created, name, number_annotation};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use std::cmp::Reverse;
use std::sync::Arc;

/// A set and its new number of replicas.
pub type Resize = (Arc<ReplicaSet>, i32);

/// True if the Deployment was resized since one of its sets was last scaled. All sets are then scaled in proportion before
/// the rollout continues.
pub fn is_scaling(deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> bool {
    let desired = |set: &ReplicaSet| number_annotation::<i32>(&set.metadata, DESIRED_REPLICAS);
    sets.iter()
        .filter(|set| set_replicas(set) > 0)
        .any(|set| desired(set).is_some_and(|old| old != replicas(deployment)))
}

/// Size of the set with the current template, after it was created or when it grows.
pub fn new_set_replicas(deployment: &Deployment, sets: &[Arc<ReplicaSet>], current: i32) -> i32 {
    if recreates(deployment) {
        return replicas(deployment);
    }
    let total = sum_replicas(sets);
    let most = max_pods(deployment);
    if total >= most {
        return current;
    }
    current + (most - total).min(replicas(deployment) - current)
}

/// One step of a rolling update: scales the new set up or, if that is not possible, the old sets down.
pub fn roll(deployment: &Deployment, new: &Arc<ReplicaSet>, old: &[Arc<ReplicaSet>]) -> Vec<Resize> {
    let all: Vec<_> = old.iter().chain([new]).cloned().collect();
    let current = set_replicas(new);
    let wanted =
        if current > replicas(deployment) { replicas(deployment) } else { new_set_replicas(deployment, &all, current) };
    if wanted != current {
        return vec![(Arc::clone(new), wanted)];
    }
    shrink_old(deployment, new, old, &all)
}

fn shrink_old(
    deployment: &Deployment,
    new: &ReplicaSet,
    old: &[Arc<ReplicaSet>],
    all: &[Arc<ReplicaSet>],
) -> Vec<Resize> {
    let least = replicas(deployment) - max_unavailable(deployment);
    let new_unavailable = set_replicas(new) - still_available(new);
    let budget = sum_replicas(all) - least - new_unavailable;
    if sum_replicas(old) == 0 || budget <= 0 {
        return Vec::new();
    }
    let mut sorted = old.to_vec();
    sorted.sort_by_key(|set| (created(&set.metadata), name(&set.metadata).to_owned()));
    let mut sizes: Vec<i32> = sorted.iter().map(|set| set_replicas(set)).collect();
    // Unavailable pods are removed first.
    let mut unhealthy_budget = budget;
    for (set, size) in sorted.iter().zip(&mut sizes) {
        let step = unhealthy_budget.min(*size - still_available(set)).max(0);
        *size -= step;
        unhealthy_budget -= step;
    }
    let mut healthy_budget = sum(all.iter().map(|set| still_available(set))) - least;
    for size in &mut sizes {
        let step = healthy_budget.min(*size).max(0);
        *size -= step;
        healthy_budget -= step;
    }
    sorted.into_iter().zip(sizes).filter(|(set, size)| set_replicas(set) != *size).collect()
}

/// Available pods that a set keeps. Right after it was scaled down, its status still counts pods that are about to be
/// deleted.
fn still_available(set: &ReplicaSet) -> i32 {
    let available = set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0);
    available.min(set_replicas(set))
}

/// Sizes after the Deployment was resized, or while it is paused.
pub fn scale(deployment: &Deployment, new: Option<&Arc<ReplicaSet>>, old: &[Arc<ReplicaSet>]) -> Vec<Resize> {
    let desired = replicas(deployment);
    let mut all: Vec<_> = old.iter().chain(new).cloned().collect();
    let active: Vec<_> = all.iter().filter(|set| set_replicas(set) > 0).cloned().collect();
    let single = match active.as_slice() {
        [] => new.or(old.iter().max_by_key(|set| created(&set.metadata))).cloned(),
        [one] => Some(Arc::clone(one)),
        _ => None,
    };
    if let Some(single) = single {
        // If another client resized the set, its annotation is outdated, and the Deployment would be scaled again and again.
        let is_stale = set_replicas(&single) > 0 && is_scaling(deployment, std::slice::from_ref(&single));
        return if set_replicas(&single) == desired && !is_stale { Vec::new() } else { vec![(single, desired)] };
    }
    if new.is_some_and(|new| is_saturated(deployment, new)) {
        let shrinking = old.iter().filter(|set| set_replicas(set) > 0);
        return shrinking.map(|set| (Arc::clone(set), 0)).collect();
    }
    if recreates(deployment) {
        return Vec::new();
    }
    all.retain(|set| set_replicas(set) > 0);
    proportional(deployment, all)
}

/// True if the new set has all requested pods and all are available.
fn is_saturated(deployment: &Deployment, new: &ReplicaSet) -> bool {
    let desired = replicas(deployment);
    let annotated = number_annotation(&new.metadata, DESIRED_REPLICAS);
    let available = new.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0);
    set_replicas(new) == desired && annotated == Some(desired) && available == desired
}

fn proportional(deployment: &Deployment, mut sets: Vec<Arc<ReplicaSet>>) -> Vec<Resize> {
    let desired = replicas(deployment);
    let allowed = if desired > 0 { max_pods(deployment) } else { 0 };
    let to_add = allowed - sum_replicas(&sets);
    // Larger sets change first. Of equal sets, the newer one grows first and the older one shrinks first.
    let by_age = |set: &Arc<ReplicaSet>| created(&set.metadata);
    if to_add > 0 {
        sets.sort_by_key(|set| (Reverse(set_replicas(set)), Reverse(by_age(set))));
    } else {
        sets.sort_by_key(|set| (Reverse(set_replicas(set)), by_age(set)));
    }
    let mut added = 0_i32;
    let mut sizes = Vec::with_capacity(sets.len());
    for set in &sets {
        let share = if to_add == 0 { 0 } else { proportion(set, deployment, allowed, to_add, added) };
        added = added.saturating_add(share);
        sizes.push(set_replicas(set).saturating_add(share));
    }
    if let (Some(first), true) = (sizes.first_mut(), to_add != 0) {
        *first = first.saturating_add(to_add.saturating_sub(added)).max(0);
    }
    let annotations = scale_annotations(deployment);
    let stale = |set: &ReplicaSet| annotations.iter().any(|(key, value)| annotation(&set.metadata, key) != Some(value));
    sets.into_iter().zip(sizes).filter(|(set, size)| set_replicas(set) != *size || stale(set)).collect()
}

fn proportion(set: &ReplicaSet, deployment: &Deployment, allowed: i32, to_add: i32, added: i32) -> i32 {
    let size = set_replicas(set);
    if size == 0 || to_add == added {
        return 0;
    }
    let fraction = if replicas(deployment) == 0 {
        -size
    } else {
        let annotated = number_annotation::<i32>(&set.metadata, MAX_REPLICAS);
        let status = deployment.status.as_ref().and_then(|status| status.replicas);
        let Some(before) = annotated.into_iter().chain(status).find(|before| *before > 0) else { return 0 };
        // Rounds to the nearest integer, as `integer.RoundToInt32` does in kube-controller-manager.
        let grown = (f64::from(size) * f64::from(allowed) / f64::from(before)).round();
        #[allow(clippy::cast_possible_truncation, reason = "replicas fit in 32 bits")]
        let grown = grown as i32;
        grown - size
    };
    let left = to_add.saturating_sub(added);
    if to_add > 0 { fraction.min(left) } else { fraction.max(left) }
}
