//! Finds the Services that have an address, for PTR records.

use crate::Informers;
use crate::zone::cluster_ips;
use api_client::{Key, slices};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Maximum number of Services that one query takes from an [`Index`].
const SERVICES_MAX: usize = 16;

/// The Services by their cluster addresses and by those of their endpoints with a host name.
#[derive(Default)]
pub(crate) struct Owners {
    by_cluster_ip: Index,
    by_endpoint: Index,
}

/// The number is a reference count, because several endpoints of a Service can have the same address.
#[derive(Default)]
struct Index(Mutex<HashMap<IpAddr, BTreeMap<Key, usize>>>);

/// A Service and some of its addresses.
type Entry = Option<(Key, Vec<IpAddr>)>;

impl Owners {
    pub(crate) fn follow(informers: &Informers) -> Arc<Self> {
        let owners = Arc::<Self>::default();
        let (for_services, for_slices) = (Arc::clone(&owners), Arc::clone(&owners));
        informers.services.on_change(move |delta| {
            let entries = delta.states().map(|service| Some((Key::of(service?), cluster_ips(service?))));
            for_services.by_cluster_ip.replace(entries);
        });
        informers.slices.on_change(move |delta| {
            for_slices.by_endpoint.replace(delta.states().map(|slice| {
                let named = slices::ready(slice?).filter(|(_, endpoint)| endpoint.hostname.is_some());
                Some((slices::service_of(slice?)?, named.map(|(ip, _)| ip).collect()))
            }));
        });
        owners
    }

    /// The Service with this cluster address comes first, because endpoints can name any address.
    pub(crate) fn of(&self, address: IpAddr) -> Vec<Key> {
        [self.by_cluster_ip.of(address), self.by_endpoint.of(address)].concat()
    }
}

impl Index {
    fn of(&self, address: IpAddr) -> Vec<Key> {
        self.0.lock().get(&address).into_iter().flat_map(BTreeMap::keys).take(SERVICES_MAX).cloned().collect()
    }

    fn replace(&self, [old, new]: [Entry; 2]) {
        let mut owners = self.0.lock();
        let (service, addresses) = old.unwrap_or_default();
        for address in addresses {
            let services = owners.entry(address).or_default();
            if let Some((key, count @ 2..)) = services.remove_entry(&service) {
                services.insert(key, count - 1);
            }
            if services.is_empty() {
                owners.remove(&address);
            }
        }
        let (service, addresses) = new.unwrap_or_default();
        for address in addresses {
            *owners.entry(address).or_default().entry(service.clone()).or_default() += 1;
        }
    }
}

/// The address of a name in `in-addr.arpa` or `ip6.arpa`.
pub(crate) fn address(name: &str) -> Option<IpAddr> {
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        return octets.rsplit('.').collect::<Vec<_>>().join(".").parse().ok().map(IpAddr::V4);
    }
    let digits: Vec<_> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    u128::from_str_radix(&digits.concat(), 16).ok().filter(|_| is_complete).map(|bits| Ipv6Addr::from(bits).into())
}
