//! Provides the hardware of a pod before its sandbox is created, and keeps it when the pod is resized.

use super::{Failure, Worker};
use crate::hardware::{Obstacle, has_claims};
use crate::pods::observed::{Observed, uid};
use crate::pods::plan::{Action, Plan};
use crate::pods::resources::Size;
use crate::pods::unsupported::Rejection;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_cri::{ContainerConfig, Resources, Version};

/// The first version of containerd that reads the CDI devices of a CRI request.
const CONTAINERD_WITH_CDI: [u32; 3] = [1, 7, 2];

impl Worker {
    /// Checks the runtime's features and assigns hardware if the plan creates a sandbox. Returns false if the pod is rejected, which
    /// needs another plan.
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
        let rejection = self.strict_groups_rejection(pod).await?;
        let admitted = match (rejection, &self.shared.setup) {
            (Some(rejection), _) => Err(Obstacle::Permanent(rejection)),
            (None, Some(setup)) => self.unless_ending(setup.hardware.admit(pod, &self.shared.roster)).await?,
            (None, None) if has_claims(pod) => Err(Obstacle::Permanent(Rejection::unsupported("spec.resourceClaims"))),
            (None, None) => Ok(()),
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
        let prepared = self.unless_ending(Box::pin(setup.hardware.dra.prepare(pod, &self.shared.roster))).await?;
        prepared.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: prepare dynamic resources: {error}");
            self.shared.recorder.pod(pod, None, true, "FailedPrepareDynamicResources", message);
            Failure::Sandbox(error)
        })
    }

    /// Fails if the runtime would start a container without the devices of its claims. Pods without claims are not checked, because
    /// device plugins often send device files beside the CDI names, for such runtimes.
    pub(super) async fn require_cdi(&self, pod: &Pod, config: &ContainerConfig) -> Result<(), String> {
        if config.cdi_devices.is_empty() || !has_claims(pod) {
            return Ok(());
        }
        let runtime = self.shared.runtime.version().await.map_err(|error| error.to_string())?;
        if ignores_cdi(&runtime) {
            return Err(format!("containerd {} does not support the CDI devices of ResourceClaims", runtime.version));
        }
        Ok(())
    }

    /// The resources of a resized container, which keeps its CPUs.
    pub(super) fn confined(&self, pod: &Pod, container: &Container, mut resources: Resources) -> Resources {
        if let Some(setup) = &self.shared.setup {
            setup.hardware.confine(pod, container, &mut resources);
            // The shared pool can shrink during the call, and an older set that arrives last would never be corrected.
            resources.cpuset_cpus.clear();
        }
        resources
    }

    /// A pod with exclusive CPUs has no CPU quota.
    pub(super) fn size_of_cgroup(&self, pod: &Pod, size: Size) -> Size {
        let is_exclusive = self.shared.setup.as_ref().is_some_and(|setup| setup.hardware.has_exclusive_cpus(pod));
        Size { cpu_limit: size.cpu_limit.filter(|_| !is_exclusive), ..size }
    }
}

/// CRI does not report support for CDI, so other runtimes and unknown versions are assumed to have it.
fn ignores_cdi(runtime: &Version) -> bool {
    let parts = runtime.version.trim_start_matches('v').split(['.', '-', '+', '~']);
    let numbers: Vec<u32> = parts.take(3).map_while(|part| part.parse().ok()).collect();
    runtime.name == "containerd" && <[u32; 3]>::try_from(numbers).is_ok_and(|own| own < CONTAINERD_WITH_CDI)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_versions_of_containerd_ignore_cdi_devices() {
        for (name, version, wanted) in [
            ("containerd", "1.6.20~ds1", true),
            ("containerd", "v1.7.1-k3s1", true),
            ("containerd", "v1.7.2", false),
            ("containerd", "1.7.10", false),
            ("containerd", "2.0.0+unknown", false),
            ("containerd", "0a1b2c3", false),
            ("other", "1.0.0", false),
        ] {
            let runtime = Version { name: name.to_owned(), version: version.to_owned() };
            assert_eq!(ignores_cdi(&runtime), wanted, "{name} {version}");
        }
    }
}
