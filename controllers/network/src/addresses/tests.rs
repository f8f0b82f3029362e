mod writes;

use super::host_ports::{HostPortPods, Occupied, occupied};
use super::plan::{Granted, Nodes, assign_ports};
use api_client::{Informer, Key};
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::{Value, from_value, json};

// proves: NW-13
#[test]
fn a_port_belongs_to_one_service_and_is_never_taken_away() {
    let ports = |numbers: &[u16]| Vec::from_iter(numbers.iter().map(|port| json!({"port": port, "protocol": "TCP"})));
    // From the oldest to the newest: wanted ports, ports in the status, success.
    let rows: [(&[u16], &[u16], bool); 7] = [
        (&[81, 82], &[], false),
        (&[81], &[81], true),
        (&[82], &[], true),
        (&[82], &[], false),
        (&[6443], &[6443], false),
        (&[80], &[], false),
        (&[443], &[443], true),
    ];
    let services = rows.iter().enumerate().rev().map(|(age, (wanted, held, _))| {
        let service = json!({"metadata": {"creationTimestamp": format!("2026-01-01T00:00:0{age}Z")},
            "spec": {"ports": ports(wanted)}, "status": {"loadBalancer": {"ingress": [{"ports": ports(held)}]}}});
        from_value(service).unwrap()
    });
    let outcomes = assign_ports(services.collect(), &[6443], &[80, 443], &mut Granted::default());
    assert_eq!(Vec::from_iter(outcomes.iter().map(|(_, conflict)| conflict.is_none())), rows.map(|row| row.2));
}

#[test]
fn a_load_balancer_without_an_address_keeps_its_ports() {
    let service = |age: usize, port: u16| {
        let metadata = json!({"uid": age.to_string(), "creationTimestamp": format!("2026-01-01T00:00:0{age}Z")});
        from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": port}]}})).unwrap()
    };
    let mut granted = Granted::default();
    // The ports of the older and the newer Service, those of Ingresses, and which Services succeed.
    for (older, newer, of_ingresses, wanted) in [
        (81, 443, &[][..], [true, true]),
        (81, 443, &[443], [true, true]),
        (443, 443, &[], [false, true]),
        (443, 82, &[], [true, true]),
    ] {
        let outcomes = assign_ports(vec![service(0, older), service(1, newer)], &[], of_ingresses, &mut granted);
        assert_eq!(Vec::from_iter(outcomes.iter().map(|(_, conflict)| conflict.is_none())), wanted, "{older} {newer}");
    }
}

#[test]
fn the_ports_of_a_load_balancer_with_a_new_conflict_are_free_at_once() {
    let service = |uid: &str, numbers: &[u16]| {
        let ports = Vec::from_iter(numbers.iter().map(|port| json!({"port": port})));
        from_value(json!({"metadata": {"uid": uid}, "spec": {"ports": ports}})).unwrap()
    };
    let mut granted = Granted::default();
    for (first, wanted) in [(&[81_u16][..], [true, false]), (&[81, 6443], [false, true])] {
        let outcomes = assign_ports(vec![service("a", first), service("b", &[81])], &[6443], &[], &mut granted);
        assert_eq!(Vec::from_iter(outcomes.iter().map(|(_, conflict)| conflict.is_none())), wanted);
    }
}

#[test]
fn only_nodes_that_can_serve_are_published() {
    let node = |host: u8, ready: &str, labels: Value| {
        let addresses =
            [format!("fd00::{host}"), format!("192.0.2.{host}")].map(|ip| json!({"type": "InternalIP", "address": ip}));
        let status = json!({"conditions": [{"type": "Ready", "status": ready}], "addresses": addresses});
        from_value(json!({"metadata": {"name": format!("n{host}"), "labels": labels}, "status": status})).unwrap()
    };
    let nodes = Nodes::new(&[
        node(1, "True", json!({})),
        node(2, "True", json!({})),
        node(3, "Unknown", json!({})),
        node(4, "True", json!({"type": "hollow"})),
        node(5, "True", json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""})),
    ]);
    let endpoints =
        [2, 3].map(|host| json!({"addresses": [format!("192.0.2.{host}")], "nodeName": format!("n{host}")}));
    let slices = [from_value(json!({"addressType": "IPv4", "endpoints": endpoints})).unwrap()];
    for (policy, wanted) in [("Cluster", &["192.0.2.1", "192.0.2.2"][..]), ("Local", &["192.0.2.2"])] {
        let service = from_value(json!({"spec": {"ipFamilies": ["IPv4"], "externalTrafficPolicy": policy}})).unwrap();
        let points = nodes.of_service(&service, &slices, &Occupied::default());
        assert_eq!(Vec::from_iter(points.into_iter().flat_map(|point| point.ip)), wanted);
    }
    assert_eq!(json!(nodes.of_servers(&slices, None)), json!([{"ip": "192.0.2.2"}]));
}

