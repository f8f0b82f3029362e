use super::*;
use serde_json::{Value, from_value, json};

/// Plans a Service on the node `here` in the zone `a`. The endpoints get the addresses 10.0.0.0, 10.0.0.1 and so on.
fn planned(mut service: Value, endpoints: &[&Value]) -> Plan {
    service["spec"]["clusterIPs"] = json!(["10.96.0.5"]);
    service["spec"]["ports"] = json!([{"port": 80}]);
    let mut endpoints: Vec<Value> = endpoints.iter().copied().cloned().collect();
    for (number, endpoint) in endpoints.iter_mut().enumerate() {
        endpoint["addresses"] = json!([format!("10.0.0.{number}")]);
    }
    let slice = json!({"addressType": "IPv4", "ports": [{"name": "", "port": 8080}], "endpoints": endpoints});
    let options = Options { node_name: "here".to_owned(), ..Options::default() };
    plan(&from_value(service).unwrap(), &[Arc::new(from_value(slice).unwrap())], &options, Some("a"))
}

#[track_caller]
fn check(policy: &str, endpoints: &[&Value], wanted: &[u8]) {
    let plan = planned(json!({"spec": {"internalTrafficPolicy": policy}}), endpoints);
    let found: Vec<_> = plan.routes.values().flat_map(Route::all_backends).map(|one| one.address).collect();
    assert_eq!(found, wanted.iter().map(|number| ([10, 0, 0, *number], 8080).into()).collect::<Vec<SocketAddr>>());
}

// proves: NW-06
#[test]
fn terminating_endpoints_are_the_last_resort() {
    let remote = json!({"nodeName": "there"});
    let starting = json!({"nodeName": "here", "conditions": {"ready": false}});
    let draining = json!({"nodeName": "here", "conditions": {"ready": false, "serving": true, "terminating": true}});
    let ended = json!({"nodeName": "here", "conditions": {"ready": false, "serving": false, "terminating": true}});
    check("Cluster", &[&remote, &starting, &draining], &[0]);
    check("Cluster", &[&ended, &starting, &draining], &[2]);
    check("Local", &[&remote, &draining], &[1]);
    check("Local", &[&remote, &ended], &[]);
}

// proves: NW-07
#[test]
fn hints_count_if_they_are_complete_and_name_this_node_or_zone() {
    let hint = |node, zone| json!({"hints": {"forNodes": [{"name": node}], "forZones": [{"name": zone}]}});
    let (same_node, same_zone, far) = (hint("here", "a"), hint("near", "a"), hint("far", "b"));
    check("Cluster", &[&same_node, &same_zone, &far], &[0]);
    check("Cluster", &[&far, &same_zone], &[1]);
    check("Cluster", &[&far, &far], &[0, 1]);
    check("Cluster", &[&same_node, &json!({})], &[0, 1]);
}

#[test]
fn other_proxies_keep_their_services_and_addresses() {
    assert!(planned(json!({"metadata": {"labels": {OTHER_PROXY: "mesh"}}}), &[]).routes.is_empty());
    let status = json!({"loadBalancer": {"ingress": [{"ip": "169.254.53.53"}, {"ip": "192.0.2.1", "ipMode": "Proxy"},
        {"ip": "192.0.2.2", "ports": [{"port": 81, "protocol": "TCP"}]}]}});
    assert_eq!(planned(json!({"spec": {"type": "LoadBalancer"}, "status": status}), &[]).routes.len(), 1);
}

#[test]
fn the_annotation_for_source_ranges_applies_unless_the_field_is_set() {
    let sources = |annotation: &str, mut spec: Value| {
        spec["type"] = json!("LoadBalancer");
        let metadata = json!({"annotations": {"service.beta.kubernetes.io/load-balancer-source-ranges": annotation}});
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let plan = planned(json!({"metadata": metadata, "spec": spec, "status": status}), &[]);
        plan.routes.into_values().find(|route| route.origin == Origin::LoadBalancer).unwrap().sources
    };
    let [first, second] = ["10.1.0.0/16", "10.3.0.0/16"].map(|range| range.parse::<IpNet>().unwrap());
    assert_eq!(sources("10.1.0.0/16, 10.3.0.0/16", json!({})), Some(vec![first, second]));
    assert_eq!(sources("10.1.0.0/16", json!({"loadBalancerSourceRanges": ["10.3.0.0/16"]})), Some(vec![second]));
    assert_eq!(sources("0.0.0.0/0", json!({})), None);
    assert_eq!(sources(" ", json!({})), None);
    assert_eq!(sources("10.1.0.0/16", json!({"loadBalancerClass": "example.com/other"})), None);
}

#[test]
fn a_huge_service_is_cut() {
    let ips: Vec<_> = (0..2000).map(|number| format!("10.1.{}.{}", number / 250, number % 250)).collect();
    let plan = planned(json!({"spec": {"externalIPs": ips}}), &[&json!({}); 198]);
    assert_eq!((plan.is_cut(), plan.routes.len()), (true, 999));
}

#[test]
fn searching_many_slices_for_many_ports_counts_as_cost() {
    let ports: Vec<_> = (1..=1000).map(|port| json!({"port": port})).collect();
    let service = from_value(json!({"spec": {"clusterIPs": ["10.96.0.5"], "ports": ports}})).unwrap();
    let slice: Arc<EndpointSlice> = from_value(json!({"addressType": "IPv4", "ports": ports})).unwrap();
    let is_cut = |slices| plan(&service, &vec![Arc::clone(&slice); slices], &Options::default(), None).is_cut();
    assert_eq!([1, 100].map(is_cut), [false, true]);
}

