//! The pods that the node has admitted, with the resources that it has allocated to them.
//!
//! The watch of pods writes the roster. Admission, statistics and eviction read it, and each worker reads its own entry.

use super::observed::uid;
use super::plan::{PodFailure, is_terminal};
use super::resize::{self, Obstacle, Pinned, Requests};
use super::{resources, stored};
use crate::options::Capacity;
use crate::static_pods::is_static;
use api_machinery::amounts::Amounts;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval at which the waiting methods of [`Roster`] check their entries.
const STOP_POLL: Duration = Duration::from_millis(200);
/// [`Roster::reclaim`] selects one in this many finished pods.
const RECLAIM_DIVISOR: usize = 10;
/// Time for the selected pods to remove their containers. Without it, each waiting pod would select further ones.
const RECLAIM_PAUSE: Duration = Duration::from_secs(10);

/// Entries by pod UID, and the resources that cannot be resized.
#[derive(Default)]
pub(crate) struct Roster(Mutex<BTreeMap<String, Entry>>, Vec<Pinned>);

#[derive(Clone)]
pub(crate) struct Entry {
    /// The newest version of the pod, but with the allocated resources in its spec.
    pub(crate) pod: Arc<Pod>,
    /// Set while the desired resources are not allocated.
    pub(crate) pending: Option<Obstacle>,
    /// Set if the node has decided to end the pod.
    pub(crate) termination: Option<PodFailure>,
    /// The copy of a static pod in the API server.
    mirror: Option<Arc<Pod>>,
    desired: Arc<Pod>,
    /// The requests of `pod` and `desired`. Cached because admission, resizes and cgroups add up the requests of all pods.
    allocated_requests: Arc<Amounts>,
    desired_requests: Arc<Amounts>,
    /// True if the pod has ended and its resources are free, even if the API server does not know that yet.
    pub(crate) has_ended: bool,
    /// True if the pod has a running sandbox or container. It can have a final phase anyway, because other clients can set that.
    is_running: bool,
    pub(crate) leftovers: Leftovers,
    wake: Arc<Notify>,
}

/// The containers of a pod that has ended.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Leftovers {
    None,
    /// They stay in the runtime because of their logs.
    Kept,
    /// [`Roster::reclaim`] asked the worker at this time to remove them.
    RemovalRequested(Instant),
}

impl Entry {
    fn is_active(&self) -> bool {
        !self.has_ended && (self.is_running || !is_terminal(&self.pod))
    }
}

impl Roster {
    pub(crate) fn new(pinned: Vec<Pinned>) -> Self {
        Self(Mutex::default(), pinned)
    }

    /// Adds an admitted pod. `wake` is notified when its entry changes for other reasons than a change of the pod.
    pub(crate) fn add(&self, desired: Arc<Pod>, wake: Arc<Notify>) {
        let reported = resize::as_reported(&desired);
        // The resize is decided later, when the other pods of the node are known.
        let (pod, pending) = match resize::has_same_resources(&desired, &reported) {
            true => (Arc::clone(&desired), None),
            false => (Arc::new(reported), Some((resize::DEFERRED, String::new()))),
        };
        let desired_requests = requests_of(&desired);
        let entry = Entry {
            allocated_requests: if pending.is_none() { Arc::clone(&desired_requests) } else { requests_of(&pod) },
            desired_requests,
            pod,
            pending,
            termination: None,
            mirror: None,
            desired,
            has_ended: false,
            is_running: false,
            leftovers: Leftovers::None,
            wake,
        };
        self.0.lock().insert(uid(&entry.pod).to_owned(), entry);
    }

