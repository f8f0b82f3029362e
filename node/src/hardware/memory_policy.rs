//! The policy `Static` of the kubelet's memory manager: chooses the NUMA nodes of a container's memory. Pure.
//!
//! The kernel decides how a container's memory is spread over its nodes. So the amounts are counted for groups of nodes, and two
//! groups that are in use never overlap.

use super::admission::unexpected;
use super::assignment::{Assignment, Assignments};
use super::cpu_policy::is_guaranteed;
use super::demand::in_order;
use super::topology::{Hint, Mask, hints, mask_of};
use crate::pods::resources::{self, Size};
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub(super) struct MemoryPolicy {
    /// The bytes that pods may use, by NUMA node.
    pub(super) allocatable: BTreeMap<u32, u64>,
}

/// The memory of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Block {
    pub(super) nodes: Mask,
    /// Without the bytes that it reuses from init containers.
    bytes: u64,
}

/// The use of memory during the admission of one pod. Both maps have bytes by group of NUMA nodes.
#[derive(Default)]
pub(super) struct Groups {
    used: BTreeMap<Mask, u64>,
    reusable: BTreeMap<Mask, u64>,
}

impl Groups {
    /// Replaces the used bytes with those of these containers.
    pub(super) fn set_used(&mut self, assignments: &[&Assignment]) {
        self.used.clear();
        for block in assignments.iter().filter_map(|one| one.memory) {
            *self.used.entry(block.nodes).or_default() += block.bytes;
        }
    }
}

impl MemoryPolicy {
    pub(super) fn nodes(&self) -> Mask {
        self.allocatable.keys().fold(0, |all, node| all | mask_of(*node))
    }

    pub(super) fn hints(&self, groups: &Groups, bytes: u64) -> Vec<Hint> {
        let capacity = |nodes: Mask| -> u64 {
            self.allocatable.iter().filter(|(node, _)| mask_of(**node) & nodes != 0).map(|(_, bytes)| *bytes).sum()
        };
        let fits = |nodes: Mask| {
            let [used, reusable] = [&groups.used, &groups.reusable].map(|all| all.get(&nodes).copied().unwrap_or(0));
            let overlaps = groups.used.keys().any(|group| *group != nodes && group & nodes != 0);
            !overlaps && capacity(nodes).saturating_sub(used) + reusable >= bytes
        };
        hints(self.nodes(), |nodes| capacity(nodes) >= bytes, fits)
    }

    /// Takes the memory from the smallest possible group that includes `nodes`.
    pub(super) fn take(
        &self,
        groups: &mut Groups,
        bytes: u64,
        nodes: Mask,
        is_plain_init: bool,
    ) -> Result<Block, Rejection> {
        let possible = self.hints(groups, bytes).into_iter().map(|hint| hint.nodes).filter(|all| all & nodes == nodes);
        let Some(group) = possible.min_by_key(|group| (group.count_ones(), *group)) else {
            let cause = match nodes {
                0 => "failed to get the default NUMA affinity, no NUMA nodes with enough memory is available",
                _ => "failed to find NUMA nodes to extend the current topology hint",
            };
            return Err(unexpected(format!("[memorymanager] {cause}")));
        };
        let reusable = groups.reusable.entry(group).or_default();
        let block = Block { nodes: group, bytes: bytes.saturating_sub(*reusable) };
        *reusable = if is_plain_init { bytes.max(*reusable) } else { reusable.saturating_sub(bytes) };
        *groups.used.entry(group).or_default() += block.bytes;
        Ok(block)
    }
}

/// The record of a pod whose init containers have ended, without their memory. `None` if they have none.
pub(super) fn without_init_containers(pod: &Pod, record: &Assignments) -> Option<Assignments> {
    let ordered = in_order(pod);
    let has_memory = |container: &Container| record.get(&container.name).is_some_and(|one| one.memory.is_some());
    if !ordered.iter().any(|(container, is_plain_init)| *is_plain_init && has_memory(container)) {
        return None;
    }
    let mut record = record.clone();
    for (container, is_plain_init) in ordered {
        let Some(assignment) = record.get_mut(&container.name) else { continue };
        // The other containers now also count the bytes that they had reused.
        let whole = |block| Block { bytes: bound_bytes(pod, container), ..block };
        assignment.memory = assignment.memory.filter(|_| !is_plain_init).map(whole);
    }
    Some(record)
}

/// The bytes of a container that are bound to NUMA nodes. A container with huge pages is not bound, since those are not counted
/// by node, and its nodes could lack them.
pub(super) fn bound_bytes(pod: &Pod, container: &Container) -> u64 {
    let requests = resources::read(container.resources.as_ref().and_then(|own| own.requests.as_ref()));
    let has_huge_pages = requests.iter().any(|(name, amount)| name.starts_with("hugepages-") && !amount.is_zero());
    if is_guaranteed(pod) && !has_huge_pages { Size::of_container(pod, container).memory_request } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_get_the_smallest_group_that_overlaps_no_other() {
        let policy = MemoryPolicy { allocatable: [(0, 8), (1, 10)].into() };
        // Each step has the bytes, the required nodes, true for an init container, and the resulting nodes and new bytes.
        for steps in [
            vec![(6, 0, false, Some((1, 6))), (3, 0, false, Some((2, 3))), (8, 0, false, None)],
            vec![(12, 0, false, Some((3, 12))), (6, 0, false, Some((3, 6))), (1, 0, false, None)],
            vec![(1, 2, false, Some((2, 1))), (9, 1, false, None)],
            vec![(9, 1, false, Some((3, 9)))],
            vec![(7, 0, true, Some((1, 7))), (5, 0, false, Some((1, 0))), (3, 0, false, Some((1, 1)))],
        ] {
            let mut groups = Groups::default();
            for &(bytes, nodes, is_plain_init, wanted) in &steps {
                let block = policy.take(&mut groups, bytes, nodes, is_plain_init).ok();
                assert_eq!(block.map(|block| (block.nodes, block.bytes)), wanted, "{steps:?}");
            }
        }
    }
}
