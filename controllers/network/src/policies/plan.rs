//! Replaces the selectors and named ports of a NetworkPolicy by addresses and numbers. Pure.

use super::named::{NamedPorts, Position};
use api_client::Index;
use api_client::isolation::{Policy, Ports, Rule, pod_id};
use api_client::parse_cidr;
use api_client::selector::{matches_labels, selector_size};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Namespace, Pod};
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// Limit for a resolved policy, below that of a ConfigMap.
const BYTES_MAX: usize = 1_000_000;
/// Addresses of one node that a policy isolates; further ones are left out. Only forged mirror pods reach this number. Without a
/// limit they would make the ConfigMap too large, and new pods of other nodes would not be isolated.
const NODE_ADDRESSES_MAX: usize = 5000;
/// Maximum number of labels, expressions and values of a pod selector that nodes get. A longer one is left out.
const SELECTOR_SIZE_MAX: usize = 1000;
/// A rule counts as at least this size, which limits the rules in the kernel.
const RULE_BYTES_MIN: usize = 2000;
/// Maximum number of ports of one pod that a named port allows. Each container can give the name another number.
const PORTS_PER_NAME_MAX: usize = 16;
/// Maximum number of comparisons for one policy.
const STEPS_MAX: usize = 2_000_000;
/// Number of containers and ports that are searched for a name in the time of one comparison.
const SEARCHES_PER_STEP: usize = 16;
/// Number of `matchLabels` that count as one comparison together. Each further label counts as another one.
const INCLUDED_LABELS: usize = 4;
/// Maximum number of rules, peers and ports of a policy that are read for a change of a pod.
const READ_ITEMS_MAX: usize = 200;

pub(super) struct Cluster<'a> {
    pub(super) pods: &'a Index<Pod>,
    pub(super) namespaces: &'a Index<Namespace>,
}

/// A rule of the API in either direction. Empty lists match everything.
struct Source<'a> {
    is_egress: bool,
    /// True if the rule can allow connections to pods that it does not select.
    has_any_destination: bool,
    peers: &'a [NetworkPolicyPeer],
    ports: &'a [NetworkPolicyPort],
}

/// The state while one policy is resolved. Its methods return `None` at a limit.
struct Resolver<'a> {
    cluster: &'a Cluster<'a>,
    namespace: &'a str,
    selected: Vec<Arc<Pod>>,
    /// The results of [`Self::pods_with_address`].
    by_namespace: BTreeMap<Option<String>, Vec<Arc<Pod>>>,
    named: NamedPorts,
    bytes_left: usize,
    steps_left: usize,
}

impl Cluster<'_> {
    /// Also returns true if rules or named ports are left out because of a limit. The pods are isolated in any case.
    pub(super) fn resolve(&self, object: &NetworkPolicy) -> (Policy, bool) {
        let Some(spec) = &object.spec else { return Default::default() };
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let mut selected = self.pods.in_namespace(namespace);
        selected.retain(|pod| addresses(pod).next().is_some() && selects(spec.pod_selector.as_ref(), &pod.metadata));
        let rules = |direction: &str| spec.policy_types.iter().flatten().any(|other| other == direction).then(Vec::new);
        let is_short = selector_size(spec.pod_selector.as_ref()) <= SELECTOR_SIZE_MAX;
        let mut policy = Policy {
            namespace: namespace.to_owned(),
            pods: BTreeMap::new(),
            pod_ids: BTreeMap::new(),
            selector: is_short.then(|| spec.pod_selector.clone().unwrap_or_default()),
            ingress: rules("Ingress"),
            egress: rules("Egress"),
        };
        for pod in &selected {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
            let isolated = policy.pods.entry(node.clone()).or_default();
            let capacity = NODE_ADDRESSES_MAX - isolated.len();
            isolated.extend(addresses(pod).take(capacity));
            if capacity > 0 {
                policy.pod_ids.entry(node).or_default().push(pod_id(pod));
            }
        }
        // Addresses and rules are more important.
        if free_bytes(&policy) < BYTES_MAX / 2 {
            policy.pod_ids.clear();
        }
        let (named, bytes_left) = (NamedPorts::new(), free_bytes(&policy));
        let mut resolver = Resolver {
            cluster: self,
            namespace,
            selected,
            by_namespace: BTreeMap::new(),
            named,
            bytes_left,
            steps_left: STEPS_MAX,
        };
        let is_cut = sources(spec).any(|source| {
            let rules = if source.is_egress { &mut policy.egress } else { &mut policy.ingress };
            rules.as_mut().is_some_and(|rules| resolver.add(&source, rules).is_none())
        });
        // More than `resolver.bytes_left`, in which each rule counts as at least `RULE_BYTES_MIN`.
        let bytes_left = free_bytes(&policy);
        let lacks_ports = resolver.named.fill(&mut policy, bytes_left).is_none();
        (policy, is_cut || lacks_ports)
    }
}

