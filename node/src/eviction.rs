//! Evicts pods when the node runs out of memory, disk space, inodes or process IDs (kubelet: node-pressure eviction).
//!
//! One pod is evicted at a time, and the next check waits until its resources are free.
//! The containers of pods that have ended, and unused images, go before running pods.

mod plan;
mod policy;

use crate::cgroups::{Cgroups, Usage};
use crate::image_gc::Collector;
use crate::pods::observed::uid;
use crate::pods::resources::is_critical;
use crate::pods::worker::Shared;
use crate::stats::machine::{self, FileSystem, Level};
use crate::tasks::blocking;
use k8s_openapi::api::core::v1::Pod;
use plan::{Levels, Shortage, Tracker};
use policy::Resource;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) use policy::{Amount, Policy, Signal};

/// Time between two checks. It is shorter than the kubelet's, so that eviction more often precedes the OOM killer.
const PERIOD: Duration = Duration::from_secs(3);
/// Longest wait for an evicted pod after its grace period (kubelet: `podCleanupTimeout`).
const CLEAN_UP_MAX: Duration = Duration::from_secs(30);

/// Checks the node until the future is dropped.
pub(crate) async fn run(shared: Arc<Shared>, images: Arc<Collector>) {
    let Some(real) = &shared.options.real else { return };
    let (policy, mut tracker) = (&real.kubelet.eviction, Tracker::default());
    while !policy.thresholds.is_empty() {
        let (node, folder) = (Arc::clone(&shared), images.folder());
        let levels = blocking(move || Ok(levels(&node, folder))).await.unwrap_or_default();
        let (pressure, shortage) = tracker.observe(policy, &levels, Instant::now());
        let had_disk_pressure = shared.state.borrow().pressure.disk;
        shared.state.send_if_modified(|state| std::mem::replace(&mut state.pressure, pressure) != pressure);
        if pressure.disk && !had_disk_pressure {
            // Their workers remove their containers, which may free enough space until the next check.
            shared.roster.wake_ended();
        } else if let Some(shortage) = shortage {
            let resource = shortage.signal.resource();
            shared.recorder.node_warning("EvictionThresholdMet", format!("Attempting to reclaim {}", resource.name()));
            let has_removed_images = resource.is_disk() && images.free(u64::MAX).await > 0;
            if !tracker.postpones_eviction(has_removed_images) {
                evict(&shared, policy, &shortage).await;
            }
        }
        tokio::time::sleep(PERIOD).await;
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

async fn evict(shared: &Shared, policy: &Policy, shortage: &Shortage) {
    let resource = shortage.signal.resource();
    let mut candidates = Vec::new();
    for pod in shared.roster.active() {
        if !is_critical(&pod) && shared.roster.get(uid(&pod)).is_some_and(|entry| entry.termination.is_none()) {
            candidates.push((used(shared, &pod, resource).await, pod));
        }
    }
    let Some(pod) = plan::victim(&candidates, resource) else { return };
    let failure = shortage.failure(policy, pod);
    tracing::warn!(pod = pod.metadata.name, namespace = pod.metadata.namespace, "evicting a pod: {}", failure.message);
    let limit = CLEAN_UP_MAX + Duration::from_secs(failure.grace_seconds.unwrap_or(0).unsigned_abs());
    if tokio::time::timeout(limit, shared.roster.terminate(uid(pod), failure)).await.is_err() {
        tracing::warn!(pod = pod.metadata.name, "an evicted pod did not stop in time");
    }
}

/// The pod's usage of a resource.
async fn used(shared: &Shared, pod: &Pod, resource: Resource) -> u64 {
    if let Some(setup) = shared.setup.as_ref().filter(|_| resource.is_disk()) {
        let usage = setup.measure_pod(pod, &shared.runtime).await;
        return if resource == Resource::Inodes { usage.inodes } else { usage.disk_bytes(pod) };
    }
    let usage = shared.cgroups.as_ref().and_then(|cgroups| cgroups.usage_of(pod, None)).unwrap_or_default();
    if resource == Resource::Pids { usage.threads } else { usage.working_set_bytes }
}
