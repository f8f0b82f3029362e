//! RuntimeClass: adds the overhead, node selector and tolerations of a pod's runtime class.

use crate::registry::{Kind, Registry};
use api_machinery::gotext::quote;
use api_machinery::status::Status;
use api_machinery::value::{self, semantic_eq};
use api_storage::{ReadRevision, StorageError};
use serde_json::{Map, Value};

/// Longer lists of tolerations keep those that others include, because the search for them takes quadratic time.
const MERGED_MAX: usize = 100;

pub(super) async fn create(registry: &Registry, kind: &Kind, pod: &mut Value) -> Result<(), Status> {
    let class = class_of(registry, kind, pod).await?;
    apply(pod, &class).map_err(|why| rejection(kind, pod, why))
}

/// Checks that the class of a new pod exists, and that the pod has its overhead.
pub(super) async fn check(registry: &Registry, kind: &Kind, pod: &Value) -> Result<(), Status> {
    let class = class_of(registry, kind, pod).await?;
    check_overhead(pod, &class).map_err(|why| rejection(kind, pod, why))
}

/// The class of a pod; null if it names none.
async fn class_of(registry: &Registry, kind: &Kind, pod: &Value) -> Result<Value, Status> {
    let Some(name) = value::str_at(pod, &["spec", "runtimeClassName"]) else { return Ok(Value::Null) };
    let class = find(registry, name).await?;
    class.ok_or_else(|| rejection(kind, pod, format!("pod rejected: RuntimeClass {} not found", quote(name))))
}

fn rejection(kind: &Kind, pod: &Value, why: String) -> Status {
    Status::forbidden(kind.resource(), super::name_of(pod), why)
}

async fn find(registry: &Registry, name: &str) -> Result<Option<Value>, Status> {
    let Some(classes) = registry.kinds().stored("node.k8s.io", "runtimeclasses") else { return Ok(None) };
    let fail = |error| classes.status(&error, name);
    // The cache may not have a class that was created just before the pod.
    for revision in [ReadRevision::Any, ReadRevision::Consistent] {
        match classes.store()?.get(None, name, revision).await {
            Ok(stored) => return stored.decode().map(Some).map_err(fail),
            Err(StorageError::NotFound { .. }) => {}
            Err(error) => return Err(fail(error)),
        }
    }
    Ok(None)
}

/// Adds the settings of the class; `class` is null if the pod has none. The error is the reason why they do not fit.
fn apply(pod: &mut Value, class: &Value) -> Result<(), String> {
    if value::map_at(pod, &["spec", "overhead"]).is_some_and(|own| !own.is_empty()) {
        check_overhead(pod, class)?;
    } else if let Some(fixed) = value::get(class, &["overhead", "podFixed"]) {
        value::set(pod, &["spec", "overhead"], fixed.clone());
    }
    let mut selector = value::map_at(pod, &["spec", "nodeSelector"]).cloned().unwrap_or_default();
    add_selector(&mut selector, value::map_at(class, &["scheduling", "nodeSelector"]))?;
    if !selector.is_empty() {
        value::set(pod, &["spec", "nodeSelector"], selector);
    }
    let added = value::items_at(class, &["scheduling", "tolerations"]);
    if !added.is_empty() {
        let all = [value::items_at(pod, &["spec", "tolerations"]), added].concat();
        value::set(pod, &["spec", "tolerations"], if all.len() <= MERGED_MAX { merged(&all) } else { all });
    }
    Ok(())
}

/// A pod's overhead may only come from its runtime class.
fn check_overhead(pod: &Value, class: &Value) -> Result<(), String> {
    if semantic_eq(value::get(pod, &["spec", "overhead"]), value::get(class, &["overhead", "podFixed"])) {
        return Ok(());
    }
    let why = match value::get(class, &["overhead"]) {
        Some(_) => "Pod's Overhead doesn't match RuntimeClass's defined Overhead",
        None => "Pod Overhead set without corresponding RuntimeClass defined Overhead",
    };
    Err(format!("pod rejected: {why}"))
}

fn add_selector(selector: &mut Map<String, Value>, added: Option<&Map<String, Value>>) -> Result<(), String> {
    for (key, value) in added.into_iter().flatten() {
        if let Some(own) = selector.get(key).filter(|own| *own != value) {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {}",
                text(value),
                text(own)
            ));
        }
        selector.insert(key.clone(), value.clone());
    }
    Ok(())
}

