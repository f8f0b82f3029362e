//! Applies changes of nodes and pods to the cache and the queue.

use crate::cache::Cache;
use crate::framework::ClusterEvent;
use crate::metrics::metrics;
use crate::pod_info::{PodInfo, nominated_node};
use crate::queue::SchedulingQueue;
use api_client::Delta;
use k8s_openapi::api::core::v1::{Node, Pod};
use std::sync::Arc;
use tokio::time::Instant;

pub(super) struct State {
    pub(super) queue: SchedulingQueue,
    pub(super) cache: Cache,
}

impl State {
    pub(super) fn handle_event(&mut self, event: &ClusterEvent) {
        self.queue.handle_event(event, Instant::now());
    }

    pub(super) fn node_changed(&mut self, delta: &Delta<Node>) {
        match delta {
            Delta::Applied { old, new } => {
                self.cache.set_node(Arc::clone(new));
                self.handle_event(&ClusterEvent::Node { old: old.clone(), new: Arc::clone(new) });
            }
            Delta::Deleted(node) => {
                self.cache.remove_node(node.metadata.name.as_deref().unwrap_or_default());
                self.handle_event(&ClusterEvent::NodeGone);
            }
        }
    }

    /// Applies the newest state of a pod. Returns true if the pod is gated.
    pub(super) fn pod_changed(&mut self, delta: &Delta<Pod>, pod: &Arc<PodInfo>) -> bool {
        let is_gone = matches!(delta, Delta::Deleted(_)) || is_finished(&pod.pod);
        let is_bound = !pod.node_name().is_empty();
        if !is_gone && !is_bound && !pod.is_terminating() {
            return self.queue.accepts(pod) && self.waiting_pod_changed(delta, pod);
        }
        self.queue.remove(pod.uid());
        self.nominate(pod, None);
        if is_gone {
            if let Some(counted) = self.cache.remove_pod(pod.uid()) {
                self.handle_event(&ClusterEvent::PodGone(counted));
            }
        } else if is_bound {
            self.bound_pod_changed(pod);
        }
        false
    }

    /// Sets or removes the nominated node of a pod, and retries the pods that its last nomination blocked.
    pub(super) fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) {
        if self.cache.nominate(pod, node).is_some_and(|old| Some(old.as_str()) != node) {
            self.handle_event(&ClusterEvent::PodGone(Arc::clone(pod)));
        }
    }

    pub(super) fn report(&self) {
        let (active, backoff, unschedulable, gated) = self.queue.lengths();
        for (name, length) in
            [("active", active), ("backoff", backoff), ("unschedulable", unschedulable), ("gated", gated)]
        {
            metrics().pending.with_label_values(&[name]).set(length as i64);
        }
        let (nodes, pods, assumed) = self.cache.lengths();
        for (name, length) in [("nodes", nodes), ("pods", pods), ("assumed_pods", assumed)] {
            metrics().cache_size.with_label_values(&[name]).set(length as i64);
        }
    }

    fn waiting_pod_changed(&mut self, delta: &Delta<Pod>, pod: &Arc<PodInfo>) -> bool {
        if !self.cache.is_assumed(pod.uid()) {
            // The cache is ahead of the status, unless the status has just changed.
            let is_same = matches!(delta, Delta::Applied { old: Some(old), .. } if nominated_node(old) == nominated_node(&pod.pod));
            let node = if is_same { self.cache.nomination(pod.uid()) } else { nominated_node(&pod.pod) };
            self.nominate(pod, node.map(str::to_owned).as_deref());
        } else if !self.queue.is_in_flight(pod.uid()) {
            return false;
        }
        self.queue.put(Arc::clone(pod), Instant::now()).is_some()
    }

    /// For waiting pods, a pod with other labels or requests is the end of one pod and the start of another.
    fn bound_pod_changed(&mut self, pod: &Arc<PodInfo>) {
        let old = self.cache.confirm(Arc::clone(pod));
        let is_new = old.as_ref().is_none_or(|old| old.node_name().is_empty());
        let replaced = old.filter(|old| {
            old.labels() != pod.labels() || old.requests != pod.requests || old.is_terminating() != pod.is_terminating()
        });
        if is_new || replaced.is_some() {
            self.handle_event(&ClusterEvent::PodAdded(Arc::clone(pod)));
        }
        if let Some(old) = replaced {
            self.handle_event(&ClusterEvent::PodGone(old));
        }
    }
}

/// True if all containers of a pod have ended and will not be restarted, so that it needs no resources.
fn is_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// True if the scheduler no longer counts the pod, or never did, because it was finished before this change.
pub(super) fn was_finished(delta: &Delta<Pod>) -> bool {
    match delta {
        Delta::Applied { old: Some(old), .. } => is_finished(old),
        Delta::Applied { old: None, new: pod } | Delta::Deleted(pod) => is_finished(pod),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_counted_until_it_finishes() {
        let pod = |phase: &str| {
            let status = serde_json::json!({ "phase": phase });
            Arc::new(serde_json::from_value::<Pod>(serde_json::json!({ "metadata": {}, "status": status })).unwrap())
        };
        let change = |old: Option<&str>, new| Delta::Applied { old: old.map(pod), new: pod(new) };
        for (delta, expected) in [
            (change(None, "Running"), false),
            (change(None, "Succeeded"), true),
            (change(Some("Running"), "Failed"), false),
            (change(Some("Failed"), "Failed"), true),
            (Delta::Deleted(pod("Running")), false),
            (Delta::Deleted(pod("Succeeded")), true),
        ] {
            assert_eq!(was_finished(&delta), expected, "{delta:?}");
        }
    }
}