impl Resolver<'_> {
    fn add(&mut self, source: &Source, rules: &mut Vec<Rule>) -> Option<()> {
        let peers = if source.peers.is_empty() { None } else { Some(self.peers(source.peers)?) };
        let mut numbered: BTreeMap<&str, Vec<(u16, u16)>> = BTreeMap::new();
        let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for port in source.ports {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            match &port.port {
                None => numbered.entry(protocol).or_default().push((0, u16::MAX)),
                Some(IntOrString::Int(first)) => {
                    let [first, last] = [*first, port.end_port.unwrap_or(*first)].map(|port| u16::try_from(port).ok());
                    numbered.entry(protocol).or_default().extend(first.zip(last));
                }
                Some(IntOrString::String(name)) => names.entry(protocol).or_default().push(name.as_str()),
            }
        }
        if source.ports.is_empty() {
            return self.push(Rule { peers, ..Rule::default() }, rules);
        }
        let rule = |protocol: &str, ranges: Vec<(u16, u16)>| {
            let ports = Ports { protocol: protocol.to_owned(), ranges, named: Vec::new() };
            Rule { peers: peers.clone(), ports: Some(ports), ..Rule::default() }
        };
        for (protocol, ranges) in numbered {
            self.push(rule(protocol, ranges), rules)?;
        }
        for (protocol, names) in names {
            let position = Position { is_egress: source.is_egress, index: rules.len() };
            self.push(rule(protocol, Vec::new()), rules)?;
            for name in names {
                self.find_named(source, name, protocol, position)?;
            }
        }
        Some(())
    }

    fn push(&mut self, rule: Rule, rules: &mut Vec<Rule>) -> Option<()> {
        self.bytes_left = self.bytes_left.checked_sub(serde_json::to_vec(&rule).ok()?.len().max(RULE_BYTES_MIN))?;
        rules.push(rule);
        Some(())
    }

    fn find_named(&mut self, source: &Source, name: &str, protocol: &str, rule: Position) -> Option<()> {
        for pod in self.destinations(source)? {
            let size: usize = containers(&pod).map(|one| 1 + one.ports.as_ref().map_or(0, Vec::len)).sum();
            self.steps_left = self.steps_left.checked_sub(size / SEARCHES_PER_STEP)?;
            let numbers = port_numbers(&pod, name, protocol).take(PORTS_PER_NAME_MAX);
            let ports = numbers.flat_map(|number| addresses(&pod).map(move |ip| SocketAddr::new(ip, number)));
            self.named.add(pod.metadata.namespace.as_deref().unwrap_or_default(), rule, ports);
        }
        Some(())
    }

    fn peers(&mut self, peers: &[NetworkPolicyPeer]) -> Option<Vec<(IpAddr, IpAddr)>> {
        let mut ranges = BTreeSet::new();
        for peer in peers {
            match &peer.ip_block {
                Some(block) => ranges.extend(block_ranges(block).unwrap_or_default()),
                None => ranges.extend(self.pods(peer)?.iter().flat_map(|pod| addresses(pod)).map(|ip| (ip, ip))),
            }
        }
        Some(Vec::from_iter(ranges))
    }

    /// The pods in which the named ports of a rule are searched.
    fn destinations(&mut self, source: &Source) -> Option<Vec<Arc<Pod>>> {
        if !source.is_egress {
            self.counted(self.selected.clone())
        } else if source.has_any_destination {
            let all = self.pods_with_address(None);
            self.counted(all)
        } else {
            source.peers.iter().map(|peer| self.pods(peer)).collect::<Option<Vec<_>>>().map(|pods| pods.concat())
        }
    }

    fn pods(&mut self, peer: &NetworkPolicyPeer) -> Option<Vec<Arc<Pod>>> {
        let candidates = match &peer.namespace_selector {
            None => self.pods_with_address(Some(self.namespace)),
            Some(selector) => {
                let all = self.cluster.namespaces.list();
                self.count_matching(Some(selector), all.len())?;
                let matching = all.iter().filter(|namespace| selects(Some(selector), &namespace.metadata));
                matching
                    .flat_map(|namespace| &namespace.metadata.name)
                    .flat_map(|name| self.pods_with_address(Some(name.as_str())))
                    .collect()
            }
        };
        self.count_matching(peer.pod_selector.as_ref(), candidates.len())?;
        Some(candidates.into_iter().filter(|pod| selects(peer.pod_selector.as_ref(), &pod.metadata)).collect())
    }

    /// The pods with an address, of one namespace or of all. The result is cached. Pods without an address do not count against
    /// [`STEPS_MAX`], because another tenant can create any number of them.
    fn pods_with_address(&mut self, namespace: Option<&str>) -> Vec<Arc<Pod>> {
        let index = self.cluster.pods;
        let pods = self.by_namespace.entry(namespace.map(str::to_owned)).or_insert_with(|| {
            let mut pods = namespace.map_or_else(|| index.list(), |name| index.in_namespace(name));
            pods.retain(|pod| addresses(pod).next().is_some());
            pods
        });
        pods.clone()
    }

    /// Counts the comparisons of objects with a selector.
    fn count_matching(&mut self, selector: Option<&LabelSelector>, objects: usize) -> Option<()> {
        let expressions = selector.and_then(|selector| selector.match_expressions.as_deref()).unwrap_or_default();
        let size: usize = expressions.iter().map(|one| 1 + one.values.as_ref().map_or(0, Vec::len)).sum();
        let labels = selector.and_then(|selector| selector.match_labels.as_ref()).map_or(0, BTreeMap::len);
        let steps = 1 + size + labels.saturating_sub(INCLUDED_LABELS);
        // The sum above reads the expressions even if there is no object.
        self.steps_left = self.steps_left.checked_sub(objects.max(1) * steps + 1)?;
        Some(())
    }

    fn counted<T>(&mut self, objects: Vec<T>) -> Option<Vec<T>> {
        self.steps_left = self.steps_left.checked_sub(objects.len() + 1)?;
        Some(objects)
    }
}

