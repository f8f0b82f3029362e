//! Evicts a pod that exceeds its storage limits. This runs concurrently with the pod's syncs, which hooks and grace periods can
//! block for any time.

use super::Shared;
use crate::container_setup::usage;
use crate::pods::observed::Observed;
use crate::pods::plan::{self, Health, PodFailure};
use k8s_openapi::api::core::v1::Pod;
use std::time::Duration;

/// Time between two measurements of a pod, as in the kubelet's eviction manager.
const PERIOD: Duration = Duration::from_secs(10);
/// The pause after a measurement is at least this many times as long as the time spent on files and layers.
const PAUSE_FACTOR: u32 = 10;

/// Measures the pod periodically until it has ended or the node ends it. Returns at once if it has no limits.
pub(super) async fn enforce(shared: &Shared, uid: &str) {
    let Some(setup) = &shared.setup else { return };
    let limited_pod = || {
        let entry = shared.roster.get(uid)?;
        (entry.termination.is_none() && usage::is_limited(&entry.pod)).then_some(entry.pod)
    };
    while let Some(pod) = limited_pod() {
        let mut pause = PERIOD;
        match Observed::read(shared.runtime.as_ref(), uid).await {
            Ok(observed) if is_active(&pod, &observed) => {
                let (used, time_spent) = setup.measure_running(&pod, &observed, &shared.runtime).await;
                pause = pause.max(time_spent * PAUSE_FACTOR);
                if let Some(message) = usage::eviction_message(&pod, &used) {
                    // A pod that has ended or was evicted during the measurement keeps that result.
                    let newest = Observed::read(shared.runtime.as_ref(), uid).await;
                    if limited_pod().zip(newest.ok()).is_some_and(|(pod, newest)| is_active(&pod, &newest)) {
                        return shared.roster.terminate(uid, PodFailure::storage_limit(message)).await;
                    }
                }
            }
            // A final phase is not enough: a client can revert it before the worker has seen it.
            Ok(_) if shared.roster.get(uid).is_none_or(|entry| entry.has_ended) => return,
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(uid, %error, "failed to list the containers of a pod to measure them; retrying")
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// True if a container runs, or if one has run and the pod waits for the next one.
fn is_active(pod: &Pod, observed: &Observed) -> bool {
    let is_ending = plan::is_terminal(pod)
        || pod.metadata.deletion_timestamp.is_some()
        || pod.spec.as_ref().is_none_or(|spec| plan::is_done(spec, observed, &Health::default()));
    let has_started = observed.sandbox().is_some() && !observed.containers.is_empty();
    observed.running().next().is_some() || (has_started && !is_ending)
}
