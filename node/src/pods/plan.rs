//! Decides the next actions for a pod from its spec and its observed state. Pure.

pub(super) mod restart_rules;

use super::backoff::Backoff;
use super::config::IMAGE_ANNOTATION;
use super::ephemeral;
use super::observed::{Observed, container_names, is_init_complete, is_sidecar};
use super::unsupported::{Rejection, unsupported};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use node_cri::{ContainerState, ContainerStatus};
use std::collections::BTreeSet;

/// Status reason of a pod that exceeded its `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
/// Status reason of a pod that exceeded its storage limits, or was ended because the node is under pressure.
pub(crate) const EVICTED: &str = "Evicted";
/// Grace period of a pod that exceeded its storage limits, as in the kubelet.
pub(crate) const EVICTION_GRACE_SECONDS: i64 = 1;
/// Maximum number of sandboxes of a pod. An old one stays while it has containers. With large annotations, about 500 exceed the
/// size limit of a list response.
const SANDBOXES_MAX: usize = 16;

/// One action of a pod's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create a sandbox. The number is its attempt.
    CreateSandbox(u32),
    /// Create and start a container.
    Start {
        name: String,
        /// Number of earlier starts.
        attempt: u32,
        /// End of the earlier run from which the back-off is computed; `None` if this start is not a restart.
        after: Option<Timestamp>,
    },
    /// Stop one container, for example because a probe failed or its image changed.
    Stop {
        id: String,
        /// Message of the event.
        message: String,
        /// Overrides the pod's grace period.
        grace_seconds: Option<i64>,
    },
    /// Stop all containers at the same time, and sidecars last: their sandbox is lost.
    StopContainers,
    /// Stop all containers and sandboxes: the pod is being deleted or has ended.
    StopPod,
    /// Remove a container that is not needed any more, not even for its log.
    Remove(String),
    /// Delete the pod from the API server: nothing of it is running.
    Finish,
}

/// The next actions, and the time of the next sync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// To be carried out in this order.
    pub actions: Vec<Action>,
    /// Seconds until the pod has to be synced again even if nothing changes.
    pub recheck_seconds: Option<i64>,
    /// Containers whose restart waits for the end of their back-off.
    pub backing_off: BTreeSet<String>,
    /// App containers that the agent has stopped, and that run again although the spec alone would not restart them. Their start can
    /// be in a later plan, for example after a back-off or after the init containers of a new sandbox.
    pub to_replace: BTreeSet<String>,
    /// Set if the pod as a whole has failed.
    pub failure: Option<PodFailure>,
}

impl Plan {
    /// The names of the containers that this plan starts.
    pub(super) fn started_names(&self) -> BTreeSet<&str> {
        let names = self.actions.iter().filter_map(|action| match action {
            Action::Start { name, .. } => Some(name.as_str()),
            _ => None,
        });
        names.collect()
    }
}

/// A failure of the pod as a whole, independent of its containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodFailure {
    /// Reason of the status and the event, such as `Evicted`.
    pub reason: String,
    /// Message of the status.
    pub message: String,
    /// Message of the event.
    pub event: String,
    /// Overrides the pod's grace period.
    pub grace_seconds: Option<i64>,
    /// True if the cause is outside of the pod, which then gets the condition `DisruptionTarget`.
    pub is_disruption: bool,
}

impl PodFailure {
    /// The eviction of a pod that exceeds one of its storage limits.
    pub(super) fn storage_limit(message: String) -> Self {
        let grace_seconds = Some(EVICTION_GRACE_SECONDS);
        Self { reason: EVICTED.to_owned(), event: message.clone(), message, grace_seconds, is_disruption: false }
    }
}

