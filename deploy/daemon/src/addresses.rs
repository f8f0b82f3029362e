//! Groups the addresses of clients for limits per client.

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
/// addresses of all connections, oldest first. Those of an IPv6 /64 count as one.
pub fn expendable(clients: impl Iterator<Item = IpAddr> + Clone) -> usize {
    let clients = clients.map(network);
    let mut counts = BTreeMap::<IpAddr, usize>::new();
    clients.clone().for_each(|client| *counts.entry(client).or_default() += 1);
    let most = counts.values().max().copied();
    clients.into_iter().position(|client| counts.get(&client).copied() == most).unwrap_or_default()
}
