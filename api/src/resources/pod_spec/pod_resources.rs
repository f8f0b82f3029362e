//! Resource requests and limits of a whole pod, which its containers share.

use super::quantities::{is_huge_pages, may_overcommit, validate_named, validate_resource_name};
use crate::resources::value::{child, default_absent, existing_mut, has, keep, list, pairs, quantity, size, text};
use api_machinery::amounts::read;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::pod::container_resources;
use serde_json::Value;

/// True if a PodSpec has requests or limits for the whole pod.
pub(crate) fn has_pod_resources(spec: &Value) -> bool {
    size(&spec["resources"], "requests") + size(&spec["resources"], "limits") > 0
}

/// Completes the requests and limits of a pod that has any, from those of its containers.
pub(crate) fn default_pod_resources(spec: &mut Value) {
    if !has_pod_resources(spec) {
        return;
    }
    let (mut requests, mut limits) = (read(spec, &["resources", "requests"]), read(spec, &["resources", "limits"]));
    let limits_of_containers = container_resources(spec, "limits");
    for (name, amount) in &limits_of_containers {
        if is_huge_pages(name) && !requests.contains_key(name) {
            limits.entry(name.clone()).or_insert(*amount);
        }
    }
    let together = container_resources(spec, "requests").into_iter().filter(|(name, _)| may_overcommit(name));
    for (name, amount) in together.chain(limits.clone()).filter(|(name, _)| is_supported(name)) {
        requests.entry(name).or_insert(amount);
    }
    // One container without a limit leaves the pod unlimited.
    for (name, amount) in limits_of_containers.into_iter().filter(|(name, _)| is_supported(name)) {
        let mut containers = list(spec, "containers").iter().chain(list(spec, "initContainers"));
        if let Some(request) = requests.get(&name)
            && containers.all(|container| has(&container["resources"]["limits"], &name))
        {
            limits.entry(name).or_insert(if *request > amount { *request } else { amount });
        }
    }
    for (key, amounts) in [("requests", requests), ("limits", limits)] {
        for (name, amount) in amounts {
            if let Some(stored) = existing_mut(spec, "resources").and_then(|resources| child(resources, key)) {
                default_absent(stored, &name, amount.to_string());
            }
        }
    }
}

/// Restores the resources of a pod after an update by a client that does not know this field.
pub(crate) fn keep_omitted_resources(spec: &mut Value, stored: &Value) {
    if !has(spec, "resources") {
        keep(spec, stored, "resources");
    }
}

/// Validates `resources` of a PodSpec.
pub(super) fn validate_pod_resources(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let resources = &spec["resources"];
    if resources.is_null() {
        return;
    }
    let path = path.child("resources");
    if text(&spec["os"], "name") == "windows" {
        errors.push(Error::forbidden(&path, "may not be set for a windows pod"));
        return;
    }
    if has(resources, "claims") {
        let text = "claims may not be set for Resources at pod-level";
        errors.push(Error::forbidden(&path.child("claims"), text));
    }
    validate_named(resources, validate_name, &path, errors);
    for key in ["requests", "limits"] {
        // The limits of CPU and memory of the containers may add up to more than those of the pod.
        let is_bounded = |name: &str| key == "requests" || is_huge_pages(name);
        for (name, together) in container_resources(spec, key).iter().filter(|(name, _)| is_bounded(name)) {
            if let Some(amount) = quantity(&resources[key][name]).filter(|amount| together > amount) {
                let text = format!("must be greater than or equal to aggregate container {key} of {together}");
                errors.push(Error::invalid(&path.child(key).key(name), amount.to_string(), text));
            }
        }
    }
    for (index, container) in list(spec, "containers").iter().enumerate() {
        for (name, amount) in pairs(&container["resources"], "limits") {
            let (Some(own), Some(limit)) = (quantity(amount), quantity(&resources["limits"][name])) else { continue };
            if own > limit {
                let path = path.child("containers").index(index).key(name).child("limits");
                let text = format!("must be less than or equal to pod limits of {limit}");
                errors.push(Error::invalid(&path, own.to_string(), text));
            }
        }
    }
}

