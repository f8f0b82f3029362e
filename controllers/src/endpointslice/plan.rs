//! Computes the EndpointSlices of a Service. Pure.

use super::{ports, topology};
use crate::objects::{controller_reference, is_finished, is_terminating, name, ready_condition, reference, uid};
use daemon::resolver::is_dialable;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Label with the Service's name.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label with the name of the controller that manages a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// This controller's value of [`MANAGED_BY`], as in kube-controller-manager.
pub const MANAGER: &str = "endpointslice-controller.k8s.io";
/// Label of the slices and Endpoints of a headless Service.
pub const HEADLESS: &str = "service.kubernetes.io/headless";
/// Maximum number of endpoints in a slice (kube-controller-manager: `--max-endpoints-per-slice`).
pub const ENDPOINTS_MAX: usize = 100;
/// Limit for the memory of a Service's labels and ports times the number of its [`Groups`]. Further groups get no slices. Each slice
/// has a copy of both, and with a named port each pod can be a group of its own.
const COPIED_BYTES_MAX: usize = 32 << 20;
/// Approximate memory of a label or annotation without its key and value.
pub(crate) const LABEL_OVERHEAD_BYTES: usize = 128;
/// Approximate memory of a port without its name and `appProtocol`.
const PORT_OVERHEAD_BYTES: usize = 128;

/// Changes to the slices of a Service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub create: Vec<EndpointSlice>,
    /// Changed slices, with all of their contents.
    pub update: Vec<EndpointSlice>,
    /// Names of slices that are no longer needed.
    pub delete: Vec<String>,
}

/// The endpoints of a Service by address family and resolved ports, in the order of their addresses.
pub(super) type Groups = BTreeMap<(String, Vec<Port>), Vec<Endpoint>>;

/// Compares the wanted endpoints with the existing slices. An endpoint stays in the slice that already contains it, so that few
/// slices change.
pub(super) fn plan(service: &Service, wanted: Groups, existing: &[Arc<EndpointSlice>]) -> Plan {
    let mut plan = Plan::default();
    // The garbage collector deletes the slices of an earlier Service with this name, so they cannot be reused.
    let is_own = |slice: &Arc<EndpointSlice>| {
        slice.metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid(&service.metadata))
    };
    let (mut left, foreign): (Vec<_>, Vec<_>) = existing.iter().cloned().partition(is_own);
    plan.delete.extend(foreign.iter().map(|slice| name(&slice.metadata).to_owned()));
    for ((family, ports), endpoints) in wanted.into_iter().take(groups_max(service)) {
        let ports: Vec<EndpointPort> = ports.into_iter().map(|port| port.0).collect();
        let (same, others) = left.into_iter().partition(|slice: &Arc<EndpointSlice>| {
            slice.address_type == family && slice.ports.as_deref().unwrap_or_default() == ports
        });
        left = others;
        fill(service, &family, &ports, endpoints, same, &mut plan);
    }
    // Slices for ports that no pod serves any more are reused before new ones are created. Their family is immutable.
    for spare in left {
        let position = plan.create.iter().rposition(|new| new.address_type == spare.address_type);
        match position.map(|position| plan.create.remove(position)) {
            Some(new) => plan.update.push(EndpointSlice { metadata: spare.metadata.clone(), ..new }),
            None => plan.delete.push(name(&spare.metadata).to_owned()),
        }
    }
    if is_terminating(&service.metadata) {
        plan.create.clear();
    }
    plan
}

/// Removes the endpoints whose address no running pod has, and returns the changed slices. They fit into the store even if the
/// labels or ports of the Service do not. The Service would otherwise lead to the next pods with these addresses, in any namespace.
pub(super) fn without_former_addresses(
    pods: &[Arc<Pod>],
    existing: &[Arc<EndpointSlice>],
) -> impl Iterator<Item = EndpointSlice> {
    let running = pods.iter().filter(|pod| !is_finished(pod));
    let held: HashSet<_> =
        running.flat_map(|pod| ["IPv4", "IPv6"].map(|family| address(pod, family))).flatten().collect();
    existing.iter().filter_map(move |slice| {
        let endpoints = slice.endpoints.as_deref().unwrap_or_default();
        let is_held = |endpoint: &&Endpoint| endpoint.addresses.iter().all(|address| held.contains(address.as_str()));
        let kept: Vec<_> = endpoints.iter().filter(is_held).cloned().collect();
        (kept.len() < endpoints.len()).then(|| EndpointSlice { endpoints: Some(kept), ..EndpointSlice::clone(slice) })
    })
}

