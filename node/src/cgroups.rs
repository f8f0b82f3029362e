//! The cgroups of a node's pods. The runtime creates those of the containers below them.
//!
//! ```text
//! kubepods            capacity without the reserved resources
//!   podUID            Guaranteed pods
//!   burstable         CPU weight of the requests of its pods
//!     podUID
//!   besteffort        lowest CPU weight
//!     podUID
//! ```
//!
//! Unless `cgroupRoot` is set, `kubepods` has a random suffix. Several agents and a kubelet, which kills the unknown pods in
//! its own tree, can therefore share a machine.

mod hierarchy;
mod optional;
mod systemd;
mod usage;

use crate::memory::MachineMemory;
use crate::options::{Capacity, Real};
use crate::pods::observed::uid;
use crate::pods::resources::{self, Size, qos_class};
use crate::pods::roster::Roster;
use crate::stats::machine;
use crate::tasks::blocking;
use hierarchy::Hierarchy;
use k8s_openapi::api::core::v1::Pod;
use node_cri::CgroupDriver;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};
use tokio::sync::Mutex;

pub(crate) use optional::Controllers;
pub(crate) use usage::Usage;

/// File in the agent's folder with the name of the top cgroup.
const NAME_FILE: &str = "cgroup";
const TOP: &str = "kubepods";

/// The names of a cgroup and its parents, from the root downwards.
type Name = Vec<String>;

pub(crate) struct Cgroups {
    hierarchy: Hierarchy,
    driver: CgroupDriver,
    top: Name,
    pod_pids_max: Option<u64>,
    memory: Arc<MachineMemory>,
    /// The CPU request that the cgroup of the Burstable class has now.
    burstable_milli_cpu: Mutex<Option<u64>>,
}

impl Cgroups {
    /// Creates the cgroups of the node and of the QoS classes.
    pub(crate) async fn create(real: &Real, capacity: &Capacity, driver: CgroupDriver) -> io::Result<Self> {
        let cgroups = Self {
            hierarchy: Hierarchy::of_machine(),
            driver,
            top: top(real)?,
            pod_pids_max: real.kubelet.pod_pids_limit,
            memory: Arc::clone(&real.memory),
            burstable_milli_cpu: Mutex::default(),
        };
        let reserved = &real.kubelet.reserved;
        let size = Size { cpu_request: capacity.milli_cpu.saturating_sub(reserved.milli_cpu), ..Size::default() };
        let pids =
            machine::pids().filter(|_| reserved.pids > 0).map(|pids| pids.capacity.saturating_sub(reserved.pids));
        let memory_limit = Some(capacity.memory_bytes.saturating_sub(reserved.memory_bytes));
        match cgroups.set(&cgroups.top, Size { memory_limit, ..size }, pids).await {
            // cgroup v1 rejects a limit below the present usage. Eviction enforces it then.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => cgroups.set(&cgroups.top, size, pids).await?,
            result => result?,
        }
        cgroups.set(&cgroups.class("BestEffort"), Size::default(), None).await?;
        Ok(cgroups)
    }

    /// The path of a pod's cgroup, from the root of the hierarchy.
    pub(crate) fn path_of(&self, pod: &Pod) -> String {
        self.path(&self.pod(qos_class(pod), uid(pod)))
    }

    /// Creates the cgroup of a pod or changes its limits.
    pub(crate) async fn set_pod(&self, pod: &Pod, size: Size, roster: &Roster) -> io::Result<()> {
        self.weigh_burstable(roster).await?;
        self.set(&self.pod(qos_class(pod), uid(pod)), size, self.pod_pids_max).await?;
        self.limit_huge_pages(pod).await
    }

    /// Removes the cgroup of a pod whose containers have ended.
    pub(crate) async fn remove_pod(&self, uid: &str, roster: &Roster) -> io::Result<()> {
        for name in self.possible_names(uid) {
            let (hierarchy, path) = (self.hierarchy.clone(), self.path(&name));
            if self.driver == CgroupDriver::Systemd && hierarchy.folder("memory", &path).exists() {
                systemd::stop(&name).await?;
            }
            blocking(move || hierarchy.remove(&path)).await?;
        }
        self.weigh_burstable(roster).await
    }

    /// Sends SIGKILL to all processes of a pod, including its sandbox.
    pub(crate) async fn kill_pod(&self, uid: &str) -> io::Result<()> {
        let (hierarchy, paths) = (self.hierarchy.clone(), self.possible_names(uid).map(|name| self.path(&name)));
        blocking(move || paths.iter().try_for_each(|path| hierarchy.kill(path))).await
    }

    /// The usage of all pods together.
    pub(crate) fn usage(&self) -> Option<Usage> {
        Usage::read(&self.hierarchy, self.path(&self.top))
    }

