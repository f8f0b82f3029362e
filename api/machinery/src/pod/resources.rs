//! Requests and limits of a whole pod. Containers run at the same time; ordinary init containers run one after another before
//! them, with the sidecars that were started earlier.

use crate::amounts::{Amounts, add, raise, read};
use crate::quantity::Quantity;
use crate::value::{get, items_at, map_at, str_or_empty};
use serde_json::Value;
use std::collections::HashMap;

/// The fields of a pod that its resources are computed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The requests and limits in the spec, for LimitRanges.
    Spec,
    /// Also the overhead, and resources that a running pod still has during a resize, for ResourceQuotas.
    Charged,
}

/// Returns the `requests` or the `limits` of a pod; `key` selects them.
pub fn resources(pod: &Value, key: &str, basis: Basis) -> Amounts {
    let spec = &pod["spec"];
    let statuses = if basis == Basis::Charged { statuses(pod) } else { HashMap::new() };
    let is_infeasible = !statuses.is_empty() && is_resize_infeasible(pod);
    let mut total = peak(spec, key, |container, wanted| match statuses.get(str_or_empty(container, &["name"])) {
        Some(status) => current(wanted, status, key, is_infeasible),
        None => wanted,
    });
    let whole = read(spec, &["resources", key]);
    total.extend(whole.into_iter().filter(|(name, _)| is_pod_resource(name, basis)));
    if basis == Basis::Charged {
        add_overhead(&mut total, &read(spec, &["overhead"]), key);
        if needs_pod_status(pod, statuses.len()) {
            // These amounts include the overhead.
            let mut applied = read(pod, &["status", "resources", key]);
            applied.retain(|name, _| total.contains_key(name));
            raise(&mut total, &applied);
        }
    }
    total
}

/// The highest sum of the `requests` or `limits` of the containers of a PodSpec that run at the same time.
pub fn container_resources(spec: &Value, key: &str) -> Amounts {
    peak(spec, key, |_, wanted| wanted)
}

/// `resized` returns the resources of a container during a resize, given those in its spec.
fn peak(spec: &Value, key: &str, resized: impl Fn(&Value, Amounts) -> Amounts) -> Amounts {
    let wanted = |container| read(container, &["resources", key]);
    let (mut running, mut starting) = (Amounts::new(), Amounts::new());
    for container in items_at(spec, &["initContainers"]) {
        let mut own = resized(container, wanted(container));
        if str_or_empty(container, &["restartPolicy"]) == "Always" {
            add(&mut running, &own);
            continue;
        }
        // The sidecars' other resources are part of `running`. Adding them here would take quadratic time.
        for (name, amount) in &mut own {
            *amount = running.get(name).map_or(*amount, |sidecars| amount.plus(*sidecars));
        }
        raise(&mut starting, &own);
    }
    for container in items_at(spec, &["containers"]) {
        add(&mut running, &resized(container, wanted(container)));
    }
    raise(&mut running, &starting);
    running
}

/// True if the pod has requests or limits for all of its containers together.
pub fn is_whole_pod_limited(pod: &Value) -> bool {
    let names = |key| map_at(pod, &["spec", "resources", key]).into_iter().flat_map(serde_json::Map::keys);
    names("requests").chain(names("limits")).any(|name| is_pod_resource(name, Basis::Charged))
}

fn is_pod_resource(name: &str, basis: Basis) -> bool {
    matches!(name, "cpu" | "memory") || (basis == Basis::Charged && name.starts_with("hugepages-"))
}

/// The statuses with resources, by the name of the container.
fn statuses(pod: &Value) -> HashMap<&str, &Value> {
    let of = |key| items_at(pod, &["status", key]).iter();
    of("containerStatuses")
        .chain(of("initContainerStatuses"))
        .filter(|status| get(status, &["resources"]).is_some())
        .map(|status| (str_or_empty(status, &["name"]), status))
        .collect()
}

/// True if the pod may still have old resources that only `status.resources` shows. That field is ignored otherwise, because the
/// kubelet fills it with the rounded values of the cgroup. `reported` is the number of container statuses with resources.
fn needs_pod_status(pod: &Value, reported: usize) -> bool {
    let mut conditions = items_at(pod, &["status", "conditions"]).iter();
    if conditions.any(|it| it["type"] == "PodResizePending" || it["type"] == "PodResizeInProgress") {
        return true;
    }
    // The node has not seen the newest spec. A pod can delay that, for example with a hook.
    let is_outdated = pod["status"]["observedGeneration"].as_i64() < pod["metadata"]["generation"].as_i64();
    let containers = items_at(pod, &["spec", "containers"]).len() + items_at(pod, &["spec", "initContainers"]).len();
    is_outdated && (is_whole_pod_limited(pod) || reported < containers)
}

/// True if the node has rejected the resources of the current spec. It can still accept those of a newer one.
fn is_resize_infeasible(pod: &Value) -> bool {
    infeasible_generation(pod).is_some_and(|rejected| rejected >= pod["metadata"]["generation"].as_i64().unwrap_or(0))
}

/// The generation whose resize the node reports as infeasible; 0 if the condition has none.
pub(crate) fn infeasible_generation(pod: &Value) -> Option<i64> {
    let pending = items_at(pod, &["status", "conditions"]).iter().find(|it| it["type"] == "PodResizePending")?;
    (pending["reason"] == "Infeasible").then(|| pending["observedGeneration"].as_i64().unwrap_or(0))
}

/// The resources of a running container: the highest of those that it should get, has, and is guaranteed.
fn current(wanted: Amounts, status: &Value, key: &str, is_infeasible: bool) -> Amounts {
    let mut amounts = if is_infeasible { Amounts::new() } else { wanted };
    raise(&mut amounts, &read(status, &["resources", key]));
    if key == "requests" {
        raise(&mut amounts, &read(status, &["allocatedResources"]));
    }
    // The status is not validated. A negative amount would cancel the usage of other pods.
    amounts.retain(|_, amount| !amount.is_negative());
    amounts
}