/// Inputs of the plan besides the runtime's state, such as the results of probes.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// Containers whose liveness or startup probe failed.
    pub failed: std::collections::BTreeMap<String, Failed>,
    /// Containers whose startup probe has not succeeded yet.
    pub starting: BTreeSet<String>,
    /// Containers that the agent has stopped and not yet replaced. Under `OnFailure` they run again even after exit code 0. Their
    /// back-off is computed from the end of the run before, as by the kubelet: a container that was healthy for a while is
    /// restarted at once.
    pub replaced: BTreeSet<String>,
    /// Set if admission rejected the pod.
    pub rejection: Option<Rejection>,
    /// Set if the node ends the pod, for example because of its storage limits or a shortage of memory.
    pub termination: Option<PodFailure>,
    /// IDs of containers that have to be replaced to get their new resources.
    pub resized: BTreeSet<String>,
}

/// A probe that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failed {
    /// Part of the event's message, such as `failed liveness probe`.
    pub text: String,
    /// The probe's own grace period.
    pub grace_seconds: Option<i64>,
}

/// Computes the plan for a pod.
pub fn plan(pod: &Pod, observed: &Observed, backoff: &Backoff, health: &Health, now: Timestamp) -> Plan {
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let mut plan = Plan::default();
    if pod.metadata.deletion_timestamp.is_some() {
        plan.actions.push(if observed.is_stopped() { Action::Finish } else { Action::StopPod });
        return plan;
    }
    plan.failure = failure(pod, health, now).or_else(|| too_many_sandboxes(pod, observed, health));
    if plan.failure.is_some() || is_terminal(pod) {
        if !observed.is_stopped() {
            plan.actions.push(Action::StopPod);
        }
        return plan;
    }
    plan.recheck_seconds = deadline_seconds(pod, now);
    let has_finished = is_done(spec, observed, health);
    if !has_finished {
        plan.to_replace = unreplaced(pod, observed, health);
    }
    if observed.sandbox().is_none() && !has_finished {
        plan.actions.extend(observed.running().next().map(|_| Action::StopContainers));
        let attempt = observed.sandboxes.first().map_or(0, |sandbox| sandbox.attempt + 1);
        plan.actions.push(Action::CreateSandbox(attempt));
        return plan;
    }
    // A restart of all containers first stops the old ones, with the kubelet's message and without a grace period.
    for container in observed.running().filter(|container| observed.is_of_earlier_round(container)) {
        let message = "killing".to_owned();
        plan.actions.push(Action::Stop { id: container.id.clone(), message, grace_seconds: Some(0) });
    }
    if !plan.actions.is_empty() {
        return plan;
    }
    let mut planner = Planner { spec, observed, backoff, health, now, plan };
    if !has_finished {
        if planner.init() {
            // In a new sandbox, containers that have ended for good in an earlier one are not run again.
            let left = spec.containers.iter().filter(|container| !is_container_done(spec, container, observed, health));
            left.for_each(|container| planner.container(container, policy(spec, container)));
        }
        // These also start during initialisation, in order to debug it.
        ephemeral::all(pod).for_each(|container| planner.ephemeral(&container.name));
        planner.remove_unknown(pod);
    } else if !observed.is_stopped() {
        // Sidecars are stopped before the final phase is reported, which frees the pod's resources.
        planner.plan.actions.push(Action::StopPod);
    }
    planner.remove_old();
    planner.plan
}

struct Planner<'a> {
    spec: &'a PodSpec,
    observed: &'a Observed,
    backoff: &'a Backoff,
    health: &'a Health,
    now: Timestamp,
    plan: Plan,
}

