//! Splits a resolved policy that selects more pods than one ConfigMap can list. Pure.
//!
//! The API server would reject the write. Nodes would then keep outdated rules, or never learn of a new policy.

use api_client::isolation::Policy;
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

/// Maximum length of a policy in JSON, a little below the 1 MiB of a ConfigMap. Only the addresses of selected pods can exceed it,
/// because rules have a lower limit.
pub(super) const TEXT_BYTES_MAX: usize = 1_040_000;
/// Maximum number of ConfigMaps of a policy; enough for 250,000 pods with both IP families. Further addresses are left out.
pub(super) const PARTS_MAX: usize = 16;
/// The quotes and the comma of an address in JSON.
const ADDRESS_PUNCTUATION_BYTES: usize = 3;
/// The quotes, the colon and the brackets of a node in JSON.
const NODE_PUNCTUATION_BYTES: usize = 5;

/// Addresses by node.
type Addresses = BTreeMap<String, Vec<IpAddr>>;

/// Moves the addresses that do not fit to further parts, which only isolate them. `old` has the [`PARTS_MAX`] stored parts.
///
/// Only the first part has a selector, because a new pod waits until each part that selects it lists it. A missing one becomes the
/// empty selector.
pub(super) fn split(policy: &mut Policy, old: &[Option<Policy>]) -> serde_json::Result<Vec<Policy>> {
    policy.selector.get_or_insert_default();
    let (mut rest, mut parts) = (cut_addresses(policy, old[0].as_ref())?, Vec::new());
    for old in &old[1..] {
        if rest.is_empty() {
            break;
        }
        let [ingress, egress] = [&policy.ingress, &policy.egress].map(|rules| rules.is_some().then(Vec::new));
        let mut part = Policy { namespace: policy.namespace.clone(), pods: rest, ingress, egress, ..Policy::default() };
        rest = cut_addresses(&mut part, old.as_ref())?;
        parts.push(part);
    }
    Ok(parts)
}

/// Removes and returns the addresses that do not fit. Those of `old` are kept first, so that new pods do not displace running ones.
fn cut_addresses(policy: &mut Policy, old: Option<&Policy>) -> serde_json::Result<Addresses> {
    let (selected, mut rest) = (std::mem::take(&mut policy.pods), Addresses::new());
    let isolated: HashSet<IpAddr> = old.into_iter().flat_map(|old| old.pods.values().flatten()).copied().collect();
    let all = selected.iter().flat_map(|(node, addresses)| addresses.iter().map(move |address| (node, *address)));
    let (kept, added): (Vec<_>, Vec<_>) = all.partition(|(_, address)| isolated.contains(address));
    let mut bytes = serde_json::to_vec(&*policy)?.len();
    for (node, address) in kept.into_iter().chain(added) {
        bytes += address.to_string().len() + ADDRESS_PUNCTUATION_BYTES;
        if !policy.pods.contains_key(node) {
            bytes += node.len() + NODE_PUNCTUATION_BYTES;
        }
        let target = if bytes > TEXT_BYTES_MAX { &mut rest } else { &mut policy.pods };
        target.entry(node.clone()).or_default().push(address);
    }
    Ok(rest)
}
