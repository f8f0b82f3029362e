//! Groups the addresses of clients for limits per client.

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
