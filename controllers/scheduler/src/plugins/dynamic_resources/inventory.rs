//! Finds the devices that a node can reach in the ResourceSlices. Pure.

use super::pool::{Health, Pool, amount};
use api_client::devices::{DeviceId, allocated_devices};
use api_client::selector::matches_term;
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{AllocationResult, Device, DeviceAttribute, ResourceSliceSpec};
use std::collections::HashSet;
use std::sync::Arc;

/// Driver, pool, counter set and name of a counter. Devices that are parts of the same hardware draw from the same counters.
pub(super) type CounterId<'a> = [&'a str; 4];

/// The devices that claims have, other than for administration.
#[derive(Debug, Default)]
pub(super) struct Usage(HashSet<[String; 3]>);

#[derive(Default)]
pub(super) struct Inventory<'a> {
    pub(super) offers: Vec<Offer<'a>>,
    /// True if a pool was left out, because its driver is updating it or it is invalid.
    pub(super) is_incomplete: bool,
    pub(super) has_invalid_pool: bool,
}

pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    pub(super) slice: &'a ResourceSliceSpec,
    pub(super) device: &'a Device,
    pub(super) is_used: bool,
}

impl Usage {
    pub(super) fn of<'a>(allocations: impl Iterator<Item = &'a AllocationResult>) -> Self {
        let devices = allocations.flat_map(allocated_devices).filter(|(_, result)| result.admin_access != Some(true));
        Self(devices.map(|(id, _)| <[&str; 3]>::from(id).map(str::to_owned)).collect())
    }

    pub(super) fn contains(&self, slice: &ResourceSliceSpec, device: &Device) -> bool {
        self.0.contains(&[&slice.driver, &slice.pool.name, &device.name].map(String::clone))
    }
}

pub(super) fn of_node<'a>(pools: &'a [Arc<Pool>], node: &Node) -> Inventory<'a> {
    let mut inventory = Inventory::default();
    for pool in pools {
        let mut offers = pool.offers(node);
        if pool.health == Health::Usable {
            inventory.offers.extend(offers);
        } else if offers.next().is_some() {
            inventory.is_incomplete = true;
            inventory.has_invalid_pool |= pool.health == Health::Invalid;
        }
    }
    inventory
}

impl<'a> Offer<'a> {
    pub(super) fn id(&self) -> DeviceId<'a> {
        (&self.slice.driver, &self.slice.pool.name, &self.device.name)
    }

    pub(super) fn node_name(&self) -> Option<&'a String> {
        self.slice.node_name.as_ref().or(self.device.node_name.as_ref())
    }

    pub(super) fn node_selector(&self) -> Option<&'a NodeSelector> {
        self.slice.node_selector.as_ref().or(self.device.node_selector.as_ref())
    }

    /// Finds an attribute by its full name. A device may leave out the domain of its driver.
    pub(super) fn attribute(&self, name: &str) -> Option<&'a DeviceAttribute> {
        let attributes = self.device.attributes.as_ref()?;
        attributes.get(name).or_else(|| attributes.get(name.strip_prefix(&self.slice.driver)?.strip_prefix('/')?))
    }

    pub(super) fn consumption(&self) -> impl Iterator<Item = (CounterId<'a>, i128)> + use<'a> {
        let ((driver, pool, _), sets) = (self.id(), self.device.consumes_counters.iter().flatten());
        sets.flat_map(move |set| {
            set.counters.iter().map(move |(name, one)| ([driver, pool, &set.counter_set, name], amount(one)))
        })
    }
}

pub(super) fn selects_node(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}
