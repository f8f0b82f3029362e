//! Computes the usage of a quota from the objects of its namespace.

use api_machinery::amounts::{Amounts, add};
use api_machinery::gvk::GroupResource;
use api_machinery::quantity::{Format, Quantity};
use api_machinery::quota;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use serde_json::Value;
use std::collections::BTreeMap;

/// Limits of one quota that a handler of an informer reads. A quota with more is recounted for changes of every watched kind.
const COMPARED_LIMITS_MAX: usize = 100;

/// The method of counting the objects of a kind for a quota.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Counting {
    /// The quota does not limit the kind.
    Nothing,
    /// By their number.
    Number,
    /// By their content.
    Content,
}

/// The limits of a quota.
pub(super) fn hard(quota: &ResourceQuota) -> BTreeMap<String, Text> {
    quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default()
}

fn limit_names(quota: &ResourceQuota) -> impl Iterator<Item = &str> {
    quota.spec.iter().filter_map(|spec| spec.hard.as_ref()).flat_map(BTreeMap::keys).map(String::as_str)
}

/// False if the quota certainly does not count the kind. Reads only a part of a large quota.
pub(super) fn may_count(quota: &ResourceQuota, resource: GroupResource<'_>) -> bool {
    limit_names(quota).enumerate().any(|(at, name)| at >= COMPARED_LIMITS_MAX || quota::is_limited(resource, name))
}

pub(super) fn counting(quota: &ResourceQuota, resource: GroupResource<'_>) -> Counting {
    let limits: Vec<&str> = limit_names(quota).filter(|name| quota::is_limited(resource, name)).collect();
    let has_scopes = quota.spec.as_ref().is_some_and(|spec| spec.scopes.is_some() || spec.scope_selector.is_some());
    if limits.is_empty() {
        Counting::Nothing
    } else if has_scopes || limits.iter().any(|name| quota::needs_objects(resource, name)) {
        Counting::Content
    } else {
        Counting::Number
    }
}

/// Adds the usage of `count` objects that are counted by their number.
pub(super) fn add_number(quota: &ResourceQuota, resource: GroupResource<'_>, count: usize, used: &mut Amounts) {
    let count = Quantity::from_units(i64::try_from(count).unwrap_or(i64::MAX), Format::DecimalSi);
    used.extend(hard(quota).into_keys().filter(|name| quota::is_limited(resource, name)).map(|name| (name, count)));
}

/// Adds up the quota usage of a kind whose usage depends on each object's fields, such as the CPU requests of pods.
pub(super) struct Sum {
    hard: BTreeMap<String, Text>,
    spec: Value,
    /// Has a zero for each limited resource that no object uses.
    pub(super) used: Amounts,
}

impl Sum {
    pub(super) fn new(quota: &ResourceQuota, resource: GroupResource<'_>) -> Self {
        let hard = hard(quota);
        let limits = hard.keys().filter(|name| quota::is_limited(resource, name));
        let used = limits.map(|name| (name.clone(), Quantity::ZERO)).collect();
        Self { hard, spec: serde_json::to_value(&quota.spec).unwrap_or_default(), used }
    }

    pub(super) fn count(&mut self, resource: GroupResource<'_>, object: &Value, now: Timestamp) {
        if quota::is_in_scope(&self.spec, resource, object) {
            let mut usage = quota::usage(resource, object, now);
            usage.retain(|name, _| self.hard.contains_key(name));
            add(&mut self.used, &usage);
        }
    }
}

/// The new status; `None` if it is up to date. Limits of unknown kinds keep their usage.
pub(super) fn status(quota: &ResourceQuota, used: &Amounts) -> Option<ResourceQuotaStatus> {
    let hard = hard(quota);
    let old = quota.status.clone().unwrap_or_default();
    let known = old.used.clone().unwrap_or_default();
    let mut all: BTreeMap<String, Text> = known.into_iter().filter(|(name, _)| hard.contains_key(name)).collect();
    all.extend(used.iter().map(|(name, amount)| (name.clone(), Text(amount.to_string()))));
    let new = ResourceQuotaStatus { hard: Some(hard), used: Some(all) };
    (new != old).then_some(new)
}

/// True if a pod uses less than before, or is in another scope.
pub(super) fn is_recounted(old: &Pod, new: &Pod) -> bool {
    let is_over = |pod: &Pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        matches!(phase, Some("Failed" | "Succeeded"))
    };
    let (Some(was), Some(is)) = (&old.spec, &new.spec) else { return false };
    let is_same = |(old, new): (&Container, &Container)| old.resources == new.resources;
    is_over(old) != is_over(new)
        || was.active_deadline_seconds.is_some() != is.active_deadline_seconds.is_some()
        || was.resources != is.resources
        || resize_progress(old) != resize_progress(new)
        || !was.containers.iter().zip(&is.containers).all(is_same)
        || !was.init_containers.iter().flatten().zip(is.init_containers.iter().flatten()).all(is_same)
}

/// Returns the generation that the node has observed, and true if a resize is unfinished. Reads the Ready condition, because
/// informers drop `status.observedGeneration`.
fn resize_progress(pod: &Pod) -> (i64, bool) {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let seen = conditions.iter().find(|one| one.type_ == "Ready").and_then(|one| one.observed_generation);
    (seen.unwrap_or(1), conditions.iter().any(|one| one.type_.starts_with("PodResize")))
}
