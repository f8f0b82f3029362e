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
fn the_rules_drop_router_advertisements_from_vxlan() {
    let plan = Plan::new(&peer("192.0.2.1", "10.42.0.0/24"), &[peer("198.51.100.1", "10.42.1.0/24")], &[], &[]);
    let rule = "iifname \"raftsman-vxlan\" icmpv6 type { nd-router-advert, nd-redirect } drop";
    assert!(plan.rules.contains(rule), "{}", plan.rules);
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

/// Applies the rules `$0` on a node between a pod and a peer. Defines commands that send UDP packets and list the lengths of received ones.
const NODE_BETWEEN_POD_AND_PEER: &str = r#"
mount -t tmpfs none /run
connect() {
    ip netns add $1
    ip link add name $2 up type veth peer name eth0 netns $1
    ip address add $3.1/24 dev $2
    ip netns exec $1 sh -ec "ip link set eth0 up; ip address add $3.2/24 dev eth0; ip route add default via $3.1"
}
connect pod raftsman0 10.42.0
connect peer eth0 192.0.2
echo 1 >/proc/sys/net/ipv4/ip_forward
count='table inet count { set lengths { typeof udp length; flags dynamic; }
    chain input { type filter hook input priority 200; add @lengths { udp length }; }; }'
ip netns exec peer nft "$count"
nft "$0 $count"
send() { ip netns exec $1 bash -c "head -c $(($3 - 8)) /dev/zero >/dev/udp/$2"; }
lengths() { "$@" nft list set inet count lengths | grep elements | grep -o '[0-9]*' | sort | xargs; }
"#;

const TRANSLATED_VXLAN: &str = r#"
nft 'table ip services {
    chain pre { type nat hook prerouting priority dstnat; udp dport 3 dnat to 192.0.2.1:8472; udp dport 4 dnat to 192.0.2.2:8472; }
    chain post { type nat hook postrouting priority srcnat; udp dport 2 masquerade to :8472; ct status dnat masquerade; }; }'
for attempt in $(seq 600); do
    send pod 192.0.2.2/2 12
    send peer 192.0.2.1/3 13
    send peer 192.0.2.1/4 14
    send peer 192.0.2.1/8472 20
    send pod 192.0.2.2/1 21
    case "$(lengths) $(lengths ip netns exec peer)" in *20*21) break ;; esac
    sleep 0.1
done
echo "node: $(lengths), peer: $(lengths ip netns exec peer)"
"#;

const VXLAN_FROM_POD: &str = r#"
for attempt in $(seq 600); do
    send pod 192.0.2.2/8472 12
    send pod 192.0.2.2/1 20
    case "$(lengths ip netns exec peer)" in *20) break ;; esac
    sleep 0.1
done
echo "peer: $(lengths ip netns exec peer)"
"#;

const DNS_QUERIES: &str = r#"
ip link set lo up
ip address add 169.254.53.53/32 dev lo
for attempt in $(seq 600); do
    send peer 169.254.53.53/53 12
    send peer 192.0.2.1/53 20
    send pod 169.254.53.53/53 21
    bash -c 'head -c 14 /dev/zero >/dev/udp/169.254.53.53/53'
    case "$(lengths)" in *20*21*22) break ;; esac
    sleep 0.1
done
echo "node: $(lengths)"
"#;

const DNS_QUERIES_FROM_LINK_LOCAL_ADDRESSES: &str = r#"
dns=fd72:6166:7473::53
ip link set lo up
ip address add $dns/128 dev lo
ip address add fe80::1/64 dev raftsman0 nodad
ip netns exec pod sh -ec 'ip address add fe80::2/64 dev eth0 nodad; ip address add fd00::2/64 dev eth0 nodad'
for attempt in $(seq 600); do
    ip netns exec pod ip route replace $dns via fe80::1 dev eth0 src fe80::2
    send pod $dns/53 12
    ip netns exec pod ip route replace $dns via fe80::1 dev eth0 src fd00::2
    send pod $dns/53 20
    case "$(lengths)" in *20) break ;; esac
    sleep 0.1
done
echo "node: $(lengths)"
"#;

/// Runs a script after [`NODE_BETWEEN_POD_AND_PEER`], and compares its output.
fn check_packets(script: &str, wanted: &str) {
    check_packets_with(&[Peer { needs_vxlan: true, ..peer("192.0.2.2", "10.42.1.0/24") }], script, wanted);
}

fn check_packets_with(peers: &[Peer], script: &str, wanted: &str) {
    if std::env::var_os("RAFTSMAN_E2E_NO_CONTAINERS").is_some() || !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: network namespaces need root");
    }
    let rules = Plan::new(&peer("192.0.2.1", "10.42.0.0/24"), peers, &[], &[]).rules;
    let (mut shell, script) = (std::process::Command::new("unshare"), format!("{NODE_BETWEEN_POD_AND_PEER}{script}"));
    let output = shell.args(["--net", "--mount", "sh", "-ec", &script, &rules]).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert_eq!(stdout, wanted, "{stderr}");
}

#[test]
fn translated_flows_between_nodes_cannot_use_the_port_of_vxlan() {
    check_packets(TRANSLATED_VXLAN, "node: 20, peer: 21\n");
}

#[test]
fn a_pod_cannot_send_vxlan_to_a_node_that_its_own_node_does_not_know_yet() {
    check_packets_with(&[], VXLAN_FROM_POD, "peer: 20\n");
}

#[tokio::test]
async fn all_nodes_are_read_from_a_watch_and_not_from_a_list() {
    let (sender, mut queries) = tokio::sync::mpsc::channel(1);
    let server = tower::service_fn(move |request: axum::http::Request<kube::client::Body>| {
        sender.try_send(request.uri().to_string()).unwrap();
        std::future::pending::<Result<axum::http::Response<kube::client::Body>, io::Error>>()
    });
    let peers = super::Peers::All(kube::Client::new(server, "default"));
    let query = tokio::select! {
        () = super::follow(peers, "own".to_owned(), Default::default()) => panic!("the watch has ended"),
        query = queries.recv() => query.unwrap(),
    };
    assert!(query.contains("sendInitialEvents=true"), "{query}");
}

#[test]
fn only_the_node_and_its_pods_reach_its_dns_server() {
    check_packets(DNS_QUERIES, "node: 20 21 22\n");
}

#[test]
fn the_dns_server_gets_no_queries_from_link_local_addresses() {
    check_packets(DNS_QUERIES_FROM_LINK_LOCAL_ADDRESSES, "node: 20\n");
}
