//! Applies the allocated resources to the cgroups of a pod and its running containers.

use super::Worker;
use crate::container_setup::fields::find;
use crate::container_setup::security;
use crate::memory::{self, swap::Behavior};
use crate::pods::observed::{Observed, reported, uid};
use crate::pods::resize;
use crate::pods::resources::Size;
use crate::pods::status::Applied;
use api_machinery::amounts::to_value;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use node_cri::ContainerState;
use serde_json::json;
use std::cell::LazyCell;
use std::collections::BTreeSet;

impl Worker {
    /// Resizes the pod, and marks the containers that need a restart for it. An error only becomes a condition of the pod,
    /// because crashed containers must still be restarted.
    pub(super) async fn resize(&mut self, pod: &Pod, observed: &Observed) {
        let is_running = |id: &str| observed.running().any(|one| one.id == id);
        self.context.applied.retain(|id, _| is_running(id));
        self.health.resized.retain(|id| !is_running(id) && observed.containers.iter().any(|one| one.id == *id));
        let before = self.context.resize_in_progress.take();
        if observed.sandbox().is_none() || pod.metadata.deletion_timestamp.is_some() {
            return;
        }
        self.context.resize_in_progress = match self.try_to_resize(pod, observed).await {
            Ok(true) => None,
            Ok(false) => Some(("", String::new())),
            Err(message) => {
                if before.is_none_or(|(reason, _)| reason.is_empty()) {
                    self.shared.recorder.pod(pod, None, true, "ResizeError", format!("Pod resize error: {message}"));
                }
                Some(("Error", message))
            }
        };
    }

    /// Returns true if all resources are applied. The pod's cgroup grows before its containers and shrinks after them.
    async fn try_to_resize(&mut self, pod: &Pod, observed: &Observed) -> Result<bool, String> {
        let wanted = Size::of_pod(pod);
        let present = self
            .cgroup_size
            .unwrap_or_else(|| Size::of_pod(&self.pod_before_restore(pod).unwrap_or_else(|| resize::as_reported(pod))));
        self.adopt_containers(pod, observed);
        self.report_raised_limits(pod).await?;
        self.set_cgroup(pod, wanted.widened(present)).await?;
        let (mut is_complete, mut has_changed) = (true, wanted != present);
        for one in observed.running().filter(|one| one.state == ContainerState::Running) {
            let (Some(container), Some(applied)) = (find(pod, &one.name), self.context.applied.get(&one.id)) else {
                continue;
            };
            let (from, to) = (applied.size, Applied::of(pod, container));
            // A resource that needs a restart still has its initial amount, even if the status is ahead.
            let initial = if applied.is_uncertain { resize::initial_size(one) } else { None };
            if resize::needs_restart(container, initial.unwrap_or(from), to.size) {
                self.health.resized.insert(one.id.clone());
                is_complete = false;
                continue;
            }
            // The limit of swap follows the memory request, which the kernel does not know otherwise.
            let has_other_swap = from.memory_request != to.size.memory_request
                && self.shared.options.real.as_ref().is_some_and(|real| real.kubelet.swap == Behavior::LimitedSwap);
            if applied.is_uncertain || has_other_swap || from.for_kernel() != to.size.for_kernel() {
                self.check_memory(pod, Some(&one.id), from, to.size)
                    .map_err(|error| format!("container {:?}: {error}", one.name))?;
                let mut resources = security::resources(pod, container, self.shared.options.capacity.memory_bytes);
                memory::limit(&self.shared.options, pod, container, &mut resources);
                let resources = self.confined(pod, container, resources);
                // The call can fail after it has changed some limits.
                self.context.applied.entry(one.id.clone()).and_modify(|applied| applied.is_uncertain = true);
                let updated = self.shared.runtime.update_container_resources(&one.id, &resources).await;
                updated.map_err(|error| error.to_string())?;
                has_changed = true;
            }
            self.context.applied.insert(one.id.clone(), to);
        }
        if !is_complete {
            return Ok(false);
        }
        self.check_memory(pod, None, present, wanted)?;
        self.set_cgroup(pod, wanted).await?;
        self.last_resize.iter_mut().for_each(|last| last.save(pod));
        if has_changed {
            self.shared.recorder.pod(pod, None, false, "ResizeCompleted", "Pod resize completed".to_owned());
        }
        Ok(true)
    }

