//! Unsupported: rejects pods that need features that this scheduler lacks, so that no pod runs where it must not.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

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
    None
}
