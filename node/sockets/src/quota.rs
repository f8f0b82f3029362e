//! Limits concurrent work in total and per client address, so that one client cannot lock out the others.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// A number of slots. Clones share them.
#[derive(Clone, Debug)]
pub struct Quota<K = IpAddr> {
    total_max: usize,
    per_client_max: usize,
    /// Clients with the same result count as one.
    group: fn(K) -> K,
    used: Arc<Mutex<Used<K>>>,
}

/// A slot of a quota. Dropping it releases the slot.
#[derive(Debug)]
pub struct Slot<K: Clone + Eq + Hash = IpAddr> {
    client: K,
    group: K,
    used: Arc<Mutex<Used<K>>>,
}

#[derive(Debug)]
struct Used<K> {
    total: usize,
    by_client: HashMap<K, usize>,
}

impl Quota {
    /// A quota for clients outside of the cluster, each of which can have all addresses of an IPv6 /64. The pods of a node share one.
    pub fn per_network(total_max: usize, per_client_max: usize) -> Self {
        let group = |client: IpAddr| match client.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64))),
            address @ IpAddr::V4(_) => address,
        };
        Self { group, ..Self::new(total_max, per_client_max) }
    }
}

impl<K: Clone + Eq + Hash> Quota<K> {
    pub fn new(total_max: usize, per_client_max: usize) -> Self {
        let used = Arc::new(Mutex::new(Used { total: 0, by_client: HashMap::new() }));
        Self { total_max, per_client_max, group: |client| client, used }
    }

    /// Returns `None` if one of the limits is reached.
    pub fn take(&self, client: K) -> Option<Slot<K>> {
        let group = (self.group)(client.clone());
        let mut used = self.used.lock();
        if used.total >= self.total_max || used.by_client.get(&group) >= Some(&self.per_client_max) {
            return None;
        }
        used.total += 1;
        *used.by_client.entry(group.clone()).or_default() += 1;
        Some(Slot { client, group, used: Arc::clone(&self.used) })
    }
}

impl Slot {
    pub fn client(&self) -> IpAddr {
        self.client
    }
}

impl<K: Clone + Eq + Hash> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.total -= 1;
        if let Entry::Occupied(mut count) = used.by_client.entry(self.group.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_slots() {
        let quota: Quota = Quota::new(3, 2);
        let take = |client: u8| quota.take([10, 0, 0, client].into());
        let slots = [1, 1, 1, 2, 3].map(take);
        assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(slots);
        assert!(quota.used.lock().by_client.is_empty() && take(1).is_some());
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_can_count_as_one_client() {
        let clients = ["2001:db8::1", "2001:db8::8000:0:0:2", "2001:db8:0:1::1", "::ffff:10.0.0.1", "::ffff:10.0.0.2"];
        for (quota, has_second) in [(Quota::per_network(9, 1), false), (Quota::new(9, 1), true)] {
            let slots = clients.map(|client| quota.take(client.parse().unwrap()));
            assert_eq!(slots.each_ref().map(Option::is_some), [true, has_second, true, true, true]);
            assert_eq!(slots[0].as_ref().unwrap().client().to_string(), clients[0]);
            drop(slots);
            assert!(quota.used.lock().by_client.is_empty());
        }
    }
}
