//! Prevents privilege escalation: users can only grant permissions that they have themselves, unless they have the verb
//! `escalate` on the role or `bind` on the role of the binding.
//!
//! In kube-apiserver: `pkg/registry/rbac/validation/rule.go` and the `policybased` storages of the four kinds.

use crate::auth::UserInfo;
use crate::auth::authz::policy::{Listed, RoleRef};
use crate::auth::authz::rule::{ITEM_BYTES, Rule, compact, quote_list};
use crate::auth::authz::{Attributes, Authorizer};
use crate::auth::user::MASTERS;
use api_machinery::gotext::quote;
use api_machinery::gvk::GroupResource;
use api_machinery::status::Status;
use api_machinery::value;
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeSet;

/// Maximum number of single permissions (one verb on one resource) that a role is broken down into for the comparison. Rules
/// multiply their lists, so a few kilobytes can contain more permissions than fit in memory. Rules above this limit count as
/// not held.
const PERMISSIONS_MAX: usize = 10_000;

/// Maximum number of lookups in the user's rules for one comparison. Permissions that are left then count as not held. A role can
/// have tens of thousands of rules, and so can the user.
const LOOKUPS_MAX: usize = 2_000_000;

/// A comparison that needs more lookups, which take some milliseconds at worst, is repeated in the slow lane.
const BRIEF_LOOKUPS_MAX: usize = 20_000;
/// More held and granted rules are compared in the slow lane, too. They are sorted without any lookup.
const BRIEF_RULES_MAX: usize = 2_000;

/// The API group of the RBAC kinds.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// Checks a Role (`roles`) or ClusterRole (`clusterroles`, empty namespace) before it is written. `path_name` is the name in
/// the path of the request, for which the verb `escalate` is checked. A POST has none.
///
/// # Errors
/// 403 with kube-apiserver's message if the user does not have all permissions of the role, or sets an aggregation rule
/// without having every permission.
pub async fn check_role(
    authorizer: &Authorizer,
    user: &UserInfo,
    namespace: &str,
    resource: &str,
    path_name: &str,
    role: &Value,
) -> Result<(), Status> {
    if may_escalate(authorizer, user, namespace, resource, path_name).await {
        return Ok(());
    }
    let forbidden = |reason| Status::forbidden(GroupResource { group: GROUP, resource }, name_of(role), reason);
    let rules = rules_of(role);
    confirm_no_escalation(authorizer, user, namespace, || Ok(&rules), forbidden).await?;
    check_aggregation(authorizer, user, namespace, resource, path_name, role).await
}

/// Checks the old or the new state of a role. If it has an aggregation rule, the user needs every permission: the rule can
/// collect any permission, and removing it keeps those that it has collected.
///
/// # Errors
/// 403 with kube-apiserver's message.
pub async fn check_aggregation(
    authorizer: &Authorizer,
    user: &UserInfo,
    namespace: &str,
    resource: &str,
    path_name: &str,
    role: &Value,
) -> Result<(), Status> {
    if value::items_at(role, &["aggregationRule", "clusterRoleSelectors"]).is_empty()
        || may_escalate(authorizer, user, namespace, resource, path_name).await
    {
        return Ok(());
    }
    let reason = "must have cluster-admin privileges to use the aggregationRule";
    let forbidden = |_| Status::forbidden(GroupResource { group: GROUP, resource }, name_of(role), reason);
    confirm_no_escalation(authorizer, user, namespace, || Ok([Rule::everything(), Rule::every_path()]), forbidden).await
}

fn name_of(object: &Value) -> &str {
    value::str_or_empty(object, &["metadata", "name"])
}

/// True if the user may write any role.
async fn may_escalate(authorizer: &Authorizer, user: &UserInfo, namespace: &str, resource: &str, name: &str) -> bool {
    let escalate = Attributes::on_object(user, "escalate", GROUP, resource, name).in_namespace(namespace);
    user.in_group(MASTERS) || authorizer.permits(&escalate).await
}

