//! Creates and updates default roles and bindings: adds missing rules, subjects and labels, and removes the rules and
//! subjects of earlier versions that `policy.txt` withdraws. A binding that refers to another role is replaced.

use super::{Bootstrap, is_unavailable, policy};
use crate::registry::Part;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value;
use api_storage::{ListOptions, Stored};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const GROUP: &str = "rbac.authorization.k8s.io";

/// Maximum number of concurrent writes. Concurrent writes share the store's disk syncs, so a new cluster is ready sooner.
const WRITES_MAX: usize = 32;

/// Continues after a rejected object, so that the others still get and lose their rules. Returns the first rejection.
pub(super) async fn write(bootstrap: &Bootstrap<'_>) -> Result<(), Status> {
    let defaults = policy::defaults();
    let mut existing = HashMap::new();
    for resource in ["clusterroles", "clusterrolebindings", "roles", "rolebindings"] {
        let kind = bootstrap.kind(GROUP, resource)?;
        let page = kind.store()?.list(ListOptions::default()).await.map_err(|error| kind.status(&error, ""))?;
        existing.extend(page.items.into_iter().map(|item| (key(resource, item.namespace(), item.name()), item)));
    }
    let mut outcome = Ok(());
    for chunk in defaults.chunks(WRITES_MAX) {
        let writes = chunk.iter().map(|default| {
            let (namespace, name) = (meta::namespace(&default.object), meta::name(&default.object));
            let namespace = Some(namespace).filter(|namespace| !namespace.is_empty());
            write_one(bootstrap, default, existing.get(&key(default.resource, namespace, name)))
        });
        for written in futures::future::join_all(writes).await {
            if written.as_ref().is_err_and(is_unavailable) {
                return written;
            }
            outcome = outcome.and(written);
        }
    }
    outcome
}

fn key(resource: &'static str, namespace: Option<&str>, name: &str) -> (&'static str, String, String) {
    (resource, namespace.unwrap_or_default().to_owned(), name.to_owned())
}

async fn write_one(
    bootstrap: &Bootstrap<'_>,
    default: &policy::Default,
    existing: Option<&Arc<Stored>>,
) -> Result<(), Status> {
    let kind = bootstrap.kind(GROUP, default.resource)?;
    let (namespace, name) = (meta::namespace(&default.object), meta::name(&default.object));
    let Some(existing) = existing else { return bootstrap.create(kind, default.object.clone()).await };
    let existing = existing.decode().map_err(|error| kind.status(&error, name))?;
    if meta::annotation(&existing, AUTOUPDATE) == Some("false") {
        return Ok(());
    }
    if has_other_role(&existing, default) {
        tracing::warn!(namespace, binding = name, "replacing a default binding that refers to another role");
        return bootstrap.replace(kind, &existing, default.object.clone()).await;
    }
    if reconcile(&existing, default).is_none() {
        return Ok(());
    }
    let change = |current: &Value| Ok(reconcile(current, default).unwrap_or_else(|| current.clone()));
    bootstrap.registry.update(kind, &bootstrap.cx(namespace), name, Part::Main, change).await.map(|_| ())
}

/// Adds missing rules, subjects, selectors and labels of the default, and removes the withdrawn ones. Returns `None` if nothing
/// changes. Additions by users are kept, except an aggregation rule if the default has none. The rules of an aggregated role are set
/// by its controller.
fn reconcile(existing: &Value, default: &policy::Default) -> Option<Value> {
    if has_other_role(existing, default) {
        return None;
    }
    let mut object = existing.clone();
    withdraw(&mut object, &default.withdrawn);
    let default = &default.object;
    // The aggregation controller would replace the default rules again.
    if default["aggregationRule"].is_null() {
        value::remove(&mut object, &["aggregationRule"]);
    }
    let lists: [&[&str]; 3] = [&["rules"], &["subjects"], &["aggregationRule", "clusterRoleSelectors"]];
    for path in lists {
        for wanted in value::items_at(default, path) {
            let items = value::items_at(&object, path);
            if !items.contains(wanted) {
                let items: Vec<Value> = items.iter().chain([wanted]).cloned().collect();
                value::set(&mut object, path, items);
            }
        }
    }
    for (key, text) in meta::labels(default).into_iter().flatten() {
        if meta::label(&object, key).is_none() {
            meta::set_label(&mut object, key, text.as_str().unwrap_or_default());
        }
    }
    (object != *existing).then_some(object)
}

