use super::Masquerading;
use super::host::Interface;
use super::plan::{Peer, Plan};
use std::io;

fn peer(address: &str, range: &str) -> Peer {
    Peer { address: address.parse().unwrap(), ranges: vec![range.parse().unwrap()], needs_vxlan: false }
}

/// The commands for routes on a node in 192.0.2.0/24 that has a route to 10.42.1.0/24.
fn routes(peers: &[Peer]) -> Vec<String> {
    let uplink = Interface { mtu: 1500, addresses: vec!["192.0.2.1/24".parse().unwrap()], ..Interface::default() };
    let existing = [("10.42.1.0/24".parse().unwrap(), "eth0".to_owned())];
    let plan = Plan::new(&peer("192.0.2.1", "10.42.0.0/24"), peers, &[uplink], &existing);
    let routes = plan.ip_commands.iter().filter_map(|line| line.strip_prefix("route ")?.strip_suffix(" proto 114"));
    routes.map(str::to_owned).collect()
}

#[test]
fn vxlan_is_used_for_other_networks_for_the_other_family_and_on_request() {
    let peers = [
        peer("192.0.2.2", "10.42.1.0/24"),
        peer("198.51.100.1", "10.42.2.0/24"),
        Peer { needs_vxlan: true, ..peer("192.0.2.3", "10.42.3.0/24") },
        peer("192.0.2.4", "fd00::/64"),
    ];
    let expected = [
        "replace 10.42.1.0/24 via 192.0.2.2",
        "replace 10.42.2.0/24 via 10.42.2.0 dev raftsman-vxlan onlink",
        "replace 10.42.3.0/24 via 10.42.3.0 dev raftsman-vxlan onlink",
        "replace fd00::/64 via fd00:: dev raftsman-vxlan onlink",
    ];
    assert_eq!(routes(&peers), expected);
}

#[test]
fn a_later_node_cannot_take_the_packets_of_others() {
    for range in ["0.0.0.0/0", "10.42.0.128/25", "10.42.3.0/24", "10.42.3.64/26", "10.42.2.0/23", "192.0.2.0/25"] {
        let peers = [peer("192.0.2.2", "10.42.3.0/24"), peer("192.0.2.3", range), peer("127.0.0.1", "10.42.9.0/24")];
        assert_eq!(routes(&peers), ["delete 10.42.1.0/24", "replace 10.42.3.0/24 via 192.0.2.2"], "{range}");
    }
}

/// Other nodes keep their pods from sending VXLAN only to this one address.
#[test]
fn vxlan_is_accepted_only_at_the_address_of_the_node() {
    let plan = Plan::new(&peer("192.0.2.1", "10.42.0.0/24"), &[peer("198.51.100.1", "10.42.1.0/24")], &[], &[]);
    assert!(plan.rules.contains("udp dport 8472 ip daddr != 192.0.2.1 drop"), "{}", plan.rules);
}

#[test]
fn pods_cannot_use_the_loopback_addresses_of_the_node() {
    let plan = Plan::new(&peer("127.0.0.1", "10.42.0.0/24"), &[], &[], &[]);
    for field in ["saddr", "daddr"] {
        let rule = format!("iifname \"raftsman0\" ip {field} 127.0.0.0/8 drop");
        assert!(plan.rules.contains(&rule), "{}", plan.rules);
    }
}

#[test]
fn a_failed_update_of_the_rules_does_not_make_the_cni_plugin_masquerade() {
    let failed = || Err(io::Error::other("nft failed: timed out"));
    let results = [failed(), Ok(String::new()), failed(), Err(io::ErrorKind::NotFound.into())];
    let mut masquerading = Masquerading::default();
    assert_eq!(results.map(|result| masquerading.needs_plugin(&result)), [true, false, false, true]);
}

#[tokio::test]
async fn a_failed_first_run_of_nft_is_repeated_before_the_cni_plugin_masquerades() {
    for (failures, needs_plugin) in [(1, false), (2, true)] {
        let mut results = (0..failures).map(|_| Err(io::Error::other("nft failed: timed out")));
        let mut masquerading = Masquerading::default();
        let filtered = masquerading.run_nft(|| std::future::ready(results.next().unwrap_or(Ok(String::new())))).await;
        assert_eq!(masquerading.needs_plugin(&filtered), needs_plugin, "{failures}");
    }
}
