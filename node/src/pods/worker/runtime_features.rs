//! Checks the fields of a pod that old runtimes silently ignore. The runtime is checked each time, since it can be replaced while the
//! pod runs.

use super::{Failure, Worker};
use crate::pods::config;
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::Pod;

impl Worker {
    /// The kubelet's rejection of a pod with `supplementalGroupsPolicy: Strict`, unless the runtime supports that.
    pub(super) async fn rejection_of_groups(&self, pod: &Pod) -> Result<Option<Rejection>, Failure> {
        if !config::has_strict_groups(pod) || self.shared.runtime.status().await?.has_strict_groups == Some(true) {
            return Ok(None);
        }
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        Ok(Some(Rejection::new("SupplementalGroupsPolicyNotSupported", message)))
    }
}