    /// The usage of a pod, or of one of its containers.
    pub(crate) fn usage_of(&self, pod: &Pod, container_id: Option<&str>) -> Option<Usage> {
        let path = self.path_of(pod);
        // The ID is from the pod's status, which other clients can write.
        let Some(id) = container_id.map(|id| id.replace(['/', '.'], "_")) else {
            return Usage::read(&self.hierarchy, path);
        };
        // The names of containerd, CRI-O and Docker, and that of containerd for a sandbox without a parent.
        let suffix = if self.driver == CgroupDriver::Systemd { ".scope" } else { "" };
        let paths = ["", "cri-containerd-", "crio-", "docker-"].map(|prefix| format!("{path}/{prefix}{id}{suffix}"));
        paths.into_iter().chain([format!("/k8s.io/{id}")]).find_map(|path| Usage::read(&self.hierarchy, path))
    }

    async fn weigh_burstable(&self, roster: &Roster) -> io::Result<()> {
        let mut present = self.burstable_milli_cpu.lock().await;
        let pods = roster.active_with_requests().into_iter().filter(|(pod, _)| qos_class(pod) == "Burstable");
        let cpu_request =
            pods.filter_map(|(_, requests)| resources::amount(&requests, "cpu")).fold(0, u64::saturating_add);
        if *present != Some(cpu_request) {
            self.set(&self.class("Burstable"), Size { cpu_request, ..Size::default() }, None).await?;
            *present = Some(cpu_request);
        }
        Ok(())
    }

    async fn set(&self, name: &Name, size: Size, pids_max: Option<u64>) -> io::Result<()> {
        let (hierarchy, path) = (self.hierarchy.clone(), self.path(name));
        match self.driver {
            CgroupDriver::Systemd => systemd::set(name, size, pids_max, hierarchy.is_v2).await,
            CgroupDriver::Cgroupfs => blocking(move || hierarchy.set(&path, size, pids_max)).await,
        }
    }

    fn class(&self, class: &str) -> Name {
        let below = matches!(class, "Burstable" | "BestEffort").then(|| class.to_lowercase());
        self.top.iter().cloned().chain(below).collect()
    }

    fn pod(&self, class: &str, uid: &str) -> Name {
        [self.class(class), vec![format!("pod{uid}")]].concat()
    }

    /// The names of a pod's cgroup in all QoS classes.
    fn possible_names(&self, uid: &str) -> [Name; 3] {
        ["Guaranteed", "Burstable", "BestEffort"].map(|class| self.pod(class, uid))
    }

    fn path(&self, name: &Name) -> String {
        match self.driver {
            CgroupDriver::Cgroupfs => format!("/{}", name.join("/")),
            CgroupDriver::Systemd => systemd::path(name),
        }
    }
}

pub(crate) fn is_v2() -> bool {
    Hierarchy::of_machine().is_v2
}

/// Removes the cgroups of the agent with this folder, after all of its containers were stopped.
pub(crate) fn remove_all(root: &Path) -> io::Result<()> {
    let Some(top) = stored_name(root) else { return Ok(()) };
    ["burstable", "besteffort", ""]
        .iter()
        .try_for_each(|class| Hierarchy::of_machine().remove(&format!("{top}/{class}")))
}

fn stored_name(root: &Path) -> Option<String> {
    fs::read_to_string(root.join(NAME_FILE)).ok().filter(|name| name.starts_with(TOP))
}

fn top(real: &Real) -> io::Result<Name> {
    if let Some(root) = &real.kubelet.cgroup_root {
        let parents = root.split('/').filter(|part| !part.is_empty());
        return Ok(parents.chain([TOP]).map(str::to_owned).collect());
    }
    if let Some(name) = stored_name(&real.root) {
        return Ok(vec![name]);
    }
    let name = format!("{TOP}-{:08x}", rand::random::<u32>());
    fs::create_dir_all(&real.root)?;
    fs::write(real.root.join(NAME_FILE), &name)?;
    Ok(vec![name])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn the_weight_of_burstable_pods_is_computed_without_reading_their_containers() {
        let (root, roster) = (tempfile::tempdir().unwrap(), Roster::default());
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}});
        roster.add(Arc::new(serde_json::from_value(pod).unwrap()), Arc::default());
        roster.replace_pod(Arc::default());
        let cgroups = Cgroups {
            hierarchy: Hierarchy { mount: root.path().to_owned(), is_v2: true },
            driver: CgroupDriver::Cgroupfs,
            top: vec![TOP.to_owned()],
            pod_pids_max: None,
            memory: Arc::default(),
            burstable_milli_cpu: Mutex::new(Some(2000)),
        };
        cgroups.weigh_burstable(&roster).await.unwrap();
        assert_eq!(cgroups.burstable_milli_cpu.into_inner(), Some(2000));
    }
}
