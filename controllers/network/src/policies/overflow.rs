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

/// A node and an address on it.
type Entry<'a> = (&'a str, IpAddr);

/// Moves the addresses that do not fit to further parts, which only isolate them. `old` has the [`PARTS_MAX`] stored parts.
///
/// A further part keeps its addresses while the policy selects them, even if the first part lists them too. So the further parts
/// can be written in any order.
///
/// Only the first part has a selector, because a new pod waits until each part that selects it lists it. A missing one becomes the
/// empty selector.
pub(super) fn split(policy: &mut Policy, old: &[Option<Policy>]) -> serde_json::Result<Vec<Policy>> {
    policy.selector.get_or_insert_default();
    let pods = std::mem::take(&mut policy.pods);
    // New pods must not displace those that the first part has allowed to start.
    let in_first = listed(&old[0]);
    let (kept, added): (Vec<_>, Vec<_>) = entries(&pods).partition(|entry| in_first.contains(entry));
    let mut rest = fill(policy, [kept, added].concat())?;
    let in_further = listed(old[1..].iter().flatten());
    rest.retain(|entry| !in_further.contains(entry));

    let (selected, mut parts) = (entries(&pods).collect::<HashSet<_>>(), Vec::new());
    for old in &old[1..] {
        let [ingress, egress] = [&policy.ingress, &policy.egress].map(|rules| rules.is_some().then(Vec::new));
        let mut part = Policy { namespace: policy.namespace.clone(), ingress, egress, ..Policy::default() };
        for (node, address) in old.iter().flat_map(|old| entries(&old.pods)).filter(|entry| selected.contains(entry)) {
            part.pods.entry(node.to_owned()).or_default().push(address);
        }
        rest = fill(&mut part, rest)?;
        parts.push(part);
    }
    while parts.pop_if(|part| part.pods.is_empty()).is_some() {}
    Ok(parts)
}

/// True if a further part takes over an address of `old`, the stored first part. `first` must then be written last.
pub(super) fn moves_addresses(old: &Policy, first: &Policy, further: &[Policy]) -> bool {
    let removed = &listed([old]) - &listed([first]);
    further.iter().flat_map(|part| entries(&part.pods)).any(|entry| removed.contains(&entry))
}

/// Adds addresses to a part. Returns those that do not fit.
fn fill<'a>(part: &mut Policy, mut added: Vec<Entry<'a>>) -> serde_json::Result<Vec<Entry<'a>>> {
    let mut bytes = serde_json::to_vec(&*part)?.len();
    for (index, &(node, address)) in added.iter().enumerate() {
        bytes += address.to_string().len() + ADDRESS_PUNCTUATION_BYTES;
        if !part.pods.contains_key(node) {
            bytes += node.len() + NODE_PUNCTUATION_BYTES;
        }
        if bytes > TEXT_BYTES_MAX {
            return Ok(added.split_off(index));
        }
        part.pods.entry(node.to_owned()).or_default().push(address);
    }
    Ok(Vec::new())
}

fn listed<'a>(parts: impl IntoIterator<Item = &'a Policy>) -> HashSet<Entry<'a>> {
    parts.into_iter().flat_map(|part| entries(&part.pods)).collect()
}

fn entries(pods: &BTreeMap<String, Vec<IpAddr>>) -> impl Iterator<Item = Entry<'_>> {
    pods.iter().flat_map(|(node, addresses)| addresses.iter().map(move |address| (node.as_str(), *address)))
}