fn validate_name(name: &str, path: &Path, errors: &mut ErrorList) {
    let before = errors.len();
    validate_resource_name(name, path, errors);
    if errors.len() == before && !is_supported(name) {
        errors.push(Error::not_supported(path, name, &["cpu", "memory"]));
    }
}

fn is_supported(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || is_huge_pages(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;
    use serde_json::json;

    fn container(cpu: &str) -> Value {
        json!({"resources": {"requests": {"cpu": cpu}}})
    }

    // proves: AM-33
    #[test]
    fn missing_pod_requests_are_those_of_its_containers_or_its_limits() {
        let mut sidecar = container("1");
        sidecar["restartPolicy"] = json!("Always");
        let mut spec = json!({
            "containers": [container("1"), container("500m")],
            "initContainers": [container("3"), sidecar, container("1")],
            "resources": {"limits": {"cpu": "8", "memory": "1Gi"}},
        });
        default_pod_resources(&mut spec);
        assert_eq!(spec["resources"]["requests"], json!({"cpu": "3", "memory": "1Gi"}));
        spec["initContainers"] = json!([]);
        spec["resources"]["requests"] = json!({"memory": "1Mi"});
        default_pod_resources(&mut spec);
        assert_eq!(spec["resources"]["requests"], json!({"cpu": "1500m", "memory": "1Mi"}));
        let mut unlimited = json!({"containers": [container("1")]});
        default_pod_resources(&mut unlimited);
        assert_eq!(unlimited.get("resources"), None);
    }

    // proves: AM-33
    #[test]
    fn pod_resources_must_be_sufficient_for_the_containers() {
        let of = |spec: Value| {
            let mut errors = ErrorList::new();
            validate_pod_resources(&spec, &Path::root("s"), &mut errors);
            messages(errors)
        };
        let mut greedy = container("2");
        greedy["resources"]["limits"] = json!({"cpu": "5"});
        assert_eq!(
            of(json!({
                "containers": [greedy],
                "resources": {"requests": {"cpu": "1", "pods": "1"}, "limits": {"cpu": "4", "foo": "1"}, "claims": []},
            })),
            [
                "s.resources.claims: Forbidden: claims may not be set for Resources at pod-level",
                "s.resources.limits[foo]: Invalid value: \"foo\": must be a standard resource type or fully qualified",
                "s.resources.requests[pods]: Unsupported value: \"pods\": supported values: \"cpu\", \"memory\"",
                "s.resources.requests[cpu]: Invalid value: \"1\": must be greater than or equal to aggregate container \
                 requests of 2",
                "s.resources.containers[0][cpu].limits: Invalid value: \"5\": must be less than or equal to pod limits \
                 of 4",
            ]
        );
        let foreign = json!({"os": {"name": "windows"}, "resources": {"limits": {"cpu": "1"}}});
        assert_eq!(of(foreign), ["s.resources: Forbidden: may not be set for a windows pod"]);
    }

    /// Takes an hour if the resources of the sidecar are added to those of each init container.
    #[test]
    fn requests_of_many_init_containers_are_summed_in_linear_time() {
        let requests: Value =
            (0..50_000).map(|index| (format!("r{index}"), "1")).chain([("cpu".into(), "2")]).collect();
        let mut containers = vec![json!({"restartPolicy": "Always", "resources": {"requests": requests}})];
        containers.resize(50_000, json!({"resources": {"requests": {"cpu": "1"}}}));
        let mut spec = json!({"resources": {"limits": {"cpu": "4"}}, "initContainers": containers});
        default_pod_resources(&mut spec);
        assert_eq!(spec["resources"]["requests"], json!({"cpu": "3"}));
    }
}
