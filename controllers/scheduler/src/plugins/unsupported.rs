//! Unsupported: rejects pods that need features that this scheduler lacks, so that no pod runs where it must not.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::plugins::node_affinity::required;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::topology::{Effect, SELECTOR_SIZE_MAX, Term};
use api_client::selector::selector_size;
use k8s_openapi::api::core::v1::NodeAffinity;
use std::collections::BTreeSet;

/// Affinity terms and spread constraints of one pod. Each can cause a scan of all pods while other pods wait.
const TERMS_MAX: usize = 100;
/// Requirements in the node affinity of one pod. They are matched against each node, also for each spread constraint.
const NODE_REQUIREMENTS_MAX: usize = 1000;
/// Values in these requirements. This is enough to list all nodes of a large cluster.
const NODE_VALUES_MAX: usize = 10_000;
/// Tolerations of one pod. They are compared with each taint of each node.
const TOLERATIONS_MAX: usize = 1000;

/// This plugin does not exist in kube-scheduler.
pub struct Unsupported;

impl Plugin for Unsupported {
    fn name(&self) -> &'static str {
        "Unsupported"
    }

    fn pre_filter(&self, _: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        match unsupported(pod) {
            None => Ok(()),
            Some(what) => {
                Err(Rejection::unresolvable(format!("pod asks for {what}, which this scheduler does not support yet")))
            }
        }
    }

    fn hint(&self, _: &PodInfo, event: &ClusterEvent) -> Hint {
        if matches!(event, ClusterEvent::Updated) { Hint::Queue } else { Hint::Skip }
    }
}

fn unsupported(pod: &PodInfo) -> Option<&'static str> {
    if pod.terms.len() + pod.spread_constraints().len() > TERMS_MAX {
        return Some("more than 100 pod affinity terms and spread constraints");
    }
    let of_constraints = pod.spread_constraints().iter().map(|constraint| {
        selector_size(constraint.label_selector.as_ref()) + constraint.match_label_keys.as_ref().map_or(0, Vec::len)
    });
    let size = pod.terms.iter().map(Term::selector_size).chain(of_constraints).sum::<usize>();
    if size + repeated_size(pod) > SELECTOR_SIZE_MAX {
        return Some("pod affinity terms and spread constraints with more than 1000 requirements and values");
    }
    if pod.node_affinity().is_some_and(is_too_large) {
        return Some("a node affinity with more than 1000 requirements or 10000 values");
    }
    if pod.tolerations().len() > TOLERATIONS_MAX {
        return Some("more than 1000 tolerations");
    }
    None
}

/// All required affinity terms are matched again for each of their topology keys after the first.
fn repeated_size(pod: &PodInfo) -> usize {
    let terms = || pod.terms.iter().filter(|term| term.effect == Effect::Require);
    let keys: BTreeSet<&str> = terms().map(|term| term.key.as_str()).collect();
    keys.len().saturating_sub(1) * terms().map(|term| term.selector_size().max(1)).sum::<usize>()
}

fn is_too_large(affinity: &NodeAffinity) -> bool {
    let required_terms = required(Some(affinity)).into_iter().flat_map(|selector| &selector.node_selector_terms);
    let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    let (mut requirements, mut values) = (0, 0);
    for term in required_terms.chain(preferred.map(|one| &one.preference)) {
        let own = || term.match_expressions.iter().chain(&term.match_fields).flatten();
        // An empty term matches no node, but is read too.
        requirements += own().count().max(1);
        values += own().map(|one| one.values.as_ref().map_or(0, Vec::len)).sum::<usize>();
    }
    requirements > NODE_REQUIREMENTS_MAX || values > NODE_VALUES_MAX
}