    /// Stores a new version of a pod, and allocates its resources if they fit.
    pub(crate) fn update(&self, desired: &Arc<Pod>, allocatable: &Capacity) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(uid(desired)) else { return };
        let is_new_request = !resize::has_same_resources(desired, &entry.desired);
        if is_new_request {
            entry.desired_requests = requests_of(desired);
        }
        entry.desired = Arc::clone(desired);
        if resize::has_same_resources(desired, &entry.pod) {
            (entry.pod, entry.pending) = (Arc::clone(desired), None);
        } else {
            entry.pod = Arc::new(resize::with_resources_of(desired, &entry.pod));
            // A deferred resize waits for its turn in `retry_resizes`.
            if entry.is_active() && (is_new_request || !matches!(entry.pending, Some((resize::DEFERRED, _)))) {
                allocate(&mut entries, uid(desired), allocatable, &self.1);
            }
        }
    }

    /// Allocates the deferred resizes that fit now, in the order of [`resize::rank`]. Pods that have ended are skipped: a node can
    /// have thousands, and each new message would be a write of their status.
    pub(crate) fn retry_resizes(&self, allocatable: &Capacity) {
        let mut entries = self.0.lock();
        let deferred = entries.values().filter(|entry| match &entry.pending {
            // Without a message, the resize has not been decided since `add`.
            Some((resize::DEFERRED, message)) => entry.is_active() || message.is_empty(),
            _ => false,
        });
        let mut deferred: Vec<Arc<Pod>> = deferred.map(|entry| Arc::clone(&entry.pod)).collect();
        deferred.sort_by_cached_key(|pod| resize::rank(pod));
        deferred.iter().for_each(|pod| allocate(&mut entries, uid(pod), allocatable, &self.1));
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Entry> {
        self.0.lock().get(uid).cloned()
    }

    /// The pods that use resources of the node.
    pub(crate) fn active(&self) -> Vec<Arc<Pod>> {
        self.0.lock().values().filter(|entry| entry.is_active()).map(|entry| Arc::clone(&entry.pod)).collect()
    }

    /// As [`Self::active`], with the allocated requests of each pod.
    pub(crate) fn active_with_requests(&self) -> Vec<(Arc<Pod>, Arc<Amounts>)> {
        let entries = self.0.lock();
        let active = entries.values().filter(|entry| entry.is_active());
        active.map(|entry| (Arc::clone(&entry.pod), Arc::clone(&entry.allocated_requests))).collect()
    }

    /// Makes the pod's worker end the pod, and waits until it has released its resources. Callers limit the time.
    pub(crate) async fn terminate(&self, uid: &str, failure: PodFailure) {
        if let Some(entry) = self.0.lock().get_mut(uid) {
            entry.termination = Some(failure);
            entry.wake.notify_one();
        }
        while self.get(uid).is_some_and(|entry| !entry.has_ended) {
            tokio::time::sleep(STOP_POLL).await;
        }
    }

    /// True if the pod is deleted, or the node has decided to end it.
    pub(crate) fn is_ending(&self, uid: &str) -> bool {
        self.get(uid)
            .is_some_and(|entry| entry.termination.is_some() || entry.pod.metadata.deletion_timestamp.is_some())
    }

    /// Waits until the node has decided to end the pod.
    pub(crate) async fn termination(&self, uid: &str) -> PodFailure {
        loop {
            if let Some(failure) = self.get(uid).and_then(|entry| entry.termination) {
                return failure;
            }
            tokio::time::sleep(STOP_POLL).await;
        }
    }

    pub(crate) fn set_mirror(&self, uid: &str, mirror: Option<&Arc<Pod>>) {
        if let Some(entry) = self.0.lock().get_mut(uid).filter(|entry| entry.mirror.as_ref() != mirror) {
            entry.mirror = mirror.cloned();
            entry.wake.notify_one();
        }
    }

    /// Stores fields in the status of a static pod, and returns its mirror pod.
    pub(crate) fn set_status(&self, uid: &str, fields: &Value) -> Option<Arc<Pod>> {
        let mut entries = self.0.lock();
        let entry = entries.get_mut(uid)?;
        let mut status = json!(entry.pod.status);
        status.as_object_mut()?.extend(fields.as_object()?.clone());
        let status = serde_json::from_value(status).ok()?;
        if entry.pod.status != status {
            Arc::make_mut(&mut entry.pod).status = status;
            entry.wake.notify_one();
        }
        entry.mirror.clone().filter(|_| entry.pod.metadata.deletion_timestamp.is_none())
    }

    /// Records if a pod that has ended still has containers. A requested removal stays recorded.
    pub(crate) fn set_has_leftovers(&self, uid: &str, has_any: bool) {
        if let Some(entry) = self.0.lock().get_mut(uid)
            && !matches!(entry.leftovers, Leftovers::RemovalRequested(_))
        {
            entry.leftovers = if has_any { Leftovers::Kept } else { Leftovers::None };
        }
    }

    /// Makes the pods that have finished first in the namespace of `waiting` remove their containers.
    pub(crate) fn reclaim(&self, waiting: &Pod) {
        let (mut entries, mut kept) = (self.0.lock(), Vec::new());
        for entry in entries.values_mut().filter(|entry| entry.pod.metadata.namespace == waiting.metadata.namespace) {
            match entry.leftovers {
                Leftovers::RemovalRequested(at) if at.elapsed() < RECLAIM_PAUSE => return,
                // Without its containers, the next agent would run a static pod again.
                Leftovers::Kept if is_terminal(&entry.pod) && !is_static(&entry.pod) => kept.push(entry),
                _ => {}
            }
        }
        kept.sort_by_cached_key(|entry| stored::finished_at(&entry.pod));
        kept.truncate(kept.len().div_ceil(RECLAIM_DIVISOR));
        for entry in kept {
            entry.leftovers = Leftovers::RemovalRequested(Instant::now());
            entry.wake.notify_one();
        }
    }

    /// Waits until no pod that has ended keeps its containers, which they remove under disk pressure. Callers limit the time.
    pub(crate) async fn until_without_leftovers(&self) {
        while self.0.lock().values().any(|entry| entry.leftovers == Leftovers::Kept) {
            tokio::time::sleep(STOP_POLL).await;
        }
    }

    /// Makes the workers of pods that have ended sync again.
    pub(crate) fn wake_ended(&self) {
        self.0.lock().values().filter(|entry| !entry.is_active()).for_each(|entry| entry.wake.notify_one());
    }

    /// Replaces a pod without updating its cached requests, so that a test can detect code that reads the containers.
    #[cfg(test)]
    pub(crate) fn replace_pod(&self, pod: Arc<Pod>) {
        let mut entries = self.0.lock();
        let entry = entries.get_mut(uid(&pod)).unwrap();
        entry.pod = pod;
    }

    pub(crate) fn set_running(&self, uid: &str, is_running: bool) {
        if let Some(entry) = self.0.lock().get_mut(uid) {
            entry.is_running = is_running;
        }
    }

    /// Reverts [`Self::set_ended`].
    pub(crate) fn set_active(&self, uid: &str) {
        if let Some(entry) = self.0.lock().get_mut(uid) {
            (entry.has_ended, entry.leftovers) = (false, Leftovers::None);
        }
    }

    pub(crate) fn set_ended(&self, uid: &str) {
        if let Some(entry) = self.0.lock().get_mut(uid) {
            entry.has_ended = true;
        }
    }
}

