//! Evicts pods when the node runs out of memory, disk space, inodes or process IDs (kubelet: node-pressure eviction).
//!
//! One pod is evicted at a time, and the next check waits until its resources are free.
//! The containers of pods that have ended, and unused images, go before running pods.
//!
//! Disks are checked in a loop of their own. Removing images and measuring the files of all pods can take minutes, and a
//! shortage of memory cannot wait that long.

mod plan;
mod policy;

use crate::cgroups::{Cgroups, Usage};
use crate::image_gc::Collector;
use crate::node::state::Pressure;
use crate::pods::observed::{reported, uid};
use crate::pods::overdue::enforce_stop;
use crate::pods::plan::PodFailure;
use crate::pods::resources::is_critical;
use crate::pods::worker::Shared;
use crate::stats::machine::{self, FileSystem, Level};
use crate::tasks::blocking;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use plan::{Files, Levels, Shortage, Tracker, Used};
use policy::Resource;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub(crate) use policy::{Amount, Policy, Signal};

/// Time between two checks. It is shorter than the kubelet's, so that eviction more often precedes the OOM killer.
const PERIOD: Duration = Duration::from_secs(3);
/// Longest wait for an evicted pod after its grace period (kubelet: `podCleanupTimeout`), and for the containers of ended pods.
const CLEAN_UP_MAX: Duration = Duration::from_secs(30);

/// Checks the node until the future is dropped.
pub(crate) async fn run(shared: Arc<Shared>, images: Arc<Collector>) {
    let Some(real) = &shared.options.real else { return };
    let (policy, evicting) = (&real.kubelet.eviction, Mutex::new(()));
    let [for_disks, for_others] = [true, false].map(|checks_disks| Checker {
        shared: &shared,
        images: &images,
        policy,
        evicting: &evicting,
        checks_disks,
        tracker: Tracker::default(),
        removal_deadline: None,
    });
    tokio::join!(for_disks.run(), for_others.run());
}

/// Checks either the disks, or memory and process IDs.
struct Checker<'a> {
    shared: &'a Arc<Shared>,
    images: &'a Collector,
    policy: &'a Policy,
    /// Shared by both checkers, and held from the choice of a pod until it has stopped.
    evicting: &'a Mutex<()>,
    checks_disks: bool,
    tracker: Tracker,
    /// See [`Self::wait_for_ended_pods`].
    removal_deadline: Option<Instant>,
}

