//! LimitRanger: sets default requests and limits of containers, and checks pods and claims against the LimitRanges of their
//! namespace.

mod checks;

use crate::filters::body_limit::BODY_BYTES_MAX;
use crate::registry::memory::Reserved;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::amounts::{Amounts, read};
use api_machinery::codec::memory_bytes;
use api_machinery::gvk::GroupResource;
use api_machinery::status::Status;
use api_machinery::value::{self, items_at, items_mut, str_or_empty};
use serde_json::Value;

/// Lists the defaults that were set in a pod.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
const RANGES: GroupResource<'static> = GroupResource { group: "", resource: "limitranges" };
/// Length of the defaults in one pod. Above this the request gets 413, since the pod could not be stored.
const DEFAULTS_BYTES_MAX: usize = BODY_BYTES_MAX;
/// Minimum length of an amount in JSON, without its name.
const AMOUNT_BYTES_MIN: usize = r#""":"0","#.len();
/// LimitRanges that are applied in one turn of the slow lane; further ones wait for another turn. Each reads the whole pod, and their
/// number has no limit.
const TURN_RANGES_MAX: usize = 16;

/// Sets defaults in a new or resized pod. Returns a memory reservation for them, because they can be far larger than the request.
pub(super) async fn set_defaults(
    registry: &Registry,
    cx: &Cx<'_>,
    pod: &mut Value,
) -> Result<Option<Reserved>, Status> {
    let (mut added_bytes, mut bytes_before, mut memory) = (0_usize, None::<usize>, None::<Reserved>);
    let apply = |range: &Value| -> Result<(), Status> {
        let (pod_bytes, added_before) = (*bytes_before.get_or_insert_with(|| memory_bytes(pod)), added_bytes);
        set_defaults_of(pod, range, &mut added_bytes)?;
        // Reserves at once, because the pod keeps its defaults while it waits for the next turn.
        if added_bytes > added_before {
            drop(memory.take());
            memory = Some(registry.memory().reserve(cx.user.owner(), memory_bytes(pod).saturating_sub(pod_bytes))?);
        }
        Ok(())
    };
    for_each_range(registry, cx, apply).await?;
    Ok(memory)
}

/// Checks a new or resized pod, or a new or changed claim.
pub(super) async fn check(registry: &Registry, kind: &Kind, cx: &Cx<'_>, object: &Value) -> Result<(), Status> {
    let check = |range: &Value| {
        let errors =
            if kind.info.resource == "pods" { checks::pod(range, object) } else { checks::claim(range, object) };
        super::aggregate(errors)
            .map_or(Ok(()), |why| Err(Status::forbidden(kind.resource(), super::name_of(object), why)))
    };
    for_each_range(registry, cx, check).await
}

/// Calls `apply` with the LimitRanges of the namespace until it fails. Only one of them is decoded at a time.
async fn for_each_range(
    registry: &Registry,
    cx: &Cx<'_>,
    mut apply: impl FnMut(&Value) -> Result<(), Status>,
) -> Result<(), Status> {
    let ranges = super::stored_in(registry, RANGES.resource, cx.namespace).await?;
    for batch in ranges.chunks(TURN_RANGES_MAX) {
        let work =
            || batch.iter().try_for_each(|range| apply(&range.decode().map_err(|error| error.status(RANGES, ""))?));
        super::with_rules(registry, cx, &ranges, work).await?;
    }
    Ok(())
}

/// `added_bytes` counts the length of the defaults of all LimitRanges in the pod.
fn set_defaults_of(pod: &mut Value, range: &Value, added_bytes: &mut usize) -> Result<(), Status> {
    let (mut limits, mut requests) = (Amounts::new(), Amounts::new());
    for limit in items_at(range, &["spec", "limits"]).iter().filter(|limit| limit["type"] == "Container") {
        limits.extend(read(limit, &["default"]));
        requests.extend(read(limit, &["defaultRequest"]));
    }
    let mut set = Vec::new();
    for (list, title) in [("containers", "container"), ("initContainers", "init container")] {
        for container in items_mut(pod, &["spec", list]) {
            // kube-apiserver sets limits first, but lists requests first.
            let set_limits = add_missing(container, "limits", &limits);
            for (names, key) in [(add_missing(container, "requests", &requests), "request"), (set_limits, "limit")] {
                *added_bytes += names.iter().map(|name| name.len() + AMOUNT_BYTES_MIN).sum::<usize>();
                if *added_bytes > DEFAULTS_BYTES_MAX {
                    return Err(Status::request_entity_too_large("the defaults of LimitRanges make the pod too large"));
                }
                if !names.is_empty() {
                    let name = str_or_empty(container, &["name"]);
                    set.push(format!("{} {key} for {title} {name}", names.join(", ")));
                }
            }
        }
    }
    if !set.is_empty() {
        let text = format!("LimitRanger plugin set: {}", set.join("; "));
        value::set(pod, &["metadata", "annotations", ANNOTATION], text);
    }
    Ok(())
}

/// Adds the amounts that the container does not have, and returns their names.
fn add_missing<'a>(container: &mut Value, key: &str, defaults: &'a Amounts) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (name, amount) in defaults {
        if value::set_default(container, &["resources", key, name], amount.to_string()) {
            names.push(name.as_str());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::meta;
    use serde_json::json;

    // proves: EX-16
    #[test]
    fn containers_get_missing_defaults_and_the_pod_an_annotation() {
        let defaults =
            json!({"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "500m"}});
        let range = json!({"spec": {"limits": [{"type": "Pod", "max": {"cpu": "1"}}, defaults]}});
        let own = json!({"limits": {"cpu": "2"}, "requests": {"cpu": "2"}});
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b", "resources": own}], "initContainers": [{"name": "i", "resources": {}}]}});
        set_defaults_of(&mut pod, &range, &mut 0).unwrap();
        let resources = |pointer: &str| pod.pointer(pointer).expect("a container")["resources"].clone();
        let all = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        assert_eq!(resources("/spec/containers/0"), all);
        assert_eq!(resources("/spec/initContainers/0"), all);
        let kept = json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "2"}});
        assert_eq!(resources("/spec/containers/1"), kept);
        assert_eq!(
            meta::annotation(&pod, ANNOTATION),
            Some(
                "LimitRanger plugin set: cpu request for container a; cpu, memory limit for container a; memory limit for \
                 container b; cpu request for init container i; cpu, memory limit for init container i"
            )
        );
        let before = pod.clone();
        set_defaults_of(&mut pod, &range, &mut 0).unwrap();
        assert_eq!(pod, before, "nothing is missing");
    }

    #[test]
    fn defaults_are_not_added_beyond_the_size_of_a_request() {
        let defaults: Value = (0..100).map(|number| (format!("{number:0250}/a"), json!("1"))).collect();
        let range = json!({"spec": {"limits": [{"type": "Container", "default": defaults}]}});
        let mut pod = json!({"spec": {"containers": vec![json!({}); 200]}});
        assert_eq!(set_defaults_of(&mut pod, &range, &mut 0).unwrap_err().code, 413);
        assert_eq!(pod["spec"]["containers"][199], json!({}));
    }
}
