//! Checks the fields of a pod that old runtimes silently ignore. The runtime is checked each time, since it can be replaced while the
//! pod runs.

use super::{Failure, Worker};
use crate::pods::config;
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_cri::{ContainerConfig, SandboxStatus};

impl Worker {
    /// The kubelet's rejection of a pod with `supplementalGroupsPolicy: Strict`, unless the runtime supports that.
    pub(super) async fn strict_groups_rejection(&self, pod: &Pod) -> Result<Option<Rejection>, Failure> {
        if !config::has_strict_groups(pod) || self.shared.runtime.status().await?.has_strict_groups == Some(true) {
            return Ok(None);
        }
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        Ok(Some(Rejection::new("SupplementalGroupsPolicyNotSupported", message)))
    }

    /// Keeps the recursive read-only mounts of a new container if the handler of its sandbox supports them. Otherwise those with
    /// `IfPossible` become ordinary read-only mounts, and one with `Enabled` fails with the kubelet's message.
    pub(super) async fn resolve_recursive_mounts(
        &self,
        container: &Container,
        sandbox: &SandboxStatus,
        created: &mut ContainerConfig,
    ) -> Result<(), String> {
        let mounts = container.volume_mounts.as_deref().unwrap_or_default();
        if !mounts.iter().any(config::wants_recursive_read_only) {
            return Ok(());
        }
        let status = self.shared.runtime.status().await.map_err(|error| error.to_string())?;
        if status.handlers.iter().any(|one| one.name == sandbox.runtime_handler && one.has_recursive_read_only) {
            created.annotations.insert(config::RECURSIVE_ANNOTATION.to_owned(), "true".to_owned());
            return Ok(());
        }
        if let Some(mount) = mounts.iter().find(|mount| mount.recursive_read_only.as_deref() == Some("Enabled")) {
            return Err(format!(
                "failed to resolve recursive read-only mode: volume {:?} requested recursive read-only mode, \
                 but it is not supported by the runtime",
                mount.name
            ));
        }
        created.mounts.iter_mut().for_each(|mount| mount.recursive_read_only = false);
        Ok(())
    }
}
