//! Scopes of a quota: it counts only the objects that are in all of them.

use super::usage::Rules;
use crate::gvk::GroupResource;
use crate::pod::quality;
use crate::value::{get, i64_at, items_at, str_or_empty};
use serde_json::Value;
use std::cell::OnceCell;

/// Name, operator and values.
pub(super) type Scope<'a> = (&'a str, &'a str, &'a [Value]);

/// Results for the scopes that read long lists of one pod. Any number of quotas can repeat a scope any number of times.
#[derive(Default)]
pub(super) struct ScopeCache {
    best_effort: OnceCell<bool>,
    cross_namespace: OnceCell<bool>,
}

/// True if a quota with this spec counts the object. Quotas without scopes count all objects.
pub fn is_in_scope(spec: &Value, resource: GroupResource<'_>, object: &Value) -> bool {
    is_in_scope_cached(spec, resource, object, &ScopeCache::default())
}

/// As [`is_in_scope`], with the results of earlier calls for the same object.
pub(super) fn is_in_scope_cached(
    spec: &Value,
    resource: GroupResource<'_>,
    object: &Value,
    cache: &ScopeCache,
) -> bool {
    scopes(spec).all(|scope| has_scope(scope, resource, object, cache))
}

pub(super) fn scopes(spec: &Value) -> impl Iterator<Item = Scope<'_>> {
    let named = items_at(spec, &["scopes"]).iter().map(|name| (name.as_str().unwrap_or_default(), "Exists", &[][..]));
    let selected = items_at(spec, &["scopeSelector", "matchExpressions"]).iter();
    named.chain(
        selected.map(|one| {
            (str_or_empty(one, &["scopeName"]), str_or_empty(one, &["operator"]), items_at(one, &["values"]))
        }),
    )
}

pub(super) fn has_scope(
    (scope, operator, values): Scope<'_>,
    resource: GroupResource<'_>,
    object: &Value,
    cache: &ScopeCache,
) -> bool {
    let best_effort = || *cache.best_effort.get_or_init(|| is_best_effort(object));
    let cross_namespace =
        || *cache.cross_namespace.get_or_init(|| selects_other_namespaces(&object["spec"]["affinity"]));
    match (Rules::of(resource), scope) {
        (Rules::Pods, "Terminating") => is_terminating(object),
        (Rules::Pods, "NotTerminating") => !is_terminating(object),
        (Rules::Pods, "BestEffort") => best_effort(),
        (Rules::Pods, "NotBestEffort") => !best_effort(),
        (Rules::Pods, "CrossNamespacePodAffinity") => cross_namespace(),
        (Rules::Pods, "PriorityClass") => {
            let class = str_or_empty(object, &["spec", "priorityClassName"]);
            selects(operator, values, if class.is_empty() { &[] } else { std::slice::from_ref(&class) })
        }
        (Rules::Claims, "VolumeAttributesClass") => selects(operator, values, &volume_classes(object)),
        _ => false,
    }
}

/// True if the pod ends by itself.
pub(super) fn is_terminating(pod: &Value) -> bool {
    i64_at(pod, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0)
}

fn is_best_effort(pod: &Value) -> bool {
    let class = match str_or_empty(pod, &["status", "qosClass"]) {
        "" => quality::class(&pod["spec"]),
        class => class,
    };
    class == "BestEffort"
}

/// True if an object with these classes, of which it may have none, fits a selector.
fn selects(operator: &str, values: &[Value], classes: &[&str]) -> bool {
    let is_listed = |class: &&str| values.iter().any(|value| value == *class);
    match operator {
        "Exists" => !classes.is_empty(),
        "DoesNotExist" => classes.is_empty(),
        "In" => classes.iter().any(is_listed),
        "NotIn" => classes.is_empty() || !classes.iter().all(is_listed),
        _ => false,
    }
}

/// The classes that a claim has, had before, or gets.
pub(super) fn volume_classes(claim: &Value) -> Vec<&str> {
    let mut classes: Vec<&str> = [
        &["spec", "volumeAttributesClassName"][..],
        &["status", "currentVolumeAttributesClassName"],
        &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"],
    ]
    .into_iter()
    .map(|path| str_or_empty(claim, path))
    .filter(|class| !class.is_empty())
    .collect();
    classes.sort_unstable();
    classes.dedup();
    classes
}

fn selects_other_namespaces(affinity: &Value) -> bool {
    let is_foreign =
        |term: &Value| !items_at(term, &["namespaces"]).is_empty() || get(term, &["namespaceSelector"]).is_some();
    ["podAffinity", "podAntiAffinity"].into_iter().any(|kind| {
        let terms = |key| items_at(affinity, &[kind, key]).iter();
        terms("requiredDuringSchedulingIgnoredDuringExecution").any(is_foreign)
            || terms("preferredDuringSchedulingIgnoredDuringExecution").any(|term| is_foreign(&term["podAffinityTerm"]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Takes minutes if the pod is read for each scope.
    #[test]
    fn repeated_scopes_are_checked_in_linear_time() {
        let mut terms = vec![json!({"topologyKey": "a"}); 30_000];
        terms.push(json!({"namespaces": ["other"]}));
        let pod = json!({"spec": {"containers": vec![json!({"name": "a"}); 30_000],
            "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}});
        let scopes = ["CrossNamespacePodAffinity", "BestEffort"].repeat(30_000);
        assert!(is_in_scope(&json!({"scopes": scopes}), GroupResource { group: "", resource: "pods" }, &pod));
    }

    // proves: EX-18
    #[test]
    fn a_quota_counts_only_objects_in_all_of_its_scopes() {
        let selector = |scope: &str, operator: &str, values: Value| json!({"scopeSelector": {"matchExpressions": [{"scopeName": scope, "operator": operator, "values": values}]}});
        let term = json!({"topologyKey": "a", "namespaceSelector": {}});
        let pod = json!({"spec": {"priorityClassName": "high", "activeDeadlineSeconds": 5, "containers": [{"name": "a"}],
            "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}}});
        let claim =
            json!({"spec": {"volumeAttributesClassName": "a"}, "status": {"currentVolumeAttributesClassName": "b"}});
        let (pods, claims) = ("pods", "persistentvolumeclaims");
        for (spec, resource, object, want) in [
            (json!({}), pods, &pod, true),
            (json!({"scopes": ["Terminating", "BestEffort"]}), pods, &pod, true),
            (json!({"scopes": ["Terminating", "NotBestEffort"]}), pods, &pod, false),
            (json!({"scopes": ["CrossNamespacePodAffinity", "PriorityClass"]}), pods, &pod, true),
            (selector("PriorityClass", "In", json!(["low", "high"])), pods, &pod, true),
            (selector("PriorityClass", "NotIn", json!(["high"])), pods, &pod, false),
            (selector("PriorityClass", "DoesNotExist", json!([])), pods, &json!({"spec": {}}), true),
            (selector("VolumeAttributesClass", "In", json!(["b"])), claims, &claim, true),
            (selector("VolumeAttributesClass", "NotIn", json!(["a", "b"])), claims, &claim, false),
            (json!({"scopes": ["Terminating"]}), claims, &claim, false),
        ] {
            assert_eq!(is_in_scope(&spec, GroupResource { group: "", resource }, object), want, "{spec}");
        }
    }
}
