//! Ends a pod whose containers the runtime has not stopped in time.
//!
//! A tenant can block the stop in containerd: with a client of `attach` that does not read, or with an exec or a start that hangs in runc
//! and so blocks the pod's shim. The pod would keep its memory and volumes, and the agent would evict other pods instead.

use super::worker::Shared;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::broadcast;

/// Delay from the end of the grace period to the first kill, and between kills. Must be shorter than `eviction::CLEAN_UP_MAX`.
const MARGIN: Duration = Duration::from_secs(10);
/// Capacity of the channel. A receiver that falls behind loses reports; they are repeated every [`MARGIN`].
const REPORTS_MAX: usize = 64;

/// Notifies exec, attach and port-forward sessions that their pod has not stopped in time.
#[derive(Clone)]
pub struct OverduePods(broadcast::Sender<String>);

impl Default for OverduePods {
    fn default() -> Self {
        Self(broadcast::Sender::new(REPORTS_MAX))
    }
}

impl OverduePods {
    /// Waits until the pod is overdue.
    pub(crate) async fn wait_for(&self, uid: &str) {
        let mut reports = self.0.subscribe();
        // The channel cannot close, because `self` is a sender.
        while !reports.recv().await.is_ok_and(|overdue| overdue == uid) {}
    }
}

/// Runs `stop`, which must stop the whole pod. If it has not ended [`MARGIN`] after `grace`, the streams of the pod are closed and all
/// its processes are killed.
pub(crate) async fn enforce_stop<T>(shared: &Shared, uid: &str, grace: Duration, stop: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        stopped = stop => stopped,
        never = keep_killing(shared, uid, grace) => match never {},
    }
}

async fn keep_killing(shared: &Shared, uid: &str, grace: Duration) -> Infallible {
    tokio::time::sleep(grace).await;
    loop {
        tokio::time::sleep(MARGIN).await;
        tracing::warn!(uid, "a pod has not stopped in time; closing its streams and killing its processes");
        // Fails only if the node has no streams.
        let _ = shared.overdue.0.send(uid.to_owned());
        if let Some(cgroups) = &shared.cgroups
            && let Err(error) = cgroups.kill_pod(uid).await
        {
            tracing::warn!(uid, %error, "failed to kill the processes of a pod");
        }
    }
}
