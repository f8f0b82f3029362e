//! Assigns the ports of the nodes to Services, and selects the addresses to publish. Pure.

use super::host_ports::Occupied;
use api_client::slices;
use daemon::resolver::is_dialable;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, PortStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressLoadBalancerIngress;
use kube::ResourceExt;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of addresses of a load balancer. Each is a frontend in the proxy of every node.
const ADDRESSES_MAX: usize = 16;
/// Maximum number of ports of a load balancer. Its status repeats them for each address.
const PORTS_MAX: usize = 1000;
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The result of the last assignment. It takes precedence over the status, which other clients can write, and which shows the ports only
/// while a Service has an address.
#[derive(Default)]
pub(super) struct Granted {
    /// The Services that got their ports, by uid.
    services: HashMap<Option<String>, Arc<Service>>,
    /// The ports that Ingresses got.
    of_ingresses: Vec<u16>,
}

/// The nodes that can accept connections, in the order of their names.
pub(super) struct Nodes(Vec<Usable>);

#[derive(PartialEq)]
pub(super) struct Usable {
    name: String,
    addresses: Vec<IpAddr>,
    is_excluded: bool,
}

impl Nodes {
    pub(super) fn new(nodes: &[Arc<Node>]) -> Self {
        Self(nodes.iter().filter_map(|node| usable(node)).collect())
    }

    /// The addresses of the nodes on servers. `api` are the slices of the Service `kubernetes`, which lack loopback addresses.
    ///
    /// The virtual address replaces them if all servers have a node, since any server can hold it.
    pub(super) fn of_servers(
        &self,
        api: &[Arc<EndpointSlice>],
        virtual_address: Option<IpAddr>,
    ) -> Vec<IngressLoadBalancerIngress> {
        let servers: HashSet<_> = api.iter().flat_map(|slice| slices::ready(slice)).map(|(ip, _)| ip).collect();
        let is_server = |ip: &&IpAddr| servers.contains(*ip) || (servers.is_empty() && ip.is_loopback());
        let own: Vec<_> = self.0.iter().filter_map(|node| node.addresses.iter().find(is_server).copied()).collect();
        let shared = virtual_address.filter(|_| !own.is_empty() && servers.iter().all(|ip| own.contains(ip)));
        let addresses = shared.map_or(own, |ip| vec![ip]).into_iter().take(ADDRESSES_MAX);
        addresses.map(|ip| IngressLoadBalancerIngress { ip: Some(ip.to_string()), ..Default::default() }).collect()
    }

    pub(super) fn of_service(
        &self,
        service: &Service,
        slices: &[Arc<EndpointSlice>],
        occupied: &Occupied,
    ) -> Vec<LoadBalancerIngress> {
        let endpoints = slices.iter().flat_map(|slice| slices::ready(slice));
        let hosts: HashSet<_> = endpoints.flat_map(|(_, endpoint)| &endpoint.node_name).collect();
        let nodes =
            self.0.iter().filter(|node| !node.is_excluded && (!is_local(service) || hosts.contains(&node.name)));
        let families = || service.spec.iter().flat_map(|spec| &spec.ip_families).flatten();
        let has_family = |ip: &&IpAddr| families().any(|family| (family == "IPv4") == ip.is_ipv4());
        let point = |ip: &IpAddr| LoadBalancerIngress {
            ip: Some(ip.to_string()),
            ip_mode: Some("VIP".to_owned()),
            ports: Some(
                ports(service)
                    .map(|(port, protocol)| PortStatus { port, protocol: protocol.to_owned(), error: None })
                    .collect(),
            ),
            hostname: None,
        };
        let free = nodes.flat_map(|node| node.addresses.iter().filter(move |ip| !occupied.contains(&node.name, **ip)));
        free.filter(has_family).take(ADDRESSES_MAX).map(point).collect()
    }
}

/// Returns `None` for a node that is not ready, or simulated.
pub(super) fn usable(node: &Node) -> Option<Usable> {
    let status = node.status.as_ref().filter(|_| node.labels().get("type").is_none_or(|kind| kind != "hollow"))?;
    status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready" && condition.status == "True")?;
    let internal = status.addresses.iter().flatten().filter(|address| address.type_ == "InternalIP");
    // A node reports its addresses itself, and the proxies of all nodes take over the published ones.
    let parsed = internal.filter_map(|address| address.address.parse::<IpAddr>().ok()).filter(|ip| is_dialable(*ip));
    // With an IPv4-mapped address, the whole status of a load balancer would be rejected.
    let parsed = parsed.filter(|ip| ip.to_canonical() == *ip);
    let addresses =
        [IpAddr::is_ipv4, IpAddr::is_ipv6].iter().filter_map(|family| parsed.clone().find(family)).collect();
    Some(Usable { name: node.name_any(), addresses, is_excluded: node.labels().contains_key(EXCLUDED) })
}

