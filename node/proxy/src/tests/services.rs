//! The same scenarios for every mode.

use super::lab::{Lab, until};
use crate::nftables::clients::CLIENTS_PER_SET_MAX;
use crate::sync::Proxy;
use crate::{Informers, Mode, Options};
use api_client::{Informer, Key};
use serde_json::{Value, from_value, json};
use std::collections::BTreeSet;
use std::task::Poll;

pub(super) const CLUSTER_IPS: [&str; 2] = ["10.96.0.5:80", "[fd96::5]:80"];
pub(super) const NODE_PORT: &str = "192.0.2.1:30080";

#[test]
fn services_beyond_the_sets_of_their_namespace_are_served_without_affinity() {
    check_affinity_limit("affinity", Mode::Nftables);
}

#[test]
fn services_beyond_the_iptables_lists_of_their_namespace_are_served_without_affinity() {
    check_affinity_limit("recent", Mode::Iptables);
}

/// Only plans the routes, since the kernel would need many seconds for them.
fn check_affinity_limit(lab_name: &str, mode: Mode) {
    let Some(lab) = Lab::new(lab_name) else { return };
    let mut node = Node::new(&lab, mode);
    for (number, namespace, has_affinity) in [(1, "a", true), (2, "a", true), (3, "a", false), (4, "b", true)] {
        let key = node.add_with_affinity(namespace, number, 30);
        node.proxy.replan(&key);
        let routes = node.proxy.table.take_changes().into_iter().filter_map(|change| change.new);
        let found: Vec<_> = routes.map(|route| (route.backends.len(), route.affinity_seconds.is_some())).collect();
        assert_eq!(found, [(100, has_affinity); 30], "{key}");
    }
}

#[test]
fn the_largest_namespace_loses_its_affinity_while_the_node_has_too_many_iptables_lists() {
    let Some(lab) = Lab::new("node-lists") else { return };
    let mut node = Node::new(&lab, Mode::Iptables);
    let lists = |node: &mut Node, services: BTreeSet<Key>| -> usize {
        lab.block_on(node.proxy.replan_batch(services));
        let routes = node.proxy.table.all().into_iter().filter_map(|change| change.new);
        routes.map(|route| crate::affinity::sets(&route, Mode::Iptables)).sum()
    };
    let services = [("a", 1, 30), ("a", 2, 30), ("b", 3, 35), ("c", 4, 35), ("d", 5, 30)];
    let keys = services.map(|(namespace, number, ports)| node.add_with_affinity(namespace, number, ports));
    assert_eq!(lists(&mut node, BTreeSet::from(keys)), 16_000);
    let small = node.add_with_affinity("e", 6, 1);
    assert_eq!(lists(&mut node, BTreeSet::from([small.clone()])), 16_000 + 100 - 6000);
    node.informers.services.delete(&small);
    assert_eq!(lists(&mut node, BTreeSet::from([small])), 16_000);
}

#[test]
fn a_full_set_of_clients_keeps_the_known_ones_and_serves_new_ones_without_affinity() {
    let Some(lab) = Lab::new("clients") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    let affinity = json!({"sessionAffinity": "ClientIP"});
    node.set(affinity.clone(), &["a"]);
    assert_eq!(reached(&lab, "c", CLUSTER_IPS[0]), "a");
    let (set, free) = (crate::affinity::shared_set("default"), CLIENTS_PER_SET_MAX - 1);
    let elements = format!("seq -f '203.0.113.1 . %.0f,' {free}");
    lab.shell(&format!("(echo 'add element ip raftsman-services clients-{set} {{'; {elements}; echo '}}') | nft -f -"));
    node.set(affinity, &["a", "b"]);
    assert_eq!(["c", "outside"].map(|client| reached(&lab, client, CLUSTER_IPS[0])), ["a", "a b"]);
}

#[test]
fn one_namespace_cannot_take_all_sockets() {
    let Some(lab) = Lab::new("listeners") else { return };
    let mut node = Node::new(&lab, Mode::Userspace);
    let ports: Vec<_> = (1..=5000).map(|port| json!({"port": port})).collect();
    for (number, namespace, served) in [(1, "a", 5000), (2, "a", 0), (3, "b", 5000)] {
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "ports": ports});
        assert_eq!(node.changed_routes(namespace, &format!("web-{number}"), json!({"spec": spec})), served, "{number}");
    }
}

