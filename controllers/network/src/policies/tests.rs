mod events;
mod moves;

use super::plan::{Cluster, may_depend_on};
use super::{Controller, NAMESPACE_BYTES_MAX, config_map_name};
use api_client::isolation::{DATA_KEY, NAMESPACE, Policy, pod_id};
use api_client::testing::Server;
use api_client::{Informer, Key, Queue, Recorder};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule};
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// Resolves a policy for the pods `db` of the namespace `shop`, and checks that `may_depend_on` misses no pod.
fn resolve(mut spec: Value) -> (Policy, bool) {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    for (host, namespace, app, phase, is_on_host) in [
        (1, "shop", "db", "Running", false),
        (2, "shop", "web", "Pending", false),
        (3, "shop", "web", "Failed", false),
        (4, "shop", "db", "Running", true),
        (5, "ops", "web", "Running", false),
        (6, "ops", "probe", "Running", false),
    ] {
        let pod = json!({"metadata": {"namespace": namespace, "name": format!("p{host}"), "labels": {"app": app}},
            "spec": {"nodeName": "n", "hostNetwork": is_on_host,
                "containers": [{"name": "c", "ports": [{"name": app, "containerPort": 8000 + host}]}]},
            "status": {"phase": phase, "podIPs": [{"ip": format!("10.0.0.{host}")}]}});
        pods.apply(from_value(pod).unwrap());
        namespaces.apply(from_value(json!({"metadata": {"name": namespace, "labels": {"team": namespace}}})).unwrap());
    }
    spec["podSelector"] = json!({"matchLabels": {"app": "db"}});
    let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    let cluster = Cluster { pods: pods.index(), namespaces: namespaces.index() };
    let resolved = cluster.resolve(&policy);
    let keys = pods.index().list().into_iter().map(|pod| Key::of(&*pod));
    keys.filter(|key| !may_depend_on(&policy, &key.namespace)).for_each(|key| pods.delete(&key));
    assert_eq!(cluster.resolve(&policy), resolved);
    resolved
}

fn controller(server: &Server) -> Arc<Controller> {
    controller_with(server, Recorder::disconnected("test"))
}

fn controller_with(server: &Server, recorder: Recorder) -> Arc<Controller> {
    Arc::new(Controller {
        api: kube::Api::default_namespaced(server.client()),
        recorder,
        policies: Informer::detached(),
        pods: Informer::detached(),
        namespaces: Informer::detached(),
        resolved: Informer::detached(),
        queue: Queue::fair("test"),
        changed: Queue::new("test"),
        backlog: Mutex::default(),
        bytes: Mutex::default(),
        warnings: Mutex::default(),
    })
}

#[track_caller]
fn check(direction: &str, rule: Value, wanted: Value) {
    let resolved = resolve(json!({"policyTypes": [direction], "ingress": [rule], "egress": [rule]}));
    let wanted = json!({"namespace": "shop", "pods": {"n": ["10.0.0.1"]}, direction.to_lowercase(): wanted,
        "selector": {"matchLabels": {"app": "db"}}, "pod_ids": {"n": [pod_id(&Pod::default())]}});
    assert_eq!(resolved, (from_value(wanted).unwrap(), false));
}

// proves: NW-12
#[test]
fn peers_become_ranges_of_addresses() {
    let (web, ops) = (json!({"matchLabels": {"app": "web"}}), json!({"matchLabels": {"team": "ops"}}));
    for (from, hosts) in [
        (json!([{"podSelector": web}]), &[2][..]),
        (json!([{"podSelector": web}, {"namespaceSelector": ops}]), &[2, 5, 6]),
        (json!([{"podSelector": web, "namespaceSelector": ops}]), &[5]),
        (json!([{"namespaceSelector": {}}]), &[1, 2, 5, 6]),
        (json!([{"podSelector": ops}]), &[]),
    ] {
        let peers: Vec<_> = hosts.iter().map(|host| vec![format!("10.0.0.{host}"); 2]).collect();
        check("Ingress", json!({"from": from}), json!([{"peers": peers}]));
    }
    check("Ingress", json!({"from": []}), json!([{}]));
    let block = json!({"cidr": "0.0.0.0/0", "except": ["128.0.0.0/1", "10.1.0.0/16", "10.0.0.0/8", "0.0.0.0/8"]});
    let peers = json!([["1.0.0.0", "9.255.255.255"], ["11.0.0.0", "127.255.255.255"]]);
    check("Egress", json!({"to": [{"ipBlock": block}]}), json!([{"peers": peers}]));
}

