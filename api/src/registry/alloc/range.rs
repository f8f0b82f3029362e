//! A range of cluster addresses.

use ipnet::IpNet;
use rand::RngExt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Bounds on the size of the lowest part of a range, as in kube-apiserver. Its addresses are left to clients that
/// request a specific one, and assigned automatically only when all others are taken.
const STATIC_BAND: (u128, u128) = (16, 256);
/// Largest number of host bits that are used. Larger IPv6 ranges are used in part.
const HOST_BITS_MAX: u32 = 100;

#[derive(Clone, Copy, Debug)]
pub(super) struct Range(IpNet);

impl Range {
    pub(super) fn new(cidr: IpNet) -> Self {
        Self(cidr.trunc())
    }

    /// Number of addresses without the network and broadcast addresses.
    fn size(self) -> u128 {
        let all = 1u128 << u32::from(self.0.max_prefix_len() - self.0.prefix_len()).min(HOST_BITS_MAX);
        if self.0.addr().is_ipv4() { all.saturating_sub(2).max(1) } else { all.saturating_sub(1).max(1) }
    }

    /// Offset of the first address that is assigned automatically.
    fn dynamic(self) -> u128 {
        let size = self.size();
        let low = (size / 16).clamp(STATIC_BAND.0, STATIC_BAND.1).min(size);
        if low + 1 < size { low + 1 } else { 1 }
    }

    pub(super) fn at(self, offset: u128) -> IpAddr {
        match self.0.network() {
            IpAddr::V4(base) => IpAddr::V4(Ipv4Addr::from(u32::from(base).wrapping_add(offset as u32))),
            IpAddr::V6(base) => IpAddr::V6(Ipv6Addr::from(u128::from(base).wrapping_add(offset))),
        }
    }

    /// A random address of the part that is assigned automatically.
    pub(super) fn random(self) -> IpAddr {
        let dynamic = self.dynamic();
        self.at(rand::rng().random_range(dynamic..=self.size().max(dynamic)))
    }

    /// All addresses; those that are assigned automatically come first.
    pub(super) fn all(self) -> impl Iterator<Item = IpAddr> {
        let dynamic = self.dynamic();
        (dynamic..=self.size()).chain(1..dynamic).map(move |offset| self.at(offset))
    }

    /// True if a service can have the address.
    pub(super) fn is_usable(self, address: IpAddr) -> bool {
        self.0.contains(&address) && address != self.0.network() && (address.is_ipv6() || address != self.0.broadcast())
    }
}
