//! The policies of the kubelet's topology manager: chooses the NUMA nodes from which a container gets all of its hardware. Pure.
//!
//! Each kind of hardware has hints: the sets of nodes that can serve the container. A hint is preferred if even an idle machine
//! could not serve the container from fewer nodes.

use super::assignment::Pool;
use crate::pods::unsupported::Rejection;
use std::collections::{BTreeMap, BTreeSet};

/// Machines with more NUMA nodes are rejected, as by the kubelet: all sets of nodes are tried.
pub(super) const NODES_MAX: u32 = 8;

/// A set of NUMA nodes, with one bit for each.
pub(super) type Mask = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alignment {
    BestEffort,
    Restricted,
    SingleNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hint {
    pub(super) nodes: Mask,
    pub(super) is_preferred: bool,
}

impl Alignment {
    /// Merges the hints of all kinds of hardware. Returns `None` if no kind has hints. `all` are the nodes of the machine.
    pub(super) fn merge(self, all: Mask, kinds: &[Vec<Hint>]) -> Result<Option<Mask>, Rejection> {
        if kinds.is_empty() {
            return Ok(None);
        }
        let preferred = subsets(all).filter(|nodes| {
            let hint = Hint { nodes: *nodes, is_preferred: true };
            (self != Self::SingleNode || nodes.count_ones() == 1) && kinds.iter().all(|hints| hints.contains(&hint))
        });
        match preferred.min_by_key(|nodes| (nodes.count_ones(), *nodes)) {
            Some(nodes) => Ok(Some(nodes)),
            None if self == Self::BestEffort => Ok(Some(best_effort_nodes(all, kinds))),
            None => {
                Err(Rejection::new("TopologyAffinityError", "Resources cannot be allocated with Topology locality"))
            }
        }
    }
}

/// The set with only this node; empty for a number that no node can have.
pub(super) fn mask_of(node: impl TryInto<u32>) -> Mask {
    node.try_into().ok().and_then(|node| Mask::checked_shl(1, node)).unwrap_or(0)
}

/// `fits_idle` and `fits` return true if these nodes could serve the container on an idle machine, and if they can now.
pub(super) fn hints(all: Mask, fits_idle: impl Fn(Mask) -> bool, fits: impl Fn(Mask) -> bool) -> Vec<Hint> {
    let fewest = subsets(all).filter(|nodes| fits_idle(*nodes)).map(Mask::count_ones).min();
    let hint = |nodes: Mask| Hint { nodes, is_preferred: Some(nodes.count_ones()) == fewest };
    subsets(all).filter(|nodes| fits(*nodes)).map(hint).collect()
}

/// The hints for `count` devices or CPUs. `locations` has the nodes of all that exist. Returns `None` if none is on a known node.
/// Each hint includes the nodes of the reusable ones.
pub(super) fn pool_hints<T: Ord>(locations: &BTreeMap<T, Mask>, pool: &Pool<T>, count: usize) -> Option<Vec<Hint>> {
    let all = Some(locations.values().fold(0, |all, nodes| all | nodes)).filter(|all| *all != 0)?;
    let (mut existing, mut usable, mut reusable) = (Counts::new(), Counts::new(), BTreeSet::new());
    for (item, nodes) in locations.iter().filter(|(_, nodes)| **nodes != 0) {
        *existing.entry(*nodes).or_default() += 1;
        if pool.reusable.contains(item) {
            reusable.insert(*nodes);
        }
        if pool.reusable.contains(item) || pool.free.contains(item) {
            *usable.entry(*nodes).or_default() += 1;
        }
    }
    let suffice = |counts: &Counts, nodes: Mask| {
        counts.iter().filter(|(own, _)| **own & nodes != 0).map(|(_, number)| *number).sum::<usize>() >= count
    };
    let fits = |nodes: Mask| reusable.iter().all(|own| own & nodes != 0) && suffice(&usable, nodes);
    Some(hints(all, |nodes| suffice(&existing, nodes), fits))
}

/// Numbers of devices or CPUs, by their nodes.
type Counts = BTreeMap<Mask, usize>;

/// Chooses among the intersections of one hint of each kind. The best size is the smallest with which every kind could be served
/// on its own; then come smaller ones, then larger ones.
fn best_effort_nodes(all: Mask, kinds: &[Vec<Hint>]) -> Mask {
    let (mut common, mut size) = (BTreeSet::from([all]), 0);
    for hints in kinds.iter().filter(|hints| !hints.is_empty()) {
        common = common.iter().flat_map(|nodes| hints.iter().map(move |hint| hint.nodes & nodes)).collect();
        size = hints.iter().map(|hint| hint.nodes.count_ones()).min().unwrap_or(0).max(size);
    }
    let rank = |nodes: &Mask| (nodes.count_ones() > size, nodes.count_ones().abs_diff(size), *nodes);
    common.into_iter().filter(|nodes| *nodes != 0).min_by_key(rank).unwrap_or(all)
}

/// All subsets except the empty one.
fn subsets(all: Mask) -> impl Iterator<Item = Mask> {
    std::iter::successors(Some(all), move |nodes| Some(nodes.checked_sub(1)? & all)).filter(|nodes| *nodes != 0)
}

#[cfg(test)]
mod tests {
    use super::Alignment::{BestEffort, Restricted, SingleNode};
    use super::*;

    fn preferred(nodes: Mask) -> Hint {
        Hint { nodes, is_preferred: true }
    }

    fn possible(nodes: Mask) -> Hint {
        Hint { nodes, is_preferred: false }
    }

    #[test]
    fn only_best_effort_accepts_nodes_that_some_kind_does_not_prefer() {
        let (either, both) = (vec![preferred(1), preferred(2), possible(3)], vec![preferred(3)]);
        let (first, second) = (vec![preferred(1), possible(3)], vec![preferred(2), possible(3)]);
        for (kinds, wanted) in [
            (vec![either.clone()], [Some(1); 3]),
            (vec![either.clone(), second.clone()], [Some(2); 3]),
            (vec![first, second.clone()], [Some(1), None, None]),
            (vec![both.clone()], [Some(3), Some(3), None]),
            (vec![both, either], [Some(3), None, None]),
            (vec![Vec::new(), second], [Some(2), None, None]),
        ] {
            let merged = [BestEffort, Restricted, SingleNode].map(|policy| policy.merge(3, &kinds).ok().flatten());
            assert_eq!(merged, wanted, "{kinds:?}");
        }
        assert_eq!(SingleNode.merge(3, &[]), Ok(None));
    }

    #[test]
    fn a_hint_is_preferred_only_if_an_idle_machine_needs_as_many_nodes() {
        let locations = BTreeMap::from([('a', 1), ('b', 1), ('c', 4), ('d', 4), ('e', 0)]);
        let check = |free: &str, reusable: &str, count| {
            pool_hints(&locations, &Pool { free: free.chars().collect(), reusable: reusable.chars().collect() }, count)
        };
        assert_eq!(check("abcd", "", 2).unwrap(), [possible(5), preferred(4), preferred(1)]);
        assert_eq!(check("ace", "", 2).unwrap(), [possible(5)]);
        assert_eq!(check("abcd", "", 3).unwrap(), [preferred(5)]);
        assert_eq!(check("abc", "d", 2).unwrap(), [possible(5), preferred(4)]);
        assert!(check("ae", "", 2).unwrap().is_empty());
        assert_eq!(pool_hints(&BTreeMap::from([('e', 0)]), &Pool::default(), 1), None);
    }
}