/// Checks a RoleBinding (`rolebindings`) or ClusterRoleBinding (`clusterrolebindings`, empty namespace).
///
/// # Errors
/// 403 with kube-apiserver's message if the user may not bind the role and does not have all of its permissions; 404 if the
/// role does not exist.
pub async fn check_binding(
    authorizer: &Authorizer,
    user: &UserInfo,
    namespace: &str,
    resource: &str,
    binding: &Value,
) -> Result<(), Status> {
    let name = name_of(binding);
    let text = |key: &str| binding["roleRef"][key].as_str().unwrap_or_default().to_owned();
    let role = RoleRef { api_group: text("apiGroup"), kind: text("kind"), name: text("name") };
    let roles = if role.kind == "Role" { "roles" } else { "clusterroles" };
    let bind = Attributes::on_object(user, "bind", GROUP, roles, &role.name).in_namespace(namespace);
    if user.in_group(MASTERS) || authorizer.permits(&bind).await {
        return Ok(());
    }
    let rules = || {
        authorizer
            .read(|policy| policy.rules_of(&role, namespace).cloned())
            // kube-apiserver names the resource of the binding here, not that of the missing role.
            .ok_or_else(|| Status::not_found(GroupResource { group: GROUP, resource }, &role.name))
    };
    let forbidden = |reason| Status::forbidden(GroupResource { group: GROUP, resource }, name, reason);
    confirm_no_escalation(authorizer, user, namespace, rules, forbidden).await
}

/// The rules of a role object, without invalid ones, which validation rejects.
pub fn rules_of(role: &Value) -> Vec<Rule> {
    let rules = role.get("rules").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    rules.iter().filter_map(|rule| serde_json::from_value(rule.clone()).ok()).collect()
}

/// Checks that the user has every permission that `granted` returns. `forbidden` gets kube-apiserver's message.
async fn confirm_no_escalation<R: AsRef<[Rule]>>(
    authorizer: &Authorizer,
    user: &UserInfo,
    namespace: &str,
    granted: impl Fn() -> Result<R, Status>,
    forbidden: impl FnOnce(String) -> Status,
) -> Result<(), Status> {
    // Nothing is kept during the wait for the lane: roles can change meanwhile, and old versions and incomplete results can take
    // megabytes.
    let brief = {
        let (listed, rules) = (authorizer.rules_for(user, namespace), granted()?);
        let is_small = listed.rules().count() + rules.as_ref().len() <= BRIEF_RULES_MAX;
        let compared = is_small.then(|| missing_rules(&listed, rules.as_ref(), BRIEF_LOOKUPS_MAX));
        compared.and_then(|(missing, is_decided)| is_decided.then_some((missing, listed.errors)))
    };
    let compare_fully = || {
        let listed = authorizer.rules_for(user, namespace);
        granted().map(|rules| (missing_rules(&listed, rules.as_ref(), LOOKUPS_MAX).0, listed.errors))
    };
    let (missing, errors) = match brief {
        Some(decided) => decided,
        None => authorizer.comparisons.run_for(user.owner(), compare_fully).await?,
    };
    if missing.is_empty() {
        return Ok(());
    }
    let missing: BTreeSet<String> = compact(missing).iter().map(Rule::compact_string).collect();
    let mut text = format!(
        "user {} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        quote(&user.name),
        quote_list(&user.groups),
        missing.into_iter().collect::<Vec<_>>().join("\n")
    );
    if !errors.is_empty() {
        text.push_str(&format!("; resolution errors: [{}]", errors.join(", ")));
    }
    Err(forbidden(text))
}

/// The parts of `rules` that are not among the `listed` ones, and whether the lookups were enough to decide that.
fn missing_rules(listed: &Listed, rules: &[Rule], lookups_max: usize) -> (Vec<Rule>, bool) {
    let held: Vec<&Rule> = listed.rules().collect();
    let lookups_left = Cell::new(lookups_max);
    let is_within_limit = |lookups: usize| {
        let left = lookups_left.get().checked_sub(lookups);
        lookups_left.set(left.unwrap_or(0));
        left.is_some()
    };
    let covered = |wanted: &Rule| {
        held.iter().take_while(|held| is_within_limit(held.lookups(wanted))).any(|held| held.covers(wanted))
    };
    // An aggregated role can have too many rules to compare all pairs. A user who binds it usually holds the same rules.
    let identical: BTreeSet<&Rule> = listed.rules().collect();
    let mut left = PERMISSIONS_MAX;
    let mut missing = Vec::new();
    for rule in rules.iter().filter(|rule| !identical.contains(rule) && !covered(rule)) {
        match left.checked_sub(rule.breakdown_len().saturating_mul(1 + rule.permission_bytes() / ITEM_BYTES)) {
            Some(rest) => {
                left = rest;
                missing.extend(rule.breakdown().into_iter().filter(|wanted| !covered(wanted)));
            }
            None => missing.push(rule.clone()),
        }
    }
    (missing, lookups_left.get() > 0)
}
