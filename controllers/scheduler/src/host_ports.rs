//! Host ports that the pods of a node use.

use crate::pod_info::HostPort;
use std::collections::{BTreeMap, HashMap};

/// Used ports by number and protocol, with the number of pods for each address. The cost of a lookup does not depend on the
/// number of ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostPorts(HashMap<(i32, String), BTreeMap<String, usize>>);

impl HostPorts {
    pub fn of<'a>(ports: impl IntoIterator<Item = &'a HostPort>) -> Self {
        let mut taken = Self::default();
        ports.into_iter().for_each(|port| taken.add(port));
        taken
    }

    /// Adds a port of a pod.
    pub fn add(&mut self, port: &HostPort) {
        let addresses = self.0.entry(key(port)).or_default();
        *addresses.entry(address(port).to_owned()).or_default() += 1;
    }

    /// Removes a port of a pod that is gone.
    pub fn remove(&mut self, port: &HostPort) {
        let Some(addresses) = self.0.get_mut(&key(port)) else { return };
        if let Some(count) = addresses.get_mut(address(port)) {
            *count -= 1;
            if *count == 0 {
                addresses.remove(address(port));
            }
        }
        if addresses.is_empty() {
            self.0.remove(&key(port));
        }
    }

    /// True if pods with these two sets of ports cannot run on the same node.
    /// Only the smaller set is read, because a pod can have tens of thousands of ports or addresses.
    pub fn conflict(&self, other: &Self) -> bool {
        let (few, many) = if self.0.len() < other.0.len() { (self, other) } else { (other, self) };
        few.0.iter().any(|(key, own)| many.0.get(key).is_some_and(|others| overlap(own, others)))
    }
}

fn overlap(left: &BTreeMap<String, usize>, right: &BTreeMap<String, usize>) -> bool {
    let (few, many) = if left.len() < right.len() { (left, right) } else { (right, left) };
    few.contains_key(ANY) || many.contains_key(ANY) || few.keys().any(|address| many.contains_key(address))
}

/// Address that stands for all addresses of the node.
const ANY: &str = "0.0.0.0";

fn key(port: &HostPort) -> (i32, String) {
    (port.port, port.protocol.clone())
}

fn address(port: &HostPort) -> &str {
    if port.address.is_empty() { ANY } else { &port.address }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_by_number_protocol_and_address() {
        let port = |address: &str, protocol: &str, port| HostPort {
            address: address.to_owned(),
            protocol: protocol.to_owned(),
            port,
        };
        let mut taken = HostPorts::of(&[port("10.0.0.1", "TCP", 80), port("", "UDP", 53), port("", "UDP", 53)]);
        for (wanted, expected) in [
            (port("10.0.0.1", "TCP", 80), true),
            (port("10.0.0.2", "TCP", 80), false),
            (port("", "TCP", 80), true),
            (port("0.0.0.0", "TCP", 80), true),
            (port("10.0.0.1", "UDP", 80), false),
            (port("10.0.0.1", "UDP", 53), true),
            (port("10.0.0.1", "TCP", 81), false),
        ] {
            assert_eq!(taken.conflict(&HostPorts::of([&wanted])), expected, "{wanted:?}");
        }
        taken.remove(&port("", "UDP", 53));
        assert!(taken.conflict(&HostPorts::of(&[port("", "UDP", 53)])), "the other pod still has it");
        taken.remove(&port("0.0.0.0", "UDP", 53));
        taken.remove(&port("10.0.0.1", "TCP", 80));
        assert_eq!(taken, HostPorts::default());
    }
}
