//! Computes the slices that mirror an Endpoints object. Pure.

use crate::endpoints::Subsets;
use crate::endpoints::plan::LEADER;
use crate::endpointslice::plan::{LABEL_OVERHEAD_BYTES, MANAGED_BY, Plan, SERVICE_NAME};
use crate::objects::{Labels, annotation, controller_reference, is_terminating, name};
use crate::trigger_time::LAST_CHANGE;
use k8s_openapi::api::core::v1::{self, EndpointAddress, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// This controller's value of the label [`MANAGED_BY`], as in kube-controller-manager.
pub const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// Addresses of one subset that are mirrored (kube-controller-manager: `--mirroring-max-endpoints-per-subset`). An event
/// reports skipped ones.
pub const ADDRESSES_MAX: usize = 1000;
/// Approximate memory of the slices of one Endpoints object. Each slice has its own copies of the addresses and of the
/// object's metadata, so that without a limit they could be thousands of times larger than the object. Further subsets are
/// not mirrored.
pub const SLICES_BYTES_MAX: usize = 32 << 20;
/// Label of Endpoints that must not be mirrored, for example because their writer also writes slices.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of kubectl, which is not copied to the slices.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Changes to the slices, and numbers of addresses that could not be mirrored.
#[derive(Debug, Default, PartialEq)]
pub struct Mirror {
    pub plan: Plan,
    /// Addresses that are not valid IP addresses.
    pub invalid: usize,
    /// Addresses that were skipped because of a limit. A subset beyond [`SLICES_BYTES_MAX`] counts as one address.
    pub too_many: usize,
}

/// True if this Endpoints object must be mirrored.
pub fn is_mirrored(service: &Service, endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let skips = meta.labels.as_ref().and_then(|labels| labels.get(SKIP)).is_some_and(|value| value == "true");
    let has_selector = service.spec.as_ref().is_some_and(|spec| spec.selector.is_some());
    !skips && !has_selector && annotation(meta, LEADER).is_none()
}

/// Compares an Endpoints object with the slices that mirror it. There is one slice per subset and address family.
pub fn mirror(endpoints: &Endpoints, existing: &[Arc<EndpointSlice>]) -> Mirror {
    let mut mirror = Mirror::default();
    let mut left: BTreeMap<Vec<u8>, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in existing.iter().rev() {
        let ports = slice.ports.as_deref().unwrap_or_default();
        left.entry(slice_key(&slice.address_type, ports)).or_default().push(slice.as_ref());
    }
    let mut missing = Vec::new();
    for (family, ports, wanted) in wanted(endpoints, &mut mirror) {
        let own = left.get_mut(&slice_key(family, &ports)).and_then(Vec::pop);
        let slice = slice(endpoints, family, ports, wanted);
        match own {
            Some(own)
                if own.endpoints == slice.endpoints
                    && own.metadata.labels == slice.metadata.labels
                    && own.metadata.annotations == slice.metadata.annotations => {}
            Some(own) => mirror.plan.update.push(replacement_of(own, slice)),
            None if !is_terminating(&endpoints.metadata) => missing.push(slice),
            None => {}
        }
    }
    // Slices that are no longer needed are reused for new contents of the same address family.
    let mut spares: BTreeMap<&str, Vec<&EndpointSlice>> = BTreeMap::new();
    for spare in left.into_values().flatten() {
        spares.entry(spare.address_type.as_str()).or_default().push(spare);
    }
    for new in missing {
        match spares.get_mut(new.address_type.as_str()).and_then(Vec::pop) {
            Some(spare) => mirror.plan.update.push(replacement_of(spare, new)),
            None => mirror.plan.create.push(new),
        }
    }
    mirror.plan.delete = spares.into_values().flatten().map(|spare| name(&spare.metadata).to_owned()).collect();
    mirror
}

/// The key by which a subset finds its slice.
fn slice_key(family: &str, ports: &[EndpointPort]) -> Vec<u8> {
    serde_json::to_vec(&(family, ports)).expect("ports have string keys only")
}

/// Groups the endpoints by address family and ports.
fn wanted(endpoints: &Endpoints, mirror: &mut Mirror) -> Vec<(&'static str, Vec<EndpointPort>, Vec<Endpoint>)> {
    let mut subsets = Subsets::default();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.as_deref().filter(|ports| !ports.is_empty());
        let ports: Vec<_> = ports.map_or_else(|| vec![None], |ports| ports.iter().cloned().map(Some).collect());
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let all = ready.chain(subset.not_ready_addresses.iter().flatten().map(|address| (address, false)));
        let addresses: Vec<_> = all.map(|(address, ready)| (subsets.register(address), ready)).collect();
        let mut pairs =
            ports.iter().flat_map(|port| addresses.iter().map(move |(address, ready)| (port, *address, *ready)));
        if !pairs.all(|(port, address, ready)| subsets.add(port.clone(), address, ready)) {
            mirror.too_many += addresses.len();
        }
    }
    let mut wanted = Vec::new();
    let mut subsets = subsets.pack();
    let meta = &endpoints.metadata;
    let entries: usize = meta.labels.iter().chain(&meta.annotations).map(BTreeMap::len).sum();
    let metadata_bytes = json_bytes(meta) + entries * LABEL_OVERHEAD_BYTES;
    let mut left_bytes = SLICES_BYTES_MAX;
    while let Some(subset) = subsets.next() {
        let addresses = subset.addresses.iter().chain(&subset.not_ready_addresses).flatten();
        let families: BTreeSet<bool> = addresses.map(|address| address.ip.contains(':')).collect();
        // Each family has its own slice.
        let Some(left) = left_bytes.checked_sub(families.len() * metadata_bytes + json_bytes(&subset)) else {
            mirror.too_many += 1 + subsets.len();
            break;
        };
        left_bytes = left;
        let (mut four, mut six) = (Vec::new(), Vec::new());
        let both = [(subset.addresses, true), (subset.not_ready_addresses, false)];
        for (addresses, ready) in both {
            for address in addresses.into_iter().flatten() {
                if four.len() + six.len() >= ADDRESSES_MAX {
                    mirror.too_many += 1;
                    continue;
                }
                match address.ip.parse() {
                    Ok(IpAddr::V4(_)) => four.push(endpoint(address, ready)),
                    Ok(IpAddr::V6(_)) => six.push(endpoint(address, ready)),
                    Err(_) => mirror.invalid += 1,
                }
            }
        }
        let ports: Vec<EndpointPort> = subset.ports.into_iter().flatten().map(port).collect();
        let families = [("IPv4", four), ("IPv6", six)].into_iter().filter(|(_, endpoints)| !endpoints.is_empty());
        wanted.extend(families.map(|(family, endpoints)| (family, ports.clone(), endpoints)));
    }
    wanted
}

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