    /// Writes the pod's higher limits to its status before they are applied, so that quotas count them even if the spec is lowered
    /// again. The regular status update is not enough: a pod can block its resize, and delay that update with a lifecycle hook.
    async fn report_raised_limits(&mut self, pod: &Pod) -> Result<(), String> {
        let raised = resize::raised_limits(pod);
        if raised.is_empty() {
            return Ok(());
        }
        // With this condition, quotas count `status.resources`, and a restarted agent continues the resize.
        let condition = json!({
            "type": resize::IN_PROGRESS,
            "status": "True",
            "observedGeneration": pod.metadata.generation,
            "lastTransitionTime": Time(Timestamp::now()),
        });
        let status = json!({"resources": {"limits": to_value(&raised)}, "conditions": [condition]});
        let patch = json!({"metadata": {"uid": uid(pod)}, "status": status});
        let failed = |cause: &str| format!("failed to write the new limits to the pod's status: {cause}");
        let response = self.patch_status(pod, patch).await.map_err(|error| failed(&error.message()))?;
        self.written.record(response.ok_or_else(|| failed("the pod was changed or deleted"))?);
        Ok(())
    }

    /// Takes the resources of containers that an earlier run of the agent has started from the pod's status, unless that is outdated.
    fn adopt_containers(&mut self, pod: &Pod, observed: &Observed) {
        let (mut as_reported, before_restore) = (None, self.pod_before_restore(pod));
        let reported_ids = LazyCell::new(|| reported(pod).map(|(id, _)| id).collect::<BTreeSet<_>>());
        for one in observed.running() {
            if self.context.applied.contains_key(&one.id) {
                continue;
            }
            let source = match &before_restore {
                Some(newer) => newer,
                None if reported_ids.contains(one.id.as_str()) => {
                    as_reported.get_or_insert_with(|| resize::as_reported(pod))
                }
                None => pod,
            };
            let Some(container) = find(source, &one.name) else { continue };
            let mut applied = Applied::of(source, container);
            applied.is_uncertain = resize::may_report_unapplied_limits(pod);
            self.context.applied.insert(one.id.clone(), applied);
        }
    }

    fn pod_before_restore(&self, pod: &Pod) -> Option<Pod> {
        self.last_resize.as_ref()?.pod_before_restore(pod)
    }

    /// Creates the pod's cgroup or changes its limits.
    pub(super) async fn set_cgroup(&mut self, pod: &Pod, size: Size) -> Result<(), String> {
        let is_current = self.cgroup_size == Some(size) && !self.is_cgroup_uncertain;
        if let Some(cgroups) = self.shared.cgroups.as_ref().filter(|_| !is_current) {
            self.is_cgroup_uncertain = true;
            let set = cgroups.set_pod(pod, self.size_of_cgroup(pod, size), &self.shared.roster).await;
            set.map_err(|error| format!("failed to configure the cgroup of the pod: {error}"))?;
        }
        (self.cgroup_size, self.is_cgroup_uncertain) = (Some(size), false);
        Ok(())
    }

    /// Fails if the kernel would have to kill processes to reach a lower memory limit.
    fn check_memory(&self, pod: &Pod, container_id: Option<&str>, from: Size, to: Size) -> Result<(), String> {
        let lower = to.memory_limit.filter(|limit| from.memory_limit.is_none_or(|before| *limit < before));
        let (Some(limit), Some(cgroups)) = (lower, &self.shared.cgroups) else { return Ok(()) };
        if cgroups.usage_of(pod, container_id).is_some_and(|used| used.working_set_bytes >= limit) {
            // The message omits the usage: each change of it would cause a status update and another sync.
            // The e2e tests of Kubernetes match the text from "memory limit (" to the end.
            return Err(format!("cannot set memory limit ({limit}) below current usage"));
        }
        Ok(())
    }
}
