//! Rules that select requests by resource and operation, for webhooks and policies.

use crate::resources::check;
use crate::resources::value::{child, default_absent, existing_mut, has, items_mut, list, text, texts};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(super) const FAILURE_POLICIES: &[&str] = &["Fail", "Ignore"];
pub(super) const MATCH_POLICIES: &[&str] = &["Equivalent", "Exact"];

/// Sets the scope of rules that have none.
pub(super) fn default_rules(object: &mut Value, key: &str) {
    items_mut(object, key).for_each(|rule| default_absent(rule, "scope", "*"));
}

/// Sets defaults of the MatchResources at `key`, if it exists.
pub(super) fn default_resources(spec: &mut Value, key: &str) {
    let Some(resources) = existing_mut(spec, key) else { return };
    default_absent(resources, "matchPolicy", "Equivalent");
    default_selectors(resources);
    default_rules(resources, "resourceRules");
    default_rules(resources, "excludeResourceRules");
}

/// Sets absent selectors to those that match everything.
pub(super) fn default_selectors(object: &mut Value) {
    ["namespaceSelector", "objectSelector"].iter().for_each(|key| default_absent(object, key, json!({})));
}

/// The object at `spec` for setting defaults, created if absent.
pub(super) fn spec(object: &mut Value) -> Option<&mut Value> {
    child(object, "spec")
}

/// Validates a MatchResources of a policy or binding, if it exists.
pub(super) fn validate_resources(resources: &Value, path: &Path, errors: &mut ErrorList) {
    if resources.is_null() {
        return;
    }
    check::one_of(text(resources, "matchPolicy"), MATCH_POLICIES, &path.child("matchPolicy"), errors);
    for key in ["namespaceSelector", "objectSelector"] {
        check::label_selector(&resources[key], &path.child(key), errors);
    }
    for key in ["resourceRules", "excludeResourceRules"] {
        for (index, rule) in list(resources, key).iter().enumerate() {
            let path = path.child(key).index(index);
            let mut names = BTreeSet::new();
            for (index, name) in texts(rule, "resourceNames").enumerate() {
                let path = path.child("resourceNames").index(index);
                check::path_segment(name, &path, errors);
                if !names.insert(name) {
                    errors.push(Error::duplicate(&path, name));
                }
            }
            validate_rule(rule, &path, errors);
        }
    }
}

/// Rejects operations that a mutating policy cannot change.
pub(super) fn validate_mutable(resources: &Value, path: &Path, errors: &mut ErrorList) {
    let path = path.child("resourceRules").child("operations");
    for operation in list(resources, "resourceRules").iter().flat_map(|rule| texts(rule, "operations")) {
        check::one_of(operation, &["*", "CONNECT", "CREATE", "UPDATE"], &path, errors);
    }
}

/// Validates a RuleWithOperations.
pub(super) fn validate_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let require = |key: &'static str, errors: &mut ErrorList| {
        if list(rule, key).is_empty() {
            errors.push(Error::required(&path.child(key), ""));
        }
    };
    require("operations", errors);
    check::wildcard_alone(rule, "operations", "operations", path, errors);
    for (index, operation) in texts(rule, "operations").enumerate() {
        let known = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
        check::one_of(operation, &known, &path.child("operations").index(index), errors);
    }
    require("apiGroups", errors);
    check::wildcard_alone(rule, "apiGroups", "API groups", path, errors);
    require("apiVersions", errors);
    check::wildcard_alone(rule, "apiVersions", "API versions", path, errors);
    for (index, version) in texts(rule, "apiVersions").enumerate() {
        check::required(version, &path.child("apiVersions").index(index), errors);
    }
    validate_names(rule, &path.child("resources"), errors);
    if has(rule, "scope") {
        check::one_of(text(rule, "scope"), &["*", "Cluster", "Namespaced"], &path.child("scope"), errors);
    }
}

/// Validates `resources`: names with or without a subresource, where either can be `*`.
fn validate_names(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let names: Vec<&str> = texts(rule, "resources").collect();
    if names.is_empty() {
        errors.push(Error::required(path, ""));
    }
    // Resources with all subresources, and subresources of all resources.
    let (mut whole, mut everywhere) = (BTreeSet::new(), BTreeSet::new());
    let mut last_is_plain = false;
    for (index, name) in names.iter().enumerate() {
        let path = path.index(index);
        if name.is_empty() {
            errors.push(Error::required(&path, ""));
            continue;
        }
        let Some((resource, subresource)) = name.split_once('/') else {
            last_is_plain = *name != "*";
            continue;
        };
        if whole.contains(resource) {
            let text = format!("if '{resource}/*' is present, must not specify {name}");
            errors.push(Error::invalid(&path, *name, text));
        }
        if everywhere.contains(subresource) {
            let text = format!("if '*/{subresource}' is present, must not specify {name}");
            errors.push(Error::invalid(&path, *name, text));
        }
        if subresource == "*" {
            whole.insert(resource);
        }
        if resource == "*" {
            everywhere.insert(subresource);
        }
    }
    if names.len() > 1 && names.contains(&"*/*") {
        let text = "if '*/*' is present, must not specify other resources";
        errors.push(Error::invalid(path, rule["resources"].clone(), text));
    }
    if names.contains(&"*") && last_is_plain {
        let text = "if '*' is present, must not specify other resources without subresources";
        errors.push(Error::invalid(path, rule["resources"].clone(), text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;

    // proves: AG-16
    #[test]
    fn rules_are_validated() {
        let rule = |resources: Value| json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": resources});
        let cases = [
            (rule(json!(["pods", "pods/status"])), ""),
            (rule(json!([])), "r.resources: Required value"),
            (
                rule(json!(["pods/*", "pods/log"])),
                "r.resources[1]: Invalid value: \"pods/log\": if 'pods/*' is present, must not specify pods/log",
            ),
            (
                rule(json!(["*", "pods"])),
                "r.resources: Invalid value: [\"*\",\"pods\"]: if '*' is present, must not specify other resources without \
                 subresources",
            ),
            (
                json!({"operations": ["*", "GET"], "apiGroups": ["a"], "apiVersions": [""], "resources": ["b"], "scope": "X"}),
                "r.operations: Invalid value: [\"*\",\"GET\"]: if '*' is present, must not specify other operations; \
                 r.operations[1]: Unsupported value: \"GET\": supported values: \"*\", \"CONNECT\", \"CREATE\", \"DELETE\", \
                 \"UPDATE\"; r.apiVersions[0]: Required value; r.scope: Unsupported value: \"X\": supported values: \"*\", \
                 \"Cluster\", \"Namespaced\"",
            ),
        ];
        for (rule, wanted) in cases {
            let mut errors = ErrorList::new();
            validate_rule(&rule, &Path::root("r"), &mut errors);
            assert_eq!(messages(errors).join("; "), wanted, "{rule}");
        }
    }
}
