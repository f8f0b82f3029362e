//! Chooses the hardware of a pod's containers, or rejects the pod with the kubelet's reason.
//!
//! Nothing is stored before all containers have their hardware, so a rejected or interrupted admission leaves nothing behind.
//!
//! Calls of a device plugin can hang, so a pod holds only the locks of its own device resources during them. Its CPUs and memory
//! are reserved in the meantime.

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
use crate::tasks::blocking_in_place;
use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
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

/// The CPUs and memory of the pods that are being admitted, by UID.
pub(super) type Reservations = BTreeMap<String, Assignments>;

/// Removes the reservation of a pod when its admission ends or is cancelled.
struct ReservationGuard<'a> {
    reservations: &'a Mutex<Reservations>,
    uid: &'a str,
}

impl Drop for ReservationGuard<'_> {
    fn drop(&mut self) {
        blocking_in_place(|| self.reservations.lock().remove(self.uid));
    }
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
        Box::pin(self.assign_and_record(pod, roster)).await
    }

    async fn assign_and_record(&self, pod: &Pod, roster: &Roster) -> Result<(), Obstacle> {
        let needed = Demand::of_pod(&self.settings, &self.plugins.resources(), pod).devices;
        let mut locks = Vec::new();
        // All pods lock in the order of the names, which prevents deadlocks.
        for name in needed.keys() {
            locks.push(self.device_locks.lock(name.clone()).await);
        }
        // The devices may have changed during the wait.
        let mut resources = self.plugins.resources();
        resources.retain(|name, _| needed.contains_key(name));
        let (records, active) = (self.records.all(), roster.active());
        // The scheduler no longer counts a pod that has ended or was deleted, but its containers may still be stopping.
        let is_releasing = records.keys().any(|holder| active.iter().all(|other| uid(other) != holder));
        let others: Vec<&Assignment> = records.values().flat_map(|record| record.values()).collect();
        let devices = device_pools(&resources, &others);
        let supply = Supply { resources, devices, cpus: Pool::default(), memory: Groups::default() };
        let _reservation = ReservationGuard { reservations: &self.reservations, uid: uid(pod) };
        match self.assign(pod, supply).await {
            Ok(assignments) => {
                self.records.set(uid(pod), assignments).map_err(Obstacle::Temporary)?;
                self.changed.notify_one();
                Ok(())
            }
            Err(rejection) if is_releasing => Err(Obstacle::Temporary(rejection.message)),
            Err(rejection) => Err(Obstacle::Permanent(rejection)),
        }
    }

    async fn assign(&self, pod: &Pod, mut supply: Supply) -> Result<Assignments, Rejection> {
        let (ordered, mut assignments) = (in_order(pod), Assignments::new());
        // The containers of a group are aligned to the same NUMA nodes.
        let group_size = if self.settings.aligns_whole_pods { ordered.len().max(1) } else { 1 };
        for (index, group) in ordered.chunks(group_size).enumerate() {
            // The work for a group grows with the containers of all pods, and a pod can have thousands of groups.
            if index > 0 {
                tokio::task::yield_now().await;
            }
            // A group of thousands of containers can take seconds, and other admissions wait for its lock.
            let nodes = blocking_in_place(|| self.reserve(pod, group, &mut supply, &mut assignments))?;
            for &(container, is_plain_init) in group {
                let counts = Demand::of_container(&self.settings, &supply.resources, pod, container).devices;
                let devices = allocate_devices(counts, nodes, is_plain_init, &mut supply).await?;
                assignments.entry(container.name.clone()).or_default().devices = devices;
            }
        }
        Ok(assignments)
    }

    /// Chooses the NUMA nodes of a group of containers, reserves their CPUs and memory, and adds these to `assignments`.
    fn reserve(
        &self,
        pod: &Pod,
        group: &[(&Container, bool)],
        supply: &mut Supply,
        assignments: &mut Assignments,
    ) -> Result<Mask, Rejection> {
        let mut reservations = self.reservations.lock();
        self.update_supply(supply, &reservations);
        let of_group = match group {
            [(container, _)] => Demand::of_container(&self.settings, &supply.resources, pod, container),
            _ => Demand::of_pod(&self.settings, &supply.resources, pod),
        };
        let nodes = self.align(&of_group, supply)?.unwrap_or(0);
        let reserved = reservations.entry(uid(pod).to_owned()).or_default();
        for &(container, is_plain_init) in group {
            let demand = Demand::of_container(&self.settings, &supply.resources, pod, container);
            let mut assignment = Assignment::default();
            if let Some(policy) = self.settings.cpu.as_ref().filter(|_| demand.cpus > 0) {
                assignment.cpus = policy.choose(&self.settings.layout, &supply.cpus, demand.cpus, nodes)?;
                supply.cpus.take(&assignment.cpus, is_plain_init);
            }
            if let Some(policy) = self.settings.memory.as_ref().filter(|_| demand.memory_bytes > 0) {
                assignment.memory = Some(policy.take(&mut supply.memory, demand.memory_bytes, nodes, is_plain_init)?);
            }
            if !assignment.cpus.is_empty() || assignment.memory.is_some() {
                reserved.insert(container.name.clone(), assignment.clone());
            }
            assignments.insert(container.name.clone(), assignment);
        }
        Ok(nodes)
    }

    /// Computes the free CPUs and memory, which other pods can take between two groups of containers.
    fn update_supply(&self, supply: &mut Supply, reservations: &Reservations) {
        let mut records = self.records.all();
        // A pod's record is written before its reservation is removed.
        records.retain(|holder, _| !reservations.contains_key(holder));
        let mut taken: Vec<&Assignment> = records.values().flat_map(|record| record.values()).collect();
        taken.extend(reservations.values().flat_map(|reserved| reserved.values()));
        if let Some(policy) = &self.settings.cpu {
            let used: Cpus = taken.iter().flat_map(|one| one.cpus.iter().copied()).collect();
            supply.cpus.free = policy.free(&self.settings.layout, &used);
        }
        supply.memory.set_used(&taken);
    }

    /// Chooses the NUMA nodes for a demand; `None` if it needs no alignment.
    fn align(&self, demand: &Demand, supply: &Supply) -> Result<Option<Mask>, Rejection> {
        let Some(alignment) = self.settings.alignment else { return Ok(None) };
        let (layout, mut kinds) = (&self.settings.layout, Vec::new());
        if demand.cpus > 0 {
            let locations =
                BTreeMap::from_iter(layout.cpus.iter().map(|(cpu, location)| (*cpu, mask_of(location.node))));
            kinds.extend(pool_hints(&locations, &supply.cpus, demand.cpus));
        }
        for (name, count) in &demand.devices {
            kinds.extend(pool_hints(&supply.resources[name].numa_nodes(layout.nodes), &supply.devices[name], *count));
        }
        if let Some(policy) = self.settings.memory.as_ref().filter(|_| demand.memory_bytes > 0) {
            // Without any hint, the pod is rejected for its memory and not for its topology, as by the kubelet.
            kinds.extend(Some(policy.hints(&supply.memory, demand.memory_bytes)).filter(|hints| !hints.is_empty()));
        }
        alignment.merge(layout.nodes, &kinds)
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

/// Takes the devices of one container out of the supply, from `nodes` as far as possible, and calls their plugins.
async fn allocate_devices(
    counts: BTreeMap<String, usize>,
    nodes: Mask,
    is_plain_init: bool,
    supply: &mut Supply,
) -> Result<BTreeMap<String, Allocation>, Rejection> {
    let mut allocations = BTreeMap::new();
    for (name, count) in counts {
        let (resource, pool) = (&supply.resources[&name], supply.devices.entry(name.clone()).or_default());
        let Some(plugin) = resource.plugin.as_ref().filter(|_| resource.healthy().next().is_some()) else {
            return Err(unexpected(format!("no healthy devices present; cannot allocate unhealthy devices {name}")));
        };
        let choice = Choice::new(&name, count, pool).map_err(unexpected)?.prefer_aligned(&resource.numa_nodes(nodes));
        let allocation = plugin.allocate(choice).await.map_err(unexpected)?;
        pool.take(&allocation.ids, is_plain_init);
        allocations.insert(name, allocation);
    }
    Ok(allocations)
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

/// The kubelet's rejection for a failed allocation.
pub(super) fn unexpected(cause: String) -> Rejection {
    Rejection::new("UnexpectedAdmissionError", format!("Allocate failed due to {cause}, which is unexpected"))
}
