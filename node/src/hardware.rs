//! Assigns parts of the machine to single containers: devices of device plugins and of ResourceClaims ([`dra`]), CPUs and memory.
//!
//! ```text
//! admit      before a sandbox is created: chooses for all containers of the pod, and writes the pod's record
//! configure  before a container is created: adds the recorded choice to its configuration
//! release    after the pod has stopped: removes the record
//! ```
//!
//! The records in the folders of pods are the only state about admitted pods. Hardware is free unless it is in a record or
//! reserved by an admission in progress. A pod that needs none has no record, waits for no other pod and causes no call.

mod admission;
mod assignment;
mod cpu_policy;
mod cpu_sets;
mod demand;
mod device_api;
mod device_choice;
mod device_plugins;
mod device_server;
mod dra;
mod dra_api;
mod dra_claims;
mod dra_drivers;
mod layout;
mod memory_policy;
mod settings;
#[cfg(test)]
mod tests;
mod topology;

use crate::locks::Locks;
use crate::node::state::State;
use crate::options::Real;
use crate::pods::observed::uid;
use crate::records::Records;
use admission::Reservations;
use assignment::{Assignment, Assignments};
use device_plugins::DevicePlugins;
use dra::Dra;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::Client;
use node_cri::{ContainerConfig, Runtime};
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

pub(crate) use admission::Obstacle;
pub(crate) use dra_claims::has_claims;
pub(crate) use settings::Settings;

/// The hardware of one node, and its assignment to pods.
pub(crate) struct Hardware {
    root: PathBuf,
    settings: Settings,
    plugins: DevicePlugins,
    pub(crate) dra: Dra,
    records: Records<Assignments>,
    /// By the name of the resource. Held while a pod is admitted, so that two pods do not choose the same devices.
    device_locks: Locks,
    reservations: Mutex<Reservations>,
    /// Notified when the records may have changed.
    changed: Notify,
}

/// A plugin that has registered through `plugins_registry` and is not a CSI driver. A DRA driver is registered until this is dropped.
pub(crate) struct Registration {
    _driver: Option<Arc<dra_drivers::Driver>>,
}

impl Hardware {
    /// Reads the state that an earlier run of the agent has left.
    pub(crate) fn new(client: &Client, settings: &Real, node_name: &str) -> Self {
        Self {
            root: settings.root.clone(),
            settings: settings.kubelet.hardware.clone(),
            plugins: DevicePlugins::new(client.clone(), &settings.root, node_name),
            dra: Dra::new(client.clone(), &settings.root, node_name),
            records: Records::load(&settings.root, "hardware.json"),
            device_locks: Locks::default(),
            reservations: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Serves the plugins, and keeps the numbers of devices in `state` and the CPUs of containers current, until the future is dropped.
    pub(crate) async fn run(&self, state: &watch::Sender<State>, runtime: &dyn Runtime) {
        tokio::join!(self.plugins.run(state), self.dra.drivers.run(), self.keep_cpu_sets(runtime));
    }

    /// Registers a plugin of `plugins_registry`. `endpoint` is its socket on the node.
    pub(crate) async fn register(
        &self,
        kind: &str,
        name: &str,
        versions: &[String],
        endpoint: PathBuf,
    ) -> Result<Registration, String> {
        let driver = match kind {
            "DevicePlugin" => self.plugins.register(name, versions, endpoint).await.map(|()| None)?,
            "DRAPlugin" => Some(self.dra.drivers.register(name, versions, endpoint)?),
            _ => return Err(format!("plugins of the type {kind:?} are not supported")),
        };
        Ok(Registration { _driver: driver })
    }

    /// Adds the variables of a container's devices to its own, which take precedence.
    pub(crate) fn add_variables(&self, pod: &Pod, container: &Container, variables: &mut Vec<(String, String)>) {
        self.assignment(pod, container).add_variables(variables);
    }

    /// Adds everything else that is assigned to a container, and lets plugins prepare its devices.
    pub(crate) async fn configure(
        &self,
        pod: &Pod,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), String> {
        config.cdi_devices.extend(self.dra.cdi_devices(pod, container)?);
        self.free_init_memory(pod, container);
        let assignment = self.assignment(pod, container);
        for (name, allocation) in &assignment.devices {
            self.plugins.pre_start(name, allocation).await?;
        }
        assignment.add_devices(&self.root, config);
        self.confine(pod, container, &mut config.resources);
        Ok(())
    }

    /// Frees everything that [`Self::admit`] has assigned to a pod. Its containers must have stopped.
    pub(crate) fn release(&self, uid: &str) -> io::Result<()> {
        self.records.remove(uid)?;
        self.changed.notify_one();
        Ok(())
    }

    /// Frees the memory of a pod's init containers if `starting` is one of its app containers.
    fn free_init_memory(&self, pod: &Pod, starting: &Container) {
        let is_app = || pod.spec.iter().flat_map(|spec| &spec.containers).any(|one| one.name == starting.name);
        let record = self.records.get(uid(pod)).filter(|_| is_app());
        if let Some(smaller) = record.and_then(|record| memory_policy::without_init_containers(pod, &record))
            && let Err(error) = self.records.set(uid(pod), smaller)
        {
            tracing::warn!(pod = pod.metadata.name, error, "failed to free the memory of init containers");
        }
    }

    fn assignment(&self, pod: &Pod, container: &Container) -> Assignment {
        self.records.get(uid(pod)).and_then(|all| all.get(&container.name).cloned()).unwrap_or_default()
    }
}
