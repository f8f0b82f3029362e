//! Shortens a resolved policy that selects more pods than its ConfigMap can list. Pure.
//!
//! The API server would reject the write. Nodes would then keep outdated rules, or never learn of a new policy.

use api_client::isolation::Policy;
use std::collections::HashSet;
use std::net::IpAddr;

/// Maximum length of a policy in JSON, a little below the 1 MiB of a ConfigMap. Only the addresses of selected pods can exceed it,
/// because rules have a lower limit.
pub(super) const TEXT_BYTES_MAX: usize = 1_040_000;
/// The quotes and the comma of an address in JSON.
const ADDRESS_PUNCTUATION_BYTES: usize = 3;
/// The quotes, the colon and the brackets of a node in JSON.
const NODE_PUNCTUATION_BYTES: usize = 5;

/// Leaves out addresses until the policy fits. Those of `old` are kept first, so that new pods do not displace running ones.
/// The selector keeps the other new pods from starting; a missing one becomes the empty selector.
pub(super) fn cut_addresses(policy: &mut Policy, old: Option<&Policy>) -> serde_json::Result<()> {
    policy.selector.get_or_insert_default();
    let selected = std::mem::take(&mut policy.pods);
    let isolated: HashSet<IpAddr> = old.into_iter().flat_map(|old| old.pods.values().flatten()).copied().collect();
    let all = selected.iter().flat_map(|(node, addresses)| addresses.iter().map(move |address| (node, *address)));
    let (kept, added): (Vec<_>, Vec<_>) = all.partition(|(_, address)| isolated.contains(address));
    let mut bytes = serde_json::to_vec(&*policy)?.len();
    for (node, address) in kept.into_iter().chain(added) {
        bytes += address.to_string().len() + ADDRESS_PUNCTUATION_BYTES;
        if !policy.pods.contains_key(node) {
            bytes += node.len() + NODE_PUNCTUATION_BYTES;
        }
        if bytes > TEXT_BYTES_MAX {
            break;
        }
        policy.pods.entry(node.clone()).or_default().push(address);
    }
    Ok(())
}
