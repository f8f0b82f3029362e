//! The devices, CPUs and memory of a container, and how they change its configuration. Pure.

use super::device_api::Access;
use super::layout::Cpus;
use super::memory_policy::Block;
use crate::volumes::on_node;
use node_cri::{ContainerConfig, Device, Mount};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The record of a pod, by the name of the container.
pub(super) type Assignments = BTreeMap<String, Assignment>;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Assignment {
    /// By the name of the resource.
    pub(super) devices: BTreeMap<String, Allocation>,
    /// Exclusive CPUs. Without any, the container uses the shared pool.
    pub(super) cpus: Cpus,
    /// `None` if the container may use the memory of all NUMA nodes.
    pub(super) memory: Option<Block>,
}

/// Devices of one plugin.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Allocation {
    pub(super) ids: BTreeSet<String>,
    pub(super) access: Access,
    /// True if the plugin required `PreStartContainer` when it allocated the devices.
    pub(super) needs_pre_start: bool,
}

/// The devices or CPUs that are available to the next container of a pod. Containers take them in the order of their start.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool<T> {
    pub(super) free: BTreeSet<T>,
    /// Assigned to the pod's earlier init containers, which end before the next container starts.
    pub(super) reusable: BTreeSet<T>,
}

impl<T: Ord + Clone> Pool<T> {
    pub(super) fn new(free: BTreeSet<T>) -> Self {
        Self { free, reusable: BTreeSet::new() }
    }

    /// `is_plain_init` is true for an init container that is not a sidecar.
    pub(super) fn take(&mut self, chosen: &BTreeSet<T>, is_plain_init: bool) {
        self.free = &self.free - chosen;
        self.reusable = if is_plain_init { &self.reusable | chosen } else { &self.reusable - chosen };
    }
}

impl Assignment {
    pub(super) fn add_variables(&self, variables: &mut Vec<(String, String)>) {
        for access in self.accesses() {
            let own: BTreeSet<&String> = variables.iter().map(|(name, _)| name).collect();
            let more = Vec::from_iter(access.envs.clone().into_iter().filter(|(name, _)| !own.contains(name)));
            variables.extend(more);
        }
    }

    /// Adds mounts, device files, annotations and CDI devices. Of two with the same path or key, the first one counts.
    pub(super) fn add_devices(&self, root: &Path, config: &mut ContainerConfig) {
        let host_path = |path: &str| on_node(root, Path::new(path)).to_string_lossy().into_owned();
        for access in self.accesses() {
            let mut paths: BTreeSet<String> = config.mounts.iter().map(|one| one.container_path.clone()).collect();
            let mounts = access.mounts.iter().filter(|one| paths.insert(one.container_path.clone()));
            config.mounts.extend(mounts.map(|one| Mount {
                container_path: one.container_path.clone(),
                host_path: host_path(&one.host_path),
                readonly: one.read_only,
                ..Mount::default()
            }));
            let mut paths: BTreeSet<String> = config.devices.iter().map(|one| one.container_path.clone()).collect();
            let devices = access.devices.iter().filter(|one| paths.insert(one.container_path.clone()));
            config.devices.extend(devices.map(|one| Device {
                container_path: one.container_path.clone(),
                host_path: host_path(&one.host_path),
                permissions: one.permissions.clone(),
            }));
            for (key, value) in &access.annotations {
                config.annotations.entry(key.clone()).or_insert_with(|| value.clone());
            }
            config.cdi_devices.extend(access.cdi_devices.iter().map(|one| one.name.clone()));
        }
    }

    fn accesses(&self) -> impl Iterator<Item = &Access> {
        self.devices.values().map(|allocation| &allocation.access)
    }
}
