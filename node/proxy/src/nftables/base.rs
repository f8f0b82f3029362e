//! The rules that are the same for any set of Services.
//!
//! ```text
//! prerouting, output -> services -> @frontends -> backends-N -> @backends -> DNAT
//!                                              -> no-endpoints
//! ```
//!
//! The backends of a frontend have the positions 0 to n - 1, but a rule can only draw a number below a constant. The chain
//! `backends-N` therefore draws below the next power of two, N, and repeats that if the position is empty.

use super::{TABLE, clients};
use crate::host::LINK;
use crate::route::{BACKENDS_MAX, Family, IPVS_MARK, IPVS_MASK, MASQUERADE_MARK};
use ipnet::IpNet;

/// Each draw succeeds in more than half of the cases. The remaining connections, fewer than 1 in 256, go to the lower half of
/// the positions.
const DRAWS: usize = 8;

/// Names of the maps for one kind of clients.
pub(super) struct Maps {
    pub(super) frontends: &'static str,
    pub(super) backends: &'static str,
}

pub(super) const ALL_CLIENTS: Maps = Maps { frontends: "frontends", backends: "backends" };
/// Takes precedence for clients outside the cluster.
pub(super) const EXTERNAL_CLIENTS: Maps = Maps { frontends: "external-frontends", backends: "local-backends" };

pub(super) fn table(ip: Family, pod_cidr: Option<IpNet>, has_ipvs: bool) -> String {
    let frontend = format!("{ip} daddr . meta l4proto . th dport");
    let maps = [ALL_CLIENTS, EXTERNAL_CLIENTS].map(|names| maps(ip, &frontend, &names)).concat();
    let not_pod = pod_cidr.map(|pods| format!("{ip} saddr != {pods}"));
    let external = format!("{} fib saddr type != local", not_pod.as_deref().unwrap_or_default());
    let not_pod = not_pod.as_deref().unwrap_or("fib saddr type local");
    let mark = MASQUERADE_MARK;
    let clients = clients::sets(ip);
    // Connection tracking does not count the translations of IPVS as DNAT.
    let (ipvs, translated) = if has_ipvs { (ipvs(ip, &frontend), "") } else { (String::new(), "ct status dnat") };
    format!(
        "table {ip} {TABLE} {{
    {maps}
    {ipvs}
    {clients}
    set masquerade-all {{ typeof {frontend}; }}
    set masquerade-except-pods {{ typeof {frontend}; }}
    set hairpins {{ typeof {ip} saddr . {ip} daddr; }}
    chain no-endpoints {{
        reject with tcp reset
        reject
    }}
    chain services {{
        {external} {frontend} vmap @external-frontends
        {frontend} @masquerade-all meta mark set meta mark | {mark}
        {not_pod} {frontend} @masquerade-except-pods meta mark set meta mark | {mark}
        {frontend} vmap @frontends
    }}
    chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
    chain output {{ type nat hook output priority -100; jump services; }}
    chain postrouting {{
        type nat hook postrouting priority 100;
        oif lo return
        meta mark & {mark} != 0 meta mark set meta mark ^ {mark} masquerade fully-random
        {translated} {ip} saddr . {ip} daddr @hairpins masquerade fully-random
    }}
}}
"
    )
}

/// The chains that mark the packets for virtual servers, and the ICMP errors of their clients, so that they are routed to IPVS.
///
/// `from-ipvs` removes the mark after the firewall has seen it, and before NAT routes the packet again. The chains after IPVS
/// stop packets that it has not taken. They would reach the sockets of this machine, or leave an untranslated connection behind.
/// IPVS does not route a packet again if client and backend are both on this machine; a changed mark in a `route` chain does.
fn ipvs(ip: Family, frontend: &str) -> String {
    let is_marked = format!("meta mark & {IPVS_MASK} == {IPVS_MARK}");
    let mark = format!("meta mark set meta mark | {IPVS_MARK}");
    let original = format!("ct original {ip} daddr . ct protocol . ct original proto-dst");
    let is_served = format!("ct protocol {{ 6, 17, 132 }} {original} @virtual-servers");
    format!(
        "set virtual-servers {{ typeof {frontend}; }}
    chain to-ipvs {{
        type filter hook prerouting priority -90;
        ct direction reply accept
        ct status dnat fib daddr type != local accept
        {frontend} @virtual-servers {mark}
        ct state related {is_served} {mark}
    }}
    chain input-after-ipvs {{
        type filter hook input priority 105;
        {is_marked} fib daddr type != local tcp flags & syn == 0 reject with tcp reset
        {is_marked} fib daddr type != local drop
    }}
    chain from-ipvs {{
        type filter hook output priority -180;
        {is_marked} meta mark set meta mark ^ {IPVS_MARK}
    }}
    chain output-after-ipvs {{
        type route hook output priority -90;
        oif != lo ct direction original {is_served} fib daddr type local {mark}
        oifname {LINK} {frontend} @virtual-servers fib daddr type != local drop
    }}"
    )
}

fn maps(ip: Family, frontend: &str, Maps { frontends, backends }: &Maps) -> String {
    let mut text = format!(
        "map {frontends} {{ typeof {frontend} : verdict; }}
        map {backends} {{ typeof {frontend} . numgen random mod 2 : {ip} daddr . th dport; }}\n"
    );
    let draw = |below: usize| format!("dnat {ip} to {frontend} . numgen random mod {below} map @{backends}\n");
    for size in (0..=BACKENDS_MAX.ilog2()).map(|exponent| 1 << exponent) {
        let rules = if size <= 2 { draw(size) } else { draw(size).repeat(DRAWS) + &draw(size / 2) };
        text += &format!("chain {backends}-{size} {{\n{rules}}}\n");
    }
    text
}
