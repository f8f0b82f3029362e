//! Groups addresses by the ports that they all serve (Kubernetes: `pkg/api/v1/endpoints`).

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset};
use std::collections::{BTreeMap, HashMap};

/// Addresses in one Endpoints object (kube-controller-manager: `maxCapacity`). Further ones are left out, and an annotation
/// reports that. EndpointSlices contain all of them.
pub(super) const ADDRESSES_MAX: usize = 1000;

/// Pairs of a port and an address that are processed. Users control both numbers, and the work grows with their product.
pub(super) const PAIRS_MAX: usize = 200_000;

/// The address and the uid of the pod behind it, which together identify an endpoint.
type Id = (String, String);

/// The fields of a port, or `None` for endpoints without ports.
type PortKey = Option<(Option<String>, i32, Option<String>, Option<String>)>;

/// Collects the addresses that serve each port, with their readiness.
#[derive(Default)]
pub(crate) struct Subsets {
    addresses: Vec<EndpointAddress>,
    positions: HashMap<Id, usize>,
    ports: Vec<(Option<EndpointPort>, Readiness)>,
    port_positions: HashMap<PortKey, usize>,
    pairs: usize,
}

/// Readiness by index of the address.
type Readiness = BTreeMap<usize, bool>;

impl Subsets {
    /// Records an address, and returns its position for [`Self::add`]. Its uid can be long, so this is not done for each port.
    pub(crate) fn register(&mut self, address: &EndpointAddress) -> usize {
        let uid = address.target_ref.as_ref().and_then(|target| target.uid.clone()).unwrap_or_default();
        *self.positions.entry((address.ip.clone(), uid)).or_insert_with(|| {
            self.addresses.push(address.clone());
            self.addresses.len() - 1
        })
    }

    /// Adds an address that serves this port, or no port at all. Returns false without adding it if there are too many
    /// pairs.
    pub(crate) fn add(&mut self, port: Option<EndpointPort>, position: usize, is_ready: bool) -> bool {
        if self.pairs >= PAIRS_MAX {
            return false;
        }
        self.pairs += 1;
        let key =
            port.as_ref().map(|port| (port.name.clone(), port.port, port.protocol.clone(), port.app_protocol.clone()));
        let index = *self.port_positions.entry(key).or_insert_with(|| {
            self.ports.push((port, Readiness::new()));
            self.ports.len() - 1
        });
        // An address that was added as ready and as not ready is not ready.
        self.ports[index].1.entry(position).and_modify(|ready| *ready &= is_ready).or_insert(is_ready);
        true
    }

    /// Builds the subsets; ports with exactly the same addresses share one. Each subset is built only when the iterator
    /// reaches it, since it has its own copies of the addresses, and all together can be thousands of times larger than the
    /// input.
    pub(crate) fn pack(self) -> impl ExactSizeIterator<Item = EndpointSubset> {
        let mut groups: Vec<(Readiness, Vec<EndpointPort>)> = Vec::new();
        let mut group_positions: HashMap<Readiness, usize> = HashMap::new();
        for (port, readiness) in self.ports {
            let position = *group_positions.entry(readiness).or_insert_with_key(|readiness| {
                groups.push((readiness.clone(), Vec::new()));
                groups.len() - 1
            });
            groups[position].1.extend(port);
        }
        groups.iter_mut().for_each(|(_, ports)| ports.sort_by_cached_key(hash));
        groups.sort_by_cached_key(|(_, ports)| ports.first().map(hash));
        // Addresses are sorted, regardless of the order in which they were added.
        let mut order: Vec<(Id, usize)> = self.positions.into_iter().collect();
        order.sort_unstable();
        let mut ranks = vec![0; order.len()];
        order.into_iter().enumerate().for_each(|(rank, (_, position))| ranks[position] = rank);
        let addresses = self.addresses;
        groups.into_iter().map(move |(readiness, ports)| {
            let mut sorted: Vec<(usize, bool)> = readiness.into_iter().collect();
            sorted.sort_unstable_by_key(|(position, _)| ranks[*position]);
            let with = |ready: bool| {
                let chosen = sorted.iter().filter(|(_, is_ready)| *is_ready == ready);
                chosen.map(|(position, _)| addresses[*position].clone()).collect()
            };
            EndpointSubset { addresses: some(with(true)), not_ready_addresses: some(with(false)), ports: some(ports) }
        })
    }
}

/// Removes addresses beyond [`ADDRESSES_MAX`], first those that are not ready, in proportion from each subset. Returns true
/// if it removed any.
pub(super) fn truncate(subsets: &mut [EndpointSubset]) -> bool {
    let count = |list: &Option<Vec<EndpointAddress>>| list.as_ref().map_or(0, Vec::len);
    let ready: usize = subsets.iter().map(|subset| count(&subset.addresses)).sum();
    let unready: usize = subsets.iter().map(|subset| count(&subset.not_ready_addresses)).sum();
    if ready + unready <= ADDRESSES_MAX {
        return false;
    }
    let cuts_ready = ready > ADDRESSES_MAX;
    let (capacity, total) = if cuts_ready { (ADDRESSES_MAX, ready) } else { (ADDRESSES_MAX - ready, unready) };
    let mut left = capacity;
    for subset in subsets {
        let list = if cuts_ready { &mut subset.addresses } else { &mut subset.not_ready_addresses };
        let share = (count(list) * capacity).div_ceil(total).min(left);
        left -= share.min(count(list));
        let mut kept = list.take().unwrap_or_default();
        kept.truncate(share);
        *list = some(kept);
        if cuts_ready {
            subset.not_ready_addresses = None;
        }
    }
    true
}

fn some<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// kube-controller-manager orders ports by the FNV-1a hash of their text representation in Go.
fn hash(port: &EndpointPort) -> u128 {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let go = format!(
        "(v1.EndpointPort){{Name:(string){} Port:(int32){} Protocol:(v1.Protocol){} AppProtocol:(*string){}}}",
        port.name.as_deref().unwrap_or_default(),
        port.port,
        port.protocol.as_deref().unwrap_or_default(),
        port.app_protocol.as_deref().unwrap_or("<nil>"),
    );
    go.bytes().fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME))
}
