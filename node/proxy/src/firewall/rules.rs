//! Translates policies into a table of nftables.
//!
//! The rules see the first packet of a connection after the proxy has selected an endpoint, and before masquerading. The packet
//! must pass `from-pod` and `to-pod`. These chains return for allowed connections, and drop the others of isolated pods.
//!
//! IPVS selects the endpoint in the hook `input`, at priority 99. The packet then continues there if the endpoint has an address
//! of this machine, and otherwise in the hook `output`, where it has [`IPVS_MARK`] until priority -180. Packets without the
//! mark are checked before IPVS, since other programs can have virtual servers, too.

use super::allowing::Builder;
use super::{BRIDGE_TABLE, TABLE};
use crate::host::{LOCAL_V4, LOCAL_V6};
use crate::nftables::set;
use crate::route::{Family, IPVS_MARK, IPVS_MASK};
use api_client::isolation::Policy;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Accepts the packets of known flows, except for a SYN. An attempt from before a pod's isolation can leave an entry that counts as
/// established, although no connection exists.
const KNOWN_FLOWS: &str = "tcp flags & (syn | ack) != syn ct state established accept
        meta l4proto != tcp ct state established accept
        ct state related accept";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

/// Addresses that have only the allowed connections in a direction.
pub(crate) type Isolated = BTreeSet<(Direction, IpAddr)>;

/// The node itself reaches all its pods, which probes need. All pods reach its DNS server, which no policy can select by labels.
/// No policy knows the link-local IPv6 addresses of pods or the source `::`, so such packets are dropped on the pods' bridge.
/// Neighbor discovery is allowed unless it was routed.
///
/// The bridge passes broadcast and multicast packets to all pods, and the rules cannot see to which one. `to-all` checks both their MAC
/// address and their IP address, because a pod with `NET_RAW` can combine these freely.
///
/// `prerouting` drops unicast packets in broadcast and multicast frames before conntrack sees them. A bridge would confirm their
/// entries although `forward` drops them, and packets in the other direction would then count as established. On other bridges than
/// that of the pods, this concerns only packets with the address of an isolated pod, which any machine there can forge.
///
/// `isolated` must include [`isolated`] of the policies. Also returns the namespaces whose last rules are left out because of their limit.
pub(super) fn table<'a>(policies: &'a [Arc<Policy>], isolated: &Isolated) -> (String, Vec<&'a str>) {
    let mut namespaces: BTreeMap<&str, Vec<&Policy>> = BTreeMap::new();
    for policy in policies {
        namespaces.entry(policy.namespace.as_str()).or_default().push(policy.as_ref());
    }
    let (mut builder, mut cut) = (Builder::new(policies), Vec::new());
    for (namespace, own) in namespaces {
        if !builder.add_namespace(&own) {
            cut.push(namespace);
        }
    }
    let sets = builder.declarations;
    let from_pod = builder.from_pod + &isolating(isolated, Direction::Egress, "saddr");
    let to_pod = builder.to_pod + &isolating(isolated, Direction::Ingress, "daddr");
    let from_or_to_isolated = dropping_from_and_to(isolated);
    let to_all = if to_pod.is_empty() { "" } else { "iifname raftsman0 jump to-all" };
    // A pod without an IPv6 address has no rule against forged sources. Its only other route is that for multicast.
    let has_ipv6 = isolated.iter().any(|(_, address)| address.is_ipv6());
    let forged = if has_ipv6 { "" } else { "iifname raftsman0 ip6 daddr ff00::/8 drop" };
    let always = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255 accept
        iifname raftsman0 ip6 saddr fe80::/10 drop
        iifname raftsman0 ip6 saddr :: drop
        iifname raftsman0 ip6 daddr fe80::/10 drop";
    let table = format!(
        "table {TABLE} {{
    {sets}
    chain from-pod {{\n{from_pod}}}
    chain to-pod {{\n{to_pod}}}
    chain to-all {{
        meta pkttype {{ broadcast, multicast }} drop
        fib daddr type {{ broadcast, multicast }} drop
    }}
    chain prerouting {{
        type filter hook prerouting priority raw;
        meta pkttype {{ broadcast, multicast }} jump not-unicast
    }}
    chain not-unicast {{
        meta nfproto ipv4 fib daddr type {{ broadcast, multicast }} accept
        ip6 daddr ff00::/8 accept
        iifname raftsman0 drop
        {from_or_to_isolated}
    }}
    chain forward {{
        type filter hook forward priority -10;
        {KNOWN_FLOWS}
        {always}
        {forged}
        {to_all}
        jump from-pod
        jump to-pod
    }}
    chain to-node {{
        {KNOWN_FLOWS}
        {always}
        {forged}
        ip daddr {LOCAL_V4} th dport 53 accept
        ip6 daddr {LOCAL_V6} th dport 53 accept
        jump from-pod
    }}
    chain input {{
        type filter hook input priority -10;
        meta mark & {IPVS_MASK} != {IPVS_MARK} jump to-node
    }}
    chain input-after-ipvs {{
        type filter hook input priority 110;
        meta mark & {IPVS_MASK} == {IPVS_MARK} jump to-node
    }}
    chain output {{
        type filter hook output priority -190;
        meta mark & {IPVS_MASK} != {IPVS_MARK} accept
        {KNOWN_FLOWS}
        ip6 saddr fe80::/10 drop
        ip6 saddr :: drop
        jump from-pod
        jump to-pod
    }}
}}
"
    );
    (table, cut)
}