#[test]
fn the_virtual_address_is_published_if_all_servers_have_a_node() {
    let node = |address: &str| {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": address}]});
        from_value(json!({"metadata": {"name": address}, "status": status})).unwrap()
    };
    let nodes = Nodes::new(&[node("192.0.2.1"), node("192.0.2.2")]);
    for (second_server, wanted) in [("192.0.2.2", "192.0.2.100"), ("192.0.2.3", "192.0.2.1")] {
        let endpoints = ["192.0.2.1", second_server].map(|address| json!({"addresses": [address]}));
        let slices = [from_value(json!({"addressType": "IPv4", "endpoints": endpoints})).unwrap()];
        assert_eq!(json!(nodes.of_servers(&slices, Some([192, 0, 2, 100].into()))), json!([{"ip": wanted}]));
    }
}

#[test]
fn reserved_ports_are_also_reserved_for_udp() {
    let service = from_value(json!({"spec": {"ports": [{"port": 8472, "protocol": "UDP"}]}})).unwrap();
    assert!(assign_ports(vec![service], &[8472], &[], &mut Granted::default())[0].1.is_some());
}

#[test]
fn a_server_on_the_loopback_address_is_published_in_one_family() {
    let addresses = ["127.0.0.1", "::1"].map(|address| json!({"type": "InternalIP", "address": address}));
    let node = json!({"metadata": {"name": "a"},
        "status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}});
    let published = Nodes::new(&[std::sync::Arc::new(from_value(node).unwrap())]).of_servers(&[], None);
    assert_eq!(Vec::from_iter(published.iter().map(|ingress| ingress.ip.as_deref())), [Some("127.0.0.1")]);
}

#[test]
fn the_number_of_ports_is_limited() {
    for (count, is_rejected) in [(1000, false), (1001, true)] {
        let ports = Vec::from_iter((1..=count).map(|port: u16| json!({"port": port})));
        let service = from_value(json!({"spec": {"ports": ports}})).unwrap();
        assert_eq!(assign_ports(vec![service], &[], &[], &mut Granted::default())[0].1.is_some(), is_rejected);
    }
}

#[test]
fn addresses_that_no_node_can_have_are_not_published() {
    let service = from_value(json!({"spec": {"ipFamilies": ["IPv4", "IPv6"]}})).unwrap();
    for address in [
        "169.254.169.254",
        "::ffff:169.254.169.254",
        "::ffff:10.0.0.9",
        "fe80::1",
        "224.0.0.251",
        "255.255.255.255",
        "::",
    ] {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": address}]});
        let node = from_value(json!({"metadata": {"name": "a"}, "status": status})).unwrap();
        assert!(Nodes::new(&[node]).of_service(&service, &[], &Occupied::default()).is_empty(), "{address}");
    }
}

#[test]
fn a_load_balancer_does_not_take_the_host_port_of_another_namespace() {
    let node = |name: &str, address: &str| {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": address}]});
        from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
    };
    let nodes = Nodes::new(&[node("a", "192.0.2.1"), node("b", "192.0.2.2")]);
    let spec = json!({"ipFamilies": ["IPv4"], "ports": [{"port": 9100}]});
    let service: Service = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    for (namespace, phase, protocol, ip, first) in [
        ("ops", "Running", "TCP", "", "192.0.2.2"),
        ("ops", "Pending", "TCP", "0.0.0.0", "192.0.2.2"),
        ("ops", "Running", "TCP", "192.0.2.1", "192.0.2.2"),
        ("ops", "Running", "TCP", "127.0.0.1", "192.0.2.1"),
        ("ops", "Running", "UDP", "", "192.0.2.1"),
        ("ops", "Failed", "TCP", "", "192.0.2.1"),
        ("shop", "Running", "TCP", "", "192.0.2.1"),
    ] {
        let port = json!({"containerPort": 80, "hostPort": 9100, "protocol": protocol, "hostIP": ip});
        let pod = json!({"metadata": {"namespace": namespace}, "status": {"phase": phase},
            "spec": {"nodeName": "a", "containers": [{"name": "c", "ports": [port]}]}});
        let mut found = occupied(&[&service], &[from_value(pod).unwrap()]);
        let points = nodes.of_service(&service, &[], &found.remove(&Key::of(&service)).unwrap_or_default());
        assert_eq!(points[0].ip.as_deref(), Some(first), "{namespace} {phase} {protocol} {ip}");
    }
}

#[test]
fn only_pods_with_host_ports_are_indexed() {
    let (pods, index) = (Informer::<Pod>::detached(), HostPortPods::default());
    let apply = |name: &str, version: &str, host_port: u16, phase: &str| {
        let container = json!({"name": "c", "ports": [{"containerPort": 80, "hostPort": host_port}]});
        let pod = json!({"metadata": {"namespace": "ops", "name": name, "resourceVersion": version},
            "spec": {"nodeName": "a", "containers": [container]}, "status": {"phase": phase}});
        pods.apply(from_value(pod).unwrap());
    };
    apply("early", "1", 9100, "Running");
    let (sender, changes) = tokio::sync::watch::channel(0_usize);
    index.follow(&pods, move || sender.send_modify(|count| *count += 1));
    apply("plain", "2", 0, "Running");
    apply("late", "3", 9101, "Pending");
    apply("late", "4", 9101, "Running");
    assert_eq!((index.list().len(), *changes.borrow()), (2, 2));
    apply("late", "5", 9101, "Failed");
    pods.delete(&Key::new("ops", "early"));
    assert_eq!((index.list().len(), *changes.borrow()), (0, 4));
}

#[test]
fn a_forged_status_takes_no_port_from_a_load_balancer_or_from_ingresses() {
    let service = |uid: &str, port: u16| {
        let ports = json!([{"port": port, "protocol": "TCP"}]);
        let status = json!({"loadBalancer": {"ingress": [{"ports": ports}]}});
        from_value(json!({"metadata": {"uid": uid}, "spec": {"ports": ports}, "status": status})).unwrap()
    };
    let mut granted = Granted::default();
    assign_ports(vec![service("owner", 81)], &[], &[443], &mut granted);
    let services = vec![service("a", 81), service("b", 443), service("owner", 81)];
    let outcomes = assign_ports(services, &[], &[443], &mut granted);
    assert_eq!(Vec::from_iter(outcomes.iter().map(|(_, conflict)| conflict.is_none())), [false, false, true]);
}

/// The status lacks a port while it is the node port of another Service.
#[test]
fn a_new_leader_leaves_a_published_load_balancer_the_ports_that_its_status_lacks() {
    let service = |age: u8, ports: Value, points: Value| {
        let metadata = json!({"uid": age.to_string(), "creationTimestamp": format!("2026-01-01T00:00:0{age}Z")});
        let status = json!({"loadBalancer": {"ingress": points}});
        from_value(json!({"metadata": metadata, "spec": {"ports": ports}, "status": status})).unwrap()
    };
    let older = service(0, json!([{"port": 32400}]), json!([]));
    let points = json!([{"ports": [{"port": 8443, "protocol": "TCP"}]}]);
    let published = service(1, json!([{"port": 8443}, {"port": 32400}]), points);
    let outcomes = assign_ports(vec![older, published], &[], &[], &mut Granted::default());
    assert_eq!(Vec::from_iter(outcomes.iter().map(|(_, conflict)| conflict.is_none())), [false, true]);
}
