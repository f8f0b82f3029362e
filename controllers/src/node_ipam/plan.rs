//! Records the ranges that are in use and selects free ones.

use ipnet::IpNet;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

/// A network has at most two to the power of this number of ranges, as in kube-controller-manager.
const RANGE_BITS_MAX: u8 = 16;

/// A network of the cluster, divided into ranges of equal size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    network: IpNet,
    mask_size: u8,
}

impl Pool {
    /// # Errors
    /// A message if the network cannot be divided into ranges with this prefix length.
    pub fn new(network: IpNet, mask_size: u8) -> Result<Self, String> {
        // A range needs addresses for itself, its gateway, a pod and broadcasts.
        let longest = (network.max_prefix_len() - 2).min(network.prefix_len() + RANGE_BITS_MAX);
        let shortest = network.prefix_len().max(1);
        if !(shortest..=longest).contains(&mask_size) {
            return Err(format!("the mask size of nodes in {network} is {mask_size}, not {shortest} to {longest}"));
        }
        Ok(Self { network: network.trunc(), mask_size })
    }

    pub fn network(&self) -> IpNet {
        self.network
    }

    /// The range with this number, from zero.
    pub fn range(&self, index: usize) -> IpNet {
        let first = number(self.network.addr()) + ((index as u128) << self.host_bits());
        let first = match self.network {
            IpNet::V4(_) => IpAddr::from(Ipv4Addr::from(first as u32)),
            IpNet::V6(_) => IpAddr::from(Ipv6Addr::from(first)),
        };
        IpNet::new_assert(first, self.mask_size)
    }

    /// The numbers of the ranges that have addresses of `other`.
    fn overlapping(&self, other: IpNet) -> Range<usize> {
        let common = if other.contains(&self.network) { self.network } else { other };
        if !self.network.contains(&common) {
            return 0..0;
        }
        let index = |address| ((number(address) - number(self.network.addr())) >> self.host_bits()) as usize;
        index(common.network())..index(common.broadcast()) + 1
    }

    fn host_bits(&self) -> u8 {
        self.network.max_prefix_len() - self.mask_size
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

struct Usage {
    pool: Pool,
    /// Owners per range. Administrators can give overlapping ranges to nodes.
    owners: Vec<u32>,
    /// The search begins here, so that a released range is used again as late as possible.
    next: usize,
}

/// The ranges of all pools with their owners.
pub(super) struct Allocator {
    pools: Vec<Usage>,
    owned: HashMap<String, Vec<IpNet>>,
}

impl Allocator {
    pub(super) fn new(pools: &[Pool]) -> Self {
        let usage = |pool: &Pool| Usage { pool: *pool, owners: vec![0; pool.overlapping(pool.network).len()], next: 0 };
        Self { pools: pools.iter().map(usage).collect(), owned: HashMap::new() }
    }

    /// Records the ranges of an owner, in place of its previous ones.
    pub(super) fn occupy(&mut self, owner: &str, ranges: Vec<IpNet>) {
        self.release(owner);
        self.count(&ranges, 1);
        self.owned.insert(owner.to_owned(), ranges);
    }

    /// Returns true if the owner had ranges.
    pub(super) fn release(&mut self, owner: &str) -> bool {
        self.owned.remove(owner).inspect(|ranges| self.count(ranges, -1)).is_some()
    }

    /// One range of each pool; `None` if a pool is full. An owner gets the same ones again, because a write of them that has
    /// failed may still take effect.
    pub(super) fn allocate(&mut self, owner: &str) -> Option<Vec<IpNet>> {
        if let Some(ranges) = self.owned.get(owner) {
            return Some(ranges.clone());
        }
        let free = |Usage { pool, owners, next }: &mut Usage| {
            let index = (*next..owners.len()).chain(0..*next).find(|index| owners[*index] == 0)?;
            *next = index + 1;
            Some(pool.range(index))
        };
        let ranges: Vec<IpNet> = self.pools.iter_mut().map(free).collect::<Option<_>>()?;
        self.occupy(owner, ranges.clone());
        Some(ranges)
    }

    fn count(&mut self, ranges: &[IpNet], change: i32) {
        for Usage { pool, owners, .. } in &mut self.pools {
            for index in ranges.iter().flat_map(|range| pool.overlapping(*range)) {
                owners[index] = owners[index].saturating_add_signed(change);
            }
        }
    }
}
