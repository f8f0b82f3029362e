//! Validates a pool of devices, and indexes its devices by node. Pure.

use super::inventory::{CounterId, Offer, Usage, selects_node};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{Counter, ResourceSlice};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

pub(super) type Slices = Vec<Arc<ResourceSlice>>;
/// Amounts in thousandths, by counter set and name.
type Counters = HashMap<String, HashMap<String, i128>>;

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) health: Health,
    slices: Slices,
    /// By the name of their node, which is empty for devices with a node selector or for all nodes.
    groups: HashMap<String, Vec<Group>>,
    /// The amounts that the devices in use have left.
    counters: Counters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Usable,
    Incomplete,
    Invalid,
}

/// Consecutive devices of a slice that the same nodes reach.
#[derive(Debug)]
struct Group {
    /// Positions of the slice in the pool, and of the first device in the slice.
    start: (usize, usize),
    /// One for each device; never empty.
    is_used: Vec<bool>,
}

impl Pool {
    /// `slices` have the same generation, and are not empty.
    pub(super) fn new(mut slices: Slices, usage: &Usage) -> Self {
        // With the names of its slices, a driver can prefer devices.
        slices.sort_by(|left, right| left.metadata.name.cmp(&right.metadata.name));
        let groups = groups(&slices, usage);
        let pool = Self { health: Health::Incomplete, slices, groups, counters: Counters::new() };
        if !is_complete(&pool.slices[0], pool.slices.len()) {
            return pool;
        }
        match pool.validate() {
            Some(counters) => Self { health: Health::Usable, counters, ..pool },
            None => Self { health: Health::Invalid, ..pool },
        }
    }

    /// The devices that the node reaches, in the order of the slices.
    pub(super) fn offers(&self, node: &Node) -> impl Iterator<Item = Offer<'_>> + use<'_> {
        let own = node.metadata.name.as_ref().and_then(|name| self.groups.get(name));
        let reaches = |group: &&Group| {
            let selector = self.offers_of(group).next().and_then(|offer| offer.node_selector());
            selector.is_none_or(|selector| selects_node(selector, node))
        };
        let mut groups: Vec<&Group> = own.into_iter().chain(self.groups.get("")).flatten().filter(reaches).collect();
        groups.sort_by_key(|group| group.start);
        groups.into_iter().flat_map(|group| self.offers_of(group))
    }

    /// The amount of a counter that the devices in use have left, in thousandths.
    pub(super) fn left(&self, [.., set, name]: CounterId) -> i128 {
        self.counters.get(set).and_then(|set| set.get(name)).copied().unwrap_or_default()
    }

    fn offers_of<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = Offer<'a>> {
        let (position, first) = group.start;
        let slice = &self.slices[position].spec;
        let devices = &slice.devices.as_deref().unwrap_or_default()[first..];
        devices.iter().zip(&group.is_used).map(move |(device, &is_used)| Offer { pool: self, slice, device, is_used })
    }

    /// Returns the remaining amounts if the devices and counter sets have unique names, and all consumed counters exist.
    fn validate(&self) -> Option<Counters> {
        let (mut devices, mut counters) = (HashSet::new(), Counters::new());
        for set in self.slices.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            let amounts = set.counters.iter().map(|(name, one)| (name.clone(), amount(one)));
            if counters.insert(set.name.clone(), amounts.collect()).is_some() {
                return None;
            }
        }
        for offer in self.groups.values().flatten().flat_map(|group| self.offers_of(group)) {
            if !devices.insert(&offer.device.name) {
                return None;
            }
            for ([.., set, name], amount) in offer.consumption() {
                let left = counters.get_mut(set)?.get_mut(name)?;
                if offer.is_used {
                    *left -= amount;
                }
            }
        }
        Some(counters)
    }
}

/// True if the pool of this slice consists of `count` slices.
pub(super) fn is_complete(slice: &ResourceSlice, count: usize) -> bool {
    usize::try_from(slice.spec.pool.resource_slice_count) == Ok(count)
}

pub(super) fn amount(counter: &Counter) -> i128 {
    counter.value.0.parse().map_or(0, Quantity::milli_value).into()
}

fn groups(slices: &[Arc<ResourceSlice>], usage: &Usage) -> HashMap<String, Vec<Group>> {
    let mut groups: HashMap<_, Vec<_>> = HashMap::new();
    for (position, slice) in slices.iter().map(|slice| &slice.spec).enumerate() {
        let (all, mut first) = (slice.devices.as_deref().unwrap_or_default(), 0);
        for devices in
            all.chunk_by(|one, next| one.node_name == next.node_name && one.node_selector == next.node_selector)
        {
            let node = slice.node_name.as_ref().or(devices[0].node_name.as_ref()).cloned().unwrap_or_default();
            let is_used = devices.iter().map(|device| usage.contains(slice, device)).collect();
            groups.entry(node).or_default().push(Group { start: (position, first), is_used });
            first += devices.len();
        }
    }
    groups
}