fn endpoint(address: EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.filter(|name| !name.is_empty()),
        node_name: address.node_name,
        target_ref: address.target_ref,
        ..Endpoint::default()
    }
}

fn port(port: v1::EndpointPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.unwrap_or_default()),
        port: Some(port.port),
        protocol: port.protocol,
        app_protocol: port.app_protocol,
    }
}

fn slice(endpoints: &Endpoints, family: &str, ports: Vec<EndpointPort>, wanted: Vec<Endpoint>) -> EndpointSlice {
    let meta = &endpoints.metadata;
    let mut labels: Labels = meta.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name(meta).to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| key != LAST_CHANGE && key != LAST_APPLIED);
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", name(meta))),
            namespace: meta.namespace.clone(),
            labels: Some(labels),
            annotations: (!annotations.is_empty()).then_some(annotations),
            owner_references: Some(vec![controller_reference(endpoints)]),
            ..ObjectMeta::default()
        },
        address_type: family.to_owned(),
        ports: Some(ports),
        endpoints: Some(wanted),
    }
}

fn replacement_of(old: &EndpointSlice, new: EndpointSlice) -> EndpointSlice {
    let ObjectMeta { labels, annotations, owner_references, .. } = new.metadata;
    EndpointSlice { metadata: ObjectMeta { labels, annotations, owner_references, ..old.metadata.clone() }, ..new }
}