#[test]
fn a_named_port_has_the_number_of_each_destination() {
    let ports = |protocol, first: u16, last: u16| json!({"protocol": protocol, "ranges": [[first, last]]});
    let named = |addresses: &[&str]| json!([{"ports": {"protocol": "TCP", "ranges": [], "named": addresses}}]);
    check("Ingress", json!({"ports": [{"port": "db"}]}), named(&["10.0.0.1:8001"]));
    let closed = ["TCP", "UDP"].map(|protocol| json!({"ports": {"protocol": protocol, "ranges": []}}));
    check("Ingress", json!({"ports": [{"port": "web"}, {"port": "db", "protocol": "UDP"}]}), json!(closed));
    check("Egress", json!({"ports": [{"port": "web"}]}), named(&["10.0.0.5:8005", "10.0.0.2:8002"]));
    let numbers = json!({"ports": [{"port": 80, "endPort": 90}, {"protocol": "UDP"}]});
    check("Egress", numbers, json!([{"ports": ports("TCP", 80, 90)}, {"ports": ports("UDP", 0, 65535)}]));
}

#[test]
fn a_policy_above_the_limit_still_isolates_its_pods() {
    let (policy, is_cut) =
        resolve(json!({"policyTypes": ["Ingress", "Egress"], "ingress": vec![json!({}); 600], "egress": [{}]}));
    assert_eq!((is_cut, policy.pods.len(), policy.egress), (true, 1, Some(Vec::new())));
}

#[test]
fn the_search_for_named_ports_counts_for_the_limit() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    let pod = json!({"metadata": {"namespace": "shop", "name": "p"},
        "spec": {"containers": [{"name": "c", "ports": vec![json!({"containerPort": 80}); 8000]}]},
        "status": {"podIPs": [{"ip": "10.0.0.1"}]}});
    pods.apply(from_value(pod).unwrap());
    let cluster = Cluster { pods: pods.index(), namespaces: namespaces.index() };
    let is_cut = |names: usize| {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"ports": vec![json!({"port": "web"}); names]}]});
        cluster.resolve(&from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap()).1
    };
    assert_eq!((is_cut(10), is_cut(5000)), (false, true));
}

#[test]
fn the_peers_of_a_rule_are_not_read_for_each_named_port() {
    let mut peers = vec![json!({"podSelector": {}}); 30_000];
    peers.push(json!({"ipBlock": {"cidr": "192.0.2.0/24"}}));
    let rule = json!({"to": peers, "ports": vec![json!({"port": "web"}); 30_000]});
    let (policy, is_cut) = resolve(json!({"policyTypes": ["Egress"], "egress": [rule]}));
    assert_eq!((policy.egress.unwrap().len(), is_cut), (1, false));
}

#[test]
fn one_node_cannot_make_a_policy_too_large_for_its_config_map() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    // The addresses of many mirror pods, in one pod to keep the test fast.
    let forged: Value =
        (0..30_000).map(|number| json!({"ip": format!("fd00:1111:2222:3333:4444:5555:6666:{number:x}")})).collect();
    for (node, addresses) in [("hostile", forged), ("honest", json!([{"ip": "10.0.0.1"}]))] {
        let pod = json!({"metadata": {"namespace": "shop", "name": node}, "spec": {"nodeName": node, "containers": []},
            "status": {"podIPs": addresses}});
        pods.apply(from_value(pod).unwrap());
    }
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}]});
    let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    let (resolved, is_cut) = Cluster { pods: pods.index(), namespaces: namespaces.index() }.resolve(&policy);
    assert!(serde_json::to_vec(&resolved).unwrap().len() < 1 << 20);
    assert_eq!((resolved.pods["honest"].len(), is_cut), (1, false));
}

#[test]
fn a_long_policy_is_not_read_for_each_change_of_a_pod() {
    let spec = json!({"podSelector": {}, "egress": [{"to": [{"namespaceSelector": {}}]}]});
    let mut policy: NetworkPolicy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    policy.spec.as_mut().unwrap().ingress = Some(vec![NetworkPolicyIngressRule::default(); 400_000]);
    assert!((0..20_000).all(|_| may_depend_on(&policy, "other")));
}

