//! Computes the routes and packet rules of a node. Pure.
//!
//! The commands contain only parsed addresses, never text that another node has written.

use super::MODE_LABEL;
use super::host::Interface;
use api_client::parse_cidr;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use node_cri::supervise::{BRIDGE, LOCAL_V4, LOCAL_V6};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Marks the routes of the agent. The number is not assigned in `/etc/iproute2/rt_protos`.
pub(super) const ROUTE_PROTOCOL: &str = "114";
pub(super) const VXLAN: &str = "raftsman-vxlan";
/// The default of Linux, which flannel uses too.
pub const VXLAN_PORT: u16 = 8472;
const VXLAN_ID: u32 = 114;
const ETHERNET_MTU: u64 = 1500;
pub(super) const TABLE: &str = "inet raftsman-pods";

/// A node with an address and at least one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) address: IpAddr,
    pub(super) ranges: Vec<IpNet>,
    pub(super) needs_vxlan: bool,
}

impl Peer {
    pub(super) fn of(node: &Node) -> Option<Self> {
        let mut addresses = node.status.as_ref()?.addresses.iter().flatten();
        let address = addresses.find(|address| address.type_ == "InternalIP")?.address.parse().ok()?;
        let ranges = node.spec.as_ref()?.pod_cidrs.iter().flatten().filter_map(|text| parse_cidr(text));
        let ranges: Vec<IpNet> = ranges.map(|range: IpNet| range.trunc()).collect();
        let needs_vxlan = node.labels().get(MODE_LABEL).is_some_and(|mode| mode == "vxlan");
        (!ranges.is_empty()).then_some(Self { address, ranges, needs_vxlan })
    }

    /// The hardware address of its VXLAN device. It follows from its range, so that nodes need not publish one.
    fn mac(&self) -> String {
        let range = self.ranges[0];
        let number = match range.addr() {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits().unbounded_shr((128 - range.prefix_len()).into()),
        };
        let [.., a, b, c, d, e] = u128::to_be_bytes(number);
        format!("0e:{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}")
    }
}

/// The changes for one node. Applying them again has no effect.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// MTU of pods. It leaves space for VXLAN, since a node of another network can join at any time.
    pub(super) mtu: u64,
    pub(super) ip_commands: Vec<String>,
    pub(super) bridge_commands: Vec<String>,
    /// Input of `nft`.
    pub(super) rules: String,
}

impl Plan {
    /// Of `peers` with overlapping ranges, the first one gets the route. `routes` are those that exist, with their devices.
    pub(super) fn new(own: &Peer, peers: &[Peer], interfaces: &[Interface], routes: &[(IpNet, String)]) -> Self {
        let uplink = interfaces.iter().filter(|interface| interface.name != "lo").find_map(|interface| {
            Some((*interface.addresses.iter().find(|network| network.addr() == own.address)?, interface.mtu))
        });
        let header_bytes = if own.address.is_ipv4() { 50 } else { 70 };
        let mtu = uplink.map_or(ETHERNET_MTU, |(_, mtu)| mtu).saturating_sub(header_bytes);
        let mut plan = Self { mtu, ..Self::default() };
        let wanted = destinations(own, peers, uplink.map(|(network, _)| network));
        let is_direct = |range: &IpNet, peer: &Peer| {
            !(own.needs_vxlan || peer.needs_vxlan)
                && range.addr().is_ipv4() == peer.address.is_ipv4()
                && uplink.is_some_and(|(network, _)| network.contains(&peer.address))
        };
        for (range, device) in routes.iter().filter(|(range, _)| !wanted.contains_key(range)) {
            plan.ip_commands.push(format!("route delete {range} proto {ROUTE_PROTOCOL}"));
            if device == VXLAN {
                plan.ip_commands.push(format!("neighbor delete {} dev {VXLAN}", range.addr()));
            }
        }
        let tunneled = wanted.iter().filter(|(range, peer)| !is_direct(range, peer));
        let tunneled: BTreeSet<IpAddr> = tunneled.map(|(_, peer)| peer.address).collect();
        plan.set_device(own, interfaces.iter().find(|interface| interface.name == VXLAN), !tunneled.is_empty());
        for (range, peer) in &wanted {
            let (gateway, mac) = (range.addr(), peer.mac());
            let via = if is_direct(range, peer) {
                peer.address.to_string()
            } else {
                plan.ip_commands.push(format!("neighbor replace {gateway} lladdr {mac} dev {VXLAN} nud permanent"));
                plan.bridge_commands.push(format!("fdb replace {mac} dev {VXLAN} dst {}", peer.address));
                format!("{gateway} dev {VXLAN} onlink")
            };
            plan.ip_commands.push(format!("route replace {range} via {via} proto {ROUTE_PROTOCOL}"));
        }
        plan.rules = rules(own, &wanted, &tunneled);
        plan
    }

    /// The VXLAN device exists only while a node needs it, because it opens a port.
    fn set_device(&mut self, own: &Peer, existing: Option<&Interface>, is_needed: bool) {
        let (mac, address) = (own.mac(), own.address);
        let is_kept = is_needed && existing.is_some_and(|device| device.mac == mac);
        if existing.is_some() && !is_kept {
            self.ip_commands.push(format!("link delete {VXLAN}"));
        }
        if !is_needed {
            return;
        }
        self.ip_commands.push(if is_kept {
            format!("link set {VXLAN} type vxlan local {address}")
        } else {
            format!("link add {VXLAN} address {mac} type vxlan id {VXLAN_ID} local {address} dstport {VXLAN_PORT} nolearning")
        });
        self.ip_commands.push(format!("link set {VXLAN} mtu {} up", self.mtu));
        // The source of the node's own packets, so that responses return through the tunnel.
        self.ip_commands.extend(own.ranges.iter().map(|range| format!("address replace {} dev {VXLAN}", range.addr())));
    }
}

