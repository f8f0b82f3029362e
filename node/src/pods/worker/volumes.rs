//! Handles a pod's volumes and termination messages.

use super::{Failure, RETRY, Worker};
use crate::container_setup::fields::find;
use crate::container_setup::storage;
use crate::pods::ephemeral;
use crate::pods::observed::{Observed, uid};
use crate::pods::plan::Plan;
use crate::pods::roster::Leftovers;
use crate::pods::unsupported::Rejection;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_cri::ContainerState;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time that work in volumes gets after the deletion or eviction of its pod. Work that does not hang ends within it, and is
/// therefore not interrupted halfway.
const LAST_WORK_MAX: Duration = Duration::from_secs(2);
/// Time between two events about volumes that are still being set up, as in the kubelet.
const SLOW_EVENT_PERIOD: Duration = Duration::from_secs(2 * 60);
/// Time before a pod fails if the node cannot attach more volumes (kubelet: `podAttachAndMountTimeout`). Others may be detached meanwhile.
const ATTACHMENT_WAIT: Duration = Duration::from_secs(123);

impl Worker {
    /// As [`Self::unless_ending`], for work in the pod's volumes. It can hang for any time, for example on an NFS server.
    pub(super) async fn unless_stuck<T>(&self, mut work: impl Future<Output = T> + Unpin) -> Result<T, Failure> {
        if let Ok(done) = self.unless_ending(&mut work).await {
            return Ok(done);
        }
        tokio::time::timeout(LAST_WORK_MAX, work).await.map_err(|_| Failure::Interrupted)
    }

    /// Creates or updates the pod's volumes. Returns false until they exist; the pod then waits with `ContainerCreating`. If a later
    /// update fails, the old files stay.
    pub(super) async fn ensure_volumes(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        plan: &Plan,
        now: Timestamp,
    ) -> Result<bool, Failure> {
        let Some(setup) = self.shared.setup.clone() else { return Ok(true) };
        let ips = observed.sandbox().map(|sandbox| sandbox.ips.clone()).unwrap_or_default();
        let mut state = std::mem::take(&mut self.volumes);
        let work = Box::pin(async {
            tokio::select! {
                outcome = self.with_readiness(pod, observed, setup.ensure_volumes(pod, &ips, &mut state)) => outcome,
                never = self.report_slow_volumes(pod) => match never {},
            }
        });
        let outcome = self.unless_stuck(work).await;
        self.volumes = state;
        for (reason, message) in self.volumes.certificates.new_warnings(now) {
            self.shared.recorder.pod(pod, None, true, reason, message);
        }
        let Err(error) = outcome? else {
            self.volume_error = None;
            self.volumes_failing_since = None;
            return Ok(true);
        };
        self.volumes_failing_since.get_or_insert_with(Instant::now);
        if self.volume_error.as_ref().is_none_or(|(last, _)| *last != error) {
            self.shared.recorder.pod(pod, None, true, "FailedMount", error.clone());
            self.volume_error = Some((error, Instant::now()));
        }
        if !self.volumes.is_made() {
            self.report(pod, observed, plan, now).await?;
            self.reject_if_over_limit(pod, observed).await?;
        }
        Ok(self.volumes.is_made())
    }

    /// Fails a waiting pod if the node cannot attach more volumes, so that its controller replaces it.
    async fn reject_if_over_limit(&mut self, pod: &Pod, observed: &Observed) -> Result<(), Failure> {
        let is_overdue =
            observed.is_stopped() && self.volumes_failing_since.is_some_and(|since| since.elapsed() >= ATTACHMENT_WAIT);
        let Some(setup) = self.shared.setup.as_ref().filter(|_| is_overdue) else { return Ok(()) };
        if let Some(name) = self.unless_ending(Box::pin(setup.csi.check_limits(uid(pod)))).await? {
            let message =
                format!("Node has reached its volume attachment limit, rejecting pod. unattached volumes=[{name}]");
            self.health.rejection = Some(Rejection::new("VolumeAttachmentLimitExceeded", message));
            // Resets the back-off. The short wait that remains lets the new limit reach the CSINode before the pod is replaced.
            self.volume_error = None;
            self.volumes_failing_since = None;
        }
        Ok(())
    }

    async fn report_slow_volumes(&self, pod: &Pod) -> Infallible {
        loop {
            tokio::time::sleep(SLOW_EVENT_PERIOD).await;
            let message =
                "Unable to attach or mount volumes: still waiting for a disk, a driver or the change to the fsGroup";
            self.shared.recorder.pod(pod, None, true, "FailedMount", message.to_owned());
        }
    }

    /// Shortest time until the volumes are tried again. It equals the age of their error, so it doubles with each retry, as in the
    /// kubelet. The limit keeps the pod's other volumes current.
    pub(super) fn volume_backoff(&self) -> Duration {
        self.volume_error.as_ref().map_or(RETRY, |(_, since)| since.elapsed().clamp(RETRY, storage::REFRESH))
    }

