//! Computes the routes of a Service on this node. Pure.

mod endpoints;
#[cfg(test)]
mod tests;

use crate::route::{Backend, Family, Frontend, Origin, Protocol, Route};
use crate::{Options, affinity, host};
use api_client::Key;
use api_client::parse_cidr;
use api_client::slices::is_api;
use endpoints::Endpoints;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Label of Services that another proxy serves.
const OTHER_PROXY: &str = "service.kubernetes.io/service-proxy-name";
/// Annotation that preceded `loadBalancerSourceRanges`. The ranges are separated by commas.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const WELL_KNOWN_PORT_MAX: u16 = 1023;
const DEFAULT_AFFINITY_SECONDS: u32 = 3 * 60 * 60;
/// Limit for the cost of one Service in the kernel, counted in elements of maps. A Service multiplies addresses, ports and
/// endpoints, so a small object could otherwise stall the proxy.
const COST_MAX: usize = 200_000;
/// Cost of the rules and the set of clients for a backend with session affinity, compared with an element.
const SET_COST: usize = 50;
/// Number of ports and endpoints of slices that are searched in the time that an element costs.
const SEARCHES_PER_COST: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) routes: BTreeMap<Frontend, Route>,
    pub(crate) cost: usize,
}

impl Plan {
    /// True if routes are left out because of [`COST_MAX`].
    pub(crate) fn is_cut(&self) -> bool {
        self.cost > COST_MAX
    }

    pub(crate) fn remove_backends_in(&mut self, networks: &BTreeSet<IpNet>) {
        let is_outside = |address: &SocketAddr| !networks.iter().any(|network| network.contains(&address.ip()));
        for route in self.routes.values_mut() {
            route.flow_only.retain(is_outside);
            for backends in std::iter::once(&mut route.backends).chain(route.external.as_mut()) {
                backends.retain(|backend| is_outside(&backend.address));
            }
        }
    }

    /// Marks the routes whose frontend can be the source of this machine's own connections. A virtual server there would take the
    /// replies, because IPVS treats a SYN-ACK or a UDP response as a new connection.
    pub(crate) fn bypass_ipvs(&mut self, local_ports: &RangeInclusive<u16>) {
        for (frontend, route) in &mut self.routes {
            route.bypasses_ipvs = local_ports.contains(&frontend.address.port())
                && matches!(route.origin, Origin::NodePort | Origin::LoadBalancer | Origin::ExternalIp);
        }
    }

    /// Ends the flows to endpoints that get no new ones, as IPVS does when it removes a real server.
    pub(crate) fn remove_flow_only(&mut self) {
        self.routes.values_mut().for_each(|route| route.flow_only.clear());
    }

    /// Returns `None` if the plan is full.
    fn add(&mut self, ip: IpAddr, port: u16, protocol: Protocol, route: Route) -> Option<()> {
        let per_backend = if route.affinity_seconds.is_some() { SET_COST } else { 1 };
        let sources = route.sources.as_ref().map_or(0, |sources| SET_COST + sources.len());
        self.cost += 2 + route.all_backends().count() * per_backend + route.flow_only.len() + sources;
        (!self.is_cut()).then(|| {
            self.routes.entry(Frontend { address: SocketAddr::new(ip, port), protocol }).or_insert(route);
        })
    }
}

/// `zone` is the zone of this node.
pub(crate) fn plan(service: &Service, slices: &[Arc<EndpointSlice>], options: &Options, zone: Option<&str>) -> Plan {
    let mut plan = Plan::default();
    let is_foreign = service.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(OTHER_PROXY));
    if let Some(spec) = service.spec.as_ref().filter(|_| !is_foreign) {
        let planner = Planner { service, spec, slices, options, zone };
        // Headless Services and external names have no address.
        for cluster_ip in addresses(spec.cluster_ips.iter().flatten()) {
            planner.add_family(cluster_ip, &mut plan);
        }
    }
    plan
}

struct Planner<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    slices: &'a [Arc<EndpointSlice>],
    options: &'a Options,
    zone: Option<&'a str>,
}

