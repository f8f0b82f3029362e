//! The IP addresses of a node's pod sandboxes. The node agent records them, and the firewall and the Ingress proxy read them.
//!
//! Policies take addresses from the status of pods. A status that cannot be written keeps its address after the sandbox has released
//! it, and a pod of another namespace can then get that address.

use super::Policy;
use crate::Key;
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The pod that a sandbox belongs to.
#[derive(Clone, Debug)]
pub struct SandboxPod {
    pub key: Key,
    pub uid: String,
    pub is_static: bool,
}

impl SandboxPod {
    /// A pod that is not static.
    pub fn new(uid: &str, namespace: &str, name: &str) -> Self {
        Self { key: Key::new(namespace, name), uid: uid.to_owned(), is_static: false }
    }
}

#[derive(Clone, Debug, Default)]
pub struct SandboxAddresses {
    /// By the UID of the pod.
    pods: BTreeMap<String, (SandboxPod, Vec<IpAddr>)>,
    /// True after [`Self::complete`].
    is_complete: bool,
    /// UIDs removed before [`Self::complete`]. That call skips them, because its list of sandboxes can be older than the removal.
    removed: HashSet<String>,
    /// For each address, the namespaces of the sandboxes that use it.
    owners: BTreeMap<IpAddr, Vec<String>>,
}

impl SandboxAddresses {
    /// Records a pod and its addresses; an empty list removes it. Returns true if its addresses or namespace have changed.
    pub fn set(&mut self, pod: SandboxPod, addresses: Vec<IpAddr>) -> bool {
        if addresses.is_empty() {
            return self.remove(&pod.uid);
        }
        let is_changed =
            self.pods.get(&pod.uid).is_none_or(|old| old.0.key.namespace != pod.key.namespace || old.1 != addresses);
        self.pods.insert(pod.uid.clone(), (pod, addresses));
        if is_changed {
            self.index_owners();
        }
        is_changed
    }

    /// Adds the sandboxes that an earlier agent has left, as UID, key and addresses. Pods that were set or removed do not change.
    pub fn complete(&mut self, found: impl IntoIterator<Item = (String, Key, Vec<IpAddr>)>) {
        let removed = std::mem::take(&mut self.removed);
        for (uid, key, addresses) in found.into_iter().filter(|(uid, ..)| !removed.contains(uid)) {
            self.pods.entry(uid.clone()).or_insert((SandboxPod { key, uid, is_static: false }, addresses));
        }
        self.is_complete = true;
        self.index_owners();
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// True if it is certain that no sandbox has the address.
    pub fn is_unused(&self, address: IpAddr) -> bool {
        self.is_complete && !self.contains(address)
    }

    /// The pod with this address; `None` if it is unknown, or if several pods are recorded with the address.
    pub fn pod(&self, address: IpAddr) -> Option<&SandboxPod> {
        let mut users = self.pods.values().filter(|(_, addresses)| addresses.contains(&address));
        let (Some((pod, _)), None) = (users.next(), users.next()) else { return None };
        Some(pod)
    }

    /// Returns true if the pod had addresses.
    pub fn remove(&mut self, uid: &str) -> bool {
        if !self.is_complete {
            self.removed.insert(uid.to_owned());
        }
        let is_changed = self.pods.remove(uid).is_some();
        if is_changed {
            self.index_owners();
        }
        is_changed
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.owners.contains_key(&address)
    }

    /// True if a sandbox of another namespace has the address, and none of this one.
    pub fn is_foreign(&self, address: IpAddr, namespace: &str) -> bool {
        self.owners.get(&address).is_some_and(|owners| owners.iter().all(|owner| owner != namespace))
    }

    /// The addresses that their pods no longer have in `later`.
    pub fn released_in(&self, later: &Self) -> HashSet<IpAddr> {
        let is_kept = |uid: &str, address: &IpAddr| later.pods.get(uid).is_some_and(|(_, kept)| kept.contains(address));
        let all =
            self.pods.iter().flat_map(|(uid, (_, addresses))| addresses.iter().map(move |address| (uid, *address)));
        all.filter(|(uid, address)| !is_kept(uid, address)).map(|(_, address)| address).collect()
    }

    /// Removes from each policy the pod addresses that only sandboxes of other namespaces have. Addresses without a known sandbox stay,
    /// because the firewall starts before the agent.
    pub fn without_foreign_addresses(&self, mut policies: Vec<Arc<Policy>>) -> Vec<Arc<Policy>> {
        for policy in &mut policies {
            let namespace = policy.namespace.clone();
            let may_select = |address: &IpAddr| !self.is_foreign(*address, &namespace);
            if !policy.pods.values().flatten().all(may_select) {
                for addresses in Arc::make_mut(policy).pods.values_mut() {
                    addresses.retain(may_select);
                }
            }
        }
        policies
    }

    fn index_owners(&mut self) {
        self.owners.clear();
        for (pod, addresses) in self.pods.values() {
            for address in addresses {
                self.owners.entry(*address).or_default().push(pod.key.namespace.clone());
            }
        }
    }
}