#[tokio::test(start_paused = true)]
async fn changes_of_pods_lead_to_one_search_outside_the_informer() {
    let controller = controller(&Server::default());
    for namespace in ["shop", "ops"] {
        let policy = json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": {"podSelector": {}}});
        controller.policies.apply(from_value(policy).unwrap());
    }
    controller.follow();
    while !controller.queue.is_empty() {
        controller.queue.done(&controller.queue.next().await);
    }
    for host in 1..100 {
        let status = json!({"podIPs": [{"ip": format!("10.0.0.{host}")}]});
        let pod: Pod = from_value(json!({"metadata": {"namespace": "shop", "name": "a"}, "status": status})).unwrap();
        controller.pods.apply(pod);
    }
    assert_eq!(controller.changed.len(), 1);
    Arc::clone(&controller).queue_dependents(controller.changed.next().await).await.unwrap();
    assert_eq!(controller.queue.next().await, Key::new("shop", "p"));
    assert!(controller.queue.is_empty());
}

#[test]
fn the_labels_of_a_selector_count_for_the_limit() {
    let is_cut = |count: usize| {
        let labels: Value = (0..count).map(|number| (format!("k{number}"), "")).collect();
        let ports = vec![json!({"port": "web"}); 1000];
        let rule = json!({"to": [{"podSelector": {"matchLabels": labels}}], "ports": ports});
        resolve(json!({"policyTypes": ["Egress"], "egress": [rule]})).1
    };
    assert_eq!((is_cut(10), is_cut(2000)), (false, true));
}

#[test]
fn policies_are_resolved_on_a_thread_for_blocking_work() {
    let (started, has_started) = tokio::sync::watch::channel(false);
    // This runtime starts threads only for blocking work.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().on_thread_start(move || started.send_modify(|value| *value = true));
    let (runtime, server) = (builder.build().unwrap(), Server::default());
    runtime.block_on(async {
        let controller = controller(&server);
        let policy = json!({"metadata": {"namespace": "shop", "name": "p"}, "spec": {"podSelector": {}}});
        controller.policies.apply(from_value(policy).unwrap());
        // The write fails, because this server does not create objects by a patch.
        let _ = controller.reconcile(Key::new("shop", "p")).await;
    });
    assert_eq!(server.requests().len(), 1);
    assert!(*has_started.borrow());
}

#[tokio::test]
async fn the_resolved_policies_of_a_namespace_are_limited() {
    let server = Server::default();
    let controller = controller(&server);
    for host in 0..25 {
        let pod = json!({"metadata": {"namespace": "a", "name": format!("p{host}")}, "spec": {"containers": []},
            "status": {"podIPs": [{"ip": format!("fd00:1111:2222:3333:4444:5555:6666:10{host:02}")}]}});
        controller.pods.apply(from_value(pod).unwrap());
    }
    controller.namespaces.apply(from_value(json!({"metadata": {"name": "a"}})).unwrap());
    // About 970 KB when resolved.
    let rules = vec![json!({"from": [{"namespaceSelector": {}}]}); 445];
    let write = async |key: Key| {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules});
        let policy = Policy::read(&write_config_map(&controller, &server, key, spec).await).unwrap();
        (policy.pods.len(), policy.ingress.unwrap().len())
    };
    for number in 0..32 {
        assert_eq!(write(Key::new("a", number.to_string())).await, (1, 445), "{number}");
    }
    let last = Key::new("a", "last");
    assert_eq!(write(last.clone()).await, (1, 0));
    assert_eq!(write(Key::new("b", "other")).await, (0, 445));

    controller.policies.delete(&Key::new("a", "0"));
    Arc::clone(&controller).reconcile(Key::new("a", "0")).await.unwrap();
    assert_eq!(controller.queue.len(), 1);
    assert_eq!(write(last).await, (1, 445));
}

#[test]
fn a_pod_adds_few_numbers_for_a_named_port() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    for (namespace, ip, numbers) in [("hostile", "10.0.0.1", 1..600), ("ops", "10.0.0.2", 8000..8002)] {
        let container =
            |port: u16| json!({"name": format!("c{port}"), "ports": [{"name": "web", "containerPort": port}]});
        let containers: Value = numbers.map(container).collect();
        let pod = json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": {"containers": containers},
            "status": {"podIPs": [{"ip": ip}]}});
        pods.apply(from_value(pod).unwrap());
    }
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": [{"port": "web"}]}]});
    let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    let (resolved, is_cut) = Cluster { pods: pods.index(), namespaces: namespaces.index() }.resolve(&policy);
    assert!(!is_cut);
    let lengths: Vec<usize> =
        resolved.egress.unwrap().into_iter().map(|rule| rule.ports.unwrap().named.len()).collect();
    assert_eq!(lengths, [16 + 2]);
}

