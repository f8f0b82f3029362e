//! Compares the storage that a pod uses ([`monitor`]) with its limits (kubelet: local storage eviction).

mod monitor;

use crate::pods::observed::is_sidecar;
use crate::pods::resources::{is_critical, limits};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use std::collections::BTreeMap;

pub(super) use monitor::MEASURED_PODS_MAX;

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

/// Storage usage of a pod in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Hosts file, termination messages, and the files that the runtime mounts.
    pub files: u64,
    /// The emptyDir volumes, by name.
    pub volumes: BTreeMap<String, u64>,
    /// The writable layers and logs of the containers, by name.
    pub containers: BTreeMap<String, u64>,
    /// The writable layers alone.
    pub layers: BTreeMap<String, u64>,
    /// The writable layers of earlier containers with these names.
    pub previous_layers: u64,
    /// Number of files and folders in the writable layers, the emptyDir volumes and the mounts of the runtime.
    pub inodes: u64,
    /// Those in the writable layers alone.
    pub layer_inodes: u64,
}

impl Usage {
    /// The sum without the volumes in memory.
    pub fn disk_bytes(&self, pod: &Pod) -> u64 {
        let on_disk = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|one| is_on_disk(one));
        let of_volumes: u64 = on_disk.filter_map(|volume| self.volumes.get(&volume.name)).sum();
        self.files + of_volumes + self.previous_layers + self.containers.values().sum::<u64>()
    }
}

/// False for an emptyDir in memory or in huge pages.
fn is_on_disk(volume: &Volume) -> bool {
    volume.empty_dir.as_ref().is_none_or(|one| one.medium.as_deref().unwrap_or_default().is_empty())
}

/// True if any storage of the pod is limited. Critical pods are never evicted, so their limits have no effect.
pub fn is_limited(pod: &Pod) -> bool {
    let Some(spec) = pod.spec.as_ref().filter(|_| !is_critical(pod)) else { return false };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    spec.volumes.iter().flatten().any(|volume| size_limit(volume).is_some())
        || containers.into_iter().any(|container| limit(container).is_some())
}

/// Returns the message for the eviction of a pod that exceeds a limit. Pure.
pub fn eviction_message(pod: &Pod, usage: &Usage) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    for volume in spec.volumes.iter().flatten() {
        let Some(limit) = size_limit(volume) else { continue };
        if usage.volumes.get(&volume.name).is_some_and(|used| exceeds(*used, limit)) {
            return Some(format!("Usage of EmptyDir volume {:?} exceeds the limit \"{limit}\". ", volume.name));
        }
    }
    if let Some(&limit) = limits(spec).get(EPHEMERAL_STORAGE)
        && exceeds(usage.disk_bytes(pod), limit)
    {
        return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "));
    }
    // As in the kubelet, init containers other than sidecars count only for the limit of the pod.
    let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
    spec.containers.iter().chain(sidecars).find_map(|container| {
        let limit = limit(container).filter(|limit| !limit.is_zero())?;
        let used = usage.containers.get(&container.name)?;
        exceeds(*used, limit)
            .then(|| format!("Container {} exceeded its local ephemeral storage limit \"{limit}\". ", container.name))
    })
}

fn exceeds(used_bytes: u64, limit: Quantity) -> bool {
    i128::from(used_bytes) > i128::from(limit.value())
}

fn size_limit(volume: &Volume) -> Option<Quantity> {
    let limit = volume.empty_dir.as_ref()?.size_limit.as_ref()?.0.parse().ok();
    limit.filter(|limit| *limit > Quantity::ZERO)
}

fn limit(container: &Container) -> Option<Quantity> {
    container.resources.as_ref()?.limits.as_ref()?.get(EPHEMERAL_STORAGE)?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(limits: [Value; 2], volume: Value) -> Pod {
        let container = |name: &str, limit: &Value| json!({"name": name, "resources": {"limits": limit}});
        serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": {
            "containers": [container("a", &limits[0]), container("b", &limits[1])],
            "volumes": [{"name": "v", "emptyDir": volume}]}}))
        .unwrap()
    }

    #[test]
    fn the_eviction_message_names_the_exceeded_limit() {
        let used = |volume: u64, container: u64| Usage {
            files: 0,
            volumes: [("v".to_owned(), volume << 20)].into(),
            containers: [("a".to_owned(), container << 20)].into(),
            ..Usage::default()
        };
        let none = || json!({});
        let limit = |text: &str| json!({ "ephemeral-storage": text });
        let limited = pod([none(), none()], json!({"sizeLimit": "3Mi"}));
        assert!(is_limited(&limited) && !is_limited(&pod([none(), none()], none())));
        assert_eq!(eviction_message(&limited, &used(3, 9)), None);
        let message = "Usage of EmptyDir volume \"v\" exceeds the limit \"3Mi\". ";
        assert_eq!(eviction_message(&limited, &used(4, 0)).as_deref(), Some(message));
        let both = pod([limit("3Mi"), limit("2Mi")], none());
        let message = "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi. ";
        assert_eq!(eviction_message(&both, &used(4, 2)).as_deref(), Some(message));
        let message = "Container a exceeded its local ephemeral storage limit \"3Mi\". ";
        assert_eq!(eviction_message(&both, &used(0, 4)).as_deref(), Some(message));
        assert_eq!(eviction_message(&both, &used(2, 3)), None);
        let memory = pod([limit("3Mi"), none()], json!({"medium": "Memory"}));
        assert_eq!(eviction_message(&memory, &used(9, 1)), None, "memory is not storage");
        let pages = pod([limit("3Mi"), none()], json!({"medium": "HugePages-2Mi"}));
        assert_eq!(eviction_message(&pages, &used(9, 1)), None, "huge pages are not storage");
        let files = Usage { files: 6 << 20, ..Usage::default() };
        assert!(eviction_message(&both, &files).is_some(), "a termination message takes storage");
    }

    #[test]
    fn plain_init_containers_and_limits_of_zero_count_only_for_the_total() {
        let limit = |text: &str| json!({ "ephemeral-storage": text });
        let mut pod = pod([limit("0"), limit("1Mi")], json!({}));
        let init = json!([{"name": "sidecar", "restartPolicy": "Always", "resources": {"limits": limit("2Mi")}},
            {"name": "init", "resources": {"limits": limit("4Mi")}}]);
        pod.spec.as_mut().unwrap().init_containers = serde_json::from_value(init).unwrap();
        for (name, mebibytes, is_evicted) in
            [("a", 1, false), ("init", 6, false), ("init", 7, true), ("sidecar", 3, true)]
        {
            let usage = Usage { containers: [(name.to_owned(), mebibytes << 20)].into(), ..Usage::default() };
            assert_eq!(eviction_message(&pod, &usage).is_some(), is_evicted, "{name} {mebibytes}");
        }
    }

    #[test]
    fn a_critical_pod_is_not_evicted_for_its_limits() {
        let mut pod = pod([json!({}), json!({})], json!({"sizeLimit": "3Mi"}));
        pod.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        assert!(!is_limited(&pod));
    }
}
