//! Session affinity: the kernel records the clients of all Services in a fixed number of sets with a fixed size. Pure.
//!
//! An element is the address of a client and the number of its backend. Only the kernel removes elements, when they expire.

use crate::affinity::SHARED_SETS;
use crate::route::{Backend, Family, Frontend, Route};
use crate::table::RouteChange;
use std::collections::HashMap;
use std::net::SocketAddr;

/// Maximum number of elements of a set. Further clients have no affinity.
///
/// The kernel sizes the hash table of a new set by the low 16 bits of this number. With 65,535, each empty set takes 2 MB.
pub(crate) const CLIENTS_PER_SET_MAX: usize = 65_536;
/// Time between the kernel's scans of a set for expired elements.
const SCAN_INTERVAL_SECONDS: u32 = 10;

/// The number of each backend of a frontend. Empty without session affinity.
pub(super) type Numbers = HashMap<SocketAddr, u32>;

#[derive(Default)]
pub(super) struct Numbering {
    frontends: HashMap<Frontend, Numbers>,
    last: u32,
}

impl Numbering {
    /// Returns the numbers for the old and the new route.
    ///
    /// A backend that returns gets a new number, because its former clients have another backend by then. So do all backends
    /// if the timeout changes. Numbers repeat after 2^32; a duplicate only affects which of its backends a frontend selects.
    pub(super) fn apply(&mut self, change: &RouteChange) -> (Numbers, Numbers) {
        let (old, mut new) = (self.frontends.remove(&change.frontend).unwrap_or_default(), Numbers::new());
        let Some(route) = change.new.as_deref().filter(|route| route.affinity_seconds.is_some()) else {
            return (old, new);
        };
        let has_same_timeout = change.old.as_ref().is_some_and(|old| old.affinity_seconds == route.affinity_seconds);
        for Backend { address, .. } in route.all_backends() {
            new.entry(*address).or_insert_with(|| match old.get(address) {
                Some(number) if has_same_timeout => *number,
                _ => {
                    self.last = self.last.wrapping_add(1);
                    self.last
                }
            });
        }
        self.frontends.insert(change.frontend, new.clone());
        (old, new)
    }
}

/// The declarations of the sets.
pub(super) fn sets(ip: Family) -> String {
    let limits = format!("size {CLIENTS_PER_SET_MAX}; flags dynamic, timeout; gc-interval {SCAN_INTERVAL_SECONDS}s;");
    let declare = |index: u8| format!("set clients-{index} {{ typeof {ip} saddr . numgen random mod 1; {limits} }}\n");
    (0..SHARED_SETS).map(declare).collect()
}

/// Rules for known clients, then for new ones. If the set is full, none matches a new client, which then has no affinity.
pub(super) fn rules(frontend: Frontend, route: &Route, backends: &[Backend], numbers: &Numbers) -> Vec<String> {
    let Some(seconds) = route.affinity_seconds else { return Vec::new() };
    let (ip, protocol, index) = (Family::of(frontend.address.ip()), frontend.protocol as u8, route.affinity_set);
    let (mut known, mut new) = (Vec::new(), Vec::new());
    for (position, Backend { address, .. }) in backends.iter().enumerate() {
        let Some(number) = numbers.get(address) else { continue };
        // `numgen` yields a constant here. nft 1.0.6 rejects a literal in a concatenation.
        let key = format!("{ip} saddr . numgen random mod 1 offset {number}");
        let record = format!("update @clients-{index} {{ {key} timeout {seconds}s }}");
        let action = format!("meta l4proto {protocol} {record} dnat to {address}");
        known.push(format!("{key} @clients-{index} {action}"));
        new.push(format!("numgen random mod {} == 0 {action}", backends.len() - position));
    }
    [known, new].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::Protocol;
    use crate::table::Table;
    use api_client::Key;

    #[test]
    fn a_backend_keeps_its_number_until_it_is_removed_or_the_timeout_changes() {
        let frontend = Frontend { address: "10.96.0.5:80".parse().unwrap(), protocol: Protocol::Tcp };
        let backend = |host: &u8| Backend { address: ([10, 0, 0, *host], 8080).into(), may_be_local: false };
        let (mut table, mut numbering) = (Table::default(), Numbering::default());
        let mut set = |hosts: &[u8], affinity_seconds: Option<u32>| -> Vec<u32> {
            let route = Route { backends: hosts.iter().map(backend).collect(), affinity_seconds, ..Route::default() };
            table.set(&Key::default(), [(frontend, route)].into());
            let (_, numbers) = numbering.apply(&table.take_changes()[0]);
            hosts.iter().filter_map(|host| numbers.get(&backend(host).address).copied()).collect()
        };
        assert_eq!(set(&[1, 2], Some(60)), [1, 2]);
        assert_eq!(set(&[2], Some(60)), [2]);
        assert_eq!(set(&[1, 2], Some(60)), [3, 2]);
        assert_eq!(set(&[2], Some(10)), [4]);
        assert!(set(&[2], None).is_empty());
        assert!(numbering.frontends.is_empty());
    }
}
