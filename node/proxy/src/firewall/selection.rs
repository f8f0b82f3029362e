//! Detects the changes of sandboxes that need an update of the rules, as when another namespace reuses an address. Pure.

use api_client::isolation::{Policy, SandboxAddresses};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The addresses that each namespace selects. Its size does not depend on the number of policies or rules.
pub(super) struct Selection {
    /// One policy without rules per namespace.
    merged: Vec<Arc<Policy>>,
    /// `merged` without the addresses that other namespaces had at the time of the update.
    confined: Vec<Arc<Policy>>,
}

impl Selection {
    pub(super) fn new(policies: &[Arc<Policy>], sandboxes: &SandboxAddresses) -> Self {
        let mut namespaces: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
        for policy in policies {
            namespaces.entry(policy.namespace.as_str()).or_default().extend(policy.pods.values().flatten().copied());
        }
        let mut merged = Vec::new();
        for (namespace, addresses) in namespaces {
            let pods = BTreeMap::from([(String::new(), Vec::from_iter(addresses))]);
            merged.push(Arc::new(Policy { namespace: namespace.to_owned(), pods, ..Policy::default() }));
        }
        Self { confined: sandboxes.without_foreign_addresses(merged.clone()), merged }
    }

    /// True if the policies apply to other addresses with these sandboxes.
    pub(super) fn is_outdated(&self, sandboxes: &SandboxAddresses) -> bool {
        sandboxes.without_foreign_addresses(self.merged.clone()) != self.confined
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::isolation::SandboxPod;
    use serde_json::{from_value, json};

    #[test]
    fn a_changed_sandbox_is_compared_with_each_selected_address_once() {
        let policy = json!({"namespace": "a", "pods": {"node": ["10.42.0.2"]}, "ingress": [{}]});
        let policy: Arc<Policy> = from_value(policy).unwrap();
        let (policies, mut sandboxes) = (vec![policy; 1000], SandboxAddresses::default());
        let selection = Selection::new(&policies, &sandboxes);
        assert_eq!(selection.merged.iter().flat_map(|policy| policy.pods.values().flatten()).count(), 1);
        for (namespace, host, is_outdated) in [("a", 2_u8, false), ("b", 3, false), ("b", 2, true)] {
            sandboxes.set(SandboxPod::new("uid", namespace, "pod"), vec![IpAddr::from([10, 42, 0, host])]);
            assert_eq!(selection.is_outdated(&sandboxes), is_outdated, "{namespace} {host}");
        }
        let selection = Selection::new(&policies, &sandboxes);
        assert!(!selection.is_outdated(&sandboxes));
        sandboxes.remove("uid");
        assert!(selection.is_outdated(&sandboxes));
    }
}