impl Planner<'_> {
    fn add_family(&self, cluster_ip: IpAddr, plan: &mut Plan) -> Option<()> {
        let (spec, family) = (self.spec, Family::of(cluster_ip));
        let is_local = |policy: &Option<String>| policy.as_deref() == Some("Local");
        let in_family = |ip: &IpAddr| Family::of(*ip) == family;
        let node_ips: Vec<_> = self.options.node_addresses.iter().copied().filter(in_family).collect();
        // Any node can report a loopback address as its own, and containerd trusts a registry there.
        let is_foreign_loopback = |ip: &IpAddr| ip.to_canonical().is_loopback() && !node_ips.contains(ip);
        let balancers: Vec<_> = self.balancers().filter(|(ip, _)| in_family(ip) && !is_foreign_loopback(ip)).collect();
        let external_ips: Vec<_> = addresses(spec.external_ips.iter().flatten()).filter(in_family).collect();
        let sources = self.sources(family);
        let size = |slice: &Arc<EndpointSlice>| {
            1 + slice.ports.as_ref().map_or(0, Vec::len) + slice.endpoints.as_ref().map_or(0, Vec::len)
        };
        let search_cost = self.slices.iter().map(size).sum::<usize>() / SEARCHES_PER_COST;
        let affinity_set = affinity::shared_set(self.service.metadata.namespace.as_deref().unwrap_or_default());
        let mut ready_here = BTreeSet::new();
        for (index, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = Protocol::parse(port.protocol.as_deref());
            let (Some(protocol), Some(number)) = (protocol, port_number(Some(port.port))) else { continue };
            plan.cost += search_cost;
            let endpoints = Endpoints::of(self.slices, port, family, self.options, self.zone);
            ready_here.extend(endpoints.ready_here());
            let (mut anywhere, here) = (endpoints.anywhere(), endpoints.here());
            if anywhere.is_empty() {
                anywhere.extend(self.local_api(cluster_ip, plan));
            }
            let affinity_seconds = self.affinity_seconds();
            let common =
                Route { has_endpoints: !anywhere.is_empty(), affinity_seconds, affinity_set, ..Route::default() };
            let has_flows = protocol == Protocol::Udp;
            let besides = |backends: &[_]| if has_flows { endpoints.serving_besides(backends) } else { Vec::new() };
            let backends = if is_local(&spec.internal_traffic_policy) { &here } else { &anywhere }.clone();
            let origin = if index == 0 && is_api(self.service) { Origin::ApiClusterIp } else { Origin::ClusterIp };
            plan.add(
                cluster_ip,
                number,
                protocol,
                Route { origin, flow_only: besides(&backends), backends, ..common.clone() },
            )?;

            let external = is_local(&spec.external_traffic_policy).then_some(here);
            let public = Route { flow_only: besides(&anywhere), backends: anywhere, external, ..common };
            if let Some(node_port) = port_number(port.node_port) {
                for ip in node_ips.iter().filter(|ip| !self.is_reserved(**ip, node_port)) {
                    plan.add(*ip, node_port, protocol, Route { origin: Origin::NodePort, ..public.clone() })?;
                }
            }
            let listed = (port.port, Some(protocol));
            for (ip, _) in balancers.iter().filter(|(_, ports)| ports.is_empty() || ports.contains(&listed)) {
                let route = Route { origin: Origin::LoadBalancer, sources: sources.clone(), ..public.clone() };
                plan.add(*ip, number, protocol, route)?;
            }
            for ip in external_ips.iter().filter(|ip| !self.is_reserved(**ip, number)) {
                plan.add(*ip, number, protocol, Route { origin: Origin::ExternalIp, ..public.clone() })?;
            }
        }
        let port = port_number(spec.health_check_node_port)?;
        let origin = Origin::HealthCheck { service: Key::of(self.service), local_endpoints: ready_here.len() };
        let route = Route { origin, ..Route::default() };
        let mut free_ips = node_ips.into_iter().filter(|ip| !self.is_reserved(*ip, port));
        free_ips.try_for_each(|ip| plan.add(ip, port, Protocol::Tcp, route.clone()))
    }

    /// True if an external address or a node port could capture the cluster's own connections, after which the Service could not be deleted
    /// (CVE-2020-8554). Any address may be that of a server. Well-known ports, such as that of SSH, have other uses, and are
    /// protected only on this node and on the known servers. Servers probe their virtual address at [`crate::CLOSED_PORT`].
    fn is_reserved(&self, ip: IpAddr, port: u16) -> bool {
        let Options { reserved_ports, node_addresses, api_servers, .. } = self.options;
        let is_everywhere = port > WELL_KNOWN_PORT_MAX;
        port == crate::CLOSED_PORT
            || (reserved_ports.contains(&port) && (is_everywhere || node_addresses.contains(&ip)))
            || api_servers.iter().any(|server| server.port() == port && (is_everywhere || server.ip() == ip))
    }

    /// The backend of the Service `kubernetes` for [`Options::local_api`]. A loopback address gets a relay, which only this
    /// node and its pods may use.
    fn local_api(&self, cluster_ip: IpAddr, plan: &mut Plan) -> Option<Backend> {
        let api = self.options.local_api.filter(|_| is_api(self.service))?;
        let ip = host::local_address(cluster_ip);
        if !api.ip().is_unspecified() {
            let sources = Family::of(ip).select(&self.options.pod_cidrs).map(|pods| vec![pods, ip.into()]);
            let backends = vec![Backend { address: api, may_be_local: false }];
            let route = Route { origin: Origin::LocalApi, backends, sources, ..Route::default() };
            plan.add(ip, api.port(), Protocol::Tcp, route)?;
        }
        Some(Backend { address: SocketAddr::new(ip, api.port()), may_be_local: false })
    }

    /// Addresses of load balancers that deliver packets with an unchanged destination, with their ports if they list them. An
    /// address can be that of a node, whose other ports a Service must not take over by a change of its spec.
    fn balancers(&self) -> impl Iterator<Item = (IpAddr, BTreeSet<(i32, Option<Protocol>)>)> {
        let status = self.service.status.as_ref().filter(|_| self.spec.type_.as_deref() == Some("LoadBalancer"));
        let points = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()).into_iter().flatten();
        points.filter(|point| point.ip_mode.as_deref() != Some("Proxy")).filter_map(|point| {
            let ports = point.ports.iter().flatten().map(|port| (port.port, Protocol::parse(Some(&port.protocol))));
            Some((addresses(point.ip.iter()).next()?, ports.collect()))
        })
    }

    fn sources(&self, family: Family) -> Option<Vec<IpNet>> {
        let ranges: Vec<&str> = match &self.spec.load_balancer_source_ranges {
            Some(ranges) if !ranges.is_empty() => ranges.iter().map(String::as_str).collect(),
            _ => self.annotated_sources()?.split(',').collect(),
        };
        let networks = ranges.iter().filter_map(|range| parse_cidr(range.trim()));
        Some(IpNet::aggregate(&networks.filter(|network| Family::of(network.addr()) == family).collect()))
    }

    /// kube-proxy leaves this annotation to the load balancer. For Services without a class, this proxy is the load balancer.
    fn annotated_sources(&self) -> Option<&str> {
        let ranges = self.service.metadata.annotations.as_ref()?.get(SOURCE_RANGES)?.trim();
        // Manifests use `0.0.0.0/0` for all clients, including those with IPv6.
        (self.spec.load_balancer_class.is_none() && !matches!(ranges, "" | "0.0.0.0/0")).then_some(ranges)
    }

    fn affinity_seconds(&self) -> Option<u32> {
        let config = self.spec.session_affinity_config.as_ref();
        let seconds = config.and_then(|config| u32::try_from(config.client_ip.as_ref()?.timeout_seconds?).ok());
        (self.spec.session_affinity.as_deref() == Some("ClientIP")).then(|| seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS))
    }
}

/// Leaves out the address of the node's DNS server, which no Service may take over.
fn addresses<'a>(texts: impl Iterator<Item = &'a String>) -> impl Iterator<Item = IpAddr> {
    texts
        .filter_map(|text| text.parse::<IpAddr>().ok())
        .map(|ip| ip.to_canonical())
        .filter(|ip| !ip.is_unspecified() && *ip != host::local_address(*ip))
}

fn port_number(port: Option<i32>) -> Option<u16> {
    u16::try_from(port?).ok().filter(|port| *port != 0)
}
