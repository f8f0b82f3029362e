//! Computes the values of `fieldRef` and `resourceFieldRef`. Pure.

use crate::options::Capacity;
use api_machinery::gotext::quote;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector};
use k8s_openapi::apimachinery::pkg::api::resource;
use std::collections::BTreeMap;

/// Addresses of a pod and its node. The pod's status may not have them yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub host_ips: Vec<String>,
    /// The primary address comes first.
    pub pod_ips: Vec<String>,
}

/// Returns the value of a `fieldRef`.
///
/// # Errors
/// The path is not supported. The message is the kubelet's.
pub fn field(pod: &Pod, addresses: &Addresses, path: &str) -> Result<String, String> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let text = |value: Option<&String>| value.cloned().unwrap_or_default();
    let subscript = |prefix: &str| path.strip_prefix(prefix)?.strip_suffix("']").map(str::to_owned);
    if let Some(key) = subscript("metadata.labels['") {
        return Ok(text(meta.labels.as_ref().and_then(|labels| labels.get(&key))));
    }
    if let Some(key) = subscript("metadata.annotations['") {
        return Ok(text(meta.annotations.as_ref().and_then(|annotations| annotations.get(&key))));
    }
    Ok(match path {
        "metadata.name" => text(meta.name.as_ref()),
        "metadata.namespace" => text(meta.namespace.as_ref()),
        "metadata.uid" => text(meta.uid.as_ref()),
        "metadata.labels" => format_map(meta.labels.as_ref()),
        "metadata.annotations" => format_map(meta.annotations.as_ref()),
        "spec.nodeName" => text(spec.and_then(|spec| spec.node_name.as_ref())),
        "spec.serviceAccountName" => text(spec.and_then(|spec| spec.service_account_name.as_ref())),
        "status.hostIP" => text(addresses.host_ips.first()),
        "status.hostIPs" => addresses.host_ips.join(","),
        "status.podIP" => text(addresses.pod_ips.first()),
        "status.podIPs" => addresses.pod_ips.join(","),
        _ => return Err(format!("unsupported fieldPath: {path}")),
    })
}

/// Formats all labels and all annotations of a pod, by the path of their `fieldRef`. Thousands of volumes can share the result.
pub fn maps(pod: &Pod) -> BTreeMap<&'static str, String> {
    let maps = [("metadata.labels", &pod.metadata.labels), ("metadata.annotations", &pod.metadata.annotations)];
    maps.map(|(path, map)| (path, format_map(map.as_ref()))).into()
}

/// Returns the value of a `resourceFieldRef` in units of its divisor, rounded up. For a limit that is not set, this is
/// the pod's limit or the node's allocatable amount.
///
/// # Errors
/// The container or the resource does not exist. The message is the kubelet's.
pub fn resource(
    pod: &Pod,
    container: &str,
    selector: &ResourceFieldSelector,
    capacity: &Capacity,
) -> Result<String, String> {
    let name = selector.container_name.as_deref().filter(|name| !name.is_empty()).unwrap_or(container);
    let container = find(pod, name).ok_or_else(|| format!("container {name} not found"))?;
    let unsupported = || format!("unsupported container resource : {}", selector.resource);
    let (kind, resource) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let resources = container.resources.as_ref();
    let list = match kind {
        "limits" => resources.and_then(|own| own.limits.as_ref()),
        "requests" => resources.and_then(|own| own.requests.as_ref()),
        _ => return Err(unsupported()),
    };
    let milli = |amount: &resource::Quantity| amount.0.parse().ok().map(Quantity::milli_value).map(i128::from);
    let set = list.and_then(|list| list.get(resource)).and_then(milli);
    let all = |amount: u64| i128::from(amount) * 1000;
    let whole = match resource {
        "cpu" => i128::from(capacity.milli_cpu),
        "memory" => all(capacity.memory_bytes),
        "ephemeral-storage" => all(capacity.ephemeral_storage_bytes),
        _ if resource.starts_with("hugepages-") => 0,
        _ => return Err(unsupported()),
    };
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref()?.get(resource));
    let value = match (set, kind) {
        (Some(set), _) if set != 0 => set,
        (_, "limits") => of_pod.and_then(milli).filter(|limit| *limit > 0).unwrap_or(whole),
        _ => 0,
    };
    let divisor = selector.divisor.as_ref().and_then(milli).filter(|divisor| *divisor > 0).unwrap_or(1000);
    Ok((value / divisor + i128::from(value % divisor > 0)).to_string())
}

