//! Applies changes of nodes and pods to the cache and the queue.

use crate::cache::Cache;
use crate::framework::ClusterEvent;
use crate::metrics::Lengths;
use crate::pod_info::{PodInfo, nominated_node};
use crate::queue::SchedulingQueue;
use api_client::Delta;
use k8s_openapi::api::core::v1::{Node, Pod};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Number of changed nodes and pods at which the snapshot is refreshed even if no pod waits. This frees their old states.
const OUTDATED_OBJECTS_MAX: usize = 256;

pub(super) struct State {
    pub(super) queue: SchedulingQueue,
    pub(super) cache: Cache,
    /// The assumed pods that wait for a permission, by uid. The removal of an entry cancels the wait.
    pub(super) waits: HashMap<String, oneshot::Sender<()>>,
    lengths: Lengths,
}

impl State {
    pub(super) fn new(queue: SchedulingQueue) -> Self {
        Self { queue, cache: Cache::default(), waits: HashMap::new(), lengths: Lengths::default() }
    }

    /// Applies a change. Also returns true if the scheduling task has work now, or at another time than before.
    pub(super) fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> (T, bool) {
        let due = self.queue.next_due();
        let result = change(self);
        self.report();
        let has_work = self.queue.has_active() || self.cache.changes() >= OUTDATED_OBJECTS_MAX;
        (result, has_work || self.queue.next_due() != due)
    }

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

    /// Applies the newest state of a pod.
    pub(super) fn pod_changed(&mut self, delta: &Delta<Pod>, pod: &Arc<PodInfo>) {
        let is_gone = matches!(delta, Delta::Deleted(_)) || is_finished(&pod.pod);
        let is_bound = !pod.node_name().is_empty();
        if !is_gone && !is_bound && !pod.is_terminating() {
            if self.queue.accepts(pod) {
                self.waiting_pod_changed(delta, pod);
            }
            return;
        }
        self.queue.remove(pod.uid());
        self.nominate(pod, None);
        if is_gone {
            // Cancels the wait. Its task would keep the deleted pod in memory, outside all quotas.
            self.waits.remove(pod.uid());
            if let Some(counted) = self.cache.remove_pod(pod.uid()) {
                self.handle_event(&ClusterEvent::PodGone(counted));
            }
        } else if is_bound {
            self.bound_pod_changed(pod);
        }
    }

    /// Sets or removes the nominated node of a pod, and retries the pods that its last nomination blocked.
    pub(super) fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) {
        if self.cache.nominate(pod, node).is_some_and(|old| Some(&*old) != node) {
            self.handle_event(&ClusterEvent::PodGone(Arc::clone(pod)));
        }
    }

    /// Cancels the binding of a pod that waits for a permission, and frees its node. False if the pod does not wait.
    pub(super) fn cancel_wait(&mut self, uid: &str) -> bool {
        let is_cancelled = self.cache.is_assumed(uid) && self.waits.remove(uid).is_some();
        if is_cancelled {
            self.cache.forget(uid);
        }
        is_cancelled
    }

    pub(super) fn report(&self) {
        let pending = self.lengths.pending.iter().zip(<[usize; 4]>::from(self.queue.lengths()));
        let cache = self.lengths.cache.iter().zip(<[usize; 3]>::from(self.cache.lengths()));
        pending.chain(cache).for_each(|(gauge, length)| gauge.set(length as i64));
    }

    fn waiting_pod_changed(&mut self, delta: &Delta<Pod>, pod: &Arc<PodInfo>) {
        if !self.cache.is_assumed(pod.uid()) {
            // After the first attempt, the status only repeats the decisions of this scheduler, and can be late.
            let is_same = matches!(delta, Delta::Applied { old: Some(old), .. } if nominated_node(old) == nominated_node(&pod.pod));
            let keeps_cached = is_same || self.queue.was_attempted(pod.uid());
            let node = if keeps_cached { self.cache.nomination(pod.uid()) } else { nominated_node(&pod.pod) };
            self.nominate(pod, node.map(str::to_owned).as_deref());
        } else if !self.queue.is_in_flight(pod.uid()) {
            return;
        }
        self.queue.put(Arc::clone(pod), Instant::now());
    }

    /// For waiting pods, a pod with other labels or requests is the end of one pod and the start of another.
    fn bound_pod_changed(&mut self, pod: &Arc<PodInfo>) {
        let old = self.cache.confirm(pod);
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
pub(super) fn is_finished(pod: &Pod) -> bool {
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
    use crate::testing::{node, pod, queue};

    #[test]
    fn the_scheduling_task_is_woken_for_active_pods_new_deadlines_and_many_changed_nodes() {
        let (mut state, now) = (State::new(queue()), Instant::now());
        assert!(state.change(|state| state.queue.put(pod("p"), now)).1);
        state.queue.pop(now).unwrap();
        assert!(state.change(|state| state.queue.reject("p", ["NodeResourcesFit"].into(), now)).1);
        for number in 1..=OUTDATED_OBJECTS_MAX {
            let ((), is_woken) = state.change(|state| state.cache.set_node(node(&format!("n{number}"))));
            assert_eq!(is_woken, number == OUTDATED_OBJECTS_MAX, "{number}");
        }
    }

    #[test]
    fn a_late_change_of_the_status_does_not_undo_a_newer_decision() {
        let (plain, nominated) = (pod("p"), pod(r#"p status={"nominatedNodeName":"n"}"#));
        for (old, new, decided) in [(&plain, &nominated, None), (&nominated, &plain, Some("other"))] {
            let mut state = State::new(queue());
            state.pod_changed(&Delta::Applied { old: None, new: Arc::clone(&old.pod) }, old);
            assert_eq!(state.cache.nomination("p"), nominated_node(&old.pod));
            state.queue.pop(Instant::now()).unwrap();
            state.nominate(old, decided);
            state.pod_changed(&Delta::Applied { old: Some(Arc::clone(&old.pod)), new: Arc::clone(&new.pod) }, new);
            assert_eq!(state.cache.nomination("p"), decided);
        }
    }

    #[test]
    fn a_pod_that_loses_its_nomination_during_an_attempt_does_not_wait_for_an_event() {
        let (mut queue, now) = (queue(), Instant::now());
        queue.put(pod("p"), now);
        queue.pop(now).unwrap();
        queue.retry("p", now);
        queue.reject("p", ["NodeResourcesFit"].into(), now);
        assert_eq!(queue.lengths(), (0, 1, 0, 0));
    }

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
