//! Finds the devices that a node can reach in the ResourceSlices. Pure.

use api_client::devices::{DeviceId, allocated_devices};
use api_client::selector::matches_term;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{
    AllocationResult, Counter, Device, DeviceAttribute, ResourceSlice, ResourceSliceSpec,
};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// Driver, pool, counter set and name of a counter. Devices that are parts of the same hardware draw from the same counters.
pub(super) type CounterId<'a> = [&'a str; 4];

/// The devices that claims have, other than for administration.
#[derive(Debug, Default)]
pub(super) struct Usage(HashSet<[String; 3]>);

/// The slices of all nodes, by driver and pool.
#[derive(Debug)]
pub(super) struct Pools(HashMap<[String; 2], Vec<Arc<ResourceSlice>>>);

#[derive(Default)]
pub(super) struct Inventory<'a> {
    pub(super) offers: Vec<Offer<'a>>,
    /// Amounts that the devices in use have left, in thousandths.
    pub(super) counters: HashMap<CounterId<'a>, i128>,
    /// True if a pool was left out, because its driver is updating it or it is invalid.
    pub(super) is_incomplete: bool,
    pub(super) has_invalid_pool: bool,
}

pub(super) struct Offer<'a> {
    pub(super) slice: &'a ResourceSliceSpec,
    pub(super) device: &'a Device,
    pub(super) is_used: bool,
}

impl Pools {
    pub(super) fn of(slices: Vec<Arc<ResourceSlice>>) -> Self {
        let mut pools: HashMap<_, Vec<_>> = HashMap::new();
        for slice in slices {
            pools.entry([slice.spec.driver.clone(), slice.spec.pool.name.clone()]).or_default().push(slice);
        }
        Self(pools)
    }
}

impl Usage {
    pub(super) fn of<'a>(allocations: impl Iterator<Item = &'a AllocationResult>) -> Self {
        let devices = allocations.flat_map(allocated_devices).filter(|(_, result)| result.admin_access != Some(true));
        Self(devices.map(|(id, _)| <[&str; 3]>::from(id).map(str::to_owned)).collect())
    }
}

/// `slices` are those that are not local to other nodes. `all` is called only if they lack a part of a pool.
pub(super) fn of_node<'a>(
    slices: &'a [Arc<ResourceSlice>],
    all: impl Fn() -> &'a Pools,
    node: &Node,
    usage: &Usage,
) -> Inventory<'a> {
    let mut pools: BTreeMap<(&str, &str), Vec<&Arc<ResourceSlice>>> = BTreeMap::new();
    for slice in slices {
        pools.entry((&slice.spec.driver, &slice.spec.pool.name)).or_default().push(slice);
    }
    let mut inventory = Inventory::default();
    for ((driver, pool), slices) in pools {
        let mut slices = newest(slices);
        if !is_complete(&slices)
            && let Some(whole) = all().0.get(&[driver, pool].map(str::to_owned))
        {
            slices = newest(whole.iter().collect());
        }
        let is_used = |device: &Device| usage.0.contains(&[driver, pool, &device.name].map(str::to_owned));
        let devices =
            slices.iter().flat_map(|&slice| slice.devices.iter().flatten().map(move |device| (slice, device)));
        let offers: Vec<Offer> =
            devices.map(|(slice, device)| Offer { slice, device, is_used: is_used(device) }).collect();
        if !is_complete(&slices) || !is_valid(&slices, &offers) {
            if offers.iter().any(|offer| offer.reaches(node)) {
                inventory.is_incomplete = true;
                inventory.has_invalid_pool |= is_complete(&slices);
            }
            continue;
        }
        for set in slices.iter().flat_map(|slice| slice.shared_counters.iter().flatten()) {
            inventory
                .counters
                .extend(set.counters.iter().map(|(name, one)| ([driver, pool, &set.name, name], amount(one))));
        }
        for (counter, amount) in offers.iter().filter(|offer| offer.is_used).flat_map(Offer::consumption) {
            *inventory.counters.entry(counter).or_default() -= amount;
        }
        inventory.offers.extend(offers.into_iter().filter(|offer| offer.reaches(node)));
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

    fn reaches(&self, node: &Node) -> bool {
        self.node_name().is_none_or(|name| Some(name) == node.metadata.name.as_ref())
            && self.node_selector().is_none_or(|selector| selects_node(selector, node))
    }
}

pub(super) fn selects_node(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}

/// The slices of the newest generation of a pool. They are ordered by name, with which a driver can prefer devices.
fn newest(mut slices: Vec<&Arc<ResourceSlice>>) -> Vec<&ResourceSliceSpec> {
    slices.sort_by(|left, right| left.metadata.name.cmp(&right.metadata.name));
    let generation = slices.iter().map(|slice| slice.spec.pool.generation).max();
    slices.into_iter().map(|slice| &slice.spec).filter(|slice| Some(slice.pool.generation) == generation).collect()
}

fn is_complete(slices: &[&ResourceSliceSpec]) -> bool {
    slices[0].pool.resource_slice_count == slices.len() as i64
}

/// True if the devices and counter sets of a pool have unique names, and all consumed counters exist.
fn is_valid(slices: &[&ResourceSliceSpec], offers: &[Offer]) -> bool {
    let (mut devices, mut sets) = (HashSet::new(), HashMap::new());
    let mut shared = slices.iter().flat_map(|slice| slice.shared_counters.iter().flatten());
    let mut consumed = offers.iter().flat_map(Offer::consumption);
    offers.iter().all(|offer| devices.insert(&offer.device.name))
        && shared.all(|set| sets.insert(set.name.as_str(), &set.counters).is_none())
        && consumed.all(|([.., set, name], _)| sets.get(set).is_some_and(|counters| counters.contains_key(name)))
}

fn amount(counter: &Counter) -> i128 {
    counter.value.0.parse().map_or(0, Quantity::milli_value).into()
}
