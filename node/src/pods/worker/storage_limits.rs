//! Evicts a pod that exceeds its storage limits. This runs concurrently with the pod's syncs, which hooks and grace periods can
//! block for any time.

use super::Shared;
use crate::container_setup::usage;
use crate::pods::observed::Observed;
use crate::pods::plan::{self, PodFailure};
use std::time::Duration;

/// Time between two measurements of a pod, as in the kubelet's eviction manager.
const PERIOD: Duration = Duration::from_secs(10);
/// The pause after a measurement is at least this many times as long as the measurement.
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
            Ok(observed) if is_running(&observed) => {
                let (used, took) = setup.measure_running(&pod, &observed, &shared.runtime).await;
                pause = pause.max(took * PAUSE_FACTOR);
                if let Some(message) = usage::eviction_message(&pod, &used) {
                    // A pod that has ended or was evicted during the measurement keeps that result.
                    let newest = Observed::read(shared.runtime.as_ref(), uid).await;
                    if newest.as_ref().is_ok_and(is_running) && limited_pod().is_some() {
                        return shared.roster.terminate(uid, PodFailure::storage_limit(message)).await;
                    }
                }
            }
            Ok(_) if plan::is_terminal(&pod) => return,
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(uid, %error, "failed to list the containers of a pod to measure them; retrying")
            }
        }
        tokio::time::sleep(pause).await;
    }
}

fn is_running(observed: &Observed) -> bool {
    observed.running().next().is_some()
}
