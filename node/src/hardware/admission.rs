//! Chooses the hardware of a pod's containers, or rejects the pod with the kubelet's reason.
//!
//! Nothing is stored before all containers are served, so a rejected or interrupted admission leaves nothing behind.

use super::Hardware;
use super::assignment::{Allocation, Assignment, Assignments, Pool};
use super::cpu_policy::exclusive_count;
use super::device_choice::Choice;
use super::device_plugins::Resources;
use super::layout::Cpus;
use crate::pods::observed::{containers, is_sidecar, uid};
use crate::pods::roster::Roster;
use crate::pods::unsupported::Rejection;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a pod cannot have its hardware.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The pod waits.
    Temporary(String),
    Permanent(Rejection),
}

/// The hardware that a container needs.
#[derive(Default, PartialEq)]
struct Demand {
    /// By the name of the resource.
    devices: BTreeMap<String, usize>,
    cpus: usize,
}

/// The hardware that is left for the next container of the pod.
struct Supply {
    resources: Resources,
    /// By the name of the resource.
    devices: BTreeMap<String, Pool<String>>,
    cpus: Pool<u32>,
}

impl Hardware {
    /// Assigns hardware to a pod that is about to get a sandbox. A pod keeps an earlier assignment.
    pub(crate) async fn admit(&self, pod: &Pod, roster: &Roster) -> Result<(), Obstacle> {
        let resources = self.plugins.resources();
        if let Some(assignments) = self.records.get(uid(pod)) {
            self.check_cpus(&assignments).map_err(Obstacle::Permanent)?;
            let mut allocations = assignments.values().flat_map(|one| &one.devices);
            return allocations.try_for_each(|(name, allocation)| check_health(name, allocation, &resources));
        }
        if containers(pod).all(|container| self.demand(pod, container, &resources) == Demand::default()) {
            return Ok(());
        }
        // Boxed, so that the syncs of other pods do not need its memory.
        Box::pin(self.admit_in_turn(pod, roster)).await
    }

    async fn admit_in_turn(&self, pod: &Pod, roster: &Roster) -> Result<(), Obstacle> {
        let _turn = self.admitting.lock().await;
        let (records, active) = (self.records.all(), roster.active());
        // The scheduler no longer counts a pod that has ended or was deleted, but its containers may still be stopping.
        let is_releasing = records.keys().any(|holder| active.iter().all(|other| uid(other) != holder));
        let others: Vec<&Assignment> = records.values().flat_map(|record| record.values()).collect();
        match self.assign(pod, &others).await {
            Ok(assignments) => {
                self.records.set(uid(pod), assignments).map_err(Obstacle::Temporary)?;
                self.changed.notify_one();
                Ok(())
            }
            Err(rejection) if is_releasing => Err(Obstacle::Temporary(rejection.message)),
            Err(rejection) => Err(Obstacle::Permanent(rejection)),
        }
    }

    async fn assign(&self, pod: &Pod, others: &[&Assignment]) -> Result<Assignments, Rejection> {
        let (mut supply, mut assignments) = (self.supply(others), Assignments::new());
        for (container, is_temporary) in in_order(pod) {
            let demand = self.demand(pod, container, &supply.resources);
            assignments.insert(container.name.clone(), self.serve(demand, is_temporary, &mut supply).await?);
        }
        Ok(assignments)
    }

    /// Chooses the hardware of one container, and takes it out of the supply.
    async fn serve(&self, demand: Demand, is_temporary: bool, supply: &mut Supply) -> Result<Assignment, Rejection> {
        let mut assignment = Assignment::default();
        if let Some(policy) = self.settings.cpu.as_ref().filter(|_| demand.cpus > 0) {
            assignment.cpus = policy.choose(&self.settings.layout, &supply.cpus, demand.cpus)?;
            supply.cpus.take(&assignment.cpus, is_temporary);
        }
        for (name, count) in demand.devices {
            let (resource, pool) = (&supply.resources[&name], supply.devices.entry(name.clone()).or_default());
            let Some(plugin) = resource.plugin.as_ref().filter(|_| resource.healthy().next().is_some()) else {
                return Err(unexpected(format!(
                    "no healthy devices present; cannot allocate unhealthy devices {name}"
                )));
            };
            let choice = Choice::new(&name, count, pool).map_err(unexpected)?;
            let allocation = plugin.allocate(choice).await.map_err(unexpected)?;
            pool.take(&allocation.ids, is_temporary);
            assignment.devices.insert(name, allocation);
        }
        Ok(assignment)
    }

