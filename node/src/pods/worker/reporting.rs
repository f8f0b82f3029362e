//! Writes the status of a pod to the API server.

use super::{Failure, Worker};
use crate::api_request::API_MAX;
use crate::pods::observed::{Observed, has_host_network, uid};
use crate::pods::plan::{self, Plan};
use crate::pods::status;
use crate::static_pods::is_static;
use api_client::errors::is_too_large;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

impl Worker {
    pub(super) async fn report(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        plan: &Plan,
        now: Timestamp,
    ) -> Result<(), Failure> {
        for name in &plan.backing_off {
            self.context.backoff_seconds.insert(name.clone(), self.backoff.wait_seconds(name));
            if !self.backing_off.contains(name) {
                let message = format!("Back-off restarting failed container {name} in pod {}", status::full_name(pod));
                self.shared.recorder.pod(pod, Some(name), true, "BackOff", message);
            }
        }
        self.backing_off.clone_from(&plan.backing_off);
        let status = status::status(pod, observed, plan, &self.health, &self.context, now);
        let written = self.write_status(pod, &status).await;
        if matches!(written, Err(Failure::Api(_))) {
            self.remove_released_addresses(pod, observed).await?;
        }
        written
    }

    /// Reports the final status of a deleted pod, or only the phase `Failed` if that status does not fit into the store. Without a
    /// final phase, the scheduler would keep the pod's resources reserved, although quotas no longer count them.
    pub(super) async fn report_end(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        plan: &Plan,
        now: Timestamp,
    ) -> Result<(), Failure> {
        match self.report(pod, observed, plan, now).await {
            Err(Failure::Api(kube::Error::Api(status))) if is_too_large(&status) => {}
            outcome => return outcome,
        }
        if !plan::is_terminal(pod) && !is_static(pod) {
            // Even if the containers have succeeded: only this phase has a name that is short enough to always fit.
            self.patch_status(pod, json!({"metadata": {"uid": uid(pod)}, "status": {"phase": "Failed"}})).await?;
        }
        Ok(())
    }

    /// Removes the addresses from the status if the pod no longer has them. Proxies and Services would otherwise reach their next
    /// holder. Unlike the whole status, this patch always fits into the store.
    async fn remove_released_addresses(&mut self, pod: &Pod, observed: &Observed) -> Result<(), Failure> {
        let stored = pod.status.as_ref().and_then(|status| status.pod_ips.as_deref()).unwrap_or_default();
        // Containers that outlive their sandbox keep its network, and NetworkPolicies must still select them.
        let is_released = match observed.sandbox() {
            Some(sandbox) => stored.iter().any(|one| !sandbox.ips.contains(&one.ip)),
            None => observed.is_stopped() && !stored.is_empty(),
        };
        if has_host_network(pod) || is_static(pod) || plan::is_terminal(pod) || !is_released {
            return Ok(());
        }
        let patch = json!({"metadata": {"uid": uid(pod)}, "status": {"podIP": null, "podIPs": null}});
        if let Some(response) = self.patch_status(pod, patch).await? {
            self.written.record(response);
        }
        Ok(())
    }

    async fn write_status(&mut self, pod: &Pod, status: &Value) -> Result<(), Failure> {
        let patch = match is_static(pod) {
            true => self.shared.roster.set_status(uid(pod), status).and_then(|mirror| status::patch(&mirror, status)),
            false => status::patch(pod, status),
        };
        let Some(patch) = patch else { return Ok(()) };
        self.pace.count_write(&status::full_name(pod));
        // The response for a static pod is its mirror pod.
        if let Some(response) = self.patch_status(pod, patch).await?.filter(|_| !is_static(pod)) {
            self.written.record(response);
        }
        Ok(())
    }

    /// Returns the patched pod. Fails at once when the pod is gone from the API server, so that a slow response does not delay the
    /// end of its containers.
    pub(super) async fn patch_status(&self, pod: &Pod, patch: Value) -> Result<Option<Pod>, Failure> {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let (pods, patch) = (self.pods(pod), Patch::Strategic(patch));
        let parameters = PatchParams::default();
        let request = tokio::time::timeout(API_MAX, pods.patch_status(name, &parameters, &patch));
        match self.removed.run_until_cancelled(request).await.ok_or(Failure::Interrupted)?? {
            Ok(patched) => Ok(patched.into_complete()),
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