impl Checker<'_> {
    async fn run(mut self) {
        while self.policy.thresholds.iter().any(|one| one.signal.resource().is_disk() == self.checks_disks) {
            let had_disk_pressure = self.shared.state.borrow().pressure.disk;
            let (pressure, shortage) = self.observe().await;
            if pressure.disk && !had_disk_pressure {
                // Their workers remove their containers, which may free enough space until the next check.
                self.shared.roster.wake_ended();
            } else if let Some(shortage) = shortage {
                self.reclaim(&shortage).await;
            } else {
                self.removal_deadline = None;
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Reads the levels of this checker's resources, and updates their conditions in the node's state.
    async fn observe(&mut self) -> (Pressure, Option<Shortage>) {
        let (node, folder, checks_disks) = (Arc::clone(self.shared), self.images.folder(), self.checks_disks);
        let mut levels = blocking(move || Ok(levels(&node, folder))).await.unwrap_or_default();
        levels.retain(|(signal, _)| signal.resource().is_disk() == checks_disks);
        let (own, shortage) = self.tracker.observe(self.policy, &levels, Instant::now());
        self.shared.state.send_if_modified(|state| {
            let old = state.pressure;
            state.pressure = match checks_disks {
                true => Pressure { disk: own.disk, ..old },
                false => Pressure { disk: old.disk, ..own },
            };
            state.pressure != old
        });
        (own, shortage)
    }

    /// Waits until ended pods have removed their containers. A removal that hangs delays only one eviction of a shortage.
    async fn wait_for_ended_pods(&mut self) {
        let deadline = *self.removal_deadline.get_or_insert_with(|| Instant::now() + CLEAN_UP_MAX);
        match tokio::time::timeout_at(deadline, self.shared.roster.until_without_leftovers()).await {
            Ok(()) => self.removal_deadline = None,
            Err(_) => tracing::warn!("the containers of ended pods were not removed in time"),
        }
    }

    /// Removes unused images, or evicts one pod.
    async fn reclaim(&mut self, first: &Shortage) {
        let (shared, evicting, resource) = (self.shared, self.evicting, first.signal.resource());
        shared.recorder.node_warning("EvictionThresholdMet", format!("Attempting to reclaim {}", resource.name()));
        let mut measured = None;
        if resource.is_disk() {
            self.wait_for_ended_pods().await;
            let has_removed_images = first.files != Files::LogsAndVolumes && self.images.free(u64::MAX).await > 0;
            if self.tracker.postpones_eviction(has_removed_images) {
                return;
            }
            // This can take minutes, so the lock is not held yet.
            measured = Some(measure(shared, first).await);
        }
        let _evicting = evicting.lock().await;
        // The shortage may have ended during the measurement, or through an eviction by the other checker.
        let (_, shortage) = self.observe().await;
        let Some(shortage) = shortage.filter(|one| one.signal.resource() == resource && one.files == first.files)
        else {
            return;
        };
        let candidates = match measured {
            Some(candidates) => candidates,
            None => measure(shared, first).await,
        };
        evict(shared, self.policy, &shortage, candidates).await;
    }
}

fn levels(shared: &Shared, image_folder: Option<PathBuf>) -> Levels {
    let Some(real) = &shared.options.real else { return Levels::new() };
    let memory =
        |capacity: u64, used: Usage| Level { available: capacity.saturating_sub(used.working_set_bytes), capacity };
    let machine = machine::usage();
    let for_pods = shared.options.capacity.memory_bytes.saturating_sub(real.kubelet.reserved.memory_bytes);
    let (node, images) = (FileSystem::read(&real.root), image_folder.and_then(|folder| FileSystem::read(&folder)));
    let levels = [
        (Signal::Memory, machine.limit_bytes.map(|all| memory(all, machine))),
        (Signal::Memory, shared.cgroups.as_ref().and_then(Cgroups::usage).map(|used| memory(for_pods, used))),
        (Signal::NodeBytes, node.map(|it| it.bytes)),
        (Signal::NodeInodes, node.map(|it| it.inodes)),
        (Signal::ImageBytes, images.map(|it| it.bytes)),
        (Signal::ImageInodes, images.map(|it| it.inodes)),
        (Signal::Pids, machine::pids()),
    ];
    levels.into_iter().filter_map(|(signal, level)| Some((signal, level?))).collect()
}

/// The pods that may be evicted.
fn evictable(shared: &Shared) -> Vec<Arc<Pod>> {
    let mut pods = shared.roster.active();
    pods.retain(|pod| {
        !is_critical(pod) && shared.roster.get(uid(pod)).is_some_and(|entry| entry.termination.is_none())
    });
    pods
}

/// The pods that may be evicted, each with its usage of a resource.
async fn measure(shared: &Shared, shortage: &Shortage) -> Vec<(Used, Arc<Pod>)> {
    let pods = evictable(shared);
    // `ContainerSetup` limits the number of pods whose files are measured at the same time.
    let usages = join_all(pods.iter().map(|pod| used(shared, pod, shortage))).await;
    usages.into_iter().zip(pods).collect()
}

async fn evict(shared: &Arc<Shared>, policy: &Policy, shortage: &Shortage, mut candidates: Vec<(Used, Arc<Pod>)>) {
    // Pods can have ended since they were measured.
    let remaining: BTreeSet<String> = evictable(shared).iter().map(|pod| uid(pod).to_owned()).collect();
    candidates.retain(|(_, pod)| remaining.contains(uid(pod)));
    let Some((mut used, pod)) = plan::victim(candidates, shortage.signal.resource()) else { return };
    if shortage.signal == Signal::Memory {
        let (node, pod) = (Arc::clone(shared), Arc::clone(&pod));
        used.containers = blocking(move || Ok(memory_of_containers(&node, &pod))).await.unwrap_or_default();
    }
    let failure = shortage.failure(policy, &pod, &used);
    tracing::warn!(pod = pod.metadata.name, namespace = pod.metadata.namespace, "evicting a pod: {}", failure.message);
    terminate(shared, &pod, failure).await;
}

/// Lets the worker stop an evicted pod, and waits for that for a limited time.
pub(crate) async fn terminate(shared: &Shared, pod: &Pod, failure: PodFailure) {
    let grace = Duration::from_secs(failure.grace_seconds.unwrap_or(0).unsigned_abs());
    // The worker enforces the stop too, but it may be waiting for another call of the runtime.
    let stop = enforce_stop(shared, uid(pod), grace, shared.roster.terminate(uid(pod), failure));
    if tokio::time::timeout(grace + CLEAN_UP_MAX, stop).await.is_err() {
        tracing::warn!(pod = pod.metadata.name, "an evicted pod did not stop in time");
    }
}

/// The pod's usage of the resource that is short.
async fn used(shared: &Shared, pod: &Pod, shortage: &Shortage) -> Used {
    let resource = shortage.signal.resource();
    if let Some(setup) = shared.setup.as_ref().filter(|_| resource.is_disk()) {
        let (usage, _) = setup.measure_pod(pod, &shared.runtime).await;
        return shortage.files.used(pod, usage, resource);
    }
    let usage = shared.cgroups.as_ref().and_then(|cgroups| cgroups.usage_of(pod, None)).unwrap_or_default();
    Used { total: if resource == Resource::Pids { usage.threads } else { usage.working_set_bytes }, ..Used::default() }
}

fn memory_of_containers(shared: &Shared, pod: &Pod) -> BTreeMap<String, u64> {
    let used = reported(pod).filter_map(|(id, status)| {
        Some((status.name.clone(), shared.cgroups.as_ref()?.usage_of(pod, Some(id))?.working_set_bytes))
    });
    used.collect()
}
