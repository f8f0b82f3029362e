//! Parses `policy.txt`, the default roles and bindings.
//!
//! A line without indentation begins an object:
//! - `clusterrole NAME [to=LABEL] [from=LABEL]`
//! - `controller NAME`: a ClusterRole `system:controller:NAME` and its binding
//! - `role NAMESPACE/NAME`
//! - `clusterbinding NAME SUBJECT..`
//! - `binding NAMESPACE/NAME[=ROLE] SUBJECT..`
//!
//! A subject with the prefix `-` is removed from existing bindings; earlier versions bound it. An indented line is a rule of
//! the role above it: `VERBS GROUPS RESOURCES [NAMES]`. Lists are separated by commas, `core` is the core group, and group
//! `@` is for non-resource paths. A rule with the prefix `-` is removed from existing roles that have exactly this rule.

use crate::auth::authz::{Rule, escalation};
use api_machinery::meta;
use serde_json::{Value, json};

const TEXT: &str = include_str!("policy.txt");
const GROUP: &str = "rbac.authorization.k8s.io";
const READ: &str = "get,list,watch";
const WRITE: &str = "create,update,patch,delete,deletecollection";

/// A default object.
#[derive(Debug)]
pub(super) struct Default {
    /// `clusterroles`, `clusterrolebindings`, `roles` or `rolebindings`.
    pub resource: &'static str,
    pub object: Value,
    /// Subjects to remove from an existing binding, or rules to remove from an existing role.
    pub withdrawn: Vec<Value>,
}

/// The rules of the ClusterRole `system:node`. It has no subjects; the Node authorizer applies its rules.
pub(super) fn node_rules() -> Vec<Rule> {
    let is_role =
        |default: &Default| default.resource == "clusterroles" && meta::name(&default.object) == "system:node";
    defaults()
        .iter()
        .find(|default| is_role(default))
        .map(|role| escalation::rules_of(&role.object))
        .unwrap_or_default()
}

/// All default objects, roles before bindings.
pub(super) fn defaults() -> Vec<Default> {
    let mut objects: Vec<Default> = Vec::new();
    let mut bindings = Vec::new();
    for line in TEXT.lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut words = line.split_whitespace();
        if line.starts_with(' ') {
            let Some(role) = objects.last_mut() else { continue };
            if let Some(withdrawn) = line.trim_start().strip_prefix('-') {
                role.withdrawn.push(rule(withdrawn.split_whitespace()));
            } else if let Some(Value::Array(rules)) = role.object.get_mut("rules") {
                rules.push(rule(words));
            }
            continue;
        }
        let (what, name) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        match what {
            "clusterrole" => objects.push(cluster_role(name, words)),
            "controller" => {
                let role = format!("system:controller:{name}");
                bindings.push(cluster_binding(&role, [format!("sa:kube-system/{name}").as_str()].into_iter()));
                objects.push(cluster_role(&role, words));
            }
            "role" => {
                let (namespace, name) = name.split_once('/').unwrap_or_default();
                let object = json!({"kind": "Role", "apiVersion": format!("{GROUP}/v1"),
                    "metadata": metadata(name, Some(namespace)), "rules": []});
                objects.push(Default { resource: "roles", object, withdrawn: Vec::new() });
            }
            "clusterbinding" => bindings.push(cluster_binding(name, words)),
            _ => {
                let (namespace, name) = name.split_once('/').unwrap_or_default();
                let (name, role) = name.split_once('=').unwrap_or((name, name));
                let object = json!({"kind": "RoleBinding", "apiVersion": format!("{GROUP}/v1"),
                    "metadata": metadata(name, Some(namespace)),
                    "roleRef": {"apiGroup": GROUP, "kind": "Role", "name": role}});
                bindings.push(binding("rolebindings", object, words));
            }
        }
    }
    objects.append(&mut bindings);
    objects
}