/// A container of the pod by name, init containers included.
pub fn find<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    spec.containers.iter().chain(spec.init_containers.iter().flatten()).find(|container| container.name == name)
}

/// Formats a map as lines of `key="value"`, with the values quoted as in Go.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quote(value))).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u",
            "labels": {"b": "2", "a": "say \"hi\""}},
            "spec": {"nodeName": "node-1", "serviceAccountName": "robot", "containers": [{"name": "c",
                "resources": {"limits": {"cpu": "1500m"}, "requests": {"memory": "64Mi"}}}]}}))
        .unwrap()
    }

    #[test]
    fn values_of_maps_are_escaped_as_by_the_kubelet() {
        let map = BTreeMap::from([("a".to_owned(), "\u{c}\u{85}\u{a0}".to_owned())]);
        assert_eq!(format_map(Some(&map)), r#"a="\f\u0085\u00a0""#);
    }

    #[test]
    fn fields_of_the_pod_are_shown_as_text() {
        let addresses = Addresses { host_ips: vec!["1.1.1.1".into()], pod_ips: vec!["2.2.2.2".into(), "fd::2".into()] };
        for (path, want) in [
            ("metadata.name", "p"),
            ("metadata.labels['b']", "2"),
            ("metadata.labels['none']", ""),
            ("metadata.labels", "a=\"say \\\"hi\\\"\"\nb=\"2\""),
            ("spec.nodeName", "node-1"),
            ("spec.serviceAccountName", "robot"),
            ("status.hostIP", "1.1.1.1"),
            ("status.podIP", "2.2.2.2"),
            ("status.podIPs", "2.2.2.2,fd::2"),
        ] {
            assert_eq!(field(&pod(), &addresses, path).unwrap(), want, "{path}");
        }
        assert_eq!(field(&pod(), &addresses, "spec.x").unwrap_err(), "unsupported fieldPath: spec.x");
    }

    #[test]
    fn resources_are_divided_and_rounded_up_and_missing_limits_are_the_nodes() {
        let capacity = Capacity { milli_cpu: 4000, memory_bytes: 1 << 30, ephemeral_storage_bytes: 1, pods: 1 };
        for (name, divisor, want) in [
            ("limits.cpu", None, "2"),
            ("limits.cpu", Some("1m"), "1500"),
            ("limits.memory", None, "1073741824"),
            ("requests.memory", Some("1Mi"), "64"),
            ("requests.cpu", None, "0"),
        ] {
            let mut selector = json!({"resource": name});
            if let Some(divisor) = divisor {
                selector["divisor"] = json!(divisor);
            }
            let selector = serde_json::from_value(selector).unwrap();
            assert_eq!(resource(&pod(), "c", &selector, &capacity).unwrap(), want, "{name}");
        }
    }

    #[test]
    fn references_to_a_resource_do_not_copy_the_other_resources() {
        let mut limits: BTreeMap<_, _> = (0..30_000).map(|number| (format!("a.io/{number}"), "1")).collect();
        limits.insert("cpu".to_owned(), "3");
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let selector = ResourceFieldSelector { resource: "limits.cpu".to_owned(), ..Default::default() };
        let capacity = Capacity { milli_cpu: 1, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 1 };
        for _ in 0..30_000 {
            assert_eq!(resource(&pod, "c", &selector, &capacity).unwrap(), "3");
        }
    }
}