#[test]
fn the_named_ports_of_one_namespace_do_not_displace_others() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    let add = |namespace: &str, ip: &str, numbers: std::ops::Range<u16>| {
        let container =
            |port: u16| json!({"name": format!("c{port}"), "ports": [{"name": "web", "containerPort": port}]});
        let containers: Value = numbers.map(container).collect();
        let pod = json!({"metadata": {"namespace": namespace, "name": ip}, "spec": {"containers": containers},
            "status": {"podIPs": [{"ip": ip}]}});
        pods.apply(from_value(pod).unwrap());
    };
    add("ops", "10.0.0.2", 8000..8001);
    for host in 1..600_u16 {
        add("hostile", &format!("fd00:1111:2222:3333:4444:5555:6666:{host:x}"), host..host + 16);
    }
    for (count, is_too_large) in [(1, false), (3, true)] {
        let mut rules = vec![json!({"ports": [{"port": "web"}]}); count];
        rules.push(json!({"ports": [{"port": 53}]}));
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": rules});
        let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
        let (resolved, is_cut) = Cluster { pods: pods.index(), namespaces: namespaces.index() }.resolve(&policy);
        let text = serde_json::to_string(&resolved).unwrap();
        assert_eq!((text.matches("10.0.0.2").count(), is_cut), (count, is_too_large));
        assert!(text.contains("[53,53]") && text.len() < 1 << 20);
    }
}

#[test]
fn rules_within_the_limit_keep_their_named_ports() {
    let rules = vec![json!({"ports": [{"port": "db"}]}); 499];
    let (policy, is_cut) = resolve(json!({"policyTypes": ["Ingress"], "ingress": rules}));
    assert_eq!((serde_json::to_string(&policy).unwrap().matches("10.0.0.1:8001").count(), is_cut), (499, false));
}

#[test]
fn pods_without_an_address_do_not_count_for_the_limit() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    namespaces.apply(from_value(json!({"metadata": {"name": "hostile"}})).unwrap());
    for number in 0..5000 {
        pods.apply(from_value(json!({"metadata": {"namespace": "hostile", "name": number.to_string()}})).unwrap());
    }
    let cluster = Cluster { pods: pods.index(), namespaces: namespaces.index() };
    let peer = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "web"}}});
    for rule in [json!({"to": vec![peer; 500]}), json!({"ports": vec![json!({"port": "web"}); 500]})] {
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule, {"ports": [{"port": 53}]}]});
        let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
        let (resolved, is_cut) = cluster.resolve(&policy);
        assert_eq!((resolved.egress.unwrap().len(), is_cut), (2, false));
    }
}

#[test]
fn nodes_get_the_selector_of_a_policy_without_pods_unless_it_is_too_long() {
    let (pods, namespaces) = (Informer::detached(), Informer::detached());
    let cluster = Cluster { pods: pods.index(), namespaces: namespaces.index() };
    let one_of =
        |count: usize| json!({"matchExpressions": [{"key": "a", "operator": "In", "values": vec![""; count]}]});
    for (selector, wanted) in [(Value::Null, json!({})), (one_of(999), one_of(999)), (one_of(1000), Value::Null)] {
        let policy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": {"podSelector": selector}})).unwrap();
        assert_eq!(json!(cluster.resolve(&policy).0.selector), wanted);
    }
}

/// Adds a pod with the most addresses that a node can have in a policy. They take 210 KB, and are in one pod to keep tests fast.
fn add_full_node(controller: &Controller, node: u8) {
    let address = |host: u16| json!({"ip": format!("fd00:1111:2222:3333:4444:5555:666{node}:{host:x}")});
    let addresses: Value = (10_000..15_000).map(address).collect();
    let pod = json!({"metadata": {"namespace": "a", "name": format!("p{node}")},
        "spec": {"nodeName": format!("n{node}"), "containers": []}, "status": {"podIPs": addresses}});
    controller.pods.apply(from_value(pod).unwrap());
}

/// Reconciles a policy. Returns its ConfigMap.
async fn write_config_map(controller: &Arc<Controller>, server: &Server, key: Key, spec: Value) -> ConfigMap {
    let policy = json!({"metadata": {"namespace": key.namespace, "name": key.name}, "spec": spec});
    controller.policies.apply(from_value(policy).unwrap());
    // This server does not create objects by a patch.
    let path = format!("/api/v1/namespaces/default/configmaps/{}", config_map_name(&key));
    for part in
        ["", "-1", "-2"].map(|suffix| format!("{path}{suffix}")).iter().filter(|part| server.get(part).is_none())
    {
        server.put(part, json!({"metadata": {}}));
    }
    Arc::clone(controller).reconcile(key).await.unwrap();
    from_value(server.get(&path).unwrap()).unwrap()
}

