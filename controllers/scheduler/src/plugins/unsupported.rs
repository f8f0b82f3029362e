//! Unsupported: rejects pods that need features that this scheduler lacks, so that no pod runs where it must not.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::topology::{SELECTOR_SIZE_MAX, Term};
use api_client::selector::selector_size;

/// Affinity terms and spread constraints of one pod. Each can cause a scan of all pods while other pods wait.
const TERMS_MAX: usize = 100;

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
    if pod.terms.iter().map(Term::selector_size).chain(of_constraints).sum::<usize>() > SELECTOR_SIZE_MAX {
        return Some("pod affinity terms and spread constraints with more than 1000 requirements and values");
    }
    None
}
