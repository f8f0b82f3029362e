//! Resources and scopes that an object may only use if a quota covers them: `limitedResources` of a ResourceQuotaConfiguration.

use super::charge::Request;
use super::scope::{ScopeCache, has_scope, is_in_scope_cached, scopes};
use super::usage::usage;
use crate::gvk::GroupResource;
use crate::quantity::Quantity;
use crate::value::map_at;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LimitedResource {
    #[serde(default)]
    api_group: String,
    resource: String,
    /// Parts of the names of limits, such as `requests.storage`.
    #[serde(default)]
    match_contains: Vec<String>,
    #[serde(default)]
    match_scopes: Vec<Selector>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Selector {
    scope_name: String,
    #[serde(default)]
    operator: String,
    #[serde(default)]
    values: Vec<Value>,
}

/// The limits and scopes that the quotas of a namespace must have to admit a request.
#[derive(Debug, Default)]
pub struct Coverage<'a> {
    limits: Vec<String>,
    scopes: Vec<&'a Selector>,
}

impl<'a> Coverage<'a> {
    /// An update that increases no amount needs no quota.
    pub fn needed(limited: &'a [LimitedResource], request: &Request<'_>) -> Self {
        let Request { resource, new, old, now, .. } = *request;
        let cache = ScopeCache::default();
        let applies = |one: &&Selector| has_scope((&one.scope_name, &one.operator, &one.values), resource, new, &cache);
        // As in kube-apiserver, the resource of an entry restricts only its `matchContains`.
        let scopes: Vec<_> = limited.iter().flat_map(|one| &one.match_scopes).filter(applies).collect();
        let limited =
            limited.iter().filter(|one| resource == GroupResource { group: &one.api_group, resource: &one.resource });
        if scopes.is_empty() && limited.clone().next().is_none() {
            return Self::default();
        }
        let mut used = usage(resource, new, now);
        used.retain(|_, amount| *amount > Quantity::ZERO);
        let before = old.map(|old| usage(resource, old, now)).unwrap_or_default();
        if used.iter().all(|(name, amount)| before.get(name) >= Some(amount)) {
            return Self::default();
        }
        let parts = limited.clone().flat_map(|one| &one.match_contains);
        let limits = used.into_keys().filter(|name| parts.clone().any(|part| name.contains(part.as_str()))).collect();
        Self { limits, scopes }
    }

    pub fn is_empty(&self) -> bool {
        self.limits.is_empty() && self.scopes.is_empty()
    }

    /// Checks that the quotas have all limits and scopes.
    ///
    /// # Errors
    /// The reason why the request is rejected.
    pub fn check(&self, quotas: &[Value], request: &Request<'_>) -> Result<(), String> {
        if self.is_empty() {
            return Ok(());
        }
        let (resource, new, cache) = (request.resource, request.new, ScopeCache::default());
        let mut limits: BTreeSet<&str> = self.limits.iter().map(String::as_str).collect();
        for quota in quotas.iter().filter(|quota| is_in_scope_cached(&quota["spec"], resource, new, &cache)) {
            for (name, _) in map_at(quota, &["status", "hard"]).into_iter().flatten() {
                limits.remove(name.as_str());
            }
        }
        if !limits.is_empty() {
            return Err(format!("insufficient quota to consume: {}", Vec::from_iter(limits).join(",")));
        }
        // As in kube-apiserver, the other scopes of a quota need not match.
        let offered = quotas.iter().flat_map(|quota| scopes(&quota["spec"]));
        let covered: BTreeSet<&str> =
            offered.filter(|scope| has_scope(*scope, resource, new, &cache)).map(|(name, ..)| name).collect();
        let missing = self.scopes.iter().filter(|one| !covered.contains(one.scope_name.as_str()));
        let missing: Vec<String> = missing.map(ToString::to_string).collect();
        if !missing.is_empty() {
            return Err(format!("insufficient quota to match these scopes: [{}]", missing.join(" ")));
        }
        Ok(())
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values: Vec<&str> = self.values.iter().filter_map(Value::as_str).collect();
        write!(f, "{{{} {} [{}]}}", self.scope_name, self.operator, values.join(" "))
    }
}
