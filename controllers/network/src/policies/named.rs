//! Collects the named ports of a policy by the namespace of their pods. Pure.
//!
//! Other tenants choose the ports of their pods. So these ports get only the capacity that all rules leave, and the namespace with
//! the most ports comes last.

use api_client::isolation::Policy;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Maximum number of collected ports of all namespaces. Half of it is more than fits into a policy.
const PORTS_MAX: usize = 200_000;
/// The quotes and the comma of an item in JSON.
const PUNCTUATION_BYTES: usize = 3;

/// The position of a rule in the resolved policy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) is_egress: bool,
    pub(super) index: usize,
}

pub(super) struct NamedPorts {
    namespaces: BTreeMap<String, BTreeSet<(Position, SocketAddr)>>,
    total: usize,
    /// Halved whenever `total` reaches [`PORTS_MAX`].
    per_namespace_max: usize,
}

impl NamedPorts {
    pub(super) fn new() -> Self {
        Self { namespaces: BTreeMap::new(), total: 0, per_namespace_max: PORTS_MAX }
    }

    pub(super) fn add(&mut self, namespace: &str, rule: Position, ports: impl Iterator<Item = SocketAddr>) {
        let own = self.namespaces.entry(namespace.to_owned()).or_default();
        for port in ports {
            if own.len() < self.per_namespace_max && own.insert((rule, port)) {
                self.total += 1;
            }
        }
        while self.total >= PORTS_MAX {
            self.per_namespace_max /= 2;
            for collected in self.namespaces.values_mut() {
                while collected.len() > self.per_namespace_max {
                    collected.pop_last();
                    self.total -= 1;
                }
            }
        }
    }

    /// Adds the ports to their rules. Returns `None` if some do not fit.
    pub(super) fn fill(self, policy: &mut Policy, mut bytes_left: usize) -> Option<()> {
        let mut namespaces = Vec::from_iter(self.namespaces.into_values());
        namespaces.sort_by_key(BTreeSet::len);
        for (Position { is_egress, index }, port) in namespaces.into_iter().flatten() {
            bytes_left = bytes_left.checked_sub(port.to_string().len() + PUNCTUATION_BYTES)?;
            let rules = if is_egress { &mut policy.egress } else { &mut policy.ingress };
            rules.as_mut()?.get_mut(index)?.ports.as_mut()?.named.push(port);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_collected_ports_of_all_namespaces_share_a_limit() {
        let mut named = NamedPorts::new();
        for (index, count) in [10_u16, 60_000, 60_000, 60_000, 60_000, 10].into_iter().enumerate() {
            let ports = (0..count).map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
            named.add(&index.to_string(), Position { is_egress: true, index }, ports);
        }
        let lengths: Vec<usize> = named.namespaces.values().map(BTreeSet::len).collect();
        assert_eq!(lengths, [10, 25_000, 25_000, 25_000, 25_000, 10]);
    }
}