/// Number of groups within [`COPIED_BYTES_MAX`].
pub(super) fn groups_max(service: &Service) -> usize {
    let labels = service.metadata.labels.iter().flatten();
    let label_bytes = labels.map(|(key, value)| key.len() + value.len() + LABEL_OVERHEAD_BYTES);
    let text_bytes = |port: &ServicePort| port.name.iter().chain(&port.app_protocol).map(String::len).sum::<usize>();
    let port_bytes = ports::of(service).iter().map(|port| text_bytes(port) + PORT_OVERHEAD_BYTES);
    let bytes: usize = label_bytes.chain(port_bytes).sum();
    COPIED_BYTES_MAX / bytes.clamp(1, COPIED_BYTES_MAX)
}

/// A port with an order, so that ports can be part of a map's key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Port(EndpointPort);

impl Port {
    fn key(&self) -> (&Option<String>, Option<i32>, &Option<String>) {
        (&self.0.name, self.0.port, &self.0.protocol)
    }
}

impl Eq for Port {}

impl PartialOrd for Port {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Port {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

/// Makes endpoints from the pods. `zone` returns the zone of a node. Keeps one group more than [`groups_max`], which shows that
/// some are left out.
pub(super) fn wanted(service: &Service, pods: &[Arc<Pod>], zone: impl Fn(&str) -> Option<String>) -> Groups {
    let spec = service.spec.clone().unwrap_or_default();
    let publish = spec.publish_not_ready_addresses.unwrap_or(false);
    let distribution = spec.traffic_distribution.as_deref().filter(|_| !topology::is_automatic(service));
    let families = families(service);
    let (mut wanted, kept_max) = (Groups::new(), groups_max(service) + 1);
    for pod in pods.iter().filter(|pod| !is_finished(pod)) {
        for family in &families {
            let Some(address) = address(pod, family) else { continue };
            let ports = ports::resolve(pod, ports::of(service)).map(|(port, number)| Port(endpoint_port(port, number)));
            let ports = ports.collect();
            let mut endpoint = Endpoint {
                zone: pod.spec.as_ref().and_then(|spec| zone(spec.node_name.as_deref()?)),
                ..endpoint(service, pod, address, publish)
            };
            endpoint.hints = hints(distribution, &endpoint);
            wanted.entry((family.clone(), ports)).or_default().push(endpoint);
            if wanted.len() > kept_max {
                wanted.pop_last();
            }
        }
    }
    // A family without pods has an empty slice, which shows watchers that the Service was processed.
    for family in families {
        if !wanted.keys().any(|(other, _)| *other == family) {
            wanted.insert((family, Vec::new()), Vec::new());
        }
    }
    for endpoints in wanted.values_mut() {
        endpoints.sort_by(|one, other| one.addresses.cmp(&other.addresses));
    }
    wanted
}

pub(super) fn families(service: &Service) -> Vec<String> {
    service.spec.as_ref().and_then(|spec| spec.ip_families.clone()).unwrap_or_else(|| vec!["IPv4".to_owned()])
}

/// True if the pod would be an endpoint only while its Node exists. With `publishNotReadyAddresses` the Node may be missing.
pub(super) fn needs_node(service: &Service, pod: &Pod) -> bool {
    let publish = service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses == Some(true));
    !publish && !is_finished(pod) && pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some())
}

pub(super) fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(true))
}

/// Makes the service proxies in the zone or on the node of a ready endpoint prefer it.
fn hints(distribution: Option<&str>, endpoint: &Endpoint) -> Option<EndpointHints> {
    let for_nodes = match distribution? {
        "PreferSameNode" => endpoint.node_name.clone().map(|name| vec![ForNode { name }]),
        "PreferSameZone" | "PreferClose" => None,
        _ => return None,
    };
    let hints = EndpointHints { for_nodes, for_zones: endpoint.zone.clone().map(|name| vec![ForZone { name }]) };
    (is_ready(endpoint) && hints != EndpointHints::default()).then_some(hints)
}

/// Several pods can have one address, such as those in the network of a node.
fn identity(endpoint: &Endpoint) -> (&[String], Option<&str>) {
    (&endpoint.addresses, endpoint.target_ref.as_ref().and_then(|pod| pod.name.as_deref()))
}