#[tokio::test]
async fn new_pods_wait_for_a_policy_whose_selector_does_not_fit_into_its_namespace() {
    let server = Server::default();
    let controller = controller(&server);
    assert!(controller.reserve(&Key::new("a", "large"), NAMESPACE_BYTES_MAX));
    // Enough for the text of a long selector, but not for its decoded form.
    assert!(controller.reserve(&Key::new("c", "large"), NAMESPACE_BYTES_MAX - 10_000));
    for (namespace, count, is_kept) in
        [("a", 1, true), ("a", 500, false), ("a", 1000, false), ("b", 500, true), ("c", 500, false)]
    {
        let selector = json!({"matchExpressions": [{"key": "a", "operator": "In", "values": vec!["value"; count]}]});
        let key = Key::new(namespace, count.to_string());
        let written = write_config_map(&controller, &server, key, json!({"podSelector": selector})).await;
        // The empty selector matches every new pod.
        let wanted = if is_kept { selector } else { json!({}) };
        assert_eq!(json!(Policy::read(&written).unwrap().selector), wanted, "{namespace} {count}");
    }
}

#[tokio::test]
async fn a_policy_with_too_many_addresses_fits_and_keeps_those_that_it_isolates() {
    let server = Server::default();
    let controller = controller(&server);
    let (key, spec) = (Key::new("a", "p"), json!({"podSelector": {}, "policyTypes": ["Ingress"]}));
    for node in 2..=5 {
        add_full_node(&controller, node);
    }
    let mut old = write_config_map(&controller, &server, key.clone(), spec.clone()).await;
    old.metadata.namespace = Some(NAMESPACE.to_owned());
    controller.resolved.apply(old);

    add_full_node(&controller, 1);
    let written = write_config_map(&controller, &server, key, spec).await;
    assert!(written.data.as_ref().unwrap()[DATA_KEY].len() <= 1 << 20);
    let policy = Policy::read(&written).unwrap();
    let is_complete: Vec<bool> = policy.pods.values().map(|addresses| addresses.len() == 5000).collect();
    assert_eq!(is_complete, [false, true, true, true, true]);
    assert!(policy.selector.is_some());
}

#[tokio::test]
async fn addresses_that_do_not_fit_are_isolated_by_further_config_maps() {
    let server = Server::default();
    let controller = controller(&server);
    let (key, spec) = (Key::new("a", "p"), json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}]}));
    // Shows the written ConfigMaps to the informer, and returns their policies.
    let observe = || {
        let mut parts = Vec::new();
        for (_, mut object) in server.objects().into_iter().filter(|(_, object)| object["data"].is_object()) {
            assert!(object["data"][DATA_KEY].as_str().unwrap().len() <= 1 << 20);
            object["metadata"]["namespace"] = json!(NAMESPACE);
            let object: ConfigMap = from_value(object).unwrap();
            parts.push(Policy::read(&object).unwrap());
            controller.resolved.apply(object);
        }
        parts
    };
    let count =
        |parts: &[Policy]| parts.iter().flat_map(|part| part.pods.values().flatten()).collect::<HashSet<_>>().len();
    (0..10).for_each(|node| add_full_node(&controller, node));
    write_config_map(&controller, &server, key.clone(), spec).await;
    let parts = observe();
    assert_eq!((parts.len(), count(&parts)), (3, 50_000));
    for (number, part) in parts.iter().enumerate() {
        assert_eq!((&*part.namespace, &part.ingress, &part.egress), ("a", &Some(Vec::new()), &None));
        assert_eq!(part.selector.is_some(), number == 0);
    }
    let reconcile = async || {
        server.requests();
        Arc::clone(&controller).reconcile(key.clone()).await.unwrap();
        server.writes().iter().filter_map(|write| write.split(' ').next()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(reconcile().await, "");

    controller.pods.delete(&Key::new("a", "p0"));
    assert_eq!(reconcile().await, "PATCH");
    assert_eq!(count(&observe()), 45_000);

    controller.pods.delete(&Key::new("a", "p9"));
    assert_eq!(reconcile().await, "PATCH DELETE");
    assert_eq!(count(&observe()), 40_000);

    controller.resolved.delete(&Key::new(NAMESPACE, format!("{}-2", config_map_name(&key))));
    controller.policies.delete(&key);
    assert_eq!(reconcile().await, "DELETE DELETE");
}