#[test]
fn load_balancers_on_a_loopback_address_count_as_sockets_of_their_namespace() {
    let Some(lab) = Lab::new("loopback-listeners") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    // The cluster IP needs no socket.
    for (number, namespace, served) in [(1, "a", 10_000), (2, "a", 5000), (3, "b", 10_000)] {
        let ports: Vec<_> = (1..=5000).map(|port| json!({"port": number * 5000 + port})).collect();
        let spec = json!({"type": "LoadBalancer", "clusterIPs": [format!("10.96.1.{number}")], "ports": ports});
        let status = json!({"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}});
        let service = json!({"spec": spec, "status": status});
        assert_eq!(node.changed_routes(namespace, &format!("web-{number}"), service), served, "{number}");
    }
}

#[test]
fn the_routes_of_a_namespace_are_limited() {
    let Some(lab) = Lab::new("routes") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    let ports: Vec<_> = (101..=450).map(|port| json!({"port": port})).collect();
    for (number, namespace, served) in [(1, "a", 70_000), (2, "a", 350), (3, "b", 70_000)] {
        let addresses: Vec<_> = (1..200).map(|host| format!("198.18.{number}.{host}")).collect();
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "externalIPs": addresses, "ports": ports});
        assert_eq!(node.changed_routes(namespace, &format!("web-{number}"), json!({"spec": spec})), served, "{number}");
    }
}

#[test]
fn other_tasks_run_between_the_plans_of_large_services() {
    let Some(lab) = Lab::new("yield") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    let before = node.proxy.table.all().len();
    let ports: Vec<_> = (1..=1000).map(|port| json!({"port": port})).collect();
    for number in 1..=2 {
        let metadata = json!({"namespace": "a", "name": format!("web-{number}")});
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "ports": ports});
        node.informers.services.apply(from_value(json!({"metadata": metadata, "spec": spec})).unwrap());
    }
    let mut sync = Box::pin(node.proxy.sync());
    let first_poll = std::future::poll_fn(move |context| Poll::Ready(sync.as_mut().poll(context)));
    assert!(lab.block_on(first_poll).is_pending());
    assert_eq!(node.proxy.table.all().len(), before + ports.len());
}

#[test]
fn the_nftables_elements_of_a_namespace_are_limited() {
    let Some(lab) = Lab::new("elements") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    let ports: Vec<_> = (1..=750).map(|port| json!({"port": port})).collect();
    let endpoints: Vec<_> = (1..=200).map(|host| json!({"addresses": [format!("10.42.1.{host}")]})).collect();
    for (number, namespace, served) in [(1, "a", 750), (2, "a", 750), (3, "a", 0), (4, "b", 750)] {
        let name = format!("web-{number}");
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}});
        let slice =
            json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
        node.informers.slices.apply(from_value(slice).unwrap());
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "ports": ports});
        assert_eq!(node.changed_routes(namespace, &name, json!({"spec": spec})), served, "{name}");
    }
}

#[test]
fn the_iptables_chains_of_a_namespace_are_limited() {
    let Some(lab) = Lab::new("chains") else { return };
    let mut node = Node::new(&lab, Mode::Iptables);
    let ports: Vec<_> = (101..=200).map(|port| json!({"port": port})).collect();
    for (number, namespace, served) in [(1, "a", 10_000), (2, "a", 100), (3, "b", 10_000)] {
        let addresses: Vec<_> = (1..100).map(|host| format!("198.18.{number}.{host}")).collect();
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "externalIPs": addresses, "ports": ports});
        assert_eq!(node.changed_routes(namespace, &format!("web-{number}"), json!({"spec": spec})), served, "{number}");
    }
}

#[test]
fn the_nftables_chains_for_source_ranges_are_limited() {
    let Some(lab) = Lab::new("filter-chains") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    let ports: Vec<_> = (101..=200).map(|port| json!({"port": port})).collect();
    for (number, served) in [(1, 3_100), (2, 3_100), (3, 3_100), (4, 3_100), (5, 100)] {
        let points: Vec<_> = (1..=30).map(|host| json!({"ip": format!("198.18.{number}.{host}")})).collect();
        let spec = json!({"type": "LoadBalancer", "clusterIPs": [format!("10.96.1.{number}")], "ports": ports,
            "loadBalancerSourceRanges": ["192.0.2.0/24", "203.0.113.0/24"]});
        let service = json!({"spec": spec, "status": {"loadBalancer": {"ingress": points}}});
        assert_eq!(node.changed_routes("a", &format!("web-{number}"), service), served, "{number}");
    }
}