fn fill(
    service: &Service,
    family: &str,
    ports: &[EndpointPort],
    endpoints: Vec<Endpoint>,
    slices: Vec<Arc<EndpointSlice>>,
    plan: &mut Plan,
) {
    let mut kept: Vec<(Arc<EndpointSlice>, Vec<Endpoint>)> =
        slices.iter().map(|slice| (Arc::clone(slice), Vec::new())).collect();
    let mut positions = HashMap::new();
    for (position, slice) in slices.iter().enumerate() {
        for old in slice.endpoints.iter().flatten() {
            positions.entry(identity(old)).or_insert(position);
        }
    }
    let mut rest = Vec::new();
    for endpoint in endpoints {
        match positions.get(&identity(&endpoint)).copied() {
            Some(position) => kept[position].1.push(endpoint),
            None => rest.push(endpoint),
        }
    }
    let mut rest = rest.into_iter().peekable();
    for (_, own) in &mut kept {
        while own.len() < ENDPOINTS_MAX && rest.peek().is_some() {
            own.extend(rest.next());
        }
    }
    let is_placeholder = rest.peek().is_none() && kept.iter().all(|(_, own)| own.is_empty());
    let exists = !kept.is_empty();
    for (index, (slice, mut own)) in kept.into_iter().enumerate() {
        if own.is_empty() && !(is_placeholder && index == 0) {
            plan.delete.push(name(&slice.metadata).to_owned());
            continue;
        }
        own.sort_by(|one, other| one.addresses.cmp(&other.addresses));
        let mut before = slice.endpoints.clone().unwrap_or_default();
        before.sort_by(|one, other| one.addresses.cmp(&other.addresses));
        let labels = Some(labels(service));
        if before != own || slice.metadata.labels != labels {
            let mut slice = EndpointSlice { endpoints: Some(own), ..slice.as_ref().clone() };
            slice.metadata.labels = labels;
            plan.update.push(slice);
        }
    }
    if is_placeholder && !exists {
        plan.create.push(new_slice(service, family, ports, Vec::new()));
    }
    while rest.peek().is_some() {
        plan.create.push(new_slice(service, family, ports, rest.by_ref().take(ENDPOINTS_MAX).collect()));
    }
}

fn new_slice(service: &Service, family: &str, ports: &[EndpointPort], endpoints: Vec<Endpoint>) -> EndpointSlice {
    let service_name = name(&service.metadata);
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{service_name}-")),
            namespace: service.metadata.namespace.clone(),
            labels: Some(labels(service)),
            owner_references: Some(vec![controller_reference(service)]),
            ..ObjectMeta::default()
        },
        address_type: family.to_owned(),
        ports: Some(ports.to_vec()),
        endpoints: Some(endpoints),
    }
}

/// Labels of the Service, and those that identify the Service and the manager of the slice.
fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name(&service.metadata).to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

/// True if the Service has no address of its own, so that clients connect to the pods' addresses.
pub fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None")
}

/// Returns the pod's address of this family, in canonical form.
///
/// A pod's status can have addresses that are invalid as endpoints. They are skipped, because the whole slice would be rejected.
pub fn address(pod: &Pod, family: &str) -> Option<String> {
    let status = pod.status.as_ref()?;
    let texts = status.pod_ips.iter().flatten().map(|ip| &ip.ip).chain(status.pod_ip.as_ref());
    let mut parsed = texts.filter_map(|text| text.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical());
    let ip = parsed.find(|ip| ip.is_ipv6() == (family == "IPv6"))?;
    (is_dialable(ip) && !ip.is_loopback()).then(|| ip.to_string())
}

/// Name of the pod in the Service's DNS domain. Only a pod with the Service's name as its subdomain has one.
pub fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.subdomain == service.metadata.name)?;
    spec.hostname.clone().filter(|name| !name.is_empty())
}

fn endpoint_port(port: &ServicePort, number: i32) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(number),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
        app_protocol: port.app_protocol.clone(),
    }
}

fn endpoint(service: &Service, pod: &Pod, address: String, publish_unready: bool) -> Endpoint {
    let terminating = is_terminating(&pod.metadata);
    let serving = ready_condition(pod).is_some();
    Endpoint {
        addresses: vec![address],
        hostname: hostname(service, pod),
        conditions: Some(EndpointConditions {
            ready: Some(publish_unready || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        node_name: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        target_ref: Some(reference(pod)),
        ..Endpoint::default()
    }
}
