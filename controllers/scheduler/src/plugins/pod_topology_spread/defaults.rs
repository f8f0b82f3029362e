//! Spread constraints for pods that have none: they apply to the pods of the same Services and controller.

use crate::listers::Listers;
use crate::pod_info::PodInfo;
use crate::topology::SELECTOR_SIZE_MAX;
use api_client::Key;
use api_client::selector::{has_all, selector_size, selects_all};
use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use std::collections::BTreeMap;

/// Maximum number of Services plus selector labels per namespace. The scheduler's only thread scans them for each pod.
const SERVICES_SIZE_MAX: usize = 100_000;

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

/// Combines the selectors of the pod's controller and Services. `None` if it has neither, if the result is too large,
/// or if its namespace exceeds [`SERVICES_SIZE_MAX`].
pub(super) fn selector(pod: &PodInfo, listers: &Listers) -> Option<LabelSelector> {
    let labels = pod.labels()?;
    let mut selector = of_controller(pod, listers).unwrap_or_default();
    let labels_max = SERVICES_SIZE_MAX.checked_sub(listers.services.index().count_in(pod.namespace()))?;
    let services = listers.services.index().in_namespace(pod.namespace());
    let selectors = || services.iter().filter_map(|service| service.spec.as_ref()?.selector.as_ref());
    if selectors().map(BTreeMap::len).sum::<usize>() > labels_max {
        return None;
    }
    for (key, value) in selectors().filter(|wanted| has_all(Some(labels), wanted.iter())).flatten() {
        let combined = selector.match_labels.get_or_insert_default();
        if combined.get(key) != Some(value) {
            combined.insert(key.clone(), value.clone());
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