#[test]
fn a_service_beyond_the_limit_keeps_and_reserves_only_its_cluster_ip_and_node_ports() {
    let Some(lab) = Lab::new("partial") else { return };
    let mut node = Node::new(&lab, Mode::Iptables);
    // The node has two IPv4 addresses. All routes of the first two Services would need almost 80 MB.
    for (number, addresses, served) in [(1, 620, 300), (2, 620, 300), (3, 16, 1900)] {
        let ports: Vec<_> =
            (1..=100).map(|port| json!({"port": port, "nodePort": 30_000 + 100 * number + port})).collect();
        let points: Vec<_> =
            (0..addresses).map(|host| json!({"ip": format!("198.{number}.{}.{}", host / 250, host % 250)})).collect();
        let spec = json!({"type": "LoadBalancer", "clusterIPs": [format!("10.96.1.{number}")], "ports": ports});
        let service = json!({"spec": spec, "status": {"loadBalancer": {"ingress": points}}});
        assert_eq!(node.changed_routes("a", &format!("web-{number}"), service), served, "{number}");
    }
}

#[test]
fn the_service_of_the_api_is_served_in_a_namespace_without_free_sockets() {
    let Some(lab) = Lab::new("api-listeners") else { return };
    let mut node = Node::new(&lab, Mode::Userspace);
    assert_eq!(node.changed_routes("default", "kubernetes", json!({})), 2);
    let ports: Vec<_> = (1..=8000).map(|port| json!({"port": port})).collect();
    let large = json!({"spec": {"clusterIPs": ["10.96.1.1"], "ports": ports}});
    assert_eq!(node.changed_routes("default", "a", large), 8000);
    // Its further ports are not exempt.
    let api = json!({"spec": {"clusterIPs": ["10.96.0.1"], "ports": [{"port": 443}, {"port": 444}]}});
    assert_eq!(node.changed_routes("default", "kubernetes", api), 2);
}

#[test]
fn sockets_do_not_relay_to_the_address_of_a_service() {
    let Some(lab) = Lab::new("relay-loop") else { return };
    let mut node = Node::new(&lab, Mode::Userspace);
    let metadata = json!({"namespace": "a", "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
    let service = json!({"metadata": metadata, "spec": {"clusterIPs": ["10.96.0.5"], "ports": [{"port": 80}]}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 80}],
        "endpoints": [{"addresses": ["10.96.0.5"]}, {"addresses": ["10.42.0.2"]}]});
    node.informers.services.apply(from_value(service).unwrap());
    node.informers.slices.apply(from_value(slice).unwrap());
    node.proxy.replan(&Key::new("a", "web"));
    let route = node.proxy.table.take_changes().remove(0).new.unwrap();
    let backends: Vec<_> = route.all_backends().map(|backend| backend.address.to_string()).collect();
    assert_eq!(backends, ["10.42.0.2:80"]);
}

// proves: NW-02, NW-04, NW-05, NW-06, NW-08, NW-09
#[test]
fn nftables_forwards_packets() {
    run("nftables", Mode::Auto);
}

// proves: NW-01
#[test]
fn iptables_forwards_packets() {
    run("iptables", Mode::Iptables);
}

// proves: NW-03
#[test]
#[cfg(feature = "ipvs-tests")]
fn ipvs_forwards_packets() {
    run("ipvs", Mode::Ipvs);
}

// proves: NW-03
#[test]
fn sockets_forward_packets() {
    run("userspace", Mode::Userspace);
}

fn run(name: &str, mode: Mode) {
    let Some(lab) = Lab::new(name) else { return };
    let mut node = Node::new(&lab, mode);
    assert_eq!(Ok(node.proxy.kernel.mode), name.parse());
    udp_flows_follow_the_endpoints(&lab, &mut node);
    if mode != Mode::Ipvs {
        udp_flows_stay_on_a_draining_endpoint(&lab, &mut node);
    }
    udp_flows_of_an_excluded_source_end(&lab, &mut node);
    all_clients_reach_all_endpoints(&lab, &mut node);
    clients_keep_their_endpoint(&lab, &mut node);
    traffic_policies_select_local_endpoints(&lab, &mut node);
    load_balancers_check_the_source(&lab, &mut node);
    only_this_node_and_its_pods_reach_an_api_server_on_loopback(&lab, &mut node);
    if mode != Mode::Userspace {
        rules_are_restored_replaced_and_removed(&lab, node);
    }
}

