//! PodTopologySpread: limits the difference between the numbers of matching pods in the domains of a topology.

mod defaults;

use super::node_affinity::required;
use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection, SCORE_MAX};
use crate::listers::Listers;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::topology::{Counts, Nodes, Pods, Query, with_label_keys};
use api_client::selector::{matches_labels, selects_all};
use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Values of `whenUnsatisfiable`.
pub(crate) const HARD: &str = "DoNotSchedule";
pub(crate) const SOFT: &str = "ScheduleAnyway";
/// Score of a node that lacks a topology label, until it is normalized to 0.
const UNLABELLED: i64 = -1;

pub struct PodTopologySpread {
    listers: Arc<Listers>,
    args: Args,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Args {
    pub default_constraints: Vec<TopologySpreadConstraint>,
    pub defaulting_type: Defaulting,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Defaulting {
    #[default]
    System,
    List,
}

#[derive(Debug, Default)]
pub struct State {
    hard: Vec<Hard>,
    /// Soft constraints with the score per matching pod.
    soft: Vec<(Constraint, f64)>,
}

#[derive(Debug)]
struct Constraint {
    counts: Arc<Counts>,
    skew_max: i64,
    domains_min: i32,
    matches_itself: bool,
    /// True if nodes without the label get the lowest score.
    requires_label: bool,
}

#[derive(Debug)]
struct Hard {
    constraint: Constraint,
    /// The two lowest counts with their domains. A trial changes one domain, so one of them is the minimum of the others.
    lowest: [(i64, Option<usize>); 2],
}

impl Plugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot) -> Result<(), Rejection> {
        state.spread.hard = self.constraints(pod, HARD, snapshot).into_iter().map(Hard::new).collect();
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        !state.spread.hard.is_empty()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        for Hard { constraint, lowest: [first, second] } in &state.spread.hard {
            let Some(count) = constraint.counts.around(node) else {
                let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
                return Err(Rejection::unresolvable(reason));
            };
            let elsewhere = if first.1 == constraint.counts.domain(node.position) { second.0 } else { first.0 };
            if count + i64::from(constraint.matches_itself) - count.min(elsewhere) > constraint.skew_max {
                return Err(Rejection::resolvable("node(s) didn't match pod topology spread constraints"));
            }
        }
        Ok(())
    }

    fn pre_score(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot, feasible: &[usize]) -> bool {
        for constraint in self.constraints(pod, SOFT, snapshot) {
            let mut is_seen = vec![false; snapshot.nodes().len()];
            let domains = feasible.iter().filter_map(|position| constraint.counts.domain(*position));
            let domains = domains.filter(|domain| !std::mem::replace(&mut is_seen[*domain], true)).count();
            // A topology with many domains has few pods in each, so each pod weighs more.
            state.spread.soft.push((constraint, (domains as f64 + 2.0).ln()));
        }
        !state.spread.soft.is_empty()
    }

    fn score(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> i64 {
        let mut score = 0.0;
        for (constraint, weight) in &state.spread.soft {
            match constraint.counts.around(node) {
                Some(count) => score += count as f64 * weight + (constraint.skew_max - 1) as f64,
                None if constraint.requires_label => return UNLABELLED,
                None => {}
            }
        }
        score.round() as i64
    }

    fn normalize(&self, scores: &mut [i64]) {
        let rated = || scores.iter().copied().filter(|score| *score != UNLABELLED);
        let (lowest, highest) = (rated().min().unwrap_or(0), rated().max().unwrap_or(0));
        for score in scores {
            *score = match *score {
                UNLABELLED => 0,
                _ if highest == 0 => SCORE_MAX,
                score => SCORE_MAX * (highest + lowest - score) / highest,
            };
        }
    }

    fn awaits_pods(&self) -> bool {
        true
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            ClusterEvent::PodAdded(other) | ClusterEvent::PodGone(other) => {
                let own = pod.spread_constraints();
                other.namespace() == pod.namespace()
                    && (own.is_empty()
                        || own.iter().any(|one| matches_labels(one.label_selector.as_ref(), other.labels())))
            }
            ClusterEvent::Node { old: Some(old), new } if old.spec != new.spec => true,
            ClusterEvent::Updated | ClusterEvent::NodeGone => true,
            event => event.changes_node_labels(),
        })
    }
}

impl PodTopologySpread {
    pub fn new(listers: Arc<Listers>, mut args: Args) -> Self {
        if args.defaulting_type == Defaulting::System {
            args.default_constraints = defaults::system_constraints();
        }
        Self { listers, args }
    }