fn cluster_role<'a>(name: &str, options: impl Iterator<Item = &'a str>) -> Default {
    let mut object = json!({"kind": "ClusterRole", "apiVersion": format!("{GROUP}/v1"),
        "metadata": metadata(name, None), "rules": []});
    for option in options {
        let (key, label) = option.split_once('=').unwrap_or((option, ""));
        let label = format!("{GROUP}/{label}");
        if key == "to" {
            object["metadata"]["labels"][label] = json!("true");
        } else {
            object["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
        }
    }
    Default { resource: "clusterroles", object, withdrawn: Vec::new() }
}

fn cluster_binding<'a>(name: &str, subjects: impl Iterator<Item = &'a str>) -> Default {
    let object = json!({"kind": "ClusterRoleBinding", "apiVersion": format!("{GROUP}/v1"),
        "metadata": metadata(name, None), "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": name}});
    binding("clusterrolebindings", object, subjects)
}

/// Adds the subjects to a binding. Without subjects the field is omitted.
fn binding<'a>(resource: &'static str, mut object: Value, subjects: impl Iterator<Item = &'a str>) -> Default {
    let (withdrawn, bound): (Vec<&str>, Vec<&str>) = subjects.partition(|subject| subject.starts_with('-'));
    if !bound.is_empty() {
        object["subjects"] = bound.into_iter().map(subject).collect();
    }
    let withdrawn = withdrawn.into_iter().map(|text| subject(text.trim_start_matches('-'))).collect();
    Default { resource, object, withdrawn }
}

