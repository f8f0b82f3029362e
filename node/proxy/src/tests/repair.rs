//! Other programs change the network of a running node.

use super::lab::{Lab, until};
use super::services::{CLUSTER_IPS, Node, reached};
use crate::{Mode, firewall};
use api_client::Key;
use serde_json::json;

#[test]
fn a_flushed_filter_table_is_restored() {
    let Some(lab) = Lab::new("flushed") else { return };
    let mut node = Node::new(&lab, Mode::Iptables);
    node.set(json!({}), &[]);
    for damage in ["iptables -F", "iptables -F FORWARD", "iptables -t nat -F PREROUTING"] {
        lab.shell(damage);
        assert!(lab.block_on(node.proxy.kernel.has_lost_rules()), "{damage}");
        node.sync();
        lab.assert_rejected("c", CLUSTER_IPS[0]);
    }
}

#[test]
fn saved_rules_of_services_are_replaced_after_a_reload() {
    for (name, mode, save, load) in [
        ("saved-nft", Mode::Nftables, "echo flush ruleset; nft list ruleset", "nft -f -"),
        ("saved-iptables", Mode::Iptables, "iptables-save", "iptables-restore"),
    ] {
        let Some(lab) = Lab::new(name) else { return };
        let mut node = Node::new(&lab, mode);
        node.set(json!({}), &["a"]);
        let saved = lab.shell(save);
        node.set(json!({}), &["b"]);
        assert!(!lab.block_on(node.proxy.kernel.has_lost_rules()), "{name}");
        lab.shell(&format!("{load} <<'END'\n{saved}END\n"));
        assert!(lab.block_on(node.proxy.kernel.has_lost_rules()), "{name}");
        node.sync();
        assert_eq!(reached(&lab, "c", CLUSTER_IPS[0]), "b", "{name}");
    }
}

#[test]
fn saved_rules_of_policies_are_detected_after_a_reload() {
    let Some(lab) = Lab::new("saved-policies") else { return };
    let isolate = |address: &str| {
        let policy = json!({"pods": {"node": [address]}, "ingress": []});
        lab.block_on(firewall::apply(&[serde_json::from_value(policy).unwrap()], [].into())).unwrap()
    };
    isolate("10.42.0.2");
    let saved = lab.shell("nft list ruleset");
    let applied = isolate("10.42.0.3");
    assert!(lab.block_on(applied.is_intact()));
    lab.shell(&format!("nft -f - <<'END'\nflush ruleset\n{saved}END\n"));
    assert!(!lab.block_on(applied.is_intact()));
}

#[test]
fn the_removal_of_only_the_bridge_table_is_detected() {
    let Some(lab) = Lab::new("removed-bridge") else { return };
    let applied = lab.block_on(firewall::apply(&[], [].into())).unwrap();
    assert!(lab.block_on(applied.is_intact()));
    lab.shell("nft delete table bridge raftsman-policy");
    assert!(!lab.block_on(applied.is_intact()));
}

#[test]
fn the_link_of_the_node_and_its_routes_are_restored() {
    let Some(lab) = Lab::new("link") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    node.set(json!({}), &["a"]);
    for damage in ["link set down", "link delete", "route flush", "-6 address flush"] {
        lab.shell(&format!("ip {damage} dev raftsman-node"));
        lab.block_on(node.proxy.check());
        node.sync();
        let routes = lab.shell("ip route get 10.96.0.5; ip route get fd96::5");
        assert!(
            routes.contains("src 169.254.53.53") && routes.contains("src fd72:6166:7473::53"),
            "{damage}: {routes}"
        );
    }
    assert_eq!(reached(&lab, "node", CLUSTER_IPS[0]), "a");
}

#[test]
fn forwarding_and_bridge_filters_are_turned_on_without_a_new_pod() {
    let Some(lab) = Lab::new("sysctls") else { return };
    let files = "/proc/sys/net/ipv4/ip_forward /proc/sys/net/bridge/bridge-nf-call-ip*tables";
    let (reset, read) = (format!("echo 0 | tee {files}"), format!("cat {files}"));
    lab.shell(&reset);
    let mut node = Node::new(&lab, Mode::Nftables);
    assert_eq!(lab.shell(&read), "1\n1\n1\n");
    lab.shell(&reset);
    lab.block_on(node.proxy.check());
    assert_eq!(lab.shell(&read), "1\n1\n1\n");
}

#[test]
fn connections_get_the_timeouts_of_kube_proxy_unless_the_machine_has_its_own() {
    let Some(lab) = Lab::new("timeouts") else { return };
    let prefix = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout";
    let timeouts = || {
        let mut node = Node::new(&lab, Mode::Nftables);
        lab.block_on(node.proxy.check());
        lab.shell(&format!("cat {prefix}_established {prefix}_close_wait"))
    };
    assert_eq!(timeouts(), "86400\n3600\n");
    lab.shell(&format!("echo 61 > {prefix}_close_wait"));
    assert_eq!(timeouts(), "86400\n61\n");
}

#[test]
fn routes_of_an_earlier_run_to_deleted_networks_are_removed() {
    let Some(lab) = Lab::new("old-routes") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    // Routes of other programs. Each differs from one of the proxy in a single attribute.
    lab.shell(
        "add() { ip route append $* dev raftsman-node; }
        add 10.1.0.0/16 metric 5353
        add 10.1.0.0/16 src 169.254.53.53 metric 53530
        add 10.1.0.0/16 src 169.254.53.53 metric 5353 table 7
        add 10.1.0.0/16 src 169.254.53.53 metric 5353 proto static",
    );
    let routes = || lab.shell("ip route show table all dev raftsman-node | grep 'metric 5353'");
    let wanted = routes();
    for (network, is_local) in [("10.97.0.0/16", false), ("10.98.0.1/32", true), ("fd97::/112", false)] {
        lab.block_on(crate::host::add_route(network.parse().unwrap(), is_local)).unwrap();
    }
    lab.block_on(node.proxy.check());
    assert_eq!(routes(), wanted);
}

#[test]
fn udp_flows_end_with_a_service_that_is_deleted_during_a_failed_update() {
    let Some(lab) = Lab::new("failed-flows") else { return };
    let mut node = Node::new(&lab, Mode::Nftables);
    node.set(json!({}), &["a"]);
    let flow = lab.flow("c", CLUSTER_IPS[0]);
    until(&flow);
    // This socket gets the flow as soon as it is no longer translated.
    lab.shell("ip address add 10.96.0.5/32 dev lo");
    lab.serve("node", CLUSTER_IPS[0]);
    // The next update fails, because it does not find the chain of the previous one.
    lab.shell(
        "nft delete chain ip raftsman-services $(nft list table ip raftsman-services | grep -o 'version-[0-7]*')",
    );
    node.informers.services.delete(&Key::new("default", "web"));
    assert!(lab.block_on(node.proxy.sync()).is_err());
    node.sync();
    until(|| flow().ok().filter(|response| response.starts_with("node ")).ok_or("the flow keeps its endpoint"));
}