/// Drops frames from and to isolated pods that the bridge passes to the host although they are not for it, such as those for the MAC
/// address of a veth. As with broadcasts, the bridge would confirm their conntrack entries. The family `inet` cannot recognize them.
///
/// The rules select addresses and not the bridge, because not all kernels have `meta ibrname`.
pub(super) fn bridge_table(isolated: &Isolated) -> String {
    let rules = dropping_from_and_to(isolated);
    format!(
        "table {BRIDGE_TABLE} {{
    chain for-others {{\n{rules}}}
    chain input {{
        type filter hook input priority 0;
        meta pkttype other jump for-others
    }}
}}
"
    )
}

pub(super) fn isolated(policies: &[Arc<Policy>]) -> Isolated {
    let mut isolated = Isolated::new();
    for policy in policies {
        for (direction, rules) in [(Direction::Ingress, &policy.ingress), (Direction::Egress, &policy.egress)] {
            if rules.is_some() {
                isolated.extend(policy.pods.values().flatten().map(|address| (direction, *address)));
            }
        }
    }
    isolated
}

/// The addresses in the rules of [`isolating`], from the output of `nft list chain`.
pub(super) fn dropped(listing: &str) -> impl Iterator<Item = IpAddr> {
    let rules = listing.lines().filter(|line| line.ends_with(" drop"));
    rules.flat_map(|rule| rule.split([' ', ','])).filter_map(|word| word.parse().ok())
}

/// The rules that drop the remaining packets of all pods that are isolated in a direction. `pod` is the field with their address.
fn isolating(isolated: &Isolated, direction: Direction, pod: &str) -> String {
    let addresses = isolated.iter().filter(|entry| entry.0 == direction).map(|entry| entry.1);
    let mut text = String::new();
    for ip in Family::ALL {
        let pods = set(addresses.clone().filter(|address| Family::of(*address) == ip));
        text.extend(pods.map(|pods| format!("{ip} {pod} {pods} drop\n")));
    }
    text
}

/// The rules that drop all packets from and to pods that are isolated in any direction.
fn dropping_from_and_to(isolated: &Isolated) -> String {
    let fields = |direction| ["saddr", "daddr"].map(|pod| isolating(isolated, direction, pod));
    [Direction::Ingress, Direction::Egress].into_iter().flat_map(fields).collect()
}
