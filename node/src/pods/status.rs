//! Computes a pod's status from its observed state. Pure.

mod conditions;
mod failed;
mod patch;
mod resources;

use super::config::{RECURSIVE_ANNOTATION, wants_recursive_read_only};
use super::ephemeral;
use super::observed::{Observed, is_init_complete, is_sidecar};
use super::plan::{self, Health, Plan, is_done};
use super::resize::Obstacle;
use super::resources::Size;
use super::stored;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerStateTerminated, Pod, PodSpec, PodStatus, ResourceRequirements, VolumeMount,
};
use node_cri::{ContainerState, ContainerStatus};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub use patch::patch;

/// Bytes of all termination messages of a pod together (kubelet: `MaxPodTerminationMessageLogLength`).
const TERMINATION_BYTES_MAX: usize = 12 << 10;
/// Longest message of a waiting container; parts of it can come from an image or a registry.
pub(super) const WAITING_BYTES_MAX: usize = 16 << 10;
/// Bytes of the messages of all waiting containers of a pod together.
const POD_WAITING_BYTES_MAX: usize = 512 << 10;

/// Inputs of the status besides the runtime's state and the plan.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The addresses of the node.
    pub host_ips: Vec<String>,
    /// Reason and message of each container that cannot start yet, by name.
    pub waiting: BTreeMap<String, (String, String)>,
    /// Containers whose readiness probe has not succeeded.
    pub unready: BTreeSet<String>,
    /// The back-off of each container in seconds, for its message.
    pub backoff_seconds: BTreeMap<String, i64>,
    /// Last known addresses of the pod, which can end before they are reported.
    pub ips: Vec<String>,
    /// Name of the runtime, which is the scheme of container IDs.
    pub runtime: String,
    /// The resources of running containers, by ID.
    pub(crate) applied: BTreeMap<String, Applied>,
    pub(crate) resize_pending: Option<Obstacle>,
    pub(crate) resize_in_progress: Option<Obstacle>,
    /// True if the app containers have succeeded before any eviction or shutdown. As with the kubelet, the pod keeps that result.
    pub(crate) has_succeeded: bool,
}

impl Context {
    /// Stores the reason why a container cannot start. The message is truncated to the container's share of the pod's limit.
    pub(super) fn set_waiting(&mut self, pod: &Pod, name: &str, reason: &str, message: &str) {
        let bytes_max = WAITING_BYTES_MAX.min(POD_WAITING_BYTES_MAX / container_count(pod).max(1));
        self.waiting.insert(name.to_owned(), (reason.to_owned(), cut(message, bytes_max).to_owned()));
    }
}

/// The resources that a container has in the runtime.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    resources: ResourceRequirements,
    pub(crate) size: Size,
    /// True if the container may have other limits, because an error or a restart of the agent has interrupted a resize.
    pub(crate) is_uncertain: bool,
}

impl Applied {
    pub(crate) fn of(pod: &Pod, container: &Container) -> Self {
        let resources = container.resources.clone().unwrap_or_default();
        Self { resources, size: Size::of_container(pod, container), is_uncertain: false }
    }
}

/// Computes the agent's fields of a pod's status as JSON; null removes a field.
pub fn status(
    pod: &Pod,
    observed: &Observed,
    plan: &Plan,
    health: &Health,
    context: &Context,
    now: Timestamp,
) -> Value {
    let mut status = fields(pod, observed, plan, health, context, now);
    if status["phase"] == "Failed" && observed.is_stopped() {
        failed::end_containers(pod, &mut status);
    }
    status
}

