//! Charges a request to the quotas of its namespace, or rejects it. The messages are those of kube-apiserver.

use super::scope::{ScopeCache, is_in_scope_cached, is_terminating, volume_classes};
use super::usage::{Rules, add_pod, is_limited, usage};
use crate::amounts::{Amounts, add, read, text};
use crate::gvk::GroupResource;
use crate::pod::{infeasible_generation, is_whole_pod_limited};
use crate::quantity::Quantity;
use crate::value::{items_at, map_at, semantic_eq, set, str_or_empty};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Limits for which every container must have an amount.
const REQUIRED: &[&str] = &["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// A request to create or change an object.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub resource: GroupResource<'a>,
    pub subresource: Option<&'a str>,
    pub new: &'a Value,
    /// `None` for a create.
    pub old: Option<&'a Value>,
    pub now: Timestamp,
}

impl Request<'_> {
    /// False if the request cannot use more of any quota, which is true for most updates.
    pub fn can_use_more(&self) -> bool {
        let rules = Rules::of(self.resource);
        let Some(old) = self.old else { return self.subresource.is_none() };
        match (rules, self.subresource) {
            (Rules::Pods, None) => is_terminating(old) != is_terminating(self.new),
            (Rules::Pods, Some("resize")) => true,
            (Rules::Services | Rules::Claims | Rules::DeviceClaims, None) => true,
            (Rules::Claims, Some("status")) => {
                !semantic_eq(old["status"].get("allocatedResources"), self.new["status"].get("allocatedResources"))
                    || volume_classes(old) != volume_classes(self.new)
            }
            _ => false,
        }
    }
}

/// Returns the new `status.used` of each quota, `None` for those that the request does not change.
///
/// # Errors
/// The reason why the request is rejected.
pub fn charge(quotas: &[Value], request: &Request<'_>) -> Result<Vec<Option<Amounts>>, String> {
    let mut matching = vec![false; quotas.len()];
    let (new_scopes, old_scopes) = (ScopeCache::default(), ScopeCache::default());
    let mut unchecked = REQUIRED.to_vec();
    for (quota, matches) in quotas.iter().zip(&mut matching) {
        let limits = limits(quota, request.resource);
        *matches = !limits.is_empty() && is_in_scope_cached(&quota["spec"], request.resource, request.new, &new_scopes);
        if *matches {
            // The containers are read once per required amount, not once per quota.
            let required: Vec<&str> = unchecked.extract_if(.., |name| limits.contains(name)).collect();
            check_quota(quota, &limits, &required, request)?;
        }
    }
    if !matching.contains(&true) {
        return Ok(vec![None; quotas.len()]);
    }
    let new = usage(request.resource, request.new, request.now);
    let negative: Vec<&str> =
        new.iter().filter(|(_, used)| used.is_negative()).map(|(name, _)| name.as_str()).collect();
    if !negative.is_empty() {
        return Err(format!("quota usage is negative for resource(s): {}", negative.join(",")));
    }
    let old = request.old.map(|old| charged_before(request, old));
    let charge = |(quota, matches): (&Value, bool)| {
        if !matches {
            return Ok(None);
        }
        let was_counted =
            request.old.is_some_and(|old| is_in_scope_cached(&quota["spec"], request.resource, old, &old_scopes));
        charge_one(quota, request, &new, old.as_ref().filter(|_| was_counted))
    };
    quotas.iter().zip(matching).map(charge).collect()
}

/// The usage of the old object that quotas are certain to contain. This excludes an infeasible resize even if the pod has a newer
/// generation, because that can come from an update that was not charged, such as a new image.
fn charged_before(request: &Request<'_>, old: &Value) -> Amounts {
    let Some(generation) = infeasible_generation(old).filter(|_| request.subresource == Some("resize")) else {
        return usage(request.resource, old, request.now);
    };
    let mut rejected = old.clone();
    set(&mut rejected, &["metadata", "generation"], generation);
    usage(request.resource, &rejected, request.now)
}

/// The limits of a quota that apply to a kind.
fn limits<'a>(quota: &'a Value, resource: GroupResource<'_>) -> Vec<&'a str> {
    let hard = map_at(quota, &["status", "hard"]).into_iter().flatten();
    hard.map(|(name, _)| name.as_str()).filter(|name| is_limited(resource, name)).collect()
}

/// Checks that the object has the `required` amounts, and that the usage of the quota is known.
fn check_quota(quota: &Value, limits: &[&str], required: &[&str], request: &Request<'_>) -> Result<(), String> {
    let name = str_or_empty(quota, &["metadata", "name"]);
    if Rules::of(request.resource) == Rules::Pods
        && let Some(missing) = missing_amounts(request.new, required)
    {
        return Err(format!("failed quota: {name}: must specify {missing}"));
    }
    let used = map_at(quota, &["status", "used"]);
    if limits.iter().any(|limit| used.is_none_or(|used| !used.contains_key(*limit))) {
        return Err(format!("status unknown for quota: {name}, resources: {}", limits.join(",")));
    }
    Ok(())
}

/// The limited amounts that containers do not have, as `cpu for: a,b; memory for: b`.
fn missing_amounts(pod: &Value, required: &[&str]) -> Option<String> {
    if required.is_empty() || is_whole_pod_limited(pod) {
        return None;
    }
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for container in ["containers", "initContainers"].iter().flat_map(|list| items_at(pod, &["spec", list])) {
        let mut used = Amounts::new();
        add_pod(&read(container, &["resources", "requests"]), &read(container, &["resources", "limits"]), &mut used);
        for limit in required.iter().filter(|limit| !used.contains_key(**limit)) {
            missing.entry(limit).or_default().insert(str_or_empty(container, &["name"]));
        }
    }
    let texts: Vec<String> = missing
        .into_iter()
        .map(|(limit, names)| format!("{limit} for: {}", names.into_iter().collect::<Vec<_>>().join(",")))
        .collect();
    (!texts.is_empty()).then(|| texts.join("; "))
}

/// The new usage of a quota. `old` is the usage of the object before the request, if the quota counted it.
fn charge_one(
    quota: &Value,
    request: &Request<'_>,
    new: &Amounts,
    old: Option<&Amounts>,
) -> Result<Option<Amounts>, String> {
    let hard = read(quota, &["status", "hard"]);
    let before = |name: &str| old.and_then(|old| old.get(name)).copied().unwrap_or(Quantity::ZERO);
    // A request that uses less is not credited: the controller recomputes the usage after the write.
    let requested: Amounts = hard
        .keys()
        .filter_map(|name| new.get_key_value(name))
        .filter(|(name, amount)| **amount > before(name))
        .map(|(name, amount)| (name.clone(), if old.is_some() { amount.minus(before(name)) } else { *amount }))
        .collect();
    if requested.is_empty() {
        return Ok(None);
    }
    let used = read(quota, &["status", "used"]);
    let mut total = used.clone();
    add(&mut total, &requested);
    // The status reports what a volume already has.
    if request.subresource == Some("status") {
        return Ok(Some(total));
    }
    let exceeded: BTreeSet<&String> = requested.keys().filter(|name| total[*name] > hard[*name]).collect();
    if exceeded.is_empty() {
        return Ok(Some(total));
    }
    let of = |amounts: &Amounts| text(amounts.iter().filter(|(name, _)| exceeded.contains(name)));
    Err(format!(
        "exceeded quota: {}, requested: {}, used: {}, limited: {}",
        str_or_empty(quota, &["metadata", "name"]),
        of(&requested),
        of(&used),
        of(&hard)
    ))
}

#[cfg(test)]
mod tests;