/// Adds the overhead of the pod's runtime class. Resources without a limit stay unlimited.
fn add_overhead(total: &mut Amounts, overhead: &Amounts, key: &str) {
    if key == "requests" {
        return add(total, overhead);
    }
    for (name, amount) in overhead {
        if let Some(limit) = total.get_mut(name).filter(|limit| **limit != Quantity::ZERO) {
            *limit = limit.plus(*amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amounts::text;
    use serde_json::json;

    fn container(cpu: &str) -> Value {
        json!({"name": format!("c{cpu}"), "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}})
    }

    fn sidecar(cpu: &str) -> Value {
        let mut container = container(cpu);
        container["restartPolicy"] = json!("Always");
        container
    }

    // proves: EX-16
    #[test]
    fn a_pod_requests_what_its_containers_need_at_the_same_time() {
        for (containers, init, want) in [
            (vec![container("1"), container("500m")], vec![], "cpu=1500m"),
            (vec![container("1")], vec![container("2"), container("3")], "cpu=3"),
            (vec![container("1")], vec![sidecar("2"), container("3"), sidecar("1")], "cpu=5"),
            (vec![container("4")], vec![sidecar("2"), container("3"), sidecar("1")], "cpu=7"),
        ] {
            let pod = json!({"spec": {"containers": containers, "initContainers": init, "overhead": {"cpu": "10"}}});
            assert_eq!(text(&resources(&pod, "requests", Basis::Spec)), want);
        }
    }

    #[test]
    fn overhead_and_a_running_resize_are_charged() {
        let mut pod = json!({"spec": {"containers": [container("1")], "overhead": {"cpu": "100m", "memory": "1Mi"}}});
        let of = |pod: &Value, key| text(&resources(pod, key, Basis::Charged));
        assert_eq!(of(&pod, "requests"), "cpu=1100m,memory=1Mi");
        assert_eq!(of(&pod, "limits"), "cpu=1100m");
        let status = json!({"name": "c1", "allocatedResources": {"cpu": "3"}, "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "2"}}});
        pod["status"] = json!({"containerStatuses": [status]});
        assert_eq!(of(&pod, "requests"), "cpu=3100m,memory=1Mi");
        assert_eq!(of(&pod, "limits"), "cpu=2100m");
        pod["spec"]["resources"] = json!({"requests": {"cpu": "5", "example.com/x": "1"}});
        assert_eq!(of(&pod, "requests"), "cpu=5100m,memory=1Mi");
        assert!(is_whole_pod_limited(&pod));
    }

    fn assert_charged(pod: &Value, expected: &str) {
        for key in ["requests", "limits"] {
            assert_eq!(text(&resources(pod, key, Basis::Charged)), expected, "{key} of {pod}");
        }
    }

    #[test]
    fn a_whole_pod_is_charged_until_it_has_shrunk() {
        let cpu = |amount: &str| container(amount)["resources"].clone();
        let mut pod = json!({"metadata": {"generation": 2},
            "spec": {"containers": [{"name": "c"}], "resources": cpu("1"), "overhead": {"cpu": "100m"}},
            "status": {"observedGeneration": 1, "resources": cpu("8100m"), "containerStatuses": [{"name": "c", "resources": {}}]}});
        assert_charged(&pod, "cpu=8100m");
        assert_eq!(text(&resources(&pod, "limits", Basis::Spec)), "cpu=1");
        pod["status"]["observedGeneration"] = json!(2);
        for kind in ["PodResizePending", "PodResizeInProgress"] {
            pod["status"]["conditions"] = json!([{"type": kind, "status": "True"}]);
            assert_charged(&pod, "cpu=8100m");
        }
        // The kubelet reports the rounded values of the cgroup.
        pod["status"]["resources"] = cpu("1101m");
        pod["status"]["conditions"] = json!([]);
        assert_charged(&pod, "cpu=1100m");
    }

    #[test]
    fn a_container_without_reported_resources_is_charged_until_it_has_shrunk() {
        let cpu = |amount: &str| container(amount)["resources"].clone();
        let mut pod = json!({"metadata": {"generation": 2}, "spec": {"containers": [container("1")]},
            "status": {"observedGeneration": 1, "resources": cpu("8"), "containerStatuses": [{"name": "c1"}]}});
        assert_charged(&pod, "cpu=8");
        // An ordinary pod on a kubelet, after a change of its image.
        pod["status"]["resources"] = cpu("1001m");
        pod["status"]["containerStatuses"] = json!([container("1")]);
        assert_charged(&pod, "cpu=1");
    }

    #[test]
    fn an_init_container_is_charged_until_it_has_shrunk() {
        let status = json!({"name": "c2", "resources": {"requests": {"cpu": "8"}, "limits": {"cpu": "8"}}});
        let pod = json!({"spec": {"containers": [container("1")], "initContainers": [container("2")]},
            "status": {"initContainerStatuses": [status]}});
        for key in ["requests", "limits"] {
            assert_eq!(text(&resources(&pod, key, Basis::Charged)), "cpu=8");
            assert_eq!(text(&resources(&pod, key, Basis::Spec)), "cpu=2");
        }
    }

    #[test]
    fn negative_amounts_in_a_status_are_not_charged() {
        let forged = json!({"name": "c1", "resources": {"requests": {"memory": "-1G"}, "limits": {"memory": "-1G"}}});
        assert_charged(
            &json!({"spec": {"containers": [container("1")]}, "status": {"containerStatuses": [forged]}}),
            "cpu=1",
        );
    }
}
