//! Provides the hardware of a pod before its sandbox is created, and keeps it when the pod is resized.

use super::{Failure, Worker};
use crate::hardware::{Obstacle, has_claims};
use crate::pods::observed::{Observed, uid};
use crate::pods::plan::{Action, Plan};
use crate::pods::resources::Size;
use crate::pods::unsupported::Rejection;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_cri::Resources;

impl Worker {
    /// Assigns hardware if the plan creates a sandbox. Returns false if the pod is rejected, which needs another plan.
    pub(super) async fn admit(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        plan: &Plan,
        now: Timestamp,
    ) -> Result<bool, Failure> {
        if !plan.actions.iter().any(|action| matches!(action, Action::CreateSandbox(_))) {
            return Ok(true);
        }
        let admitted = match &self.shared.setup {
            Some(setup) => self.unless_deleted(setup.hardware.admit(pod, &self.shared.roster)).await?,
            None if has_claims(pod) => Err(Obstacle::Permanent(Rejection::unsupported("spec.resourceClaims"))),
            None => Ok(()),
        };
        match admitted {
            Ok(()) => Ok(true),
            Err(Obstacle::Permanent(rejection)) => {
                self.health.rejection = Some(rejection);
                self.shared.roster.set_ended(uid(pod));
                Ok(false)
            }
            Err(Obstacle::Temporary(cause)) => {
                let message = format!("Failed to create pod sandbox: {cause}");
                self.shared.recorder.pod(pod, None, true, "FailedCreatePodSandBox", message);
                self.report(pod, observed, plan, now).await?;
                Err(Failure::Sandbox(cause))
            }
        }
    }

    /// Lets the drivers prepare the pod's ResourceClaims. Until they have, the pod waits with `ContainerCreating`.
    pub(super) async fn prepare_claims(&self, pod: &Pod) -> Result<(), Failure> {
        let Some(setup) = self.shared.setup.as_ref().filter(|_| has_claims(pod)) else { return Ok(()) };
        // Boxed, so that the syncs of other pods do not need its memory.
        let prepared = self.unless_deleted(Box::pin(setup.hardware.dra.prepare(pod, &self.shared.roster))).await?;
        prepared.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: prepare dynamic resources: {error}");
            self.shared.recorder.pod(pod, None, true, "FailedPrepareDynamicResources", message);
            Failure::Sandbox(error)
        })
    }

    /// The resources of a resized container, which keeps its CPUs.
    pub(super) fn confined(&self, pod: &Pod, container: &Container, mut resources: Resources) -> Resources {
        if let Some(setup) = &self.shared.setup {
            setup.hardware.confine(pod, container, &mut resources);
        }
        resources
    }

    /// A pod with exclusive CPUs has no CPU quota.
    pub(super) fn size_of_cgroup(&self, pod: &Pod, size: Size) -> Size {
        let is_exclusive = self.shared.setup.as_ref().is_some_and(|setup| setup.hardware.has_exclusive_cpus(pod));
        Size { cpu_limit: size.cpu_limit.filter(|_| !is_exclusive), ..size }
    }
}