    /// The hard or soft constraints of a pod, with their counts.
    fn constraints(&self, pod: &PodInfo, action: &str, snapshot: &Snapshot) -> Vec<Constraint> {
        let uses_defaults = pod.spread_constraints().is_empty();
        let all = if uses_defaults { &self.args.default_constraints } else { pod.spread_constraints() };
        let specs = all.iter().filter(|spec| spec.when_unsatisfiable == action);
        let mut default_selector = None;
        if uses_defaults && specs.clone().next().is_some() {
            let Some(selector) = defaults::selector(pod, &self.listers) else { return Vec::new() };
            default_selector = Some(selector);
        }
        // The system's defaults spread over hosts also in clusters without zones.
        let requires_label = !uses_defaults || self.args.defaulting_type == Defaulting::List;
        let keys: Vec<String> =
            specs.clone().filter(|_| requires_label).map(|spec| spec.topology_key.clone()).collect();
        let mut by_policies = BTreeMap::new();
        let constraint = |spec: &TopologySpreadConstraint| {
            let selector = default_selector.clone().or_else(|| spec.label_selector.clone());
            let selector = selector.map(|one| with_label_keys(one, &pod.pod, spec.match_label_keys.as_deref(), "In"));
            let matches_itself = matches_labels(selector.as_ref(), pod.labels());
            // kube-scheduler counts no pods for an empty selector.
            let selector = selector.filter(|selector| !selects_all(selector));
            let pods = Pods::Spread { namespace: pod.namespace().to_owned(), selector };
            let policies = Policies::of(spec);
            let nodes = by_policies.entry(policies).or_insert_with(|| Arc::new(policies.nodes(pod, keys.clone())));
            let nodes = Arc::clone(nodes);
            let counts = snapshot.counts(Query { nodes, ..Query::new(&spec.topology_key, pods) });
            let (skew_max, domains_min) = (spec.max_skew.into(), spec.min_domains.unwrap_or(1));
            Constraint { counts, skew_max, domains_min, matches_itself, requires_label }
        };
        specs.map(constraint).collect()
    }
}

/// The properties of a pod that decide which nodes a constraint counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Policies {
    honors_affinity: bool,
    honors_taints: bool,
}

impl Policies {
    fn of(spec: &TopologySpreadConstraint) -> Self {
        Self {
            honors_affinity: spec.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: spec.node_taints_policy.as_deref() == Some("Honor"),
        }
    }

    fn nodes(self, pod: &PodInfo, keys: Vec<String>) -> Nodes {
        let mut nodes = Nodes { keys, ..Nodes::default() };
        if self.honors_affinity {
            nodes.labels.clone_from(&pod.spec().node_selector);
            nodes.selector = required(pod.node_affinity()).cloned();
        }
        if self.honors_taints {
            nodes.tolerations = Some(pod.tolerations().to_vec());
        }
        nodes
    }
}

impl Hard {
    fn new(constraint: Constraint) -> Self {
        let (mut lowest, mut domains) = ([(i64::MAX, None); 2], 0);
        for (domain, count) in constraint.counts.by_domain() {
            domains += 1;
            if count < lowest[1].0 {
                lowest[1] = (count, Some(domain));
                lowest.sort_unstable();
            }
        }
        // Domains that are missing for `minDomains` count as empty.
        Self { lowest: if domains < constraint.domains_min { [(0, None); 2] } else { lowest }, constraint }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;
    use serde_json::{Value, json};

    #[test]
    fn constraints_with_the_same_policies_share_one_copy_of_the_node_selector() {
        let constraint = |number: usize| {
            let policy = ["Ignore", "Honor"][number % 2];
            json!({"topologyKey": format!("k{number}"), "whenUnsatisfiable": HARD, "nodeTaintsPolicy": policy})
        };
        let spec = json!({"topologySpreadConstraints": (0..100).map(constraint).collect::<Value>()});
        let plugin = PodTopologySpread::new(Arc::new(Listers::detached()), Args::default());
        let constraints = plugin.constraints(&pod(&format!("p select=zone:1 spec={spec}")), HARD, &Snapshot::default());
        let copies: BTreeMap<_, _> =
            constraints.iter().map(|one| one.counts.nodes()).map(|nodes| (Arc::as_ptr(nodes), nodes)).collect();
        assert_eq!((constraints.len(), copies.len()), (100, 2));
        assert_eq!(copies.values().filter(|nodes| nodes.tolerations.is_some()).count(), 1);
    }
}