impl Planner<'_> {
    /// Plans the init containers, one after another. Returns true if the app containers may start.
    fn init(&mut self) -> bool {
        let containers = self.spec.init_containers.as_deref().unwrap_or_default();
        let passed = passed_init_containers(self.spec, self.observed);
        for (index, container) in containers.iter().enumerate() {
            let is_passed = index < passed;
            if is_sidecar(container) {
                self.container(container, "Always");
                let running = self
                    .observed
                    .current(&container.name)
                    .is_some_and(|current| current.state == ContainerState::Running);
                if !is_passed && (!running || self.health.starting.contains(&container.name)) {
                    return false;
                }
                continue;
            }
            if is_passed {
                continue;
            }
            let current = self.observed.current(&container.name);
            if current.is_some_and(is_init_complete) {
                continue;
            }
            // A new image applies only to the next run, as in the kubelet.
            if current.is_none_or(|one| one.state != ContainerState::Running || self.health.resized.contains(&one.id)) {
                self.container(container, init_policy(self.spec, container));
            }
            return false;
        }
        true
    }

    fn container(&mut self, container: &Container, policy: &str) {
        let name = container.name.as_str();
        let attempt = self.observed.newest(name).map_or(0, |newest| newest.attempt + 1);
        let Some(current) = self.observed.current(name) else {
            return self.start(name, attempt, self.observed.newest(name));
        };
        match current.state {
            ContainerState::Running if has_other_image(container, current) => {
                self.stop(container, current, "definition changed", true, None);
            }
            ContainerState::Running if self.health.resized.contains(&current.id) => {
                self.stop(container, current, "resize requires restart", false, None);
            }
            ContainerState::Running => {
                if let Some(failed) = self.health.failed.get(name) {
                    self.stop(container, current, &failed.text, policy != "Never", failed.grace_seconds);
                }
            }
            // It was created but never started, because the agent was interrupted. The next start is therefore not a
            // restart.
            ContainerState::Created => {
                self.plan.actions.push(Action::Remove(current.id.clone()));
                self.start(name, current.attempt, None);
            }
            // It may still be running, and two instances must never run at the same time.
            ContainerState::Unknown => {
                let message = "Container is in \"unknown\" state, try killing it before restart".to_owned();
                self.plan.actions.push(Action::Stop { id: current.id.clone(), message, grace_seconds: None });
            }
            ContainerState::Exited => {
                if is_restarted(container, policy, current.exit_code, self.health)
                    || is_superseded(container, current, self.health)
                {
                    let ends = usize::from(self.health.replaced.contains(name));
                    self.start(name, attempt, self.observed.all(name).nth(ends));
                }
            }
        }
    }

    /// Starts an ephemeral container, unless it has run before in any sandbox.
    fn ephemeral(&mut self, name: &str) {
        let newest = self.observed.newest(name);
        if newest.is_none_or(|one| one.state == ContainerState::Created) {
            self.plan.actions.extend(newest.map(|one| Action::Remove(one.id.clone())));
            self.start(name, 0, None);
        }
    }

    fn stop(
        &mut self,
        container: &Container,
        current: &ContainerStatus,
        why: &str,
        restarts: bool,
        grace_seconds: Option<i64>,
    ) {
        // The kubelet announces the restart of app containers only.
        let (kind, then) = match (is_sidecar(container), restarts) {
            (true, _) => ("Init container", ""),
            (false, true) => ("Container", ", will be restarted"),
            (false, false) => ("Container", ""),
        };
        let message = format!("{kind} {} {why}{then}", container.name);
        self.plan.actions.push(Action::Stop { id: current.id.clone(), message, grace_seconds });
    }

    fn start(&mut self, name: &str, attempt: u32, last: Option<&ContainerStatus>) {
        let ended = last.map(|last| last.finished_at.unwrap_or(last.created_at));
        let left = ended.map_or(0, |ended| self.backoff.seconds_left(name, ended, self.now));
        if left > 0 {
            self.plan.backing_off.insert(name.to_owned());
            let again = self.plan.recheck_seconds.map_or(left, |seconds| seconds.min(left));
            self.plan.recheck_seconds = Some(again);
            return;
        }
        self.plan.actions.push(Action::Start { name: name.to_owned(), attempt, after: ended });
    }

    /// Stops and then removes containers that are not in the spec. The restore of a backup removes newer ephemeral containers from it.
    fn remove_unknown(&mut self, pod: &Pod) {
        let known = container_names(pod);
        for one in self.observed.containers.iter().filter(|one| !known.contains(one.name.as_str())) {
            let (id, message) = (one.id.clone(), format!("Container {} is no longer in the pod's spec", one.name));
            self.plan.actions.push(match one.state {
                ContainerState::Running | ContainerState::Unknown => {
                    Action::Stop { id, message, grace_seconds: Some(0) }
                }
                ContainerState::Created | ContainerState::Exited => Action::Remove(id),
            });
        }
    }

    /// Removes old containers. The newest two of each name are kept for their logs.
    fn remove_old(&mut self) {
        let containers = self.spec.containers.iter().chain(self.spec.init_containers.iter().flatten());
        for container in containers {
            let ended = self.observed.all(&container.name).filter(|one| one.state == ContainerState::Exited);
            let running =
                self.observed.current(&container.name).is_some_and(|one| one.state == ContainerState::Running);
            let keep = if running { 1 } else { 2 };
            self.plan.actions.extend(ended.skip(keep).map(|old| Action::Remove(old.id.clone())));
        }
    }
}