    /// Removes the volumes of a pod that has ended, once. The pod can stay in the API server for days, and its volumes would
    /// occupy disk and memory.
    pub(super) async fn remove_volumes(&mut self, pod: &Pod, observed: &Observed) -> Result<(), Failure> {
        self.volumes = storage::State::default();
        let is_emptied = self.empty_network_files(pod, observed).await;
        self.shared.roster.set_has_leftovers(uid(pod), !observed.containers.is_empty());
        let is_released = CancellationToken::new();
        let release = async {
            let _guard = is_released.drop_guard_ref();
            self.release_volumes(pod).await
        };
        let remove = async {
            // The release can hang, and disk pressure can begin meanwhile.
            is_released.run_until_cancelled(self.until_disk_pressure()).await;
            self.remove_containers_if_needed(pod, observed).await
        };
        // Concurrently: the removal of a container can take minutes, and can need the space of the volumes.
        let (removed, released) = tokio::join!(remove, release);
        self.has_removed_volumes = released? && is_emptied;
        removed
    }

    async fn until_disk_pressure(&self) {
        // It cannot fail, because `self` has the sender.
        let _ = self.shared.state.subscribe().wait_for(|state| state.pressure.disk).await;
    }

    /// Returns false if a file could not be emptied.
    async fn empty_network_files(&self, pod: &Pod, observed: &Observed) -> bool {
        let Some(setup) = self.shared.setup.as_ref().filter(|_| !self.has_removed_volumes) else { return true };
        let folders = observed.sandboxes.iter().filter_map(|one| self.shared.runtime.sandbox_folder(&one.id));
        let Err(error) = setup.empty_network_files(pod, folders.collect()).await else { return true };
        tracing::warn!(pod = pod.metadata.name, %error, "failed to empty the network files of an ended pod; retrying");
        false
    }

    /// Removes the containers and logs of a pod that has ended, under disk pressure or if its namespace is full.
    async fn remove_containers_if_needed(&self, pod: &Pod, observed: &Observed) -> Result<(), Failure> {
        let roster = &self.shared.roster;
        if observed.containers.is_empty() {
            return Ok(());
        }
        if roster.get(uid(pod)).is_some_and(|entry| matches!(entry.leftovers, Leftovers::RemovalRequested(_))) {
            let message = "Removing the containers and logs: the namespace has reached its limit on this node";
            self.shared.recorder.pod(pod, None, false, "ContainersRemoved", message.to_owned());
        } else if !self.shared.state.borrow().pressure.disk {
            return Ok(());
        }
        for one in &observed.containers {
            self.remove_container(pod, one).await?;
        }
        roster.set_has_leftovers(uid(pod), false);
        Ok(())
    }

    /// Returns false if the folder of the volumes is left.
    async fn release_volumes(&self, pod: &Pod) -> Result<bool, Failure> {
        let Some(setup) = self.shared.setup.as_ref().filter(|_| !self.has_removed_volumes) else { return Ok(true) };
        self.shared.release(uid(pod)).await?;
        let Err(error) = setup.remove_volumes(pod).await else { return Ok(true) };
        tracing::warn!(pod = pod.metadata.name, %error, "failed to remove the volumes of an ended pod; retrying");
        Ok(false)
    }

    /// Adds the termination messages of ended containers. If a failed container wrote none, this can be the end of its
    /// log.
    pub(super) async fn read_termination_messages(&self, pod: &Pod, observed: &mut Observed) {
        let Some(setup) = &self.shared.setup else { return };
        let ended = observed.containers.iter_mut().filter(|one| one.state == ContainerState::Exited);
        for one in ended.filter(|one| one.message.is_empty()) {
            let message = setup.termination_message(uid(pod), &one.name, one.attempt).await;
            one.message = message.unwrap_or_default();
            if one.message.is_empty() && one.exit_code != 0 && falls_back_to_logs(pod, &one.name) {
                one.message = setup.termination_message_from_log(&one.log_path).await.unwrap_or_default();
            }
        }
    }
}

fn falls_back_to_logs(pod: &Pod, container: &str) -> bool {
    let of_ephemeral = || Some(&ephemeral::all(pod).find(|one| one.name == container)?.termination_message_policy);
    let policy = find(pod, container).map(|one| &one.termination_message_policy).or_else(of_ephemeral);
    policy.and_then(Option::as_deref) == Some("FallbackToLogsOnError")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ephemeral_containers_can_fall_back_to_their_logs() {
        let list =
            |name| json!([{"name": name, "terminationMessagePolicy": "FallbackToLogsOnError"}, {"name": "plain"}]);
        let pod = serde_json::from_value(json!({"spec": {"containers": list("c"), "ephemeralContainers": list("e")}}))
            .unwrap();
        assert_eq!(
            ["c", "e", "plain", "unknown"].map(|name| falls_back_to_logs(&pod, name)),
            [true, true, false, false]
        );
    }
}