/// True for a binding whose role is not that of the default. It must not get the default's subjects.
fn has_other_role(existing: &Value, default: &policy::Default) -> bool {
    ["kind", "name"].iter().any(|key| existing["roleRef"][key] != default.object["roleRef"][key])
}

fn withdraw(object: &mut Value, withdrawn: &[Value]) {
    if let Some(Value::Array(rules)) = value::get_mut(object, &["rules"]) {
        rules.retain(|rule| !withdrawn.contains(rule));
    }
    let is_withdrawn =
        |subject: &Value| withdrawn.iter().any(|one| ["kind", "name"].iter().all(|key| one[key] == subject[key]));
    let Some(Value::Array(subjects)) = value::get_mut(object, &["subjects"]) else { return };
    subjects.retain(|subject| !is_withdrawn(subject));
    if subjects.is_empty() {
        value::remove(object, &["subjects"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    // proves: AM-51
    #[test]
    fn missing_rules_of_default_roles_are_restored_and_others_are_kept() {
        let rule = |verb: &str| json!({"verbs": [verb], "apiGroups": [""], "resources": ["pods"]});
        let object = json!({"metadata": {"name": "a"}, "rules": [rule("get"), rule("list")]});
        let default = policy::Default { resource: "clusterroles", object, withdrawn: Vec::new() };
        let existing = json!({"metadata": {"name": "a"}, "rules": [rule("own"), rule("get")]});
        let completed = reconcile(&existing, &default).expect("something is missing");
        assert_eq!(completed["rules"], json!([rule("own"), rule("get"), rule("list")]));
        assert_eq!(reconcile(&completed, &default), None);
    }

    #[test]
    fn an_aggregation_rule_is_removed_from_a_default_role_that_has_none() {
        let defaults = policy::defaults();
        let is_wanted = |default: &&policy::Default| meta::name(&default.object) == "system:kube-scheduler";
        let scheduler = defaults.iter().find(is_wanted).expect("a role");
        let mut existing = scheduler.object.clone();
        value::set(&mut existing, &["aggregationRule"], serde_json::json!({"clusterRoleSelectors": [{}]}));
        assert_eq!(reconcile(&existing, scheduler).as_ref(), Some(&scheduler.object));
    }

    #[test]
    fn the_aggregation_rule_of_a_default_role_is_restored() {
        let defaults = policy::defaults();
        let admin = defaults.iter().find(|default| meta::name(&default.object) == "admin").expect("a role");
        let mut existing = admin.object.clone();
        value::remove(&mut existing, &["aggregationRule"]);
        assert_eq!(reconcile(&existing, admin).as_ref(), Some(&admin.object));
    }

    // proves: SE-11
    #[test]
    fn the_node_binding_loses_the_group_of_nodes_and_keeps_other_subjects() {
        let nodes = json!({"kind": "Group", "apiGroup": GROUP, "name": "system:nodes"});
        let own = json!({"kind": "User", "apiGroup": GROUP, "name": "own"});
        let defaults = policy::defaults();
        let of_nodes = |default: &&policy::Default| {
            (default.resource, meta::name(&default.object)) == ("clusterrolebindings", "system:node")
        };
        let default = defaults.iter().find(of_nodes).expect("a binding");
        let mut existing = default.object.clone();
        assert_eq!(reconcile(&existing, default), None);
        existing["subjects"] = json!([nodes]);
        assert_eq!(reconcile(&existing, default).as_ref(), Some(&default.object));
        existing["subjects"] = json!([nodes, own]);
        assert_eq!(reconcile(&existing, default).expect("changed")["subjects"], json!([own]));
    }

    #[test]
    fn the_approver_of_machines_loses_its_rule_for_all_leases_and_keeps_added_rules() {
        let defaults = policy::defaults();
        let wanted = ("clusterroles", "system:controller:machine-approver");
        let default = defaults.iter().find(|one| (one.resource, meta::name(&one.object)) == wanted).expect("a role");
        let with_rule = |verbs: Value| {
            let mut role = default.object.clone();
            let rule = json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"]});
            role["rules"].as_array_mut().expect("rules").push(rule);
            role
        };
        assert_eq!(reconcile(&with_rule(json!(["create", "get"])), default).as_ref(), Some(&default.object));
        assert_eq!(reconcile(&with_rule(json!(["list"])), default), None);
    }
}
