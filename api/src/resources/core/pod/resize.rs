//! `pods/resize`: changes the CPU and memory of a running pod's containers.

use crate::resources::lifecycle::{bump_generation, keep_metadata};
use crate::resources::pod_spec::pod_resources::{default_pod_resources, has_pod_resources, keep_omitted_resources};
use crate::resources::value::{existing_mut, has, items_mut, keep, list, remove, same, set, size, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::pod::quality;
use serde_json::{Value, json};

/// The amounts that can change.
const RESIZABLE: [&str; 2] = ["cpu", "memory"];
const ONLY_RESIZABLE: &str = "only cpu and memory resources are mutable";

/// Takes everything but the resources and the resize policies from the stored pod. Added, removed or renamed containers are
/// kept, so that the validation finds them.
pub(super) fn prepare(new: &mut Value, old: &Value) {
    let (wanted, stored) = (new["spec"].clone(), &old["spec"]);
    if ["containers", "initContainers"].iter().any(|key| list(&wanted, key).len() != list(stored, key).len()) {
        return;
    }
    let mut spec = stored.clone();
    keep(&mut spec, &wanted, "resources");
    for key in ["containers", "initContainers"] {
        let names = |spec| list(spec, key).iter().map(|container| text(container, "name").to_owned());
        if !names(&wanted).eq(names(stored)) {
            keep(&mut spec, &wanted, key);
            continue;
        }
        for (container, wanted) in items_mut(&mut spec, key).zip(list(&wanted, key)) {
            keep(container, wanted, "resources");
            keep(container, wanted, "resizePolicy");
        }
    }
    keep_omitted_resources(&mut spec, stored);
    default_pod_resources(&mut spec);
    set(new, "spec", spec);
    keep(new, old, "status");
    keep_metadata(new, old);
    bump_generation(new, old, &["spec"]);
}

/// Validates the change. The rules for the whole pod are checked before.
pub(super) fn validate(new: &Value, old: &Value, errors: &mut ErrorList) {
    let (wanted, stored, path) = (&new["spec"], &old["spec"], Path::root("spec"));
    let class = match text(&old["status"], "qosClass") {
        "" => quality::class(stored),
        class => class,
    };
    if class != quality::class(wanted) {
        let text = "Pod QOS Class may not change as a result of resizing";
        errors.push(Error::invalid(&path, new["status"]["qosClass"].clone(), text));
    }
    // The first running container shows whether the kubelet supports this.
    let running = list(&old["status"], "containerStatuses").iter().find(|status| has(&status["state"], "running"));
    if running.is_some_and(|status| !has(status, "resources")) {
        errors.push(Error::forbidden(&path, "Pod running on node without support for resize"));
    }
    let mut rest = wanted.clone();
    if has_pod_resources(wanted) || has_pod_resources(stored) {
        validate_pod(wanted, stored, &mut rest, &path, errors);
    }
    if !validate_order(wanted, stored, &path, errors) {
        return;
    }
    for key in ["initContainers", "containers"] {
        for (index, (container, stored)) in list(wanted, key).iter().zip(list(stored, key)).enumerate() {
            let path = path.child(key).index(index).child("resources");
            let texts = ["resource requests cannot be removed", "resource limits cannot be removed"];
            validate_kept(&container["resources"], &stored["resources"], texts, &path, errors);
        }
    }
    for (container, stored) in items_mut(&mut rest, "containers").zip(list(stored, "containers")) {
        keep_amounts(container, stored);
        if !same(container, stored) {
            errors.push(Error::forbidden(&path, ONLY_RESIZABLE));
        }
    }
    for (index, (container, stored)) in
        items_mut(&mut rest, "initContainers").zip(list(stored, "initContainers")).enumerate()
    {
        let path = path.child("initContainers").index(index);
        let is_changed = !same(container, stored);
        keep_amounts(container, stored);
        if !same(container, stored) {
            let text = "only cpu and memory resources for init or sidecar containers are mutable";
            errors.push(Error::forbidden(&path, text));
        }
        let restarts = list(container, "resizePolicy").iter().any(|it| text(it, "restartPolicy") == "RestartContainer");
        if is_changed && restarts && text(container, "restartPolicy") != "Always" {
            let text = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
            errors.push(Error::forbidden(&path, text));
        }
    }
    if errors.is_empty() && !same(&rest, stored) {
        errors.push(Error::forbidden(&path, ONLY_RESIZABLE));
    }
}

/// Validates the resources of the whole pod, and sets those in `rest` to the stored ones where they can change.
fn validate_pod(wanted: &Value, stored: &Value, rest: &mut Value, path: &Path, errors: &mut ErrorList) {
    let resources_path = path.child("resources");
    let texts = ["pod-level resource requests cannot be removed", "pod-level resource limits cannot be removed"];
    validate_kept(&wanted["resources"], &stored["resources"], texts, &resources_path, errors);
    if let Some(resources) = existing_mut(rest, "resources") {
        keep_resizable(resources, &stored["resources"]);
    }
    if !has(stored, "resources") && ["requests", "limits", "claims"].iter().all(|key| !has(&rest["resources"], key)) {
        remove(rest, "resources");
    }
    if !same(&rest["resources"], &stored["resources"]) {
        errors.push(Error::forbidden(path, "only cpu and memory resources are mutable at pod-level"));
    }
}

/// Validates that the containers are the same ones in the same order.
fn validate_order(wanted: &Value, stored: &Value, path: &Path, errors: &mut ErrorList) -> bool {
    let before = errors.len();
    for key in ["containers", "initContainers"] {
        let (path, containers, stored) = (path.child(key), list(wanted, key), list(stored, key));
        if containers.len() != stored.len() {
            errors.push(Error::forbidden(&path, format!("{key} may not be added or removed on resize")));
            continue;
        }
        for (index, (container, stored)) in containers.iter().zip(stored).enumerate() {
            if text(container, "name") != text(stored, "name") {
                let text = format!("{key} may not be renamed or reordered on resize");
                errors.push(Error::forbidden(&path.index(index).child("name"), text));
            }
        }
    }
    errors.len() == before
}

/// Validates that no amount is removed. `texts` are the messages for requests and for limits.
fn validate_kept(new: &Value, old: &Value, texts: [&'static str; 2], path: &Path, errors: &mut ErrorList) {
    for (key, text) in ["requests", "limits"].into_iter().zip(texts) {
        let names = old[key].as_object().into_iter().flat_map(serde_json::Map::keys);
        if names.into_iter().any(|name| !has(&new[key], name)) {
            errors.push(Error::forbidden(&path.child(key), text));
        }
    }
}

/// Sets the amounts that can change to the stored ones.
fn keep_amounts(container: &mut Value, stored: &Value) {
    let mut resources = if has(container, "resources") { container["resources"].clone() } else { json!({}) };
    keep_resizable(&mut resources, &stored["resources"]);
    set(container, "resources", resources);
}

fn keep_resizable(resources: &mut Value, stored: &Value) {
    for key in ["requests", "limits"] {
        let mut amounts = if has(resources, key) { resources[key].clone() } else { json!({}) };
        RESIZABLE.iter().for_each(|name| keep(&mut amounts, &stored[key], name));
        if size(&json!({ key: amounts }), key) == 0 {
            remove(resources, key);
        } else {
            set(resources, key, amounts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Pod;
    use crate::registry::strategy::{Cx, Strategy};
    use crate::resources::testing::{created, merged, messages, with_cx};
    use serde_json::{Value, json};

    fn pod() -> Value {
        let resources = json!({"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"memory": "2Gi"}});
        let containers = json!([{"name": "a", "image": "x", "resources": resources}, {"name": "b", "image": "x"}]);
        created(&Pod, json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"containers": containers}}))
    }

    /// The changed pod and the errors of a resize.
    fn resized(old: &Value, change: impl FnOnce(&mut Value)) -> (Value, String) {
        let mut new = old.clone();
        change(&mut new);
        Pod.default(&mut new);
        with_cx(|cx| {
            let cx = Cx { subresource: Some("resize"), ..*cx };
            Pod.prepare_for_status_update(&cx, &mut new, old);
            let errors = messages(Pod.validate_subresource_update(&cx, &new, old)).join("; ");
            (new, errors)
        })
    }

    // proves: AM-36
    #[test]
    fn only_cpu_and_memory_of_containers_change() {
        let old = pod();
        let (new, errors) = resized(&old, |pod| {
            pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("200m");
            pod["spec"]["containers"][0]["image"] = json!("y");
            pod["metadata"]["labels"] = json!({"a": "b"});
        });
        assert_eq!(errors, "");
        let want = json!({"metadata": {"generation": 2}});
        let mut want = merged(&old, &want);
        want["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("200m");
        assert_eq!(new, want);
    }

    // proves: AM-36
    #[test]
    fn other_changes_get_the_messages_of_kube_apiserver() {
        let old = pod();
        let set = |path: &'static str, value: Value| {
            let old = old.clone();
            move || resized(&old, |pod| *pod.pointer_mut(path).expect("a field of the pod") = value).1
        };
        let running = json!([{"name": "a", "state": {"running": {}}}]);
        let mirror = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}});
        let cases = [
            (
                set("/spec/containers/0/resources", json!({"requests": {"cpu": "1"}}))(),
                "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed; \
                 spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed",
            ),
            (
                set(
                    "/spec/containers/0/resources/requests",
                    json!({"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1"}),
                )(),
                "spec: Forbidden: only cpu and memory resources are mutable",
            ),
            (
                set("/spec/containers/1/name", json!("c"))(),
                "spec.containers[1].name: Forbidden: containers may not be renamed or reordered on resize",
            ),
            (
                resized(&merged(&old, &json!({"status": {"containerStatuses": running}})), |_| {}).1,
                "spec: Forbidden: Pod running on node without support for resize",
            ),
            (resized(&merged(&old, &mirror), |_| {}).1, "[]: Forbidden: static pods cannot be resized"),
        ];
        for (errors, want) in cases {
            assert_eq!(errors, want);
        }
        let full = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        let (_, errors) = resized(&old, |pod| {
            let containers = pod["spec"]["containers"].as_array_mut().expect("containers");
            containers.iter_mut().for_each(|container| container["resources"] = full.clone());
        });
        assert_eq!(errors, "spec: Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing");
    }

    #[test]
    fn a_resize_keeps_the_claims_of_containers() {
        let mut old = pod();
        old["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": "gpu"}]);
        let claim = |pod: &mut Value| pod["spec"]["containers"][0]["resources"]["claims"] = json!([{"name": "gpu"}]);
        assert_eq!(resized(&old, claim).1, "spec: Forbidden: only cpu and memory resources are mutable");
        claim(&mut old);
        let grow = |pod: &mut Value| pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("200m");
        assert_eq!(resized(&old, grow).1, "");
    }
}