/// The tolerations without those that others include.
fn merged(all: &[Value]) -> Vec<Value> {
    let mut kept: Vec<Value> = Vec::new();
    for (index, toleration) in all.iter().enumerate() {
        let later = all[index + 1..].iter().any(|other| other != toleration && includes(other, toleration));
        if !later && !kept.iter().any(|other| includes(other, toleration)) {
            kept.push(toleration.clone());
        }
    }
    kept
}

/// True if `outer` tolerates all that `inner` does.
fn includes(outer: &Value, inner: &Value) -> bool {
    fn text<'a>(toleration: &'a Value, key: &str) -> &'a str {
        toleration[key].as_str().unwrap_or_default()
    }
    if outer == inner {
        return true;
    }
    let (operator, effect) = (text(outer, "operator"), text(outer, "effect"));
    let is_any = text(outer, "key").is_empty() && operator == "Exists";
    if text(outer, "key") != text(inner, "key") && !is_any {
        return false;
    }
    if !effect.is_empty() && effect != text(inner, "effect") {
        return false;
    }
    if effect == "NoExecute"
        && let Some(longest) = value::i64_at(outer, &["tolerationSeconds"])
        && value::i64_at(inner, &["tolerationSeconds"]).is_none_or(|seconds| seconds > longest)
    {
        return false;
    }
    match operator {
        "Exists" => true,
        "" | "Equal" => text(inner, "operator") == "Equal" && text(inner, "value") == text(outer, "value"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_gets_the_settings_of_its_class() {
        let class = json!({"overhead": {"podFixed": {"cpu": "100m"}}, "scheduling": {"nodeSelector": {"a": "b"},
            "tolerations": [{"key": "x", "operator": "Exists"}]}});
        let mut pod = json!({"spec": {"tolerations": [{"key": "x", "operator": "Equal", "value": "1"}, {"key": "y"}]}});
        assert_eq!(apply(&mut pod, &class), Ok(()));
        let wanted = json!({"overhead": {"cpu": "100m"}, "nodeSelector": {"a": "b"},
            "tolerations": [{"key": "y"}, {"key": "x", "operator": "Exists"}]});
        assert_eq!(pod["spec"], wanted);
        assert_eq!(apply(&mut pod, &class), Ok(()), "it already has them");
        for (spec, class, wanted) in [
            (json!({"nodeSelector": {"a": "c"}}), &class, "conflict: runtimeClass.scheduling.nodeSelector[a] = b"),
            (json!({"overhead": {"cpu": "1"}}), &class, "pod rejected: Pod's Overhead doesn't match"),
            (json!({"overhead": {"cpu": "1"}}), &Value::Null, "pod rejected: Pod Overhead set without corresponding"),
        ] {
            let rejected = apply(&mut json!({ "spec": spec }), class).expect_err("it does not fit");
            assert!(rejected.starts_with(wanted), "{rejected}");
        }
    }

    #[test]
    fn a_toleration_includes_narrower_ones() {
        let inner =
            json!({"key": "a", "operator": "Equal", "value": "1", "effect": "NoExecute", "tolerationSeconds": 5});
        for (outer, wanted) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "b", "operator": "Exists"}), false),
            (json!({"key": "a", "value": "1"}), true),
            (json!({"key": "a", "value": "2"}), false),
            (json!({"operator": "Exists", "effect": "NoSchedule"}), false),
            (json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}), true),
            (json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 4}), false),
        ] {
            assert_eq!(includes(&outer, &inner), wanted, "{outer}");
        }
    }

    /// Takes an hour if each toleration is compared with all others.
    #[test]
    fn many_tolerations_are_merged_in_linear_time() {
        let class = json!({"scheduling": {"tolerations": [{"key": "x", "operator": "Exists"}]}});
        let tolerations: Value = (0..40_000).map(|index| json!({"key": format!("k{index}")})).collect();
        let mut pod = json!({"spec": {"tolerations": tolerations}});
        assert_eq!(apply(&mut pod, &class), Ok(()));
        assert_eq!(pod["spec"]["tolerations"][40_000]["key"], "x");
    }
}