/// Returns each Service with the reason why it cannot have all its ports, if there is one. Reserved ports come first, then
/// those in `granted`, those in a status, those of Ingresses, the unpublished ports of Services that have a status, and those of
/// pending Services, oldest first. Replaces `granted`.
pub(super) fn assign_ports(
    mut services: Vec<Arc<Service>>,
    reserved: &[u16],
    of_ingresses: &[u16],
    granted: &mut Granted,
) -> Vec<(Arc<Service>, Option<String>)> {
    services.sort_by_key(|service| service.creation_timestamp());
    let before = std::mem::take(&mut granted.services);
    // The position of the Service that has a port; `None` for the cluster itself.
    let mut owners = HashMap::new();
    let of_cluster = |port: &u16| ((i32::from(*port), "TCP"), None);
    owners.extend(of_ingresses.iter().map(of_cluster));
    for (position, service) in services.iter().enumerate().rev() {
        let held = published(service).iter().take(1).flat_map(|point| &point.ports).flatten();
        owners.extend(held.map(|port| ((port.port, port.protocol.as_str()), Some(position))));
    }
    for (position, service) in services.iter().enumerate() {
        let had: HashSet<_> = before.get(&service.metadata.uid).into_iter().flat_map(|old| ports(old)).collect();
        owners.extend(ports(service).filter(|port| had.contains(port)).map(|port| (port, Some(position))));
    }
    owners.extend(of_ingresses.iter().filter(|port| granted.of_ingresses.contains(port)).map(of_cluster));
    granted.of_ingresses = of_ingresses.iter().filter(|port| owners[&of_cluster(port).0].is_none()).copied().collect();
    owners.extend(reserved.iter().map(of_cluster));
    owners.extend(reserved.iter().map(|port| ((i32::from(*port), "UDP"), None)));
    let mut conflicts = vec![None; services.len()];
    // Published load balancers go first: their status omits ports that are node ports of other Services, and a new leader must not
    // give those to a pending Service.
    let (with_status, pending): (Vec<_>, Vec<_>) =
        services.iter().enumerate().partition(|(_, service)| !published(service).is_empty());
    for (position, service) in with_status.into_iter().chain(pending) {
        if ports(service).count() > PORTS_MAX {
            conflicts[position] = Some(format!("A load balancer can have at most {PORTS_MAX} ports"));
            continue;
        }
        let taken = ports(service).find(|port| owners.get(port).is_some_and(|owner| *owner != Some(position)));
        if taken.is_none() {
            owners.extend(ports(service).map(|port| (port, Some(position))));
            granted.services.insert(service.metadata.uid.clone(), Arc::clone(service));
        }
        conflicts[position] =
            taken.map(|(port, protocol)| format!("Port {port}/{protocol} of the nodes is already in use"));
    }
    if before.keys().any(|uid| !granted.services.contains_key(uid)) {
        // The other ports of a Service that now has a conflict are free. This repeats only once: all Services in `granted`
        // keep their ports.
        return assign_ports(services, reserved, of_ingresses, granted);
    }
    services.into_iter().zip(conflicts).collect()
}

/// The node ports of all Services, with the uids of their Services.
pub(super) struct NodePorts<'a>(HashMap<(i32, &'a str), &'a Option<String>>);

impl<'a> NodePorts<'a> {
    pub(super) fn of(services: &'a [Arc<Service>]) -> Self {
        Self(
            services.iter().flat_map(|service| node_ports(service).map(|port| (port, &service.metadata.uid))).collect(),
        )
    }

    /// Removes the node ports of other Services from the entries of a load balancer, and returns the reason if there are any. The
    /// other ports stay, because any tenant can choose a node port.
    ///
    /// A proxy serves node ports only on its own addresses. It would send a connection to the node port of another node to the
    /// load balancer instead.
    pub(super) fn remove_from(&self, balancer: &Service, points: &mut Vec<LoadBalancerIngress>) -> Option<String> {
        let is_foreign = |port: (i32, &str)| self.0.get(&port).is_some_and(|uid| **uid != balancer.metadata.uid);
        let (port, protocol) = ports(balancer).find(|port| is_foreign(*port))?;
        // The proxies would forward all ports for an entry without any.
        points.retain_mut(|point| {
            let ports = point.ports.get_or_insert_default();
            ports.retain(|one| !is_foreign((one.port, &one.protocol)));
            !ports.is_empty()
        });
        Some(format!("Port {port}/{protocol} is the node port of another Service"))
    }
}

/// The allocated node ports of a Service with their protocols, including that of its health check. An ExternalName can have any
/// numbers in these fields.
pub(super) fn node_ports(service: &Service) -> impl Iterator<Item = (i32, &str)> {
    let spec = service.spec.as_ref().filter(|spec| matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer")));
    let health = spec.and_then(|spec| spec.health_check_node_port).map(|port| (port, "TCP"));
    let ports = spec.into_iter().flat_map(|spec| &spec.ports).flatten();
    ports.filter_map(|port| Some((port.node_port?, port.protocol.as_deref().unwrap_or("TCP")))).chain(health)
}

/// Reduces the published entries to the wanted addresses and ports. The result is never larger, so it fits into the object.
/// Entries without ports are removed, because the proxies would forward all ports of the Service.
pub(super) fn still_wanted(
    published: &[LoadBalancerIngress],
    wanted: &[LoadBalancerIngress],
) -> Vec<LoadBalancerIngress> {
    let reduce = |old: &LoadBalancerIngress| {
        let new = wanted.iter().find(|new| new.ip == old.ip)?;
        let allowed: HashSet<_> = new.ports.iter().flatten().map(|port| (port.port, &port.protocol)).collect();
        let mut kept = old.clone();
        let ports = kept.ports.as_mut()?;
        ports.retain(|port| allowed.contains(&(port.port, &port.protocol)));
        (!ports.is_empty()).then_some(kept)
    };
    published.iter().filter_map(reduce).collect()
}

/// True for a load balancer that does not name another implementation.
pub(super) fn is_balanced(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none())
}

pub(super) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

pub(super) fn published(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

pub(super) fn ports(service: &Service) -> impl Iterator<Item = (i32, &str)> {
    let ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
    ports.map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
}