/// True if the pod's spec has named another image since the container was created.
fn has_other_image(container: &Container, made: &ContainerStatus) -> bool {
    made.annotations.get(IMAGE_ANNOTATION).is_some_and(|image| container.image.as_ref() != Some(image))
}

/// True if the agent stopped a container because its image or resources changed. It is replaced regardless of the
/// restart policy.
fn is_superseded(container: &Container, ended: &ContainerStatus, health: &Health) -> bool {
    health.resized.contains(&ended.id)
        || (health.replaced.contains(&container.name) && has_other_image(container, ended))
}

/// The number of init containers whose turn is over, because a later container exists in this sandbox. They no longer hold back
/// others, and only the sidecars among them are kept running.
fn passed_init_containers(spec: &PodSpec, observed: &Observed) -> usize {
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let exists = |container: &Container| observed.current(&container.name).is_some();
    if spec.containers.iter().any(exists) { init.len() } else { init.iter().rposition(exists).unwrap_or(0) }
}

/// True if the pod's containers have ended and none will be restarted.
pub fn is_done(spec: &PodSpec, observed: &Observed, health: &Health) -> bool {
    let init = spec.init_containers.iter().flatten().skip(passed_init_containers(spec, observed));
    init.filter(|container| !is_sidecar(container)).any(|container| {
        let exit_code = exit_code(container, observed, health);
        !observed.newest(&container.name).is_some_and(is_init_complete)
            && exit_code.is_some_and(|code| !is_restarted(container, init_policy(spec, container), code, health))
    }) || spec.containers.iter().all(|container| is_container_done(spec, container, observed, health))
}

/// True if all app containers have exited with 0 and none is due to run again.
pub(super) fn has_succeeded(spec: &PodSpec, observed: &Observed, health: &Health) -> bool {
    spec.containers.iter().all(|container| {
        exit_code(container, observed, health) == Some(0) && is_container_done(spec, container, observed, health)
    })
}

/// True if an app container has ended and will not be restarted.
fn is_container_done(spec: &PodSpec, container: &Container, observed: &Observed, health: &Health) -> bool {
    let exit_code = exit_code(container, observed, health);
    exit_code.is_some_and(|code| !is_restarted(container, policy(spec, container), code, health))
}

/// The app containers that have ended and are not done, but only because the agent has stopped them.
pub(super) fn unreplaced(pod: &Pod, observed: &Observed, health: &Health) -> BTreeSet<String> {
    let Some(spec) = &pod.spec else { return BTreeSet::new() };
    let is_unreplaced = |container: &&Container| {
        let ended = || observed.newest(&container.name).filter(|newest| newest.state == ContainerState::Exited);
        health.replaced.contains(&container.name)
            && ended().is_some_and(|ended| !is_restarted_by_spec(spec, container, ended.exit_code))
            && !is_container_done(spec, container, observed, health)
    };
    spec.containers.iter().filter(is_unreplaced).map(|container| container.name.clone()).collect()
}