#[test]
fn external_addresses_cannot_take_the_ports_of_the_cluster() {
    let spec = json!({"clusterIPs": ["10.96.0.5"], "externalIPs": ["192.0.2.1", "192.0.2.2"],
        "ports": [{"port": 22}, {"port": 6443}]});
    let node_addresses = vec!["192.0.2.1".parse().unwrap()];
    let options = Options { node_addresses, reserved_ports: vec![22, 6443], ..Options::default() };
    let routes = plan(&from_value(json!({"spec": spec})).unwrap(), &[], &options, None).routes;
    let frontends: Vec<_> = routes.keys().map(|frontend| frontend.address.to_string()).collect();
    assert_eq!(frontends, ["10.96.0.5:22", "10.96.0.5:6443", "192.0.2.2:22"]);
}

#[test]
fn node_ports_cannot_take_the_ports_of_the_cluster() {
    let spec = json!({"clusterIPs": ["10.96.0.5"], "healthCheckNodePort": 22,
        "ports": [{"port": 80, "nodePort": 6443}, {"port": 81, "nodePort": 8080}]});
    let node_addresses = vec!["192.0.2.1".parse().unwrap()];
    let options = Options { node_addresses, reserved_ports: vec![22, 6443], ..Options::default() };
    let routes = plan(&from_value(json!({"spec": spec})).unwrap(), &[], &options, None).routes;
    let frontends: Vec<_> = routes.keys().map(|frontend| frontend.address.to_string()).collect();
    assert_eq!(frontends, ["10.96.0.5:80", "10.96.0.5:81", "192.0.2.1:8080"]);
}

#[test]
fn no_external_address_gets_the_port_that_servers_probe() {
    let spec = json!({"clusterIPs": ["10.96.0.5"], "externalIPs": ["192.0.2.9"], "ports": [{"port": 1}]});
    let routes = plan(&from_value(json!({"spec": spec})).unwrap(), &[], &Options::default(), None).routes;
    assert_eq!(routes.keys().map(|frontend| frontend.address.to_string()).collect::<Vec<_>>(), ["10.96.0.5:1"]);
}

#[test]
fn external_addresses_cannot_take_the_api_servers_of_an_agent() {
    let spec = json!({"clusterIPs": ["10.96.0.5"], "externalIPs": ["192.0.2.1", "192.0.2.2"],
        "ports": [{"port": 443}, {"port": 7443}]});
    let api_servers = vec!["192.0.2.1:443".parse().unwrap(), "192.0.2.3:7443".parse().unwrap()];
    let options = Options { api_servers, ..Options::default() };
    let routes = plan(&from_value(json!({"spec": spec})).unwrap(), &[], &options, None).routes;
    let frontends: Vec<_> = routes.keys().map(|frontend| frontend.address.to_string()).collect();
    assert_eq!(frontends, ["10.96.0.5:443", "10.96.0.5:7443", "192.0.2.2:443"]);
}

#[test]
fn namespaces_are_spread_over_the_shared_sets_of_clients() {
    let set_of = |namespace: usize, name: &str| {
        let metadata = json!({"namespace": format!("team-{namespace}"), "name": name});
        let plan = planned(json!({"metadata": metadata, "spec": {"sessionAffinity": "ClientIP"}}), &[]);
        plan.routes.values().next().unwrap().affinity_set
    };
    assert!((0..10).all(|namespace| set_of(namespace, "a") == set_of(namespace, "b")));
    let used: BTreeSet<u8> = (0..500).map(|namespace| set_of(namespace, "a")).collect();
    assert_eq!(used, (0..affinity::SHARED_SETS).collect::<BTreeSet<u8>>());
}

#[test]
fn slices_with_the_headless_label_are_ignored() {
    let service = from_value(json!({"spec": {"clusterIPs": ["10.96.0.5"], "ports": [{"port": 80}]}})).unwrap();
    for (label, wanted) in [("other", 1), ("service.kubernetes.io/headless", 0)] {
        let slice = json!({"metadata": {"labels": {label: ""}}, "addressType": "IPv4",
            "ports": [{"name": "", "port": 8080}], "endpoints": [{"addresses": ["10.0.0.1"]}]});
        let plan = plan(&service, &[Arc::new(from_value(slice).unwrap())], &Options::default(), None);
        assert_eq!(plan.routes.values().flat_map(Route::all_backends).count(), wanted);
    }
}

#[test]
fn the_port_of_the_tunnels_is_no_endpoint() {
    let options = Options { tunnel_port: Some(8472), ..Options::default() };
    for (protocol, port, backends) in [("UDP", 8472, 0), ("UDP", 8473, 1), ("TCP", 8472, 1)] {
        let service = json!({"spec": {"clusterIPs": ["10.96.0.5"], "ports": [{"port": 80, "protocol": protocol}]}});
        let slice = json!({"addressType": "IPv4", "ports": [{"port": port, "protocol": protocol}], "endpoints": [{"addresses": ["192.0.2.2"]}]});
        let plan = plan(&from_value(service).unwrap(), &[Arc::new(from_value(slice).unwrap())], &options, None);
        assert_eq!(plan.routes.values().flat_map(Route::all_backends).count(), backends, "{protocol} {port}");
    }
}

#[test]
fn a_load_balancer_gets_a_loopback_address_only_on_the_node_that_has_it() {
    let spec = json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.5"], "ports": [{"port": 80}]});
    let service =
        from_value(json!({"spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}}})).unwrap();
    for (own, is_served) in [("127.0.0.1", true), ("127.0.0.2", false), ("192.0.2.1", false)] {
        let options = Options { node_addresses: vec![own.parse().unwrap()], ..Options::default() };
        let routes = plan(&service, &[], &options, None).routes;
        assert_eq!(routes.keys().any(|frontend| frontend.address.ip().is_loopback()), is_served, "{own}");
    }
}