fn metadata(name: &str, namespace: Option<&str>) -> Value {
    let mut metadata = json!({"name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        "annotations": {"rbac.authorization.kubernetes.io/autoupdate": "true"}});
    if let Some(namespace) = namespace {
        metadata["namespace"] = json!(namespace);
    }
    metadata
}

fn subject(text: &str) -> Value {
    let (kind, name) = text.split_once(':').unwrap_or_default();
    match kind {
        "group" => json!({"kind": "Group", "apiGroup": GROUP, "name": name}),
        "user" => json!({"kind": "User", "apiGroup": GROUP, "name": name}),
        _ => {
            let (namespace, name) = name.split_once('/').unwrap_or_default();
            json!({"kind": "ServiceAccount", "name": name, "namespace": namespace})
        }
    }
}

fn rule<'a>(mut words: impl Iterator<Item = &'a str>) -> Value {
    let verbs = words.next().unwrap_or_default();
    if verbs == "EVENTS" {
        return json!({"verbs": ["create", "patch", "update"], "apiGroups": ["", "events.k8s.io"], "resources": ["events"]});
    }
    let verbs = match verbs {
        "READ" => READ.to_owned(),
        "WRITE" => WRITE.to_owned(),
        "READWRITE" => format!("{READ},{WRITE}"),
        "READUPDATE" => format!("{READ},update,patch"),
        other => other.to_owned(),
    };
    let groups = words.next().unwrap_or_default();
    let resources = words.next().unwrap_or_default();
    if groups == "@" {
        return json!({"verbs": sorted(&verbs), "nonResourceURLs": sorted(resources)});
    }
    let groups: Vec<&str> = groups.split(',').map(|group| if group == "core" { "" } else { group }).collect();
    let mut rule = json!({"verbs": sorted(&verbs), "apiGroups": groups, "resources": sorted(resources)});
    if let Some(names) = words.next() {
        rule["resourceNames"] = json!(sorted(names));
    }
    rule
}

fn sorted(list: &str) -> Vec<&str> {
    let mut items: Vec<&str> = list.split(',').collect();
    items.sort_unstable();
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(resource: &str, name: &str) -> Value {
        let found = defaults().into_iter().find(|d| d.resource == resource && d.object["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("{resource} {name}")).object
    }

    // proves: AM-51
    #[test]
    fn cluster_admin_has_all_permissions_and_is_bound_to_masters() {
        let role = find("clusterroles", "cluster-admin");
        assert_eq!(role["rules"][0], json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}));
        assert_eq!(role["rules"][1], json!({"verbs": ["*"], "nonResourceURLs": ["*"]}));
        let binding = find("clusterrolebindings", "cluster-admin");
        assert_eq!(binding["subjects"][0]["name"], "system:masters");
        assert_eq!(binding["roleRef"]["name"], "cluster-admin");
    }

    #[test]
    fn every_rule_is_complete_and_every_binding_refers_to_an_existing_role() {
        let all = defaults();
        let names: Vec<&str> = all
            .iter()
            .filter(|d| d.resource == "clusterroles" || d.resource == "roles")
            .filter_map(|d| d.object["metadata"]["name"].as_str())
            .collect();
        for default in &all {
            for rule in default.object["rules"].as_array().into_iter().flatten() {
                let what = if rule.get("nonResourceURLs").is_some() { "nonResourceURLs" } else { "resources" };
                for field in ["verbs", what] {
                    let words = rule[field].as_array().expect("a list");
                    assert!(words.iter().all(|word| word.as_str().is_some_and(|w| !w.is_empty())), "{rule}");
                }
            }
            if let Some(role) = default.object["roleRef"]["name"].as_str() {
                assert!(names.contains(&role), "{role}");
                let is_bound = default.object["subjects"].as_array().is_some_and(|subjects| !subjects.is_empty());
                assert_eq!(is_bound, role != "system:node", "{role}");
            }
        }
    }

    #[test]
    fn controllers_get_a_role_and_a_binding_to_their_service_account() {
        let binding = find("clusterrolebindings", "system:controller:deployment-controller");
        assert_eq!(
            binding["subjects"][0],
            json!({"kind": "ServiceAccount", "name": "deployment-controller",
            "namespace": "kube-system"})
        );
        let role = find("clusterroles", "system:controller:deployment-controller");
        assert_eq!(role["rules"][0]["verbs"], json!(["get", "list", "update", "watch"]));
    }

    #[test]
    fn edit_aggregates_and_is_aggregated() {
        let role = find("clusterroles", "edit");
        assert_eq!(role["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-admin"], "true");
        let selectors = &role["aggregationRule"]["clusterRoleSelectors"];
        assert_eq!(selectors[0]["matchLabels"], json!({"rbac.authorization.k8s.io/aggregate-to-edit": "true"}));
    }

    #[test]
    fn default_roles_are_those_of_kube_apiserver() {
        let both = json!(["", "events.k8s.io"]);
        let edit = find("clusterroles", "system:aggregate-to-edit");
        let events = |rule: &&Value| rule["resources"] == json!(["events"]);
        assert_eq!(edit["rules"].as_array().expect("rules").iter().find(events).expect("events")["apiGroups"], both);
        let locking = find("roles", "system::leader-locking-kube-scheduler");
        assert_eq!(locking["rules"][0]["apiGroups"], json!(["coordination.k8s.io"]));
        let monitoring = find("clusterroles", "system:monitoring");
        assert_eq!(monitoring["rules"][1]["resources"], json!(["nodes/metrics"]));
        let bundles = find("clusterrolebindings", "system:cluster-trust-bundle-discovery");
        assert_eq!(bundles["subjects"][0]["name"], "system:serviceaccounts");
    }

    #[test]
    fn the_approver_of_machines_can_create_only_the_leases_of_nodes() {
        let name = "system:controller:machine-approver";
        assert!(!find("clusterroles", name)["rules"].to_string().contains("leases"));
        assert_eq!(find("roles", name)["rules"][0]["resources"], json!(["leases"]));
        let binding = find("rolebindings", name);
        assert_eq!(binding["metadata"]["namespace"], "kube-node-lease");
        assert_eq!(binding["subjects"], find("clusterrolebindings", name)["subjects"]);
    }

    #[test]
    fn the_client_of_kubelets_may_use_only_subresources_of_nodes() {
        let name = "raftsman:kubelet-client";
        assert_eq!(find("clusterrolebindings", name)["subjects"][0]["name"], "system:raftsman:kubelet-clients");
        let role = find("clusterroles", name);
        for rule in role["rules"].as_array().expect("rules") {
            let resources = rule["resources"].as_array().expect("resources");
            assert!(resources.iter().filter_map(Value::as_str).all(|resource| resource.starts_with("nodes/")));
        }
    }
}