fn udp_flows_follow_the_endpoints(lab: &Lab, node: &mut Node) {
    let flows = CLUSTER_IPS.map(|address| lab.flow("c", address));
    assert!(flows.iter().all(|flow| flow().is_err()));
    for pod in ["a", "b"] {
        node.set(json!({}), &[pod]);
        for flow in &flows {
            until(|| flow().ok().filter(|response| response.starts_with(pod)).ok_or(pod));
        }
    }
}

fn udp_flows_stay_on_a_draining_endpoint(lab: &Lab, node: &mut Node) {
    node.set(json!({}), &["a"]);
    let flow = lab.flow("c", CLUSTER_IPS[0]);
    until(|| flow().ok().filter(|response| response.starts_with('a')).ok_or("a"));
    node.set(json!({}), &["draining a", "b"]);
    assert!(until(&flow).starts_with('a'));
    assert!(until(lab.flow("c", CLUSTER_IPS[0])).starts_with('b'));
    node.set(json!({}), &["b"]);
    until(|| flow().ok().filter(|response| response.starts_with('b')).ok_or("b"));
}

fn udp_flows_of_an_excluded_source_end(lab: &Lab, node: &mut Node) {
    let limited_to = |range: &str| json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/24", range]});
    node.set(limited_to("192.0.2.0/24"), &["a"]);
    let flow = lab.flow("outside", "192.0.2.1:80");
    until(|| flow().map_err(|_| "a response"));
    node.set(limited_to("203.0.113.0/24"), &["a"]);
    assert!(flow().is_err());
}

fn all_clients_reach_all_endpoints(lab: &Lab, node: &mut Node) {
    node.set(json!({}), &["a", "b", "outside"]);
    for address in [CLUSTER_IPS[0], CLUSTER_IPS[1], NODE_PORT, "[2001:db8::1]:30080"] {
        for client in ["c", "a", "node", "outside"] {
            assert_eq!(reached(lab, client, address), "a b outside", "{client} to {address}");
        }
    }
    assert_eq!(reached(lab, "node", "127.0.0.1:30080"), "a b outside");
    node.set(json!({}), &["b"]);
    assert_eq!(lab.get("c", CLUSTER_IPS[0]), node.response("b", "10.42.0.4"));
    assert_eq!(lab.get("outside", NODE_PORT), "b 10.42.0.1");
    node.set(json!({}), &[]);
    for client in ["c", "node", "outside"] {
        CLUSTER_IPS.iter().for_each(|address| lab.assert_rejected(client, address));
    }
}

fn clients_keep_their_endpoint(lab: &Lab, node: &mut Node) {
    let affinity = json!({"sessionAffinity": "ClientIP"});
    // For two minutes IPVS would send a connection with the source port of a closed one to `a` again.
    let added = if node.proxy.kernel.mode == Mode::Ipvs { "outside" } else { "a" };
    for (endpoints, wanted) in [(&["a"][..], "a"), (&["a", "b", "outside"], "a"), (&["b"], "b"), (&[added, "b"], "b")] {
        node.set(affinity.clone(), endpoints);
        assert_eq!(CLUSTER_IPS.map(|address| reached(lab, "c", address)), [wanted; 2]);
    }
    node.set(json!({}), &["a", "b"]);
    assert_eq!(reached(lab, "c", CLUSTER_IPS[0]), "a b");
}

fn traffic_policies_select_local_endpoints(lab: &Lab, node: &mut Node) {
    let local =
        json!({"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30999});
    node.set(local.clone(), &["a", "outside"]);
    assert_eq!([reached(lab, "c", CLUSTER_IPS[0]), reached(lab, "outside", NODE_PORT)], ["a", "a"]);
    assert_eq!(lab.get("outside", NODE_PORT), node.response("a", "192.0.2.9"));
    assert_eq!(reached(lab, "c", NODE_PORT), "a outside");
    let health = lab.get("outside", "192.0.2.1:30999");
    assert!(health.starts_with("HTTP/1.1 200 ") && health.contains(r#""localEndpoints":1"#), "{health}");
    node.set(local, &["outside"]);
    lab.assert_blocked("c", CLUSTER_IPS[0]);
    lab.assert_blocked("outside", NODE_PORT);
    assert!(lab.get("outside", "192.0.2.1:30999").starts_with("HTTP/1.1 503 "));
}

fn load_balancers_check_the_source(lab: &Lab, node: &mut Node) {
    let ranges = ["192.0.2.9/24", " 192.0.2.8/29", "203.0.113.0/24"];
    node.set(json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges, "externalIPs": ["10.42.0.1"]}), &["a"]);
    assert_eq!([reached(lab, "outside", "192.0.2.1:80"), reached(lab, "c", "10.42.0.1:80")], ["a", "a"]);
    lab.assert_blocked("c", "192.0.2.1:80");
    lab.assert_blocked("outside", "[2001:db8::1]:80");
    node.set(json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["0.0.0.0/0", "::/0"]}), &["a"]);
    assert_eq!([reached(lab, "c", "192.0.2.1:80"), reached(lab, "outside", "[2001:db8::1]:80")], ["a", "a"]);
}

