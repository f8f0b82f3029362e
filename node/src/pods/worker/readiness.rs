//! Reports the readiness of a pod while its worker waits: for the stop of containers, an image or volumes.
//!
//! Services use terminating pods only while they are ready, so a container can end its traffic by failing its probe.

use super::{RETRY, Worker};
use crate::pods::observed::Observed;
use crate::pods::{plan, status};
use crate::static_pods::is_static;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_cri::ContainerState;
use serde_json::json;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::Notify;

/// Fields of the status that show readiness. The others, such as the phase, change when the containers have stopped.
const FIELDS: [&str; 3] = ["conditions", "containerStatuses", "initContainerStatuses"];
/// Shorter work needs no report of its own, because the sync reports the status afterwards.
const SLOW_WORK_MIN: Duration = Duration::from_secs(1);

/// Passes a consumed notification on to the worker's main loop when it is dropped.
struct PendingWake<'a>(&'a Notify);

impl Drop for PendingWake<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Worker {
    /// Runs a step of a sync, and reports the readiness meanwhile if it is slow and containers are running.
    pub(super) async fn with_readiness<T>(&self, pod: &Pod, observed: &Observed, work: impl Future<Output = T>) -> T {
        let report = async {
            tokio::time::sleep(SLOW_WORK_MIN).await;
            Box::pin(self.report_readiness(pod, observed)).await
        };
        tokio::select! {
            done = work => done,
            never = report, if observed.running().next().is_some() => match never {},
        }
    }

    /// Reports the results of readiness probes, and containers that have already ended, until the future is dropped.
    pub(super) async fn report_readiness(&self, pod: &Pod, observed: &Observed) -> Infallible {
        if is_static(pod) || self.shared.setup.is_none() {
            std::future::pending::<Infallible>().await;
        }
        let (mut changes, mut pod) = (self.pod.clone(), pod.clone());
        // The notification can be about anything else, such as a failed liveness probe, so the worker must get it too.
        let mut pending_wake = None;
        loop {
            let newest = changes.borrow_and_update().clone();
            pod.status.clone_from(&newest.status);
            pod.metadata.resource_version.clone_from(&newest.metadata.resource_version);
            let has_failed = !self.report_if_changed(&pod, observed).await;
            tokio::select! {
                () = self.wake.notified() => {
                    pending_wake.get_or_insert_with(|| PendingWake(&self.wake));
                }
                Ok(()) = changes.changed() => {}
                () = tokio::time::sleep(RETRY), if has_failed => {}
            }
        }
    }

    /// Writes the status if it differs from the result of a probe, or shows an ended container as running.
    /// Returns false if that has failed.
    async fn report_if_changed(&self, pod: &Pod, observed: &Observed) -> bool {
        let (mut context, mut is_changed) = (self.context.clone(), false);
        let reported =
            pod.status.iter().flat_map(|all| all.container_statuses.iter().chain(&all.init_container_statuses));
        for one in reported.flatten() {
            let has_ended = observed.newest(&one.name).is_some_and(|newest| newest.state == ContainerState::Exited);
            is_changed |= has_ended && one.state.as_ref().is_some_and(|state| state.running.is_some());
            let result = observed.current(&one.name).and_then(|current| self.probes.readiness(&current.id));
            let Some(is_ready) = result else { continue };
            is_changed |= is_ready != one.ready;
            match is_ready {
                true => context.unready.remove(&one.name),
                false => context.unready.insert(one.name.clone()),
            };
        }
        if !is_changed {
            return true;
        }
        let now = Timestamp::now();
        // Without the plan, containers that wait for their restart would be shown as terminated.
        let plan = plan::plan(pod, observed, &self.backoff, &self.health, now);
        let mut status = status::status(pod, observed, &plan, &self.health, &context, now);
        if let Some(fields) = status.as_object_mut() {
            fields.retain(|key, _| FIELDS.contains(&key.as_str()));
        }
        let Some(mut patch) = status::patch(pod, &status) else { return true };
        // The worker does not wait for this request when the containers have stopped. With this precondition it cannot overwrite a
        // later status. After a conflict the watch brings the newer pod, which is checked again.
        patch["metadata"]["resourceVersion"] = json!(pod.metadata.resource_version);
        let written = self.patch_status(pod, patch).await;
        let name = pod.metadata.name.as_deref();
        written.inspect_err(|error| tracing::debug!(pod = name, %error, "failed to report readiness; retrying")).is_ok()
    }
}
