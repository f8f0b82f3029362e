//! Computes the records of a name in the cluster's domain, or of a cluster address in the reverse domains.

use crate::reverse::{self, Owners};
use crate::{Informers, Options};
use api_client::{Key, slices};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

const SPECIFICATION_VERSION: &str = "1.1.0";
/// Maximum number of pairs of an endpoint and a port that one query examines. More records do not fit into a message.
const PAIRS_MAX: usize = 4096;
/// Maximum number of ready endpoints that one query examines.
const ENDPOINTS_MAX: usize = 16_384;
/// Maximum number of ports and endpoints, ready or not, that one query examines per Service. Further slices are ignored.
const ENTRIES_MAX: usize = 4 * ENDPOINTS_MAX;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Record {
    Address(IpAddr),
    /// `addresses` are those of the target, for the additional section.
    Srv {
        target: String,
        port: u16,
        addresses: Vec<IpAddr>,
    },
    Cname(String),
    Ptr(String),
    Txt(&'static str),
    Soa,
}

pub(crate) enum Lookup {
    /// The name exists and has these records, possibly none.
    Found(Vec<Record>),
    Missing,
    /// The Services are not known yet.
    Unavailable,
    /// The name is not one of the cluster.
    Foreign,
}

pub(crate) struct Zone {
    pub(crate) domain: String,
    own_address: IpAddr,
    informers: Informers,
    owners: Arc<Owners>,
}

impl Zone {
    pub(crate) fn new(informers: Informers, options: &Options) -> Self {
        let owners = Owners::follow(&informers);
        Self { domain: options.domain.clone(), own_address: options.listen.ip(), informers, owners }
    }

    /// `name` is in lower case and has no final dot. SRV records of the name of a Service, of which there can be many, are
    /// computed only with `wants_ports`. No name gets more than `records_max` SRV or PTR records.
    pub(crate) fn lookup(&self, name: &str, wants_ports: bool, records_max: usize) -> Lookup {
        let Some(prefix) = prefix_in(name, &self.domain) else {
            let names = reverse::address(name).map(|address| self.names_of(address, records_max)).unwrap_or_default();
            return if names.is_empty() { Lookup::Foreign } else { Lookup::Found(names) };
        };
        if !self.informers.services.is_synced() || !self.informers.slices.is_synced() {
            return Lookup::Unavailable;
        }
        let labels: Vec<_> = prefix.split_terminator('.').collect();
        let own = || Some(vec![Record::Address(self.own_address)]);
        let records = match labels[..] {
            [] => Some(vec![Record::Soa]),
            ["dns-version"] => Some(vec![Record::Txt(SPECIFICATION_VERSION)]),
            ["ns", "dns"] => own(),
            ["svc" | "pod" | "dns"] | [_, "pod"] => Some(Vec::new()),
            [namespace, "svc"] => (self.informers.services.index().count_in(namespace) > 0).then(Vec::new),
            [address, _, "pod"] => undashed(address).map(|address| vec![Record::Address(address)]),
            [ref below @ .., service, namespace, "svc"] => match self.service(Key::new(namespace, service)) {
                Some(service) => service.records(below, wants_ports, records_max),
                // Configurations of nginx name the DNS server in this way.
                None if prefix == "kube-dns.kube-system.svc." => own(),
                None => None,
            },
            _ => None,
        };
        records.map_or(Lookup::Missing, Lookup::Found)
    }

    fn names_of(&self, address: IpAddr, records_max: usize) -> Vec<Record> {
        let mut names = Vec::new();
        for service in self.owners.of(address).into_iter().filter_map(|key| self.service(key)) {
            if service.cluster_ips.contains(&address) {
                return vec![Record::Ptr(service.name)];
            }
            let own = service.endpoints().filter(|(ip, _)| *ip == address).take(records_max - names.len());
            names.extend(own.map(|(ip, endpoint)| Record::Ptr(service.name_of(ip, endpoint))));
        }
        names
    }

    fn service(&self, key: Key) -> Option<Named> {
        let object = self.informers.services.index().get(&key)?;
        let mut entries: usize = 0;
        let mut slices = slices::of_service(self.informers.slices.index(), &key);
        slices.retain(|slice| {
            entries += slice.endpoints.as_ref().map_or(0, Vec::len) + slice.ports.as_ref().map_or(0, Vec::len);
            entries <= ENTRIES_MAX
        });
        Some(Named {
            name: format!("{}.{}.svc.{}", key.name, key.namespace, self.domain),
            cluster_ips: cluster_ips(&object),
            slices,
            object,
        })
    }
}

/// A Service with its domain name.
struct Named {
    name: String,
    object: Arc<Service>,
    /// Empty for a headless Service.
    cluster_ips: Vec<IpAddr>,
    slices: Vec<Arc<EndpointSlice>>,
}

impl Named {
    /// The records of the name that has the labels `below` in front of the Service's name.
    fn records(&self, below: &[&str], wants_ports: bool, records_max: usize) -> Option<Vec<Record>> {
        let spec = self.object.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName") {
            let target = spec.external_name.as_ref()?.trim_end_matches('.');
            // The API allows longer labels than DNS does.
            let is_valid = target.split('.').all(|label| label.len() < 64);
            return (below.is_empty() && is_valid).then(|| vec![Record::Cname(target.to_owned())]);
        }
        let records: Vec<_> = match below {
            [] => {
                let headless = self.endpoints().take_while(|_| self.cluster_ips.is_empty()).map(|(ip, _)| ip);
                let ports = if wants_ports { self.ports(spec, None, records_max) } else { Vec::new() };
                self.cluster_ips.iter().copied().chain(headless).map(Record::Address).chain(ports).collect()
            }
            [host] => {
                let address = undashed(host);
                let is_named =
                    |(ip, one): &(IpAddr, &Endpoint)| one.hostname.as_deref() == Some(host) || Some(*ip) == address;
                self.endpoints().filter(is_named).map(|(ip, _)| Record::Address(ip)).collect()
            }
            [port, protocol] => {
                self.ports(spec, Some((port.strip_prefix('_')?, protocol.strip_prefix('_')?)), records_max)
            }
            _ => return None,
        };
        (!records.is_empty()).then_some(records)
    }

    /// The SRV records of the port with this name and protocol, or of all ports.
    fn ports(&self, spec: &ServiceSpec, wanted: Option<(&str, &str)>, records_max: usize) -> Vec<Record> {
        let number = |name: &Option<String>, protocol: &Option<String>, port: i32| {
            let is_wanted = wanted.is_none_or(|wanted| {
                name.as_deref() == Some(wanted.0) && protocol.as_deref().unwrap_or("TCP").eq_ignore_ascii_case(wanted.1)
            });
            u16::try_from(port).ok().filter(|_| is_wanted)
        };
        if !self.cluster_ips.is_empty() {
            let ports = spec.ports.iter().flatten().filter_map(|port| number(&port.name, &port.protocol, port.port));
            let record = |port| Record::Srv { target: self.name.clone(), port, addresses: self.cluster_ips.clone() };
            // One number can have several protocols.
            let mut seen = BTreeSet::new();
            return ports.filter(|port| seen.insert(*port)).map(record).take(records_max).collect();
        }
        let mut targets: BTreeMap<(String, u16), Vec<IpAddr>> = BTreeMap::new();
        // Each slice is scanned once, not once per port.
        let pairs = self.slices.iter().flat_map(|slice| {
            let ports = slice.ports.iter().flatten().filter_map(|port| number(&port.name, &port.protocol, port.port?));
            let ports: Vec<u16> = ports.take(PAIRS_MAX).collect();
            let ready = slices::ready(slice).take(if ports.is_empty() { 0 } else { PAIRS_MAX });
            ready.flat_map(move |endpoint| ports.clone().into_iter().map(move |port| (endpoint, port)))
        });
        for ((ip, endpoint), port) in pairs.take(PAIRS_MAX) {
            targets.entry((self.name_of(ip, endpoint), port)).or_default().push(ip);
            if targets.len() >= records_max {
                break;
            }
        }
        targets.into_iter().map(|((target, port), addresses)| Record::Srv { target, port, addresses }).collect()
    }

    fn endpoints(&self) -> impl Iterator<Item = (IpAddr, &Endpoint)> {
        self.slices.iter().flat_map(|slice| slices::ready(slice)).take(ENDPOINTS_MAX)
    }

    fn name_of(&self, ip: IpAddr, endpoint: &Endpoint) -> String {
        let host = endpoint.hostname.clone().unwrap_or_else(|| ip.to_string().replace(['.', ':'], "-"));
        format!("{host}.{}", self.name)
    }
}

pub(crate) fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    service.spec.iter().flat_map(|spec| &spec.cluster_ips).flatten().filter_map(|ip| ip.parse().ok()).collect()
}

/// The labels of a name in front of a domain, each followed by a dot; `None` if the name is not in the domain.
pub(crate) fn prefix_in<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain).filter(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Reads an address such as `10-42-0-7`.
fn undashed(label: &str) -> Option<IpAddr> {
    [".", ":"].iter().find_map(|separator| label.replace('-', separator).parse().ok())
}
