//! The IP addresses of a node's pod sandboxes. The node agent records them, and the firewall reads them.
//!
//! Policies take addresses from the status of pods. A status that cannot be written keeps its address after the sandbox has released
//! it, and a pod of another namespace can then get that address.

use super::Policy;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Namespace and addresses, by the UID of the pod.
#[derive(Clone, Debug, Default)]
pub struct SandboxAddresses(BTreeMap<String, (String, Vec<IpAddr>)>);

impl SandboxAddresses {
    /// Replaces the addresses of a pod. Returns true if they have changed.
    pub fn set(&mut self, uid: &str, namespace: &str, addresses: Vec<IpAddr>) -> bool {
        if addresses.is_empty() {
            return self.remove(uid);
        }
        let entry = (namespace.to_owned(), addresses);
        self.0.insert(uid.to_owned(), entry.clone()) != Some(entry)
    }

    /// Returns true if the pod had addresses.
    pub fn remove(&mut self, uid: &str) -> bool {
        self.0.remove(uid).is_some()
    }

    /// Removes from each policy the pod addresses that only sandboxes of other namespaces have. Addresses without a known sandbox stay,
    /// because the firewall starts before the agent.
    pub fn without_foreign_addresses(&self, mut policies: Vec<Arc<Policy>>) -> Vec<Arc<Policy>> {
        let mut owners: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
        for (namespace, addresses) in self.0.values() {
            for address in addresses {
                owners.entry(*address).or_default().push(namespace.as_str());
            }
        }
        for policy in &mut policies {
            let namespace = policy.namespace.clone();
            let may_select = |address: &IpAddr| owners.get(address).is_none_or(|all| all.contains(&namespace.as_str()));
            if !policy.pods.values().flatten().all(may_select) {
                for addresses in Arc::make_mut(policy).pods.values_mut() {
                    addresses.retain(may_select);
                }
            }
        }
        policies
    }
}