/// True if a rule or the policy restarts a container that has ended. A container that the agent has stopped, for example after a failed
/// probe, has not completed its work even if it exits with 0.
fn is_restarted(container: &Container, policy: &str, exit_code: i32, health: &Health) -> bool {
    match policy {
        _ if restart_rules::action(container, exit_code).is_some() => true,
        "Never" => false,
        "OnFailure" => exit_code != 0 || health.replaced.contains(&container.name),
        _ => true,
    }
}

/// True if the spec alone restarts a container after this exit code. Otherwise kube-apiserver does not let its state leave
/// `terminated`.
pub(super) fn is_restarted_by_spec(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    is_restarted(container, policy(spec, container), exit_code, &Health::default())
}

/// The exit code of the newest run of a container, if it has ended and is not being replaced.
fn exit_code(container: &Container, observed: &Observed, health: &Health) -> Option<i32> {
    let newest = observed.newest(&container.name).filter(|newest| !observed.is_of_earlier_round(newest))?;
    let has_ended = newest.state == ContainerState::Exited && !is_superseded(container, newest, health);
    has_ended.then_some(newest.exit_code)
}

/// `Always`, `OnFailure` or `Never`: the container's own policy, or else the pod's.
pub(super) fn policy<'a>(spec: &'a PodSpec, container: &'a Container) -> &'a str {
    container.restart_policy.as_deref().or(spec.restart_policy.as_deref()).unwrap_or("Always")
}

/// The restart policy of an init container that has not completed. After an OOM kill its exit code may be 0, so `OnFailure` means
/// `Always`.
fn init_policy<'a>(spec: &'a PodSpec, container: &'a Container) -> &'a str {
    match policy(spec, container) {
        "Never" => "Never",
        _ => "Always",
    }
}

/// True if the pod has ended for good.
pub fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

fn failure(pod: &Pod, health: &Health, now: Timestamp) -> Option<PodFailure> {
    if let Some(Rejection { reason, message }) = unsupported(pod).or_else(|| health.rejection.clone()) {
        return Some(PodFailure {
            reason,
            message: format!("Pod was rejected: {message}"),
            event: message,
            grace_seconds: None,
            is_disruption: false,
        });
    }
    if health.termination.is_some() {
        return health.termination.clone();
    }
    let message = "Pod was active on the node longer than the specified deadline".to_owned();
    (deadline_seconds(pod, now)? <= 0).then(|| PodFailure {
        reason: DEADLINE_EXCEEDED.to_owned(),
        message: message.clone(),
        event: message,
        grace_seconds: None,
        is_disruption: false,
    })
}

/// The failure of a pod that needs a new sandbox beyond [`SANDBOXES_MAX`]. Containers can end their own sandbox.
fn too_many_sandboxes(pod: &Pod, observed: &Observed, health: &Health) -> Option<PodFailure> {
    let is_at_limit = observed.sandboxes.len() >= SANDBOXES_MAX && observed.sandbox().is_none() && !is_terminal(pod);
    (is_at_limit && !is_done(pod.spec.as_ref()?, observed, health)).then(|| {
        let message = format!("The pod needs a new sandbox, but has reached the limit of {SANDBOXES_MAX}");
        let reason = "TooManySandboxes".to_owned();
        PodFailure { reason, event: message.clone(), message, grace_seconds: None, is_disruption: false }
    })
}

/// Seconds until the end of `activeDeadlineSeconds`; negative after it. A pod that has ended has no deadline.
fn deadline_seconds(pod: &Pod, now: Timestamp) -> Option<i64> {
    let limit = pod.spec.as_ref()?.active_deadline_seconds.filter(|_| !is_terminal(pod))?;
    let started = pod.status.as_ref()?.start_time.as_ref()?.0;
    Some(started.as_second() + limit - now.as_second())
}
