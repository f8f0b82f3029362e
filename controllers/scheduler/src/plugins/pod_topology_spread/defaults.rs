//! Spread constraints for pods that have none: they apply to the pods of the same Services and controller.

use crate::listers::Listers;
use crate::pod_info::PodInfo;
use crate::topology::SELECTOR_SIZE_MAX;
use api_client::Key;
use api_client::selector::{has_all, selector_size, selects_all};
use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The constraints of kube-scheduler's `defaultingType: System`.
pub(super) fn system_constraints() -> Vec<TopologySpreadConstraint> {
    let constraint = |key: &str, max_skew| TopologySpreadConstraint {
        topology_key: key.to_owned(),
        max_skew,
        when_unsatisfiable: super::SOFT.to_owned(),
        ..TopologySpreadConstraint::default()
    };
    vec![constraint("kubernetes.io/hostname", 3), constraint("topology.kubernetes.io/zone", 5)]
}

/// Combines the selectors of the pod's controller and Services. `None` if it has neither, or if the result is too large.
pub(super) fn selector(pod: &PodInfo, listers: &Listers) -> Option<LabelSelector> {
    let labels = pod.labels()?;
    let mut selector = of_controller(pod, listers).unwrap_or_default();
    for service in listers.services.index().in_namespace(pod.namespace()) {
        let Some(wanted) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { continue };
        if has_all(Some(labels), wanted.iter()) {
            selector.match_labels.get_or_insert_default().extend(wanted.clone());
        }
    }
    Some(selector).filter(|selector| !selects_all(selector) && selector_size(Some(selector)) <= SELECTOR_SIZE_MAX)
}

fn of_controller(pod: &PodInfo, listers: &Listers) -> Option<LabelSelector> {
    let owner = pod.pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    let key = Key::new(pod.namespace(), &owner.name);
    match (owner.api_version.as_str(), owner.kind.as_str()) {
        ("apps/v1", "ReplicaSet") => Some(listers.replica_sets.index().get(&key)?.spec.selector.clone()),
        ("apps/v1", "StatefulSet") => Some(listers.stateful_sets.index().get(&key)?.spec.selector.clone()),
        ("v1", "ReplicationController") => {
            let match_labels = listers.replication_controllers.index().get(&key)?.spec.as_ref()?.selector.clone();
            Some(LabelSelector { match_labels, match_expressions: None })
        }
        _ => None,
    }
}
