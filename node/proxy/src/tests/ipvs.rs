//! Scenarios for the parts that only the mode `ipvs` has.

use super::lab::{Lab, PATIENT, request, until};
use super::services::{CLUSTER_IPS, NODE_PORT, Node, reached};
use crate::Mode;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, ipproto, listen, socket};
use serde_json::json;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

/// The addresses of the host `outside`. Load balancers use those of other nodes in the same way.
const OTHER_MACHINE: [&str; 2] = ["192.0.2.9", "2001:db8::9"];

#[test]
fn ipvs_takes_only_the_packets_for_frontends() {
    let Some(lab) = Lab::new("ipvs-addresses") else { return };
    lab.block_on(crate::check_ipvs()).unwrap();
    let mut node = Node::new(&lab, Mode::Ipvs);
    let responder = |client: &str, address: &str| lab.get(client, address).split(' ').next().unwrap().to_owned();
    node.set(json!({"externalIPs": OTHER_MACHINE}), &["a"]);
    assert!(!lab.shell("nft list ruleset").contains("8080"));
    for ip in ["192.0.2.9", "[2001:db8::9]"] {
        for client in ["c", "node"] {
            assert_eq!([80, 8080].map(|port| responder(client, &format!("{ip}:{port}"))), ["a", "outside"]);
        }
    }
    lab.assert_blocked("c", "10.96.0.5:8080");

    // Endpoints in the network of their node, at the address of a frontend.
    let ports = json!([{"name": "TCP", "port": 8080}]);
    node.set(json!({"externalIPs": OTHER_MACHINE, "ports": ports, "externalTrafficPolicy": "Local"}), &["outside"]);
    for address in ["10.96.0.5:8080", "192.0.2.9:8080", "[2001:db8::9]:8080"] {
        assert_eq!(["c", "node"].map(|client| responder(client, address)), ["outside"; 2], "{address}");
    }
    node.set(json!({"type": "LoadBalancer", "ports": ports}), &["node"]);
    for address in ["10.96.0.5:8080", "[fd96::5]:8080", "192.0.2.1:8080", "[2001:db8::1]:8080"] {
        assert_eq!(["c", "node", "outside"].map(|client| responder(client, address)), ["node"; 3], "{address}");
    }
    // Without their virtual servers, the addresses of Services must not lead to the sockets of the node.
    lab.shell("ipvsadm --clear");
    lab.assert_blocked("c", "10.96.0.5:8080");
    lab.assert_blocked("c", "[fd96::5]:8080");

    // A client notices that IPVS has forgotten its connection.
    node.restart(Mode::Ipvs);
    let stream = lab.connect("c", "10.96.0.5:8080");
    lab.shell("ipvsadm --clear");
    assert_eq!(request(stream).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn ipvs_keeps_connections_to_removed_endpoints() {
    let Some(lab) = Lab::new("ipvs-draining") else { return };
    let mut node = Node::new(&lab, Mode::Ipvs);
    node.set(json!({}), &["outside"]);
    for address in CLUSTER_IPS {
        node.set(json!({}), &["a"]);
        let stream = lab.connect("c", address);
        node.set(json!({}), &["b"]);
        assert_eq!(reached(&lab, "c", address), "b");
        node.set(json!({}), &[]);
        node.restart(Mode::Ipvs);
        lab.assert_rejected("c", address);
        lab.block_on(node.proxy.kernel.remove_drained()).unwrap();
        assert!(request(stream).unwrap().starts_with("a "));
    }
    assert!(!lab.shell("ipvsadm --save -n").contains("192.0.2.9"));
    assert!(!lab.block_on(node.proxy.kernel.has_lost_rules()));
}

#[test]
fn ipvs_is_repaired_and_removed_without_other_virtual_servers() {
    let Some(lab) = Lab::new("ipvs-repair") else { return };
    let state = || {
        lab.shell(
            "{ ipvsadm --save -n; ip -4 rule; ip -6 rule; ip route list table all | grep default || true; } | sort",
        )
    };
    lab.shell("ipvsadm -A -t 192.0.2.1:81 -s rr; ipvsadm -a -t 192.0.2.1:81 -r 10.42.0.3:8080 -m");
    let before = state();
    let mut node = Node::new(&lab, Mode::Ipvs);
    let longest = "2001:db8:1111:2222:3333:4444:5555:6666";
    node.set(json!({"sessionAffinity": "ClientIP", "externalIPs": [longest]}), &["a", "distant"]);
    let wanted = state();
    for damage in [
        "ipvsadm -D -t 10.96.0.5:80",
        "ipvsadm -E -u 10.96.0.5:80 -s wlc; ipvsadm -e -t [fd96::5]:80 -r [fd42::2]:8080 -m -w 0",
        "ipvsadm -a -u 10.96.0.5:80 -r 10.42.0.4:8080 -m",
        "ip -4 rule delete table 5353",
        "ip -6 route flush table 5353",
        "echo 0 >/proc/sys/net/ipv4/vs/conntrack",
    ] {
        lab.shell(damage);
        assert!(lab.block_on(node.proxy.kernel.has_lost_rules()), "{damage}");
        node.sync();
        assert_eq!(state(), wanted, "{damage}");
        assert!(!lab.block_on(node.proxy.kernel.has_lost_rules()), "{damage}");
    }

    // A command fails, and the ones after it do not.
    let commands = "-D -t 10.96.0.99:80\n-E -t 192.0.2.1:81 -s rr\n";
    lab.block_on(crate::command::run_strictly("ipvsadm --restore", commands)).unwrap_err();

    node.set(json!({}), &["a"]);
    for mode in [Mode::Nftables, Mode::Ipvs, Mode::Iptables] {
        node.restart(mode);
        assert_eq!(state() == before, mode != Mode::Ipvs, "{}", state());
        assert_eq!([lab.get("c", CLUSTER_IPS[0]), lab.get("outside", NODE_PORT)], ["a 10.42.0.4", "a 10.42.0.1"]);
    }
}

#[test]
fn ipvs_forwards_sctp_and_the_icmp_errors_of_clients() {
    let Some(lab) = Lab::new("ipvs-protocols") else { return };
    let ports = ["SCTP", "UDP"].map(|name| json!({"name": name, "protocol": name, "port": 80, "targetPort": 9000}));
    Node::new(&lab, Mode::Ipvs).set(json!({"ports": ports}), &["a"]);
    for [frontend, backend, client] in
        [[CLUSTER_IPS[0], "10.42.0.2:9000", "10.42.0.4:9000"], [CLUSTER_IPS[1], "[fd42::2]:9000", "[fd42::4]:9000"]]
    {
        let [frontend, backend, client] = [frontend, backend, client].map(|text| text.parse::<SocketAddr>().unwrap());
        let family = if frontend.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let sctp = |host| lab.on(host, || socket(family, SocketType::STREAM, Some(ipproto::SCTP)).unwrap());
        let (listener, stream) = (sctp("a"), sctp("c"));
        set_socket_timeout(&stream, Timeout::Send, Some(PATIENT)).unwrap();
        bind(&listener, &backend).and(listen(&listener, 1)).unwrap();
        bind(&stream, &client).and(connect(&stream, &frontend)).unwrap();
        assert_eq!(TcpListener::from(listener).accept().unwrap().1, client);

        // The client closes its port before the response. Errors about the size of packets take the same way.
        let server = lab.on("a", || UdpSocket::bind(backend).unwrap());
        server.connect(client).and(server.set_read_timeout(Some(Duration::from_secs(1)))).unwrap();
        until(|| {
            lab.on("c", || UdpSocket::bind(client)?.send_to(b"?", frontend))?;
            server.recv(&mut [0; 1])
        });
        until(|| {
            let outcome = server.send(b"!").and_then(|_| server.recv(&mut [0; 1])).map_err(|error| error.kind());
            (outcome == Err(ErrorKind::ConnectionRefused)).then_some(()).ok_or(outcome)
        });
    }
}

#[test]
fn ipvs_does_not_take_the_replies_to_its_node() {
    let Some(lab) = Lab::new("ipvs-replies") else { return };
    let ports = Vec::from_iter((20000..20020).map(|port| json!({"name": "TCP", "port": port})));
    let mut node = Node::new(&lab, Mode::Ipvs);
    node.set(json!({"type": "LoadBalancer", "ports": ports}), &["a"]);
    lab.shell("echo 20000 20019 >/proc/sys/net/ipv4/ip_local_port_range");
    lab.block_on(node.proxy.check());
    node.sync();
    for address in ["192.0.2.9:8080", "[2001:db8::9]:8080"] {
        assert!(lab.get("node", address).starts_with("outside "));
    }
    for policy in ["Cluster", "Local"] {
        node.set(json!({"type": "LoadBalancer", "ports": ports, "externalTrafficPolicy": policy}), &["a"]);
        for client in ["outside", "a", "c"] {
            for address in ["192.0.2.1:20000", "[2001:db8::1]:20019", "10.96.0.5:20000"] {
                assert!(lab.get(client, address).starts_with("a "), "{policy} {client} {address}");
            }
        }
    }
    assert!(!lab.block_on(node.proxy.kernel.has_lost_rules()));
}

#[test]
fn ipvs_removes_drained_endpoints_despite_a_rejected_one() {
    let Some(lab) = Lab::new("ipvs-rejected") else { return };
    lab.shell("ip route add broadcast 198.51.100.200 dev to-outside table local");
    let mut node = Node::new(&lab, Mode::Ipvs);
    node.set(json!({}), &["a", "distant"]);
    node.set(json!({}), &["b", "distant"]);
    let before = lab.shell("ipvsadm --save -n");
    assert!(before.contains("10.42.0.2:") && !before.contains("198.51.100.200:"), "{before}");
    lab.block_on(node.proxy.check());
    node.sync();
    assert!(!lab.shell("ipvsadm --save -n").contains("10.42.0.2:"));
}