/// As [`status`], but the containers of a failed pod may still be waiting.
fn fields(pod: &Pod, observed: &Observed, plan: &Plan, health: &Health, context: &Context, now: Timestamp) -> Value {
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let old = pod.status.clone().unwrap_or_default();
    let (to_start, final_ends) = (plan.started_names(), stored::final_ends(pod));
    let builder = StatusBuilder { pod, spec, observed, plan, to_start, final_ends, health, context };
    let init: Vec<Value> =
        spec.init_containers.iter().flatten().map(|container| builder.container(container, true)).collect();
    let main: Vec<Value> = spec.containers.iter().map(|container| builder.container(container, false)).collect();
    let phase = builder.phase(&old);
    let mut status = Map::new();
    status.insert("phase".into(), json!(phase));
    if builder.is_deleted_and_stopped() && observed.containers.is_empty() {
        // No container was started, or an earlier run of the agent has reported and removed them.
        return Value::Object(status);
    }
    let (reason, message) = match plan.failure.as_ref().filter(|_| !context.has_succeeded) {
        Some(failure) => (json!(failure.reason), json!(failure.message)),
        None if phase == "Failed" => (json!(old.reason), json!(old.message)),
        None => (Value::Null, Value::Null),
    };
    status.insert("reason".into(), reason);
    status.insert("message".into(), message);
    let started = old.start_time.as_ref().map_or(now, |time| time.0);
    status.insert("startTime".into(), json!(rfc3339(started)));
    status.insert("observedGeneration".into(), json!(pod.metadata.generation));
    if plan.failure.as_ref().is_some_and(|failure| failure.reason != plan::DEADLINE_EXCEEDED)
        && observed.containers.is_empty()
        && observed.sandboxes.is_empty()
        && health.termination.is_none()
    {
        // The pod was rejected before anything was started, so it has no conditions.
        status.insert("conditions".into(), json!([]));
        return Value::Object(status);
    }
    for (first, all, ips) in [("hostIP", "hostIPs", &context.host_ips), ("podIP", "podIPs", &builder.ips(&old, phase))]
    {
        status.insert(first.into(), json!(ips.first()));
        let listed: Vec<Value> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
        status.insert(all.into(), if listed.is_empty() { Value::Null } else { json!(listed) });
    }
    status.insert("conditions".into(), builder.conditions(&old, phase, &init, &main, now));
    let (resources, allocated) = resources::of_pod(spec);
    // Quota and scheduler count the old resources until the new ones are applied.
    if context.resize_in_progress.is_none() {
        status.insert("resources".into(), resources);
    }
    status.insert("allocatedResources".into(), allocated.unwrap_or(Value::Null));
    let listed = |all: Vec<Value>| if all.is_empty() { Value::Null } else { json!(all) };
    if (plan::is_terminal(pod) || health.termination.is_some()) && observed.containers.is_empty() {
        // The containers were removed to free disk space or capacity in the runtime. Their last statuses stay.
        return Value::Object(status);
    }
    let debuggers = ephemeral::all(pod).map(|container| {
        let mut status = builder.container(&ephemeral::container(container), false);
        status["ready"] = json!(false);
        status
    });
    // The kubelet's order. Only init containers keep that of the spec.
    let by_name = |mut all: Vec<Value>| {
        all.sort_by(|one, other| one["name"].as_str().cmp(&other["name"].as_str()));
        all
    };
    status.insert("ephemeralContainerStatuses".into(), listed(by_name(debuggers.collect())));
    status.insert("initContainerStatuses".into(), listed(init));
    status.insert("containerStatuses".into(), listed(by_name(main)));
    Value::Object(status)
}

/// `NAME_NAMESPACE(UID)`, as the kubelet names pods in messages.
pub fn full_name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let [name, namespace, uid] =
        [&meta.name, &meta.namespace, &meta.uid].map(|text| text.as_deref().unwrap_or_default());
    format!("{name}_{namespace}({uid})")
}

struct StatusBuilder<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    observed: &'a Observed,
    plan: &'a Plan,
    /// The names of the containers that the plan starts.
    to_start: BTreeSet<&'a str>,
    final_ends: BTreeMap<&'a str, &'a ContainerStateTerminated>,
    health: &'a Health,
    context: &'a Context,
}

