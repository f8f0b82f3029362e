//! Computes the huge pages of containers, pods and emptyDirs. Pure.

use super::MachineMemory;
use crate::node::object::quantity;
use crate::pods::resources::{self, amount};
use api_machinery::amounts::Amounts;
use api_machinery::quantity::{Format, Quantity};
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use std::collections::BTreeSet;

const RESOURCE_PREFIX: &str = "hugepages-";
/// The medium of an emptyDir, which can be followed by a dash and a page size.
const MEDIUM: &str = "HugePages";

/// Bytes by the name that cgroups have for a page size, such as `2MB`.
pub(crate) type Limits = Vec<(String, u64)>;

pub(super) fn resource_name(page_bytes: u64) -> String {
    format!("{RESOURCE_PREFIX}{}", quantity(page_bytes, Format::BinarySi))
}

/// A container without a limit for a page size has that of the pod's `resources`, or else gets no such pages.
pub(super) fn container_limits(machine: &MachineMemory, pod: &Pod, container: &Container) -> Limits {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    let mut amounts = resources::read(of_pod);
    amounts.extend(resources::read(container.resources.as_ref().and_then(|own| own.limits.as_ref())));
    limits(machine, &amounts)
}

pub(crate) fn pod_limits(machine: &MachineMemory, pod: &Pod) -> Limits {
    limits(machine, &pod.spec.as_ref().map(resources::requests).unwrap_or_default())
}

pub(crate) fn is_medium(medium: &str) -> bool {
    medium == MEDIUM || medium_page_bytes(medium).is_some()
}

/// The page size in a medium such as `HugePages-2Mi`.
pub(crate) fn medium_page_bytes(medium: &str) -> Option<u64> {
    page_bytes(medium.strip_prefix(MEDIUM)?.strip_prefix('-')?)
}

/// The page sizes that a pod requests, in bytes.
pub(crate) fn requested_page_sizes(pod: &Pod) -> BTreeSet<u64> {
    let requests = pod.spec.as_ref().map(resources::requests).unwrap_or_default();
    requests.keys().filter_map(|name| page_bytes(name.strip_prefix(RESOURCE_PREFIX)?)).collect()
}

/// Returns a copy of the volume. If it is an emptyDir in huge pages, its medium has one of the `requested` page sizes.
///
/// # Errors
/// The requests of the pod do not select one page size. The message is the kubelet's.
pub(crate) fn with_page_size(requested: &BTreeSet<u64>, volume: &Volume) -> Result<Volume, String> {
    let mut volume = volume.clone();
    let medium = volume.empty_dir.as_mut().and_then(|source| source.medium.as_mut());
    if let Some(medium) = medium.filter(|medium| is_medium(medium)) {
        *medium = format!("{MEDIUM}-{}", select_page_bytes(requested, medium)?);
    }
    Ok(volume)
}

fn select_page_bytes(requested: &BTreeSet<u64>, medium: &str) -> Result<u64, String> {
    let named = medium_page_bytes(medium);
    if named.is_none() && requested.len() > 1 {
        return Err(format!("medium: {medium} can't be used if container requests multiple huge page sizes"));
    }
    named.map_or(requested.first(), |named| requested.get(&named)).copied().ok_or_else(|| {
        format!("medium {medium}: hugePages storage requested, but there is no resource request for huge pages")
    })
}

fn limits(machine: &MachineMemory, amounts: &Amounts) -> Limits {
    let limit = |size: &u64| (cgroup_name(*size), amount(amounts, &resource_name(*size)).unwrap_or(0));
    machine.huge_pages.keys().map(limit).collect()
}

fn cgroup_name(page_bytes: u64) -> String {
    match page_bytes.max(1).ilog2() {
        30.. => format!("{}GB", page_bytes >> 30),
        20..30 => format!("{}MB", page_bytes >> 20),
        _ => format!("{}KB", page_bytes >> 10),
    }
}

fn page_bytes(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<Quantity>().ok()?.value()).ok().filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// A pod with these resources of its own, and one container for each list.
    fn pod(own: Value, lists: &[Value]) -> Pod {
        let container = |list: &Value| json!({"name": "c", "resources": {"requests": list, "limits": list}});
        let containers: Vec<Value> = lists.iter().map(container).collect();
        let spec = json!({"resources": {"requests": own, "limits": own}, "containers": containers});
        serde_json::from_value(json!({ "spec": spec })).unwrap()
    }

    // proves: KL-23
    #[test]
    fn pods_and_containers_get_only_the_huge_pages_that_they_request() {
        let huge_pages = [(64 << 10, 0), (2 << 20, 0), (1 << 30, 0)].into();
        let machine = MachineMemory { swap_bytes: 0, huge_pages };
        let lists = [json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-2Mi": "2Mi"}), json!({})];
        let pod = pod(json!({"hugepages-1Gi": "1Gi"}), &lists);
        let wanted = |bytes: u64| vec![("64KB".to_owned(), 0), ("2MB".to_owned(), bytes), ("1GB".to_owned(), 1 << 30)];
        assert_eq!(pod_limits(&machine, &pod), wanted(6 << 20));
        let containers = &pod.spec.as_ref().unwrap().containers;
        assert_eq!(container_limits(&machine, &pod, &containers[0]), wanted(4 << 20));
        assert_eq!(container_limits(&machine, &pod, &containers[2]), wanted(0));
    }

    #[test]
    fn the_page_size_of_an_empty_dir_is_one_that_the_pod_requests() {
        let [small, large] = [json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-1Gi": "1Gi"})];
        let (one, both) = (pod(json!({}), std::slice::from_ref(&small)), pod(json!({}), &[small, large]));
        let check = |pod: &Pod, medium: &str| {
            let volume: Volume = serde_json::from_value(json!({"name": "v", "emptyDir": {"medium": medium}})).unwrap();
            with_page_size(&requested_page_sizes(pod), &volume)
                .map(|volume| medium_page_bytes(&volume.empty_dir.unwrap().medium.unwrap()))
        };
        assert_eq!(check(&one, "HugePages"), Ok(Some(2 << 20)));
        assert_eq!(check(&both, "HugePages-1Gi"), Ok(Some(1 << 30)));
        assert_eq!(check(&both, "Memory"), Ok(None));
        assert!(check(&both, "HugePages").unwrap_err().ends_with("multiple huge page sizes"));
        assert!(check(&one, "HugePages-1Gi").unwrap_err().ends_with("no resource request for huge pages"));
        assert_eq!(
            ["HugePages-2Mi", "HugePages-", "HugePages-0", "HugePagesX"].map(is_medium),
            [true, false, false, false]
        );
    }

    #[test]
    fn a_page_size_is_selected_without_reading_all_requests() {
        let requested: BTreeSet<u64> = (1..=500_000).collect();
        let volume = json!({"name": "v", "emptyDir": {"medium": "HugePages-1Ki"}});
        let volume: Volume = serde_json::from_value(volume).unwrap();
        for _ in 0..20_000 {
            let source = with_page_size(&requested, &volume).unwrap().empty_dir.unwrap();
            assert_eq!(source.medium.unwrap(), "HugePages-1024");
        }
    }
}
