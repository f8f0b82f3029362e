//! The IP addresses of a node's pod sandboxes. The node agent records them, and the firewall and the Ingress proxy read them.
//!
//! Policies take addresses from the status of pods. A status that cannot be written keeps its address after the sandbox has released
//! it, and a pod of another namespace can then get that address.

use super::Policy;
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub struct SandboxAddresses {
    /// Namespace and addresses, by the UID of the pod.
    pods: BTreeMap<String, (String, Vec<IpAddr>)>,
    /// The labels of the node's pods, by UID. A deleted pod has no entry, even while its sandbox remains.
    labels: BTreeMap<String, Arc<Labels>>,
    /// For each address, the namespaces of the sandboxes that use it.
    owners: BTreeMap<IpAddr, Vec<String>>,
}

impl SandboxAddresses {
    /// Replaces the addresses of a pod. Returns true if they have changed.
    pub fn set(&mut self, uid: &str, namespace: &str, addresses: Vec<IpAddr>) -> bool {
        if addresses.is_empty() {
            return self.remove(uid);
        }
        let entry = (namespace.to_owned(), addresses);
        let is_changed = self.pods.insert(uid.to_owned(), entry.clone()) != Some(entry);
        if is_changed {
            self.index_owners();
        }
        is_changed
    }

    /// Records the newest labels of a pod; `None` after its deletion.
    pub fn set_labels(&mut self, uid: &str, labels: Option<&Labels>) {
        match labels {
            Some(labels) if self.labels.get(uid).is_some_and(|known| **known == *labels) => {}
            Some(labels) => drop(self.labels.insert(uid.to_owned(), Arc::new(labels.clone()))),
            None => drop(self.labels.remove(uid)),
        }
    }

    /// True if a sandbox of the namespace has the address, and its pod is deleted or has labels that `selects` accepts.
    pub fn is_deleted_or_selected(&self, address: IpAddr, namespace: &str, selects: impl Fn(&Labels) -> bool) -> bool {
        let mut pods =
            self.pods.iter().filter(|(_, (own, addresses))| addresses.contains(&address) && own == namespace);
        pods.any(|(uid, _)| self.labels.get(uid).is_none_or(|labels| selects(labels)))
    }

    /// Returns true if the pod had addresses.
    pub fn remove(&mut self, uid: &str) -> bool {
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
        for (namespace, addresses) in self.pods.values() {
            for address in addresses {
                self.owners.entry(*address).or_default().push(namespace.clone());
            }
        }
    }
}