impl StatusBuilder<'_> {
    fn container(&self, container: &Container, init: bool) -> Value {
        let name = container.name.as_str();
        let mut newest = self.observed.all(name);
        let current = newest.next();
        let last = newest.next();
        let is_ready = current.is_some_and(|current| self.is_ready(container, current, init));
        let is_started = current
            .is_some_and(|current| current.state == ContainerState::Running && !self.health.starting.contains(name));
        let mut status = json!({
            "name": name,
            "image": current.map_or_else(|| container.image.clone().unwrap_or_default(), |current| current.image.clone()),
            "imageID": current.map_or("", |current| current.image_ref.as_str()),
            "restartCount": current.map_or(0, |current| current.attempt),
            "ready": is_ready,
            "started": is_started,
        });
        let (state, last_state) = self.states(container, current, last);
        // A final end stays even if the container was removed or runs again, as init containers do in a new sandbox.
        let kept = self.final_ends.get(name).filter(|_| state["terminated"].is_null());
        status["state"] = kept.map_or(state, |end| json!({ "terminated": end }));
        status["lastState"] = last_state;
        if let Some(current) = current {
            status["containerID"] = json!(format!("{}://{}", self.context.runtime, current.id));
        }
        let resources = container.resources.clone().unwrap_or_default();
        if let Some(current) = current {
            let applied = self.context.applied.get(&current.id).map_or(&resources, |applied| &applied.resources);
            status["resources"] = json!({ "limits": applied.limits, "requests": applied.requests });
            if resources.requests.as_ref().is_some_and(|requests| !requests.is_empty()) {
                status["allocatedResources"] = json!(resources.requests);
            }
        }
        if let Some(user) = current.and_then(|current| current.user.as_ref()) {
            let groups = Some(&user.groups).filter(|groups| !groups.is_empty());
            status["user"] = json!({ "linux": { "uid": user.uid, "gid": user.gid, "supplementalGroups": groups } });
        }
        let has_recursive = current.is_some_and(|current| current.annotations.contains_key(RECURSIVE_ANNOTATION));
        let mounts = container.volume_mounts.iter().flatten().map(|mount| volume_mount(mount, has_recursive));
        status["volumeMounts"] = Some(mounts.collect::<Vec<_>>()).filter(|all| !all.is_empty()).into();
        without_nulls(&mut status);
        status
    }

    /// Returns the `state` and `lastState` of a container.
    fn states(
        &self,
        container: &Container,
        current: Option<&ContainerStatus>,
        last: Option<&ContainerStatus>,
    ) -> (Value, Value) {
        let name = container.name.as_str();
        let ended = |one: Option<&ContainerStatus>| one.map_or_else(|| json!({}), |one| self.terminated(one));
        let waiting = |reason: &str, message: Option<String>| {
            let mut waiting = json!({ "reason": reason });
            if let Some(message) = message.filter(|message| !message.is_empty()) {
                waiting["message"] = json!(cut(&message, WAITING_BYTES_MAX));
            }
            json!({ "waiting": waiting })
        };
        if let Some((reason, message)) = self.context.waiting.get(name) {
            let before = current.filter(|current| current.state == ContainerState::Exited);
            return (waiting(reason, Some(message.clone())), ended(before.or(last)));
        }
        match current {
            None => (waiting(self.default_waiting_reason(), None), json!({})),
            Some(current) if self.plan.backing_off.contains(name) => {
                let seconds = self.context.backoff_seconds.get(name).copied().unwrap_or(0);
                let message = format!(
                    "back-off {} restarting failed container={name} pod={}",
                    duration(seconds),
                    full_name(self.pod),
                );
                (waiting("CrashLoopBackOff", Some(message)), ended(Some(current)))
            }
            Some(current) => match current.state {
                ContainerState::Created => (waiting(self.default_waiting_reason(), None), ended(last)),
                ContainerState::Running => {
                    let since = current.started_at.unwrap_or(current.created_at);
                    (json!({ "running": { "startedAt": rfc3339(since) } }), ended(last))
                }
                ContainerState::Exited if self.observed.is_of_earlier_round(current) => {
                    let message = "The container is removed because RestartAllContainers in place".to_owned();
                    (waiting("RestartingAllContainers", Some(message)), ended(Some(current)))
                }
                // After `terminated`, the API server would reject the status of the next run.
                ContainerState::Exited
                    if (self.to_start.contains(name) || self.plan.to_replace.contains(name))
                        && !plan::is_restarted_by_spec(self.spec, container, current.exit_code) =>
                {
                    (waiting(self.default_waiting_reason(), None), ended(Some(current)))
                }
                ContainerState::Exited => (self.terminated(current), ended(last)),
                // It may still be running, and has no exit code yet.
                ContainerState::Unknown => (waiting("ContainerStatusUnknown", None), ended(last)),
            },
        }
    }

    fn terminated(&self, one: &ContainerStatus) -> Value {
        let mut state = json!({
            "exitCode": one.exit_code,
            "reason": if one.reason.is_empty() { if one.exit_code == 0 { "Completed" } else { "Error" } } else { one.reason.as_str() },
            // For a container that could not be started, the kubelet reports the runtime's zero time.
            "startedAt": rfc3339(one.started_at.unwrap_or(Timestamp::UNIX_EPOCH)),
            "finishedAt": one.finished_at.map(rfc3339),
            "containerID": format!("{}://{}", self.context.runtime, one.id),
        });
        if !one.message.is_empty() {
            state["message"] = json!(cut(&one.message, TERMINATION_BYTES_MAX / container_count(self.pod).max(1)));
        }
        json!({ "terminated": state })
    }

    fn is_ready(&self, container: &Container, current: &ContainerStatus, init: bool) -> bool {
        if self.observed.is_of_earlier_round(current) {
            return false;
        }
        if init && !is_sidecar(container) {
            return is_init_complete(current);
        }
        let name = &container.name;
        // A container whose sandbox is lost has no probes, and no network.
        current.state == ContainerState::Running
            && self.observed.current(name).is_some()
            && !self.context.unready.contains(name)
            && !self.health.starting.contains(name)
    }

    /// Reason of a waiting container if no other one is known.
    fn default_waiting_reason(&self) -> &'static str {
        let has_init_containers = self.spec.init_containers.as_ref().is_some_and(|containers| !containers.is_empty());
        if has_init_containers { "PodInitializing" } else { "ContainerCreating" }
    }

    fn is_initialised(&self) -> bool {
        self.spec.init_containers.iter().flatten().all(|container| {
            let newest = self.observed.newest(&container.name);
            match is_sidecar(container) {
                true => newest.is_some_and(|one| {
                    one.state == ContainerState::Running && !self.health.starting.contains(&container.name)
                }),
                false => newest.is_some_and(is_init_complete),
            }
        }) || self.spec.containers.iter().any(|container| self.observed.newest(&container.name).is_some())
    }

    fn phase(&self, old: &PodStatus) -> &'static str {
        match old.phase.as_deref() {
            Some("Succeeded") => return "Succeeded",
            Some("Failed") => return "Failed",
            _ => {}
        }
        if self.plan.failure.is_some() {
            return if self.context.has_succeeded { "Succeeded" } else { "Failed" };
        }
        if is_done(self.spec, self.observed, self.health) {
            return if plan::has_succeeded(self.spec, self.observed, self.health) { "Succeeded" } else { "Failed" };
        }
        // A deleted pod always ends, since its containers are not restarted, whatever its restart policy. Job controllers wait
        // for that.
        if self.is_deleted_and_stopped() {
            let is_ok = |container: &Container| {
                let newest = self.observed.newest(&container.name);
                newest.is_some_and(|newest| newest.state == ContainerState::Exited && newest.exit_code == 0)
                    && !self.health.replaced.contains(&container.name)
            };
            return if self.spec.containers.iter().all(is_ok) { "Succeeded" } else { "Failed" };
        }
        let has_run = |container: &Container| {
            self.observed
                .all(&container.name)
                .any(|one| matches!(one.state, ContainerState::Running | ContainerState::Exited))
        };
        if self.spec.containers.iter().all(has_run) { "Running" } else { "Pending" }
    }

    fn is_deleted_and_stopped(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some() && self.observed.is_stopped()
    }

    /// The pod's addresses, which stay in the status after the pod has ended.
    fn ips(&self, old: &PodStatus, phase: &str) -> Vec<String> {
        if self.spec.host_network == Some(true) {
            return self.context.host_ips.clone();
        }
        if let Some(sandbox) = self.observed.sandbox().filter(|sandbox| !sandbox.ips.is_empty()) {
            return first_of_each_family(&sandbox.ips);
        }
        // Proxies and Services would use the address of a lost sandbox, which can belong to a pod of another namespace by now.
        if self.observed.is_stopped() && !matches!(phase, "Succeeded" | "Failed") {
            return Vec::new();
        }
        if !self.context.ips.is_empty() {
            return first_of_each_family(&self.context.ips);
        }
        old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect()
    }
}

