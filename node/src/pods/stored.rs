//! Reads the stored status of a pod, which can have containers that the runtime has lost. Does no I/O.
//!
//! The end of a container is *final* if the spec allows no restart after it. The API server then rejects each status in which the
//! container is not `terminated`, and with it the pod's addresses, its readiness and its last status before a deletion.

use super::observed::{KILLED_EXIT_CODE, Observed, containers, reported};
use super::plan::is_restarted_by_spec;
use super::plan::restart_rules::can_restart_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self, Container, ContainerStateTerminated, Pod};
use node_cri::{ContainerState, ContainerStatus};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Removes the containers and resources from the status of a pod that was just bound. No agent has written them, but they would count
/// as the result of an earlier admission.
pub(crate) fn clear_containers_and_resources(pod: &mut Pod) {
    if let Some(status) = &mut pod.status {
        (status.container_statuses, status.init_container_statuses, status.resources) = (None, None, None);
    }
}

/// The time at which the last container has ended.
pub(super) fn finished_at(pod: &Pod) -> Option<Timestamp> {
    statuses(pod).filter_map(|one| Some(one.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0)).max()
}

/// The final ends in the status, by container name.
pub(super) fn final_ends(pod: &Pod) -> BTreeMap<&str, &ContainerStateTerminated> {
    let is_final = finality(pod);
    let ends = statuses(pod).filter_map(|one| Some((one.name.as_str(), one.state.as_ref()?.terminated.as_ref()?)));
    ends.filter(|(name, end)| is_final(name, end.exit_code)).collect()
}

/// Adds the containers that the runtime has lost, for example to `crictl rm`, if their end is final. They belong to no sandbox, so a
/// new sandbox still runs its init containers. One that was running counts as killed, as in the kubelet.
pub(super) fn add_lost(pod: &Pod, observed: &mut Observed) {
    let is_final = finality(pod);
    let ended = reported(pod).filter_map(|(id, status)| as_ended(id, status));
    let lost: Vec<_> = ended.filter(|one| is_final(&one.name, one.exit_code) && is_lost(one, observed)).collect();
    observed.containers.extend(lost);
    observed.containers.sort_by_key(|one| Reverse(one.attempt));
}

/// True if the runtime has at most earlier runs of this container, which have ended. The attempts alone do not show that: a status
/// from a backup or from a kubelet can count more restarts than the runtime.
fn is_lost(stored: &ContainerStatus, observed: &Observed) -> bool {
    let mut runs = observed.all(&stored.name);
    runs.all(|run| run.id != stored.id && run.state == ContainerState::Exited && run.attempt < stored.attempt)
}

/// Converts a stored status to that of an exited container. `None` if the container is waiting.
fn as_ended(id: &str, status: &v1::ContainerStatus) -> Option<ContainerStatus> {
    let state = status.state.as_ref()?;
    let end = match &state.running {
        None => state.terminated.clone()?,
        Some(running) => ContainerStateTerminated {
            exit_code: KILLED_EXIT_CODE,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some("The container runtime no longer has the container".to_owned()),
            started_at: running.started_at.clone(),
            ..ContainerStateTerminated::default()
        },
    };
    let started_at = end.started_at.map(|time| time.0);
    Some(ContainerStatus {
        id: id.to_owned(),
        sandbox_id: String::new(),
        name: status.name.clone(),
        attempt: u32::try_from(status.restart_count).ok()?,
        state: ContainerState::Exited,
        created_at: started_at.unwrap_or_default(),
        started_at,
        finished_at: end.finished_at.map(|time| time.0),
        exit_code: end.exit_code,
        reason: end.reason.unwrap_or_default(),
        message: end.message.unwrap_or_default(),
        image: status.image.clone(),
        image_ref: status.image_id.clone(),
        log_path: String::new(),
        user: None,
        labels: Default::default(),
        annotations: Default::default(),
    })
}

/// Returns a function that is true if the end of the container with this name and exit code is final.
fn finality(pod: &Pod) -> impl Fn(&str, i32) -> bool {
    let restarts_all = can_restart_all(pod);
    let by_name: BTreeMap<&str, &Container> = containers(pod).map(|one| (one.name.as_str(), one)).collect();
    move |name: &str, exit_code: i32| match (&pod.spec, by_name.get(name)) {
        (Some(spec), Some(container)) => !restarts_all && !is_restarted_by_spec(spec, container, exit_code),
        // An ephemeral container.
        _ => true,
    }
}

/// The statuses of all kinds of containers.
pub(super) fn statuses(pod: &Pod) -> impl Iterator<Item = &v1::ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    lists.flatten().flatten()
}
