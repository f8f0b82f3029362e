//! Chooses the hardware of a pod's containers, or rejects the pod with the kubelet's reason.
//!
//! Nothing is stored before all containers are served, so a rejected or interrupted admission leaves nothing behind.

use super::Hardware;
use super::assignment::{Allocation, Assignment, Assignments, Pool};
use super::demand::{Demand, in_order};
use super::device_choice::Choice;
use super::device_plugins::Resources;
use super::layout::Cpus;
use super::memory_policy::Groups;
use super::topology::{Mask, mask_of, pool_hints};
use crate::pods::observed::{containers, uid};
use crate::pods::roster::Roster;
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a pod cannot have its hardware.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The pod waits.
    Temporary(String),
    Permanent(Rejection),
}

/// The hardware that is left for the next container of the pod.
struct Supply {
    resources: Resources,
    /// By the name of the resource.
    devices: BTreeMap<String, Pool<String>>,
    cpus: Pool<u32>,
    memory: Groups,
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
        if containers(pod)
            .all(|container| Demand::of_container(&self.settings, &resources, pod, container) == Demand::default())
        {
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
        let of_pod = match self.settings.aligns_whole_pods {
            true => self.align(&Demand::of_pod(&self.settings, &supply.resources, pod), &supply)?,
            false => None,
        };
        for (container, is_temporary) in in_order(pod) {
            let demand = Demand::of_container(&self.settings, &supply.resources, pod, container);
            let nodes = if self.settings.aligns_whole_pods { of_pod } else { self.align(&demand, &supply)? };
            let assignment = self.serve(demand, nodes.unwrap_or(0), is_temporary, &mut supply).await?;
            assignments.insert(container.name.clone(), assignment);
        }
        Ok(assignments)
    }

    /// Chooses the NUMA nodes for a demand; `None` if any will do.
    fn align(&self, demand: &Demand, supply: &Supply) -> Result<Option<Mask>, Rejection> {
        let Some(alignment) = self.settings.alignment else { return Ok(None) };
        let (layout, mut kinds) = (&self.settings.layout, Vec::new());
        if demand.cpus > 0 {
            let places = BTreeMap::from_iter(layout.cpus.iter().map(|(cpu, place)| (*cpu, mask_of(place.node))));
            kinds.extend(pool_hints(&places, &supply.cpus, demand.cpus));
        }
        for (name, count) in &demand.devices {
            kinds.extend(pool_hints(&supply.resources[name].places(layout.nodes), &supply.devices[name], *count));
        }
        if let Some(policy) = self.settings.memory.as_ref().filter(|_| demand.memory_bytes > 0) {
            // Without any hint, the pod is rejected for its memory and not for its topology, as by the kubelet.
            kinds.extend(Some(policy.hints(&supply.memory, demand.memory_bytes)).filter(|hints| !hints.is_empty()));
        }
        alignment.merge(layout.nodes, &kinds)
    }

    /// Chooses the hardware of one container, from `nodes` as far as possible, and takes it out of the supply.
    async fn serve(
        &self,
        demand: Demand,
        nodes: Mask,
        is_temporary: bool,
        supply: &mut Supply,
    ) -> Result<Assignment, Rejection> {
        let mut assignment = Assignment::default();
        if let Some(policy) = self.settings.cpu.as_ref().filter(|_| demand.cpus > 0) {
            assignment.cpus = policy.choose(&self.settings.layout, &supply.cpus, demand.cpus, nodes)?;
            supply.cpus.take(&assignment.cpus, is_temporary);
        }
        if let Some(policy) = self.settings.memory.as_ref().filter(|_| demand.memory_bytes > 0) {
            assignment.memory = Some(policy.take(&mut supply.memory, demand.memory_bytes, nodes, is_temporary)?);
        }
        for (name, count) in demand.devices {
            let (resource, pool) = (&supply.resources[&name], supply.devices.entry(name.clone()).or_default());
            let Some(plugin) = resource.plugin.as_ref().filter(|_| resource.healthy().next().is_some()) else {
                return Err(unexpected(format!(
                    "no healthy devices present; cannot allocate unhealthy devices {name}"
                )));
            };
            let choice = Choice::new(&name, count, pool).map_err(unexpected)?.near(&resource.places(nodes));
            let allocation = plugin.allocate(choice).await.map_err(unexpected)?;
            pool.take(&allocation.ids, is_temporary);
            assignment.devices.insert(name, allocation);
        }
        Ok(assignment)
    }

    fn supply(&self, others: &[&Assignment]) -> Supply {
        let resources = self.plugins.resources();
        let used: Cpus = others.iter().flat_map(|other| other.cpus.iter().copied()).collect();
        let cpus = self.settings.cpu.as_ref().map(|policy| policy.free(&self.settings.layout, &used));
        Supply {
            devices: device_pools(&resources, others),
            resources,
            cpus: Pool::new(cpus.unwrap_or_default()),
            memory: Groups::new(others),
        }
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
