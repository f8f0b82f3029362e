//! Provides the hardware of a pod before its sandbox is created.

use super::{Failure, Worker};
use crate::hardware::Obstacle;
use crate::pods::observed::{Observed, uid};
use crate::pods::plan::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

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
}