/// False if the pods of a namespace have no effect on the resolved policy. A long policy is not read, and may depend on all pods.
pub(super) fn may_depend_on(policy: &NetworkPolicy, namespace: &str) -> bool {
    let is_named = |port: &NetworkPolicyPort| matches!(port.port, Some(IntOrString::String(_)));
    let crosses_namespaces = |source: Source| {
        source.peers.iter().any(|peer| peer.namespace_selector.is_some())
            || (source.has_any_destination && source.ports.iter().any(is_named))
    };
    policy.metadata.namespace.as_deref() == Some(namespace)
        || policy.spec.as_ref().is_some_and(|spec| is_long(spec) || sources(spec).any(crosses_namespaces))
}

fn free_bytes(policy: &Policy) -> usize {
    BYTES_MAX.saturating_sub(serde_json::to_vec(policy).map_or(0, |bytes| bytes.len()))
}

fn is_long(spec: &NetworkPolicySpec) -> bool {
    let mut items = 0;
    api_rules(spec).any(|(_, peers, ports)| {
        items += 1 + peers.len() + ports.len();
        items > READ_ITEMS_MAX
    })
}

/// The addresses that belong to the pod. That of a finished pod may already belong to another one.
pub(super) fn addresses(pod: &Pod) -> impl Iterator<Item = IpAddr> {
    let is_on_host = pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    let status = pod
        .status
        .iter()
        .filter(move |status| !is_on_host && !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")));
    status.flat_map(|status| &status.pod_ips).flatten().filter_map(|address| address.ip.parse().ok())
}

fn sources(spec: &NetworkPolicySpec) -> impl Iterator<Item = Source<'_>> {
    api_rules(spec).map(|(is_egress, peers, ports)| {
        let has_any_destination = is_egress && (peers.is_empty() || peers.iter().any(|peer| peer.ip_block.is_some()));
        Source { is_egress, has_any_destination, peers, ports }
    })
}

/// The peers and ports of each rule, after a flag that is true for egress.
fn api_rules(spec: &NetworkPolicySpec) -> impl Iterator<Item = (bool, &[NetworkPolicyPeer], &[NetworkPolicyPort])> {
    let ingress = spec.ingress.iter().flatten().map(|rule| (false, &rule.from, &rule.ports));
    let egress = spec.egress.iter().flatten().map(|rule| (true, &rule.to, &rule.ports));
    ingress.chain(egress).map(|(is_egress, peers, ports)| {
        (is_egress, peers.as_deref().unwrap_or_default(), ports.as_deref().unwrap_or_default())
    })
}

fn selects(selector: Option<&LabelSelector>, object: &ObjectMeta) -> bool {
    selector.is_none() || matches_labels(selector, object.labels.as_ref())
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

fn port_numbers(pod: &Pod, name: &str, protocol: &str) -> impl Iterator<Item = u16> {
    let ports = containers(pod).flat_map(|container| &container.ports).flatten();
    let named = ports.filter(move |port| {
        port.name.as_deref() == Some(name) && port.protocol.as_deref().unwrap_or("TCP") == protocol
    });
    named.filter_map(|port| port.container_port.try_into().ok())
}

/// The ranges between the exceptions of a block; `None` if one of its networks is malformed.
fn block_ranges(block: &IPBlock) -> Option<Vec<(IpAddr, IpAddr)>> {
    let network = parse_cidr(&block.cidr)?;
    let exceptions = block.except.iter().flatten().map(|text| parse_cidr(text).filter(|part| network.contains(part)));
    let (mut ranges, mut first) = (Vec::new(), Some(network.network()));
    for exception in IpNet::aggregate(&exceptions.collect::<Option<_>>()?) {
        ranges.extend(first.zip(moved(exception.network(), -1)));
        first = moved(exception.broadcast(), 1);
    }
    ranges.extend(first.zip(Some(network.broadcast())));
    ranges.retain(|(first, last)| first <= last);
    Some(ranges)
}

fn moved(ip: IpAddr, step: i32) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits().checked_add_signed(step)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits().checked_add_signed(step.into())?).into(),
    })
}
