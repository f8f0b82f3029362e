//! Pods with their nodes, and the differences from the snapshot. Several changes of one pod count as one.

use crate::pod_info::PodInfo;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Placements {
    by_uid: HashMap<Arc<str>, Placement>,
    /// Uids of the changed pods, each with its node in the snapshot; `None` if the snapshot lacks the pod.
    changed: BTreeMap<Arc<str>, Option<Arc<str>>>,
}

#[derive(Debug)]
pub(super) struct Placement {
    pub(super) pod: Arc<PodInfo>,
    pub(super) node: Arc<str>,
}

/// The uid of a pod, the node from which the snapshot must remove it, and its current state; `None` if the pod is gone.
type Change<'a> = (Arc<str>, Option<Arc<str>>, Option<&'a Placement>);

impl Placements {
    /// Adds, replaces or moves a pod. Returns its previous state.
    pub(super) fn put(&mut self, pod: Arc<PodInfo>, node: &str) -> Option<Placement> {
        let uid = Arc::clone(pod.shared_uid());
        let old = self.by_uid.insert(Arc::clone(&uid), Placement { pod, node: node.into() });
        self.changed.entry(uid).or_insert_with(|| old.as_ref().map(|old| Arc::clone(&old.node)));
        old
    }

    pub(super) fn remove(&mut self, uid: &str) -> Option<Placement> {
        let (uid, old) = self.by_uid.remove_entry(uid)?;
        match self.changed.entry(uid) {
            Entry::Vacant(entry) => drop(entry.insert(Some(Arc::clone(&old.node)))),
            // The snapshot has never seen this pod.
            Entry::Occupied(entry) if entry.get().is_none() => drop(entry.remove()),
            Entry::Occupied(_) => {}
        }
        Some(old)
    }

    pub(super) fn node_of(&self, uid: &str) -> Option<&str> {
        self.by_uid.get(uid).map(|placement| &*placement.node)
    }

    pub(super) fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.by_uid.values().filter(move |placement| &*placement.node == node).map(|placement| &placement.pod)
    }

    pub(super) fn len(&self) -> usize {
        self.by_uid.len()
    }

    pub(super) fn changes(&self) -> usize {
        self.changed.len()
    }

    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = Change<'_>> {
        let by_uid = &self.by_uid;
        std::mem::take(&mut self.changed).into_iter().map(move |(uid, before)| {
            let now = by_uid.get(&uid);
            (uid, before.filter(|before| now.is_none_or(|now| now.node != *before)), now)
        })
    }
}
