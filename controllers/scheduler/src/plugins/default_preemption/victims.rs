//! Selects the pods to preempt on one node, and the best of several nodes.

use super::NAME;
use crate::framework::{Cycle, PluginRejection, Rejection};
use crate::pod_info::PodInfo;
use api_client::selector::{matches_labels, selector_size, selects_all};
use api_client::{Index, Key};
use jiff::Timestamp;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
/// Nodes with more pods are no candidates. The filters run again for each possible victim.
const PODS_MAX: usize = 2500;
/// Budgets and items of their selectors that one attempt reads for the pods of a namespace. Its further pods count as protected.
const NAMESPACE_STEPS_MAX: usize = 2_000_000;

/// The PodDisruptionBudgets during one attempt of preemption.
pub(super) struct Budgets<'a> {
    index: &'a Index<PodDisruptionBudget>,
    /// By namespace; see [`NAMESPACE_STEPS_MAX`].
    steps: HashMap<String, usize>,
}

/// A node on which the pod fits once the victims are gone.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub node: String,
    pub victims: Vec<Arc<PodInfo>>,
    /// Number of victims that their PodDisruptionBudgets do not allow.
    pub violations: usize,
}

impl Candidate {
    /// Selects, in this order: the fewest violations, the lowest highest priority, the lowest sum of priorities, the fewest
    /// victims, the latest start of the most important victim.
    pub fn best(candidates: Vec<Self>) -> Option<Self> {
        candidates.into_iter().min_by_key(|candidate| {
            let (priority, age) = candidate.victims.iter().map(|victim| importance(victim)).max().unzip();
            // Without the offset, another victim of negative priority would lower the sum.
            let sum: i64 = candidate.victims.iter().map(|one| i64::from(one.priority()) - i64::from(i32::MIN)).sum();
            (candidate.violations, priority, sum, candidate.victims.len(), age)
        })
    }
}

/// Removes all pods of lower priority, then keeps as many as possible: first those that a budget protects, then by importance.
pub(super) fn select(cycle: &Cycle, position: usize, budgets: &mut Budgets) -> Result<Candidate, PluginRejection> {
    let mut node = cycle.snapshot.view(position);
    if node.info.pods.len() > PODS_MAX {
        return Err((NAME, Rejection::unresolvable("node(s) had too many pods for preemption")));
    }
    let mut lower: Vec<_> = node.info.pods.values().filter(|other| other.priority() < cycle.pod.priority()).collect();
    if lower.is_empty() {
        return Err((NAME, Rejection::unresolvable(NO_VICTIMS)));
    }
    lower.iter().for_each(|other| node.remove(other));
    cycle.filter(&mut node)?;
    lower.sort_by_key(|other| (Reverse(importance(other)), other.uid()));
    let mut used = BTreeMap::new();
    let mut lower: Vec<_> = lower.into_iter().map(|other| (other, budgets.are_exceeded_by(other, &mut used))).collect();
    lower.sort_by_key(|(_, is_protected)| !is_protected);
    let mut candidate = Candidate { node: node.info.name().to_owned(), victims: Vec::new(), violations: 0 };
    // The pod must fit with and without the nominated pods. A second view avoids adding them for each possible victim.
    let (info, mut views) = (node.info, vec![node]);
    if cycle.nominated_pods(info).next().is_some() {
        let mut view = cycle.snapshot.view(position);
        lower.iter().for_each(|&(other, _)| view.remove(other));
        cycle.nominated_pods(info).for_each(|other| view.add(other));
        views.push(view);
    }
    for (other, is_protected) in lower {
        views.iter_mut().for_each(|view| view.add(other));
        if !views.iter().all(|view| cycle.still_fits(view)) {
            views.iter_mut().for_each(|view| view.remove(other));
            candidate.victims.push(Arc::clone(other));
            candidate.violations += usize::from(is_protected);
        }
    }
    if candidate.victims.is_empty() { Err((NAME, Rejection::unresolvable(NO_VICTIMS))) } else { Ok(candidate) }
}

/// Priority, then age. A pod that has not started is the youngest.
fn importance(pod: &PodInfo) -> (i32, Reverse<Timestamp>) {
    let start = pod.pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    (pod.priority(), Reverse(start.map_or(Timestamp::MAX, |time| time.0)))
}

impl<'a> Budgets<'a> {
    pub(super) fn new(index: &'a Index<PodDisruptionBudget>) -> Self {
        Self { index, steps: HashMap::new() }
    }

    /// Counts the pod in `used` for each of its budgets. True if one of them allows fewer disruptions.
    fn are_exceeded_by(&mut self, pod: &PodInfo, used: &mut BTreeMap<Key, i32>) -> bool {
        let steps = self.steps.entry(pod.namespace().to_owned()).or_default();
        if *steps > NAMESPACE_STEPS_MAX {
            return true;
        }
        let mut exceeds = false;
        for budget in self.index.in_namespace(pod.namespace()) {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()).filter(|one| !selects_all(one));
            *steps += 1 + selector_size(selector);
            if *steps > NAMESPACE_STEPS_MAX {
                return true;
            }
            let status = budget.status.as_ref();
            let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
            if matches_labels(selector, pod.labels()) && !disrupted.is_some_and(|pods| pods.contains_key(pod.name())) {
                let used = used.entry(Key::of(budget.as_ref())).or_default();
                *used += 1;
                exceeds |= *used > status.and_then(|status| status.disruptions_allowed).unwrap_or(0);
            }
        }
        exceeds
    }
}
