//! Evaluates the `restartPolicyRules` of containers. Pure.
//!
//! The action `RestartAllContainers` begins a new *round* of the pod. Each container has its round in an annotation, so a restart
//! continues after a crash of the agent. Containers of earlier rounds are stopped, and count as if they had never run.

use super::{Health, exit_code, failure, is_done, is_terminal};
use crate::pods::observed::{Observed, containers, is_sidecar, round};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerRestartRuleOnExitCodes, Pod};

const RESTART_ALL: &str = "RestartAllContainers";

/// The action of the first rule that matches the exit code. Both actions restart the container itself.
pub(super) fn action(container: &Container, exit_code: i32) -> Option<&str> {
    let matches = |codes: &ContainerRestartRuleOnExitCodes| {
        codes.values.as_deref().unwrap_or_default().contains(&exit_code) == (codes.operator == "In")
    };
    let mut rules = container.restart_policy_rules.iter().flatten();
    rules.find(|rule| rule.exit_codes.as_ref().is_some_and(matches)).map(|rule| rule.action.as_str())
}

/// True if a container has a rule with the action `RestartAllContainers`.
pub(in crate::pods) fn can_restart_all(pod: &Pod) -> bool {
    let mut rules = containers(pod).flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Sets [`Observed::round`], unless the pod is ending.
pub(in crate::pods) fn set_round(pod: &Pod, observed: &mut Observed, health: &Health, now: Timestamp) {
    let is_ending = pod.metadata.deletion_timestamp.is_some() || is_terminal(pod);
    if is_ending || !can_restart_all(pod) || failure(pod, health, now).is_some() {
        return;
    }
    let last = observed.containers.iter().filter_map(round).max().unwrap_or(0);
    observed.round = Some(last);
    if ends_round(pod, observed, health) {
        observed.round = Some(last.saturating_add(1));
    }
}

/// True if a container of this round has ended with an exit code that restarts all containers. A sidecar does not count if it
/// ended after all other containers of a pod that is done, since the agent then stops it.
fn ends_round(pod: &Pod, observed: &Observed, health: &Health) -> bool {
    let end = |container: &Container| observed.newest(&container.name).and_then(|newest| newest.finished_at);
    let last_end = containers(pod).filter(|container| !is_sidecar(container)).filter_map(end).max();
    let has_finished = pod.spec.as_ref().is_some_and(|spec| is_done(spec, observed, health));
    containers(pod).any(|container| {
        exit_code(container, observed, health).and_then(|code| action(container, code)) == Some(RESTART_ALL)
            && (!has_finished || end(container) < last_end)
    })
}
