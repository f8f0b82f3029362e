//! Groups the addresses of clients for limits per client.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// The part of an address that a client cannot choose freely: for IPv6, the first 64 bits.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) if !address.is_loopback() => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into()
        }
        address => address,
    }
}

/// Selects the connection that ends when there are too many: the oldest one of the address with the most. The argument has the
/// addresses of all connections, oldest first. For IPv6, the address is taken from the /64 with the most.
pub fn expendable(clients: impl Iterator<Item = IpAddr> + Clone) -> usize {
    let first = first_of_largest_group(clients.clone().map(network).enumerate()).unwrap_or_default();
    let busiest = clients.clone().nth(first).map(network);
    first_of_largest_group(clients.enumerate().filter(|(_, client)| Some(network(*client)) == busiest)).unwrap_or(first)
}

/// The first position whose key is the most frequent one. Positions are ascending.
pub fn first_of_largest_group<K: Ord>(items: impl Iterator<Item = (usize, K)>) -> Option<usize> {
    let mut groups: BTreeMap<K, (usize, usize)> = BTreeMap::new();
    for (at, key) in items {
        let (_, size) = groups.entry(key).or_insert((at, 0));
        *size += 1;
    }
    groups.into_values().min_by_key(|&(first, size)| (Reverse(size), first)).map(|(first, _)| first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expendable_of(clients: &[&str]) -> usize {
        expendable(clients.iter().map(|address| address.parse().unwrap()))
    }

    #[test]
    fn an_address_with_many_connections_does_not_end_those_of_others() {
        assert_eq!(expendable_of(&["192.0.2.1", "192.0.2.9", "192.0.2.9"]), 1);
        assert_eq!(expendable_of(&["192.0.2.9", "192.0.2.1"]), 0);
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_count_as_one() {
        assert_eq!(expendable_of(&["2001:db8:0:1::1", "2001:db8::1", "2001:db8::2"]), 1);
    }

    #[test]
    fn an_ipv6_address_does_not_end_the_connections_of_others_in_its_network() {
        assert_eq!(expendable_of(&["2001:db8::1", "2001:db8::2", "2001:db8::2"]), 1);
    }
}