    fn demand(&self, pod: &Pod, container: &Container, resources: &Resources) -> Demand {
        Demand {
            devices: device_requests(pod, container, resources),
            cpus: self.settings.cpu.as_ref().map_or(0, |_| exclusive_count(pod, container)),
        }
    }

    fn supply(&self, others: &[&Assignment]) -> Supply {
        let resources = self.plugins.resources();
        let used: Cpus = others.iter().flat_map(|other| other.cpus.iter().copied()).collect();
        let cpus = self.settings.cpu.as_ref().map(|policy| policy.free(&self.settings.layout, &used));
        Supply { devices: device_pools(&resources, others), resources, cpus: Pool::new(cpus.unwrap_or_default()) }
    }

    /// Rejects a pod whose CPUs have become reserved or gone offline, as can happen with a reboot.
    fn check_cpus(&self, assignments: &Assignments) -> Result<(), Rejection> {
        let Some(policy) = &self.settings.cpu else { return Ok(()) };
        let usable = policy.free(&self.settings.layout, &Cpus::new());
        match assignments.values().all(|one| one.cpus.is_subset(&usable)) {
            true => Ok(()),
            false => Err(unexpected("previously allocated CPUs are no longer available".to_owned())),
        }
    }
}

/// The containers in the order of their start, each with true if it ends before the next one starts.
fn in_order(pod: &Pod) -> Vec<(&Container, bool)> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten().map(|container| (container, !is_sidecar(container)));
    init.chain(spec.containers.iter().map(|container| (container, false))).collect()
}

/// The numbers of devices that a container needs from plugins. Other extended resources are only counted.
fn device_requests(pod: &Pod, container: &Container, resources: &Resources) -> BTreeMap<String, usize> {
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let is_claimed = |name: &str| {
        let mut mappings = claim.iter().flat_map(|claim| &claim.request_mappings);
        mappings.any(|one| one.container_name == container.name && one.resource_name == name)
    };
    let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
    let limits = limits.filter(|(name, _)| resources.contains_key(*name) && !is_claimed(name));
    let counts = limits.filter_map(|(name, amount)| {
        let count = usize::try_from(amount.0.parse::<Quantity>().ok()?.value()).ok()?;
        (count > 0).then(|| (name.clone(), count))
    });
    counts.collect()
}

/// The healthy devices that no other pod has, by resource.
fn device_pools(resources: &Resources, others: &[&Assignment]) -> BTreeMap<String, Pool<String>> {
    let pools = resources.iter().map(|(name, resource)| {
        let used: BTreeSet<&String> =
            others.iter().filter_map(|other| other.devices.get(name)).flat_map(|one| &one.ids).collect();
        let free = resource.healthy().filter(|device| !used.contains(&device.id)).map(|device| device.id.clone());
        (name.clone(), Pool::new(free.collect()))
    });
    pools.collect()
}

/// Checks the devices of a pod that needs another sandbox, as after a reboot. Unlike the kubelet, it waits for the plugin.
fn check_health(name: &str, allocation: &Allocation, resources: &Resources) -> Result<(), Obstacle> {
    let reject = |cause: String| Err(Obstacle::Permanent(unexpected(cause)));
    let Some(resource) = resources.get(name) else {
        return reject(format!("cannot allocate unregistered device {name}"));
    };
    if resource.plugin.is_none() {
        return Err(Obstacle::Temporary(format!("the device plugin of {name} is not registered")));
    }
    if resource.healthy().filter(|device| allocation.ids.contains(&device.id)).count() < allocation.ids.len() {
        let cause = "previously allocated devices are no longer healthy";
        return reject(format!("{cause}; cannot allocate unhealthy devices {name}"));
    }
    Ok(())
}

pub(super) fn unexpected(cause: String) -> Rejection {
    Rejection::new("UnexpectedAdmissionError", format!("Allocate failed due to {cause}, which is unexpected"))
}
