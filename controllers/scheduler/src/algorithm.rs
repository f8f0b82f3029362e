//! One scheduling cycle: selects a node for a pod from a snapshot, or returns the reasons why no node fits. Pure.
//!
//! Nodes are identified by their positions in the snapshot.

mod classes;

use crate::framework::{Cycle, ExtensionPoint, Plugin, PluginRejection, Rejection, Unschedulable};
use crate::metrics::Point;
use classes::{Class, Classes};
use std::sync::Arc;

/// Feasible nodes that are enough in small clusters (kube-scheduler: `minFeasibleNodesToFind`).
const FEASIBLE_NODES_MIN: usize = 100;
/// Feasible nodes that are enough in large clusters, in percent of all nodes (kube-scheduler:
/// `minFeasibleNodesPercentageToFind`).
const FEASIBLE_NODES_PERCENT_MIN: usize = 5;

/// Selects nodes of one snapshot. It remembers where the last search ended, so that all nodes are considered in turn.
#[derive(Debug, Default)]
pub struct Algorithm {
    next_start: usize,
    ties: u64,
    classes: Classes,
}

/// Result of the filters.
#[derive(Debug, Default)]
pub struct Filtered {
    pub feasible: Vec<usize>,
    pub rejected: Unschedulable,
    /// The first rejection that is an error.
    pub error: Option<PluginRejection>,
}

impl Algorithm {
    /// Finds nodes on which the pod fits. If it fits on the node `preferred`, no other node is tried.
    pub fn filter(&mut self, cycle: &mut Cycle, preferred: Option<usize>) -> Filtered {
        let nodes = cycle.snapshot.nodes().len();
        let mut found =
            Filtered { rejected: Unschedulable { nodes, ..Unschedulable::default() }, ..Filtered::default() };
        if nodes == 0 {
            return found;
        }
        if let Err((plugin, rejection)) = cycle.profile.pre_filter(&mut cycle.state, cycle.pod, cycle.snapshot) {
            found.rejected.pod_rejection = rejection.reasons.join(", ");
            found.rejected.plugins.insert(plugin);
            return found;
        }
        let point = Point::start(cycle.profile, ExtensionPoint::Filter);
        let filter = |position| cycle.filter(&mut cycle.snapshot.view(position));
        if let Some(position) = preferred.filter(|position| filter(*position).is_ok()) {
            found.feasible.push(position);
        } else if let Some((plugin, names)) = &cycle.state.only_nodes {
            let named: Vec<usize> = names.iter().filter_map(|name| cycle.snapshot.position(name)).collect();
            named.iter().for_each(|position| found.record(*position, filter(*position).err().as_ref()));
            let others = Rejection::unresolvable(format!("node(s) didn't satisfy plugin(s) [{plugin}]"));
            found.rejected.count(&(plugin, others), nodes - named.len());
        } else {
            self.search(cycle, &mut found);
        }
        point.end(match found.error {
            Some(_) => "Error",
            None if found.feasible.is_empty() => "Unschedulable",
            None => "Success",
        });
        found
    }

    /// Returns the weighted sum of all plugins' scores for each of the nodes.
    pub fn score(&mut self, cycle: &mut Cycle, nodes: &[usize]) -> Vec<i64> {
        let (mut totals, mut own) = (vec![0; nodes.len()], vec![0; nodes.len()]);
        let (profile, snapshot, pod) = (cycle.profile, cycle.snapshot, cycle.pod);
        let point = Point::start(profile, ExtensionPoint::PreScore);
        let scoring = profile.weighted(ExtensionPoint::Score).iter().zip(&mut self.classes.of(cycle).scores);
        let scoring: Vec<_> =
            scoring.filter(|(one, _)| one.plugin.pre_score(&mut cycle.state, pod, snapshot, nodes)).collect();
        point.end("Success");
        let point = Point::start(profile, ExtensionPoint::Score);
        for (weighted, known) in scoring {
            let is_shared = weighted.plugin.is_shared();
            for (score, position) in own.iter_mut().zip(nodes) {
                let compute = || weighted.plugin.score(&cycle.state, pod, &snapshot.view(*position));
                *score = if is_shared {
                    *known.get_or_compute(snapshot.generations(), *position, compute)
                } else {
                    compute()
                };
            }
            weighted.plugin.normalize(&mut own);
            for (total, score) in totals.iter_mut().zip(&own) {
                *total += score * weighted.weight;
            }
        }
        point.end("Success");
        totals
    }

    /// Selects a node with the highest score from at least one node. Among nodes with equal scores the choice varies.
    pub fn pick(&mut self, nodes: &[usize], scores: &[i64]) -> usize {
        let best = scores.iter().max();
        let mut ties = nodes.iter().zip(scores).filter(|(_, score)| Some(*score) == best);
        // Pseudorandom numbers spread the pods over equal nodes, and a replay selects the same nodes.
        self.ties = self.ties.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let place = usize::try_from(self.ties >> 33).unwrap_or(0) % ties.clone().count().max(1);
        ties.nth(place).map_or(nodes[0], |(node, _)| *node)
    }

    /// Filters one node after another until enough are feasible.
    fn search(&mut self, cycle: &Cycle, found: &mut Filtered) {
        let (snapshot, nodes) = (cycle.snapshot, cycle.snapshot.nodes().len());
        let wanted = feasible_nodes_max(nodes, cycle.profile.nodes_to_score_percent);
        let plugins = cycle.profile.plugins(ExtensionPoint::Filter);
        let plugins = plugins.filter(|plugin| plugin.needs_filter(&cycle.state, cycle.pod));
        let (shared, own): (Vec<_>, Vec<_>) = plugins.partition(|plugin| plugin.is_shared());
        let Class { rejections, distinct_rejections, .. } = self.classes.of(cycle);
        found.feasible.reserve(wanted.min(nodes));
        let start = self.next_start % nodes;
        for position in (start..nodes).chain(0..start) {
            let mut node = snapshot.view(position);
            if !snapshot.has_nominated(position) {
                let run = |plugins: &[&Arc<dyn Plugin>]| {
                    plugins
                        .iter()
                        .find_map(|one| one.filter(&cycle.state, cycle.pod, &node).err().map(|why| (one.name(), why)))
                };
                let compute = || run(&shared).map(|rejection| distinct_rejections.share(rejection));
                match rejections.get_or_compute(snapshot.generations(), position, compute) {
                    Some(rejection) => found.record(position, Some(rejection)),
                    None => found.record(position, run(&own).as_ref()),
                }
            } else {
                found.record(position, cycle.filter(&mut node).err().as_ref());
            }
            self.next_start = position + 1;
            if found.feasible.len() == wanted || found.error.is_some() {
                break;
            }
        }
    }
}

impl Filtered {
    pub fn record(&mut self, position: usize, rejection: Option<&PluginRejection>) {
        let Some(rejection) = rejection else { return self.feasible.push(position) };
        self.rejected.count(rejection, 1);
        if rejection.1.is_error {
            self.error.get_or_insert_with(|| rejection.clone());
        } else if !rejection.1.is_final {
            self.rejected.resolvable.push(position);
        }
    }
}

/// Number of feasible nodes at which the search ends (kube-scheduler: `numFeasibleNodesToFind`).
fn feasible_nodes_max(nodes: usize, percent: usize) -> usize {
    let adaptive = 50usize.saturating_sub(nodes / 125).max(FEASIBLE_NODES_PERCENT_MIN);
    (nodes * if percent == 0 { adaptive } else { percent } / 100).max(FEASIBLE_NODES_MIN)
}
