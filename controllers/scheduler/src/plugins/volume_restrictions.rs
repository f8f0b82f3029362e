//! VolumeRestrictions: a claim with the mode `ReadWriteOncePod` has one user, and an inline disk has one writer per node.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::listers::Listers;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use crate::topology::{Pods, Query};
use api_client::Key;
use api_client::volumes::{distinct_claims, inline_disk};
use std::collections::BTreeSet;
use std::sync::Arc;

const CLAIM_IN_USE: &str =
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";

pub struct VolumeRestrictions(pub Arc<Listers>);

impl Plugin for VolumeRestrictions {
    fn name(&self) -> &'static str {
        "VolumeRestrictions"
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot) -> Result<(), Rejection> {
        let mut claims = BTreeSet::new();
        for name in distinct_claims(&pod.pod).filter(|own| !own.is_ephemeral).map(|own| own.claim) {
            let key = Key::new(pod.namespace(), name);
            let Some(claim) = self.0.claims.index().get(&key) else {
                return Err(Rejection::unresolvable(format!("persistentvolumeclaim {:?} not found", key.name)));
            };
            let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
            if modes.any(|mode| mode == "ReadWriteOncePod") {
                claims.insert(key.name);
            }
        }
        if !claims.is_empty() {
            let pods = Pods::UsingClaims { namespace: pod.namespace().to_owned(), claims };
            state.claim_users = Some(snapshot.counts(Query { key: None, pods, nodes: Default::default() }));
        }
        for (disk, is_shared) in disks(pod) {
            *state.disks.entry(disk).or_insert(true) &= is_shared;
        }
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        state.claim_users.is_some() || !state.disks.is_empty()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        let conflicts =
            |(disk, is_shared): (String, bool)| state.disks.get(&disk).is_some_and(|&own| !(own && is_shared));
        let weigh = |other: &PodInfo| i64::from(disks(other).any(conflicts));
        if !state.disks.is_empty() && node.weigh_pods(std::ptr::from_ref(&state.disks).addr(), weigh) > 0 {
            return Err(Rejection::resolvable("node(s) had no available disk"));
        }
        if state.claim_users.as_ref().is_some_and(|users| users.total(node) > 0) {
            return Err(Rejection::resolvable(CLAIM_IN_USE));
        }
        Ok(())
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            ClusterEvent::PodGone(gone) => gone.spec().volumes.iter().flatten().next().is_some(),
            ClusterEvent::Node { old: None, .. } | ClusterEvent::NodeGone => true,
            event => event.changes_storage_of(pod),
        })
    }
}

fn disks(pod: &PodInfo) -> impl Iterator<Item = (String, bool)> {
    pod.spec().volumes.iter().flatten().filter_map(inline_disk)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_info::NodeInfo;
    use crate::testing::pod;
    use serde_json::json;

    /// A pod with one volume for each entry. All of them name the same disk.
    fn mounting(read_only: &[bool]) -> Arc<PodInfo> {
        let volume = |read_only: &bool| json!({"name": "v", "iscsi": {"iqn": "i", "readOnly": read_only}});
        let volumes: Vec<_> = read_only.iter().map(volume).collect();
        pod(&format!("p spec={}", json!({ "volumes": volumes })))
    }

    #[test]
    fn the_disks_of_a_pod_are_not_read_again_for_each_node() {
        let plugin = VolumeRestrictions(Arc::new(Listers::detached()));
        let mut info = NodeInfo::default();
        info.add_pod(mounting(&[true]));
        for (read_only, fits) in [([true, true], true), ([true, false], false), ([false, true], false)] {
            let mut state = CycleState::default();
            plugin.pre_filter(&mut state, &mounting(&read_only), &Snapshot::default()).unwrap();
            // This pod has no disks, so the result can only come from the state.
            assert_eq!(plugin.filter(&state, &pod("p"), &NodeView::new(&info, 0)).is_ok(), fits, "{read_only:?}");
        }
    }

    #[test]
    fn the_disks_of_running_pods_are_not_read_for_each_possible_victim() {
        let (plugin, running) = (VolumeRestrictions(Arc::new(Listers::detached())), mounting(&[false]));
        let (mut info, mut state) = (NodeInfo::default(), CycleState::default());
        info.add_pod(Arc::clone(&running));
        plugin.pre_filter(&mut state, &running, &Snapshot::default()).unwrap();
        let mut view = NodeView::new(&info, 0);
        view.remove(&running);
        assert!(plugin.filter(&state, &running, &view).is_ok());
        // No disk would conflict if it were read again.
        state.disks = [("other".to_owned(), false)].into();
        view.add(&running);
        assert!(plugin.filter(&state, &running, &view).is_err());
    }
}
