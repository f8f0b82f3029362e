//! Runs the lifecycle hooks of containers, `postStart` and `preStop`.

use crate::pods::status::full_name;
use crate::probes::handler::{self, Outcome, Target};
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use std::time::Duration;

/// Time limit of a `postStart` hook. Kubernetes has none, but a runtime that never responds must not block the pod
/// forever.
pub const POST_START_MAX: Duration = Duration::from_secs(600);

/// The error message of a failed hook, as the kubelet formats it.
pub fn failure_message(pod: &Pod, container: &Container, hook: &LifecycleHandler, error: &str) -> String {
    let handler = match (&hook.exec, &hook.http_get, &hook.sleep) {
        (Some(exec), _, _) => {
            format!("Exec lifecycle hook ([{}])", exec.command.as_deref().unwrap_or_default().join(" "))
        }
        (None, Some(get), _) => format!("HTTP lifecycle hook ({})", get.path.as_deref().unwrap_or_default()),
        (None, None, Some(sleep)) => format!("Sleep lifecycle hook ({})", sleep.seconds),
        (None, None, None) => return format!("Cannot run handler: {error}"),
    };
    format!("{handler} for Container {:?} in Pod {:?} failed - error: {error}", container.name, full_name(pod))
}

/// Runs a hook for at most `limit`. Returns the message of an event if the hook has fallen back to HTTP; see [`handler::http_get`].
///
/// # Errors
/// The hook failed or exceeded the limit.
pub async fn run(
    target: &Target,
    container: &Container,
    hook: &LifecycleHandler,
    limit: Duration,
) -> Result<Option<String>, String> {
    let work = async {
        if let Some(sleep) = &hook.sleep {
            tokio::time::sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))).await;
            return Ok(None);
        }
        if let Some(exec) = &hook.exec {
            return match handler::exec(target, exec.command.as_deref().unwrap_or_default(), limit).await {
                Outcome::Success | Outcome::Warning(_) => Ok(None),
                Outcome::Failure(error) | Outcome::Unknown(error) => Err(error),
            };
        }
        match &hook.http_get {
            Some(get) => handler::http_get(target, container, get, limit).await,
            None => Err("invalid handler".to_owned()),
        }
    };
    match tokio::time::timeout(limit, work).await {
        Ok(outcome) => outcome,
        Err(_) => Err(format!("the hook did not finish within {} s", limit.as_secs())),
    }
}