fn only_this_node_and_its_pods_reach_an_api_server_on_loopback(lab: &Lab, node: &mut Node) {
    lab.serve("node", "127.0.0.1:6443");
    assert_eq!([lab.get("c", "10.96.0.1:443"), lab.get("node", "10.96.0.1:443")], ["node 127.0.0.1"; 2]);
    lab.assert_blocked("outside", "169.254.53.53:6443");
    if node.proxy.kernel.mode != Mode::Userspace {
        lab.assert_blocked("outside", "10.96.0.1:443");
    }
}

fn rules_are_restored_replaced_and_removed(lab: &Lab, mut node: Node) {
    let ipvs = if node.proxy.kernel.mode == Mode::Ipvs { "ipvsadm --save -n" } else { "" };
    let rules = || lab.shell(&format!("nft list ruleset; iptables-save; ip6tables-save; {ipvs}"));
    assert!(!lab.block_on(node.proxy.kernel.has_lost_rules()));
    lab.shell("nft flush ruleset; iptables -t nat -F");
    assert!(lab.block_on(node.proxy.kernel.has_lost_rules()));
    node.sync();
    assert_eq!(reached(lab, "c", CLUSTER_IPS[0]), "a");

    let mut restarted = Node::new(lab, node.proxy.kernel.mode);
    assert!(!rules().contains("10.96.0.5") && !rules().contains("fd96::5"), "{}", rules());
    restarted.set(json!({"sessionAffinity": "ClientIP"}), &["b"]);
    assert_eq!(CLUSTER_IPS.map(|address| reached(lab, "c", address)), ["b"; 2]);
    restarted.informers.services.delete(&Key::new("default", "web"));
    restarted.sync();
    assert!(!rules().contains("10.96.0.5") && !rules().contains("10.42.0.3"), "{}", rules());
    lab.block_on(crate::remove_rules());
    assert!(!rules().to_lowercase().contains("rafts") && !rules().contains("10.96.0.1"), "{}", rules());
}

/// The hosts that respond to many connections. The chance to miss one of three is below 1 in 10^10.
#[track_caller]
pub(super) fn reached(lab: &Lab, from: &str, to: &str) -> String {
    let mut hosts = BTreeSet::new();
    for _ in 0..64 {
        hosts.extend(lab.get(from, to).split(' ').next().map(str::to_owned));
    }
    Vec::from_iter(hosts).join(" ")
}

pub(super) struct Node<'a> {
    lab: &'a Lab,
    pub(super) informers: Informers,
    #[cfg_attr(not(feature = "ipvs-tests"), expect(dead_code, reason = "only `restart` reads it"))]
    options: Options,
    pub(super) proxy: Proxy,
    version: u32,
}

impl<'a> Node<'a> {
    /// Plans a new version of a Service, without applying it to the kernel.
    fn changed_routes(&mut self, namespace: &str, name: &str, mut service: Value) -> usize {
        service["metadata"] = json!({"namespace": namespace, "name": name});
        self.informers.services.apply(from_value(service).unwrap());
        self.proxy.replan(&Key::new(namespace, name));
        self.proxy.table.take_changes().len()
    }

