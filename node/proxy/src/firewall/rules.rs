//! Translates policies into a table of nftables. Pure.
//!
//! The rules see the first packet of a connection after the proxy has selected an endpoint, and before masquerading. The packet
//! must pass `from-pod` and `to-pod`. These chains return for allowed connections, and drop the others of isolated pods.
//!
//! IPVS selects the endpoint in the hook `input`, at priority 99. The packet then continues there if the endpoint has an address
//! of this machine, and otherwise in the hook `output`, where it has [`IPVS_MARK`] until priority -180. Packets without the
//! mark are checked before IPVS, since other programs can have virtual servers, too.

use super::TABLE;
use crate::host::{LOCAL_V4, LOCAL_V6};
use crate::nftables::set;
use crate::route::{Family, IPVS_MARK, IPVS_MASK, Protocol};
use api_client::isolation::{Policy, Rule};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

/// The node itself reaches all its pods, which probes need. All pods reach its DNS server, which no policy can select by labels.
/// Pods also have link-local IPv6 addresses that no policy knows, so these are useless on the pods' bridge. The bridge passes
/// broadcast and multicast packets to all pods, and the rules cannot see to which one.
pub(super) fn table(policies: &[Arc<Policy>]) -> String {
    let from_pod = chain(policies, |policy| &policy.egress, "saddr", "daddr");
    let to_pod = chain(policies, |policy| &policy.ingress, "daddr", "saddr");
    let to_all = if to_pod.is_empty() { "" } else { "iifname raftsman0 meta pkttype { broadcast, multicast } drop" };
    // A pod without an IPv6 address has no rule against forged sources. Its only other route is that for multicast.
    let has_ipv6 = policies.iter().flat_map(|policy| policy.pods.values().flatten()).any(IpAddr::is_ipv6);
    let forged = if has_ipv6 { "" } else { "iifname raftsman0 ip6 daddr ff00::/8 drop" };
    let always = "ct state established,related accept
        icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        iifname raftsman0 ip6 saddr fe80::/10 drop
        iifname raftsman0 ip6 daddr fe80::/10 drop";
    format!(
        "table {TABLE} {{
    chain from-pod {{\n{from_pod}}}
    chain to-pod {{\n{to_pod}}}
    chain forward {{
        type filter hook forward priority -10;
        {always}
        {forged}
        {to_all}
        jump from-pod
        jump to-pod
    }}
    chain to-node {{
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
        ct state established,related accept
        ip6 saddr fe80::/10 drop
        jump from-pod
        jump to-pod
    }}
}}
"
    )
}

/// `pod` and `peer` are the fields of a packet that have the addresses of the selected pod and of the other side.
fn chain(policies: &[Arc<Policy>], direction: fn(&Policy) -> &Option<Vec<Rule>>, pod: &str, peer: &str) -> String {
    let (mut allowed, mut isolated) = (String::new(), String::new());
    for policy in policies {
        let Some(rules) = direction(policy) else { continue };
        for ip in Family::ALL {
            let Some(pods) = addresses(ip, policy.pods.values().flatten()) else { continue };
            for conditions in rules.iter().filter_map(|rule| conditions(rule, ip, peer)) {
                allowed += &format!("{ip} {pod} {pods}{conditions} return\n");
            }
            isolated += &format!("{ip} {pod} {pods} drop\n");
        }
    }
    allowed + &isolated
}

/// Returns `None` if the rule matches no packet of the family.
fn conditions(rule: &Rule, ip: Family, peer: &str) -> Option<String> {
    let mut text = String::new();
    if let Some(peers) = &rule.peers {
        text += &format!(" {ip} {peer} {}", ranges(peers.iter().filter(|(first, _)| Family::of(*first) == ip))?);
    }
    if let Some(destinations) = &rule.destinations {
        text += &format!(" {ip} daddr {}", addresses(ip, destinations.iter())?);
    }
    if let Some(ports) = &rule.ports {
        text += &format!(" {} dport {}", Protocol::parse(Some(&ports.protocol))?, ranges(ports.ranges.iter())?);
    }
    Some(text)
}

fn addresses<'a>(family: Family, all: impl Iterator<Item = &'a IpAddr>) -> Option<String> {
    set(all.filter(|address| Family::of(**address) == family))
}

/// A set of ranges. Those that overlap are merged, since not all versions of `nft` accept them.
fn ranges<'a, T: Copy + Display + Ord + 'a>(all: impl Iterator<Item = &'a (T, T)>) -> Option<String> {
    let mut ranges: Vec<_> = all.copied().filter(|(first, last)| first <= last).collect();
    ranges.sort_unstable();
    ranges.dedup_by(|(first, last), (_, end)| {
        let overlaps = first <= end;
        if overlaps {
            *end = (*end).max(*last);
        }
        overlaps
    });
    set(ranges.iter().map(|(first, last)| if first == last { first.to_string() } else { format!("{first} - {last}") }))
}
