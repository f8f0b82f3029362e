//! Reads the stored status of a pod, which can know more than the runtime. Pure.
//!
//! The end of a container is *final* if the spec allows no restart after it. The API server then rejects each status in which the
//! container is not `terminated`, and with it the pod's addresses, its readiness and its last status before a deletion.

use super::observed::containers;
use super::plan::is_restarted_by_spec;
use super::plan::restart_rules::can_restart_all;
use k8s_openapi::api::core::v1::{self, Container, ContainerStateTerminated, Pod};
use std::collections::BTreeMap;

/// The final ends in the status, by container name.
pub(super) fn final_ends(pod: &Pod) -> BTreeMap<&str, &ContainerStateTerminated> {
    let is_final = finality(pod);
    let ends = statuses(pod).filter_map(|one| Some((one.name.as_str(), one.state.as_ref()?.terminated.as_ref()?)));
    ends.filter(|(name, end)| is_final(name, end.exit_code)).collect()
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