    /// Adds a Service with session affinity and 100 endpoints, without planning it.
    fn add_with_affinity(&self, namespace: &str, number: u8, ports: u16) -> Key {
        let ports: Vec<_> = (1..=ports).map(|port| json!({"port": port})).collect();
        let endpoints: Vec<_> = (1..=100).map(|host| json!({"addresses": [format!("10.42.1.{host}")]})).collect();
        let name = format!("web-{number}");
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}});
        let spec = json!({"clusterIPs": [format!("10.96.1.{number}")], "ports": ports, "sessionAffinity": "ClientIP"});
        let slice =
            json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
        self.informers.services.apply(from_value(json!({"metadata": metadata, "spec": spec})).unwrap());
        self.informers.slices.apply(from_value(slice).unwrap());
        Key::new(namespace, &name)
    }

    pub(super) fn new(lab: &'a Lab, mode: Mode) -> Self {
        let informers = Informers {
            services: Informer::detached(),
            slices: Informer::detached(),
            service_cidrs: Informer::detached(),
            nodes: Informer::detached(),
        };
        informers.service_cidrs.apply(from_value(json!({"spec": {"cidrs": ["10.96.0.0/16", "fd96::/112"]}})).unwrap());
        let api = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "spec": {"clusterIPs": ["10.96.0.1"], "ports": [{"port": 443}]}});
        informers.services.apply(from_value(api).unwrap());
        let options = Options {
            mode,
            node_name: "node".to_owned(),
            node_addresses: ["192.0.2.1", "2001:db8::1", "127.0.0.1"].map(|ip| ip.parse().unwrap()).into(),
            pod_cidrs: Vec::new(),
            has_foreign_cni: false,
            reserved_ports: Vec::new(),
            tunnel_port: None,
            api_servers: Vec::new(),
            local_api: "127.0.0.1:6443".parse().ok(),
        };
        let proxy = lab.block_on(Proxy::new(informers.clone(), options.clone(), &lab.supervisor));
        let mut node = Self { lab, informers, options, proxy, version: 0 };
        node.sync();
        let object = json!({"metadata": {"name": "node"}, "spec": {"podCIDRs": ["10.42.0.0/24", "fd42::/64"]}});
        node.informers.nodes.apply(from_value(object).unwrap());
        node.sync();
        node
    }

    /// Sets the Service `web`. The host `outside` stands for a pod of another node, and `distant` does not exist.
    pub(super) fn set(&mut self, mut spec: Value, hosts: &[&str]) {
        if spec["ports"].is_null() {
            let port = |name| json!({"name": name, "protocol": name, "port": 80, "nodePort": 30080});
            spec["ports"] = json!(["TCP", "UDP"].map(port));
        }
        let mut targets = spec["ports"].clone();
        for target in targets.as_array_mut().unwrap() {
            target["port"] = json!(target["targetPort"].as_u64().unwrap_or(8080));
        }
        self.version += 1;
        let version = self.version.to_string();
        spec["clusterIPs"] = json!(["10.96.0.5", "fd96::5"]);
        let service = json!({"metadata": {"namespace": "default", "name": "web", "resourceVersion": version}, "spec": spec,
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}]}}});
        self.informers.services.apply(from_value(service).unwrap());
        for (index, family) in ["IPv4", "IPv6"].into_iter().enumerate() {
            let endpoint = |host: &&str| {
                let is_draining = host.starts_with("draining ");
                let (node, addresses) = match host.trim_start_matches("draining ") {
                    "a" => ("node", ["10.42.0.2", "fd42::2"]),
                    "b" => ("node", ["10.42.0.3", "fd42::3"]),
                    "node" => ("node", ["192.0.2.1", "2001:db8::1"]),
                    "distant" => ("other", ["198.51.100.200", "2001:db8:1111:2222:3333:4444:5555:7777"]),
                    _ => ("other", ["192.0.2.9", "2001:db8::9"]),
                };
                let conditions = json!({"ready": !is_draining, "terminating": is_draining});
                json!({"nodeName": node, "addresses": [addresses[index]], "conditions": conditions})
            };
            let slice = json!({"addressType": family, "ports": targets, "endpoints": Vec::from_iter(hosts.iter().map(endpoint)),
                "metadata": {"namespace": "default", "name": family, "resourceVersion": version,
                    "labels": {"kubernetes.io/service-name": "web"}}});
            self.informers.slices.apply(from_value(slice).unwrap());
        }
        self.sync();
    }

    /// Replaces the proxy by a new one, which finds the same objects.
    #[cfg(feature = "ipvs-tests")]
    pub(super) fn restart(&mut self, mode: Mode) {
        let options = Options { mode, ..self.options.clone() };
        self.proxy = self.lab.block_on(Proxy::new(self.informers.clone(), options, &self.lab.supervisor));
        self.sync();
    }

    pub(super) fn sync(&mut self) {
        self.lab.block_on(self.proxy.sync()).unwrap();
    }

    /// The response of a pod to a client that keeps its address, if the mode allows that.
    fn response(&self, pod: &str, client: &str) -> String {
        format!("{pod} {}", if self.proxy.kernel.mode == Mode::Userspace { "10.42.0.1" } else { client })
    }
}