fn requests_of(pod: &Pod) -> Arc<Amounts> {
    Arc::new(pod.spec.as_ref().map(resources::requests).unwrap_or_default())
}

fn allocate(entries: &mut BTreeMap<String, Entry>, key: &str, allocatable: &Capacity, pinned: &[Pinned]) {
    let Some((key, mut entry)) = entries.remove_entry(key) else { return };
    let others = entries.values().filter(|other| other.is_active());
    let others: Vec<Requests> = others.map(|other| resize::requests(&other.allocated_requests)).collect();
    let (desired, allocated) = (resize::requests(&entry.desired_requests), resize::requests(&entry.allocated_requests));
    let pending = pinned.iter().find_map(|pinned| pinned.obstacle(&entry.desired, &entry.pod));
    let pending = pending.or_else(|| resize::obstacle(desired, allocated, &others, allocatable));
    if pending.is_none() {
        (entry.pod, entry.allocated_requests) = (Arc::clone(&entry.desired), Arc::clone(&entry.desired_requests));
    }
    if pending != entry.pending {
        entry.pending = pending;
        entry.wake.notify_one();
    }
    entries.insert(key, entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: Capacity = Capacity { milli_cpu: 4000, memory_bytes: 0, ephemeral_storage_bytes: 0, pods: 9 };

    /// A pod that runs with 2 CPUs and desires `cpu`.
    fn pod(uid: &str, cpu: &str) -> Arc<Pod> {
        let containers = |cpu: &str| json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        let (spec, status) = (json!({"containers": containers(cpu)}), json!({"containerStatuses": containers("2")}));
        Arc::new(serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec, "status": status})).unwrap())
    }

    // proves: KL-20
    #[test]
    fn a_resize_waits_until_it_fits_also_after_a_restart_of_the_agent() {
        let roster = Roster::default();
        let state = || {
            roster.retry_resizes(&NODE);
            let entry = roster.get("a").unwrap();
            (resources::Size::of_pod(&entry.pod).cpu_request, entry.pending.map(|pending| pending.0))
        };
        roster.add(pod("a", "3"), Arc::default());
        roster.add(pod("b", "2"), Arc::default());
        assert_eq!(state(), (2000, Some("Deferred")));
        roster.update(&pod("b", "1"), &NODE);
        assert_eq!(state(), (3000, None));
        roster.update(&pod("a", "5"), &NODE);
        assert_eq!(state(), (3000, Some("Infeasible")));
        roster.update(&pod("a", "4"), &NODE);
        assert_eq!(state(), (3000, Some("Deferred")));
        roster.set_ended("b");
        assert_eq!(state(), (4000, None));
    }

    #[test]
    fn the_resize_of_an_ended_pod_does_not_follow_the_other_pods() {
        let roster = Roster::default();
        roster.add(pod("a", "4"), Arc::default());
        roster.add(pod("b", "2"), Arc::default());
        roster.set_ended("a");
        roster.retry_resizes(&NODE);
        let before = roster.get("a").unwrap().pending;
        assert!(before.as_ref().is_some_and(|(_, message)| !message.is_empty()), "it is decided once");
        roster.update(&pod("b", "1"), &NODE);
        roster.retry_resizes(&NODE);
        assert_eq!(roster.get("a").unwrap().pending, before);
    }

    #[test]
    fn deferred_resizes_are_granted_by_priority_then_qos_class_then_age() {
        let (roster, mut node) = (Roster::default(), Capacity { milli_cpu: 8000, ..NODE });
        let order =
            [("d", 1, "Burstable", 4), ("c", 0, "Guaranteed", 3), ("b", 0, "Burstable", 1), ("a", 0, "Burstable", 2)];
        for (uid, priority, class, day) in order {
            let mut pod = json!(*pod(uid, "3"));
            pod["spec"]["priority"] = priority.into();
            pod["status"]["qosClass"] = class.into();
            let since = format!("2026-01-0{day}T00:00:00Z");
            pod["status"]["conditions"] = json!([{"type": "PodResizePending", "lastTransitionTime": since}]);
            roster.add(Arc::new(serde_json::from_value(pod).unwrap()), Arc::default());
        }
        for (uid, ..) in order {
            node.milli_cpu += 1000;
            // An event of the last pod does not let it overtake the others.
            roster.update(&roster.get("a").unwrap().desired, &node);
            roster.retry_resizes(&node);
            assert_eq!(roster.get(uid).unwrap().pending, None, "{uid}");
        }
    }

    #[test]
    fn deferred_resizes_do_not_read_the_containers_of_other_pods() {
        let roster = Roster::default();
        roster.add(pod("a", "3"), Arc::default());
        roster.add(pod("b", "2"), Arc::default());
        roster.replace_pod(pod("b", "4"));
        roster.retry_resizes(&NODE);
        let (_, message) = roster.get("a").unwrap().pending.unwrap();
        assert!(message.ends_with("requested: 3000, used: 2000, capacity: 4000"), "{message}");
    }

    #[test]
    fn a_finished_static_pod_keeps_its_containers_in_a_full_namespace() {
        for (annotation, is_kept) in [("kubernetes.io/config.hash", true), ("other", false)] {
            let pod =
                json!({"metadata": {"uid": "a", "annotations": {annotation: "a"}}, "status": {"phase": "Failed"}});
            let (roster, pod) = (Roster::default(), Arc::new(serde_json::from_value(pod).unwrap()));
            roster.add(Arc::clone(&pod), Arc::default());
            roster.set_has_leftovers("a", true);
            roster.reclaim(&pod);
            assert_eq!(roster.get("a").unwrap().leftovers == Leftovers::Kept, is_kept);
        }
    }
}
