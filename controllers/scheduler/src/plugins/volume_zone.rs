//! VolumeZone: a volume with labels for zone or region is used only on nodes with the same labels.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::listers::Listers;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use api_client::Key;
use api_client::volumes::{distinct_claims, volume_name};
use std::sync::Arc;

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
/// Labels of volumes, each with the label that a node may have instead.
const LABELS: [(&str, &str); 4] = [
    (ZONE, ZONE),
    (REGION, REGION),
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
];

pub struct VolumeZone(pub Arc<Listers>);

#[derive(Debug)]
pub struct Requirement {
    keys: (&'static str, &'static str),
    /// Allowed values, separated by `__`.
    values: String,
}

impl Plugin for VolumeZone {
    fn name(&self) -> &'static str {
        "VolumeZone"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    /// Claims and volumes that are missing are reported by VolumeBinding.
    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        let claims = distinct_claims(&pod.pod)
            .filter_map(|own| self.0.claims.index().get(&Key::new(pod.namespace(), own.claim)));
        for volume in claims.filter_map(|claim| self.0.volumes.index().get(&Key::new("", volume_name(&claim)))) {
            let label = |key: &str| volume.metadata.labels.as_ref()?.get(key).cloned();
            state
                .zones
                .extend(LABELS.into_iter().filter_map(|keys| Some(Requirement { keys, values: label(keys.0)? })));
        }
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        !state.zones.is_empty()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        let is_met = |Requirement { keys, values }: &Requirement| {
            let own = node.info.label(keys.0).or(node.info.label(keys.1));
            values.split("__").any(|value| Some(value) == own)
        };
        // Nodes of a cluster with one zone often have no such labels.
        if state.zones.iter().all(is_met) || LABELS.iter().all(|(key, _)| node.info.label(key).is_none()) {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) had no available volume zone"))
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(event.changes_node_labels() || event.changes_storage_of(pod))
    }
}