/// The addresses of a sandbox that the status shows, as with the kubelet. The API server accepts only one per IP family.
pub(super) fn first_of_each_family(ips: &[String]) -> Vec<String> {
    let mut families = BTreeSet::new();
    ips.iter().filter(|ip| families.insert(ip.contains(':'))).cloned().collect()
}

/// The status of a volume mount. `recursiveReadOnly` is set for read-only mounts only.
fn volume_mount(mount: &VolumeMount, has_recursive: bool) -> Value {
    let mut status = json!({ "name": mount.name, "mountPath": mount.mount_path });
    if mount.read_only == Some(true) {
        status["readOnly"] = json!(true);
        let mode = if has_recursive && wants_recursive_read_only(mount) { "Enabled" } else { "Disabled" };
        status["recursiveReadOnly"] = json!(mode);
    }
    status
}

fn container_count(pod: &Pod) -> usize {
    let Some(spec) = &pod.spec else { return 0 };
    let init = spec.init_containers.as_ref().map_or(0, Vec::len);
    spec.containers.len() + init + spec.ephemeral_containers.as_ref().map_or(0, Vec::len)
}

/// Truncates a text to at most `bytes_max` bytes, between two characters.
pub(super) fn cut(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

pub(crate) fn without_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, value| !value.is_null());
        fields.values_mut().for_each(without_nulls);
    }
}

pub(crate) fn rfc3339(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a number of seconds as Go does: `10s`, `1m20s`, `5m0s`.
pub(crate) fn duration(seconds: i64) -> String {
    if seconds < 60 { format!("{seconds}s") } else { format!("{}m{}s", seconds / 60, seconds % 60) }
}
