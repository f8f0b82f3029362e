//! Creates the sandbox of a pod.

use super::{Failure, Worker, grace};
use crate::api_request::API_MAX;
use crate::container_setup::network;
use crate::pods::config;
use crate::pods::observed::{AllSandboxes, Observed, uid};
use crate::pods::resources::Size;
use crate::static_pods::{is_static_uid, key};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Api;
use node_cri::{SandboxConfig, SandboxStatus};
use std::sync::Arc;

impl Worker {
    /// Stops the earlier sandboxes of the pod, if it has any, and creates a new one.
    pub(super) async fn replace_sandbox(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        attempt: u32,
    ) -> Result<(), Failure> {
        let runtime = Arc::clone(&self.shared.runtime);
        self.prepare_claims(pod).await?;
        self.require_firewall(pod)?;
        for old in &observed.sandboxes {
            // A sandbox that ended by itself keeps its address until it is stopped.
            runtime.stop_pod_sandbox(&old.id).await?;
            if observed.containers.iter().all(|one| one.sandbox_id != old.id) {
                runtime.remove_pod_sandbox(&old.id).await?;
            }
        }
        if !observed.sandboxes.is_empty() {
            let message = "Pod sandbox changed, it will be killed and re-created.".to_owned();
            self.shared.recorder.pod(pod, None, false, "SandboxChanged", message);
        }
        if let Err(error) = self.create_sandbox(pod, attempt).await {
            let message = format!("Failed to create pod sandbox: {}", error.message());
            self.shared.recorder.pod(pod, None, true, "FailedCreatePodSandBox", message);
            return Err(error);
        }
        Ok(())
    }

    async fn create_sandbox(&mut self, pod: &Pod, attempt: u32) -> Result<(), Failure> {
        let mut sandbox = self.sandbox_config(pod, attempt).await?;
        config::check_bandwidths(&sandbox).map_err(Failure::Sandbox)?;
        if is_static_uid(uid(pod)) {
            self.unless_ending(self.stop_old_versions(pod)).await??;
        } else if attempt == 0 && self.may_be_restored {
            self.require_stopped_successors(pod).await?;
        }
        if let Some(name) =
            pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).filter(|name| !name.is_empty())
        {
            let classes = Api::<RuntimeClass>::all(self.shared.client.clone());
            let missing = || Failure::Sandbox(format!("runtimeclass.node.k8s.io {name:?} not found"));
            sandbox.runtime_handler =
                tokio::time::timeout(API_MAX, classes.get_opt(name)).await??.ok_or_else(missing)?.handler;
        }
        let ids = self.user_namespace(pod, Some(sandbox.runtime_handler.as_str())).await;
        sandbox.host.own_users = ids.map_err(Failure::Sandbox)?;
        self.set_cgroup(pod, Size::of_pod(pod)).await.map_err(Failure::Sandbox)?;
        self.shared.runtime.run_pod_sandbox(&sandbox).await?;
        Ok(())
    }

    /// Stops the pods of a manifest that has changed while the agent was stopped. The search for orphans would be too late, and needs the
    /// API server, which may be reachable only through this pod.
    async fn stop_old_versions(&self, pod: &Pod) -> Result<(), Failure> {
        let runtime = self.shared.runtime.as_ref();
        let is_old_version = |other: &SandboxStatus| {
            (&*other.namespace, &*other.name) == key(pod)
                && is_static_uid(&other.uid)
                && self.shared.roster.get(&other.uid).is_none()
        };
        let mut sandboxes = AllSandboxes::read(runtime).await?.list;
        sandboxes.retain(is_old_version);
        for old in &sandboxes {
            // A sandbox that is not ready can still have running containers.
            let observed = Observed::read(runtime, &old.uid).await?;
            if observed.is_stopped() {
                continue;
            }
            try_join_all(observed.running().map(|one| runtime.stop_container(&one.id, grace(pod, None)))).await?;
            for sandbox in &observed.sandboxes {
                runtime.stop_pod_sandbox(&sandbox.id).await?;
            }
            self.shared.release_addresses(&old.uid);
        }
        Ok(())
    }

    /// Fails while a deleted pod still runs that may use the identity or the volumes of this one. The restore of a backup removes newer
    /// pods and brings their predecessors back at the same time.
    async fn require_stopped_successors(&self, pod: &Pod) -> Result<(), Failure> {
        let mut sandboxes = AllSandboxes::read(self.shared.runtime.as_ref()).await?.list;
        let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
        let has_claims = volumes.iter().any(|volume| volume.persistent_volume_claim.is_some());
        let may_conflict = |other: &SandboxStatus| {
            // Static pods have no claims, and are not removed while their manifests are unreadable.
            let may_share_claims = has_claims && !is_static_uid(&other.uid);
            pod.metadata.namespace.as_ref() == Some(&other.namespace)
                && (may_share_claims || pod.metadata.name.as_ref() == Some(&other.name))
        };
        sandboxes.retain(|other| may_conflict(other) && self.shared.roster.get(&other.uid).is_none());
        for other in &sandboxes {
            // Containers keep running if only the process of their sandbox ends.
            if other.ready || !Observed::read(self.shared.runtime.as_ref(), &other.uid).await?.is_stopped() {
                return Err(Failure::Sandbox(format!("the deleted pod {} is still running", other.name)));
            }
        }
        Ok(())
    }

    pub(super) async fn sandbox_config(&self, pod: &Pod, attempt: u32) -> Result<SandboxConfig, Failure> {
        let mut sandbox = config::sandbox(pod, attempt, String::new());
        sandbox.cgroup_parent = self.shared.cgroups.as_ref().map(|cgroups| cgroups.path_of(pod)).unwrap_or_default();
        sandbox.resources = Size::of_pod(pod).for_kernel();
        let Some(setup) = &self.shared.setup else { return Ok(sandbox) };
        let failed = |error| Failure::Sandbox(format!("failed to create the folder of the pod's logs: {error}"));
        sandbox.log_directory = setup.create_log_folder(pod).await.map_err(failed)?;
        let mut sandbox = setup.sandbox(pod, sandbox).await.map_err(Failure::Sandbox)?;
        for message in network::apply_limits(&mut sandbox.dns) {
            self.shared.recorder.pod(pod, None, true, "DNSConfigForming", message);
        }
        Ok(sandbox)
    }
}
