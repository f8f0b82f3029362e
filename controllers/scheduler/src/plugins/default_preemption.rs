//! DefaultPreemption: finds nodes on which a pod would fit without some pods of lower priority. Pure.

mod victims;

pub use victims::Candidate;

use crate::framework::{Cycle, Plugin, Remedy, Unschedulable};
use crate::listers::Listers;
use crate::metrics::metrics;
use crate::pod_info::PodInfo;
use serde::Deserialize;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

const NAME: &str = "DefaultPreemption";
/// Reason of the condition `DisruptionTarget` of victims.
pub(crate) const PREEMPTION_REASON: &str = "PreemptionByScheduler";

pub struct DefaultPreemption {
    pub listers: Arc<Listers>,
    pub args: Args,
}

/// The search ends when the number of candidates has reached both limits.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Args {
    pub min_candidate_nodes_percentage: u32,
    pub min_candidate_nodes_absolute: u32,
}

impl Default for Args {
    fn default() -> Self {
        Self { min_candidate_nodes_percentage: 10, min_candidate_nodes_absolute: 100 }
    }
}

impl Plugin for DefaultPreemption {
    fn name(&self) -> &'static str {
        NAME
    }

    fn post_filter(&self, cycle: &Cycle, rejected: &mut Unschedulable) -> (String, Remedy) {
        metrics().preemption_attempts.inc();
        if cycle.pod.spec().preemption_policy.as_deref() == Some("Never") {
            return ("preemption: not eligible due to preemptionPolicy=Never.".to_owned(), Remedy::None);
        }
        if let Some(position) = cycle.nominated.filter(|position| rejected.resolvable.contains(position)) {
            let mut pods = cycle.snapshot.nodes()[position].pods.values();
            if pods.any(|other| other.priority() < cycle.pod.priority() && is_preempted(other)) {
                let message = "preemption: not eligible due to a terminating pod on the nominated node.";
                return (message.to_owned(), Remedy::None);
            }
        }
        match self.candidates(cycle, rejected) {
            Ok(candidates) => (String::new(), Remedy::Preempt(candidates)),
            Err(message) => (format!("preemption: {message}"), Remedy::ClearNomination),
        }
    }
}

impl DefaultPreemption {
    /// Finds at least one candidate, or returns the reasons against all nodes.
    fn candidates(&self, cycle: &Cycle, rejected: &mut Unschedulable) -> Result<Vec<Candidate>, String> {
        let nodes = &rejected.resolvable;
        let share = nodes.len() * self.args.min_candidate_nodes_percentage as usize / 100;
        let wanted = share.max(self.args.min_candidate_nodes_absolute as usize);
        let mut failures = Unschedulable { nodes: rejected.nodes, ..Unschedulable::default() };
        failures.count_reason("Preemption is not helpful for scheduling", rejected.nodes - nodes.len());
        // Each pod starts at another node, so that the same nodes do not always lose their pods.
        let mut hasher = DefaultHasher::new();
        cycle.pod.uid().hash(&mut hasher);
        let (last, first) = nodes.split_at(hasher.finish() as usize % nodes.len().max(1));
        let (mut candidates, mut respects_budgets) = (Vec::new(), false);
        let mut budgets = victims::Budgets::new(self.listers.budgets.index());
        for position in first.iter().chain(last) {
            match victims::select(cycle, *position, &mut budgets) {
                Ok(candidate) => {
                    respects_budgets |= candidate.violations == 0;
                    candidates.push(candidate);
                }
                Err(rejection) => failures.count(&rejection, 1),
            }
            if respects_budgets && candidates.len() >= wanted {
                break;
            }
        }
        // `rejected` has only the first filter that rejected each node. Add those that reject it even without the victims, so that
        // their hints also retry the pod.
        rejected.plugins.extend(failures.plugins.iter().copied().filter(|plugin| *plugin != NAME));
        if candidates.is_empty() { Err(failures.message()) } else { Ok(candidates) }
    }
}

fn is_preempted(pod: &PodInfo) -> bool {
    let condition = pod.condition("DisruptionTarget").filter(|condition| condition.status == "True");
    pod.is_terminating() && condition.is_some_and(|condition| condition.reason.as_deref() == Some(PREEMPTION_REASON))
}