/// The ranges of other nodes that get a route. They overlap neither each other, nor the node's ranges, nor its network.
fn destinations<'a>(own: &Peer, peers: &'a [Peer], network: Option<IpNet>) -> BTreeMap<IpNet, &'a Peer> {
    let is_remote = |address: IpAddr| !(address.is_loopback() || address.is_unspecified() || address.is_multicast());
    let is_reachable = |peer: &&Peer| {
        let is_same_family = peer.address.is_ipv4() == own.address.is_ipv4();
        is_same_family && peer.address != own.address && is_remote(peer.address) && is_remote(own.address)
    };
    let mut found: BTreeMap<IpNet, &Peer> = BTreeMap::new();
    for peer in peers.iter().filter(is_reachable) {
        for range in &peer.ranges {
            let neighbors = found.range(..*range).next_back().into_iter().chain(found.range(*range..).next());
            let mut taken = neighbors.map(|(other, _)| other).chain(&own.ranges);
            let hides_network = network.is_some_and(|network| range.contains(&network.addr()));
            if !hides_network && !taken.any(|other| other.contains(range) || range.contains(other)) {
                found.insert(*range, peer);
            }
        }
    }
    found
}

/// Replaces the table in one transaction. Packets that leave the network of pods get the node's address. VXLAN has no
/// authentication, so only nodes may send it, and not pods with the address of their node. Nor may a Service lead to its port.
/// Masqueraded packets with that source port are dropped, because conntrack would confuse their flow with that of a tunnel.
/// The chain `from-pods` drops packets from pods to the VXLAN port of every address outside of the pods' ranges. A list of nodes is
/// not enough: a new node accepts VXLAN before this node has seen it.
///
/// For the first host port, the CNI plugin `portmap` turns on `route_localnet` for the bridge. Pods could then reach the sockets
/// on the node's loopback addresses (CVE-2020-8558). Replies of host ports get such an address only after the priority `raw`.
///
/// Linux accepts packets for the address of the DNS server on every link, so a rule drops the queries of other machines. Queries from
/// link-local addresses are dropped too: a pod can use any number of them, and each would get the share of one client.
fn rules(own: &Peer, others: &BTreeMap<IpNet, &Peer>, tunneled: &BTreeSet<IpAddr>) -> String {
    let family = |address: IpAddr| if address.is_ipv4() { "ip" } else { "ip6" };
    let mut text = format!("table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n");
    let foreign_query = format!("meta l4proto {{ tcp, udp }} th dport 53 iifname != {{ \"lo\", \"{BRIDGE}\" }}");
    text += &format!(
        "chain prerouting {{\ntype filter hook prerouting priority raw\n\
         iifname \"{BRIDGE}\" ip saddr 127.0.0.0/8 drop\n\
         iifname \"{BRIDGE}\" ip daddr 127.0.0.0/8 drop\n\
         ip daddr {LOCAL_V4} {foreign_query} drop\n\
         ip6 daddr {LOCAL_V6} {foreign_query} drop\n\
         ip6 daddr {LOCAL_V6} ip6 saddr fe80::/10 drop\n}}\n"
    );
    text += "chain postrouting {\ntype nat hook postrouting priority srcnat + 5\n";
    let mut from_pods = String::new();
    for range in &own.ranges {
        let ip = family(range.addr());
        let pods = others.keys().filter(|other| family(other.addr()) == ip).chain([range]);
        let pods = pods.map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let multicast = if range.addr().is_ipv4() { "224.0.0.0/4" } else { "ff00::/8" };
        text += &format!(
            "{ip} saddr {range} {ip} daddr != {{ {pods} }} {ip} daddr != {multicast} masquerade fully-random\n"
        );
        from_pods += &format!(
            "udp dport {VXLAN_PORT} iifname \"{BRIDGE}\" ct direction original {ip} daddr != {{ {pods} }} drop\n"
        );
    }
    text += &format!("}}\nchain from-pods {{\ntype filter hook forward priority filter\n{from_pods}}}\n");
    if !tunneled.is_empty() {
        let (ip, address) = (family(own.address), own.address);
        let nodes = tunneled.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        text += &format!(
            "chain input {{\ntype filter hook input priority filter\n\
             iifname \"{VXLAN}\" icmpv6 type {{ nd-router-advert, nd-redirect }} drop\n\
             udp dport {VXLAN_PORT} iifname \"{BRIDGE}\" drop\n\
             udp dport {VXLAN_PORT} ct status dnat drop\n\
             udp dport {VXLAN_PORT} {ip} daddr != {address} drop\n\
             udp dport {VXLAN_PORT} {ip} saddr != {{ {nodes} }} drop\n}}\n\
             chain forward {{\ntype filter hook forward priority filter\n\
             udp dport {VXLAN_PORT} iifname \"{BRIDGE}\" {ip} daddr {{ {nodes} }} drop\n\
             udp dport {VXLAN_PORT} ct status dnat {ip} daddr {{ {nodes} }} drop\n}}\n\
             chain masqueraded {{\ntype filter hook postrouting priority srcnat + 10\n\
             udp sport {VXLAN_PORT} ct status snat {ip} daddr {{ {nodes} }} drop\n}}\n"
        );
    }
    text + "}\n"
}
