mod dual_stack;

use crate::auth::UserInfo;
use crate::auth::authz::Authorizer;
use crate::auth::user::MASTERS;
use crate::bootstrap::Keeper;
use crate::bootstrap::hooks::{Hook, Hooks};
use crate::bootstrap::identity::Identity;
use crate::filters::deadline::Deadline;
use crate::registry::alloc::repair::Repair;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, FieldManager, Part, Registry, Settings};
use api_machinery::status::Status;
use api_storage::{ContinueKey, NewObject, Preconditions, ReadRevision, Resource, Storage};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use store_client::MemoryStore;
use tokio_util::sync::CancellationToken;

/// Time between two runs of the repair loop.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// Key prefix of services in the store.
const SERVICES: &str = "/registry/services/";

/// A cluster with a small range of service addresses. The first one belongs to the service `kubernetes`.
struct Services {
    store: Arc<MemoryStore>,
    registry: Registry,
    user: UserInfo,
}

impl Services {
    async fn start(range: &str) -> Self {
        let services = Self::empty(range);
        crate::bootstrap::run(&services.registry, None).await.expect("bootstrapped");
        services
    }

    /// Creates a registry in the state before the first start of a server.
    fn empty(range: &str) -> Self {
        Self::on(Arc::new(MemoryStore::new()), range)
    }

    fn on(store: Arc<MemoryStore>, range: &str) -> Self {
        let storage = Storage::new(Arc::clone(&store) as _, ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: range.parse().expect("a range"), node_ports: 30_000..=30_001 };
        let table = crate::resources::TABLE;
        let registry = Registry::new(table, &storage, Arc::new(Authorizer::default()), &settings);
        Self { store, registry, user: UserInfo::new("tester", [MASTERS]) }
    }

    fn cx(&self, dry_run: bool) -> Cx<'_> {
        Cx {
            now: Timestamp::UNIX_EPOCH,
            user: &self.user,
            namespace: "default",
            subresource: None,
            dry_run,
            request: None,
            deadline: Deadline::NONE,
            manager: FieldManager::default(),
        }
    }

    async fn try_create(&self, name: &str, spec: Value, dry_run: bool) -> Result<Value, Status> {
        let kind = self.registry.kinds().find("", "v1", "services").expect("services are served");
        let object = json!({"kind": "Service", "apiVersion": "v1", "metadata": {"name": name}, "spec": spec});
        let written = self.registry.create(kind, &self.cx(dry_run), object).await?;
        Ok(written.object.decode().expect("what was written can be read")["spec"].clone())
    }

    async fn create(&self, name: &str, spec: Value) -> Value {
        self.try_create(name, spec, false).await.expect("created")
    }

    async fn rejected(&self, name: &str, spec: Value) -> (u16, String) {
        let status = self.try_create(name, spec, false).await.expect_err("refused");
        (status.http_code(), status.message.clone())
    }

    async fn merge(&self, name: &str, patch: Value) -> Value {
        self.try_merge(name, patch).await.expect("updated")
    }

    async fn try_merge(&self, name: &str, patch: Value) -> Result<Value, Status> {
        let kind = self.registry.kinds().find("", "v1", "services").expect("services are served");
        let change = |old: &Value| {
            let mut new = old.clone();
            for (key, value) in patch.as_object().expect("a map") {
                new["spec"][key] = value.clone();
            }
            Ok(new)
        };
        let written = self.registry.update(kind, &self.cx(false), name, Part::Main, change).await?;
        Ok(written.object.decode().expect("what was written can be read")["spec"].clone())
    }

    async fn delete(&self, name: &str) {
        let kind = self.registry.kinds().find("", "v1", "services").expect("services are served");
        self.registry.delete(kind, &self.cx(false), name, &DeleteOptions::default()).await.expect("deleted");
    }

    async fn read(&self, resource: &str, name: &str) -> Option<Value> {
        let kind = self.registry.kinds().find("networking.k8s.io", "v1", resource).expect("served");
        let stored = kind.store().expect("stored").get(kind.scope(""), name, ReadRevision::Consistent).await;
        Some(stored.ok()?.decode().expect("what was written can be read"))
    }
}

fn web(kind: &str) -> Value {
    json!({"type": kind, "selector": {"app": "web"}, "ports": [{"port": 80}]})
}

fn at(kind: &str, address: &str) -> Value {
    let mut spec = web(kind);
    spec["clusterIP"] = json!(address);
    spec
}

fn node_port(spec: &Value, index: usize) -> i64 {
    spec["ports"][index]["nodePort"].as_i64().unwrap_or(0)
}

// proves: AM-49
#[tokio::test]
async fn every_service_gets_a_unique_address_until_the_range_is_full() {
    let services = Services::start("10.96.0.0/29").await;
    let mut seen = vec!["10.96.0.1".to_owned()];
    for index in 0..5 {
        let spec = services.create(&format!("s{index}"), web("ClusterIP")).await;
        let address = spec["clusterIP"].as_str().expect("an address").to_owned();
        assert_eq!(spec["clusterIPs"], json!([address]));
        assert_eq!((&spec["ipFamilies"], &spec["ipFamilyPolicy"]), (&json!(["IPv4"]), &json!("SingleStack")));
        assert!(!seen.contains(&address), "{address} was allocated twice");
        seen.push(address);
    }
    let (code, message) = services.rejected("more", web("ClusterIP")).await;
    assert_eq!(
        (code, message.as_str()),
        (500, "Internal error occurred: failed to allocate a serviceIP for Service \"more\": range is full")
    );
    assert_eq!(services.create("headless", at("ClusterIP", "None")).await["clusterIPs"], json!(["None"]));
}

// proves: AM-49
#[tokio::test]
async fn allocated_and_out_of_range_values_are_rejected() {
    let services = Services::start("10.96.0.0/24").await;
    let mut spec = at("NodePort", "10.96.0.7");
    spec["ports"][0]["nodePort"] = json!(30000);
    services.create("a", spec.clone()).await;
    assert_eq!(
        services.rejected("b", at("ClusterIP", "10.96.0.7")).await,
        (
            422,
            "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"10.96.0.7\"]: failed to allocate IP 10.96.0.7: \
             provided IP is already allocated"
                .to_owned()
        )
    );
    spec["clusterIP"] = json!("10.96.0.8");
    assert_eq!(
        services.rejected("b", spec.clone()).await.1,
        "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 30000: provided port is already allocated"
    );
    // The address allocated for the rejected service is free again.
    assert_eq!(services.create("c", at("ClusterIP", "10.96.0.8")).await["clusterIP"], "10.96.0.8");
    spec["clusterIP"] = json!("10.96.0.9");
    spec["ports"][0]["nodePort"] = json!(80);
    assert_eq!(
        services.rejected("b", spec).await.1,
        "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 80: provided port is not in the valid range. \
         The range of valid ports is 30000-30001"
    );
    let mut invalid = at("ClusterIP", "10.96.0.10");
    invalid["ports"][0]["port"] = json!(0);
    assert_eq!(services.rejected("b", invalid).await.0, 422);
    services.create("d", at("ClusterIP", "10.96.0.10")).await;
}

#[tokio::test]
async fn too_many_addresses_of_one_service_are_not_allocated() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", at("ClusterIP", "10.96.0.9")).await;
    let mut greedy = at("ClusterIP", "10.96.0.7");
    greedy["clusterIPs"] = json!(["10.96.0.7", "10.96.0.8", "10.96.0.9"]);
    let (code, message) = services.rejected("b", greedy).await;
    // An attempt to allocate the third address would fail with another message.
    assert!(code == 422 && message.contains("may only hold up to 2 values"), "{message}");
}

// proves: AM-49
#[tokio::test]
async fn released_addresses_and_ports_can_be_used_by_other_services() {
    let services = Services::start("10.96.0.0/24").await;
    let first = services.create("a", at("NodePort", "10.96.0.7")).await;
    let port = node_port(&first, 0);
    let inside = services.merge("a", json!({"type": "ClusterIP"})).await;
    assert_eq!((node_port(&inside, 0), &inside["clusterIP"]), (0, &json!("10.96.0.7")));
    let mut second = web("NodePort");
    second["ports"][0]["nodePort"] = json!(port);
    assert_eq!(node_port(&services.create("b", second.clone()).await, 0), port);
    let named = services.merge("a", json!({"type": "ExternalName", "externalName": "a.example"})).await;
    assert_eq!(named.get("clusterIP"), None);
    assert_eq!(services.create("c", at("ClusterIP", "10.96.0.7")).await["clusterIP"], "10.96.0.7");
    let again = services.merge("a", json!({"type": "ClusterIP", "externalName": null})).await;
    assert!(again["clusterIP"].as_str().is_some_and(|address| address.starts_with("10.96.0.")));
    services.delete("b").await;
    services.delete("c").await;
    second["clusterIP"] = json!("10.96.0.7");
    assert_eq!(node_port(&services.create("d", second).await, 0), port);
}

// proves: AM-49
#[tokio::test]
async fn ports_of_one_number_share_a_node_port_and_updates_keep_it() {
    let services = Services::start("10.96.0.0/24").await;
    let ports = json!([
        {"name": "dns", "port": 53, "protocol": "UDP"},
        {"name": "dns-tcp", "port": 53, "protocol": "TCP"},
    ]);
    let spec = services.create("dns", json!({"type": "NodePort", "ports": ports})).await;
    assert!(node_port(&spec, 0) >= 30_000);
    assert_eq!(node_port(&spec, 0), node_port(&spec, 1));
    let kept = services.merge("dns", json!({"selector": {"a": "b"}, "ports": ports})).await;
    assert_eq!(node_port(&kept, 0), node_port(&spec, 0));
    let mut more = kept["ports"].as_array().expect("ports").clone();
    more.push(json!({"name": "web", "port": 80}));
    let more = services.merge("dns", json!({ "ports": more })).await;
    assert!(node_port(&more, 2) != 0 && node_port(&more, 2) != node_port(&more, 0));
    let (code, message) = services.rejected("full", web("NodePort")).await;
    assert_eq!(
        (code, message.as_str()),
        (500, "Internal error occurred: failed to allocate a nodePort: range is full")
    );
}

// proves: AM-49
#[tokio::test]
async fn a_load_balancer_with_local_traffic_policy_gets_a_health_check_port() {
    let services = Services::start("10.96.0.0/24").await;
    let mut spec = web("LoadBalancer");
    spec["externalTrafficPolicy"] = json!("Local");
    spec["allocateLoadBalancerNodePorts"] = json!(false);
    let made = services.create("lb", spec).await;
    assert_eq!(node_port(&made, 0), 0);
    let port = made["healthCheckNodePort"].as_i64().expect("a port");
    assert_eq!(services.merge("lb", json!({"selector": {"a": "b"}})).await["healthCheckNodePort"], port);
    assert_eq!(
        services.merge("lb", json!({"externalTrafficPolicy": "Cluster"})).await.get("healthCheckNodePort"),
        None
    );
    let mut other = web("NodePort");
    other["ports"][0]["nodePort"] = json!(port);
    assert_eq!(node_port(&services.create("np", other).await, 0), port);
}

// proves: AM-10, AM-49
#[tokio::test]
async fn a_dry_run_returns_an_address_but_allocates_none() {
    let services = Services::start("10.96.0.0/30").await;
    for name in ["a", "b"] {
        let spec = services.try_create(name, web("NodePort"), true).await.expect("imagined");
        assert_eq!(spec["clusterIP"], "10.96.0.2");
        assert!(node_port(&spec, 0) >= 30_000);
    }
    assert_eq!(services.create("c", web("ClusterIP")).await["clusterIP"], "10.96.0.2");
}

#[tokio::test]
async fn two_ports_of_a_service_do_not_share_a_node_port() {
    let services = Services::start("10.96.0.0/28").await;
    let ports = json!([{"name": "a", "port": 80, "nodePort": 30000}, {"name": "b", "port": 81, "nodePort": 30000}]);
    let rejected = services.rejected("a", json!({"type": "NodePort", "ports": ports})).await;
    let text =
        "Service \"a\" is invalid: spec.ports[1].nodePort: Invalid value: 30000: provided port is already allocated";
    assert_eq!(rejected, (422, text.to_owned()));
    let protocols = json!([{"name": "a", "port": 80, "nodePort": 30000},
        {"name": "b", "port": 80, "protocol": "UDP", "nodePort": 30000}]);
    services.create("b", json!({"type": "NodePort", "ports": protocols})).await;
}

#[tokio::test(start_paused = true)]
async fn an_allocation_without_its_service_does_not_block_the_start_of_a_server() {
    let services = Services::empty("10.96.0.0/30");
    let registry = &services.registry;
    let first = registry.addresses().first();
    registry.addresses().claim(first, "default/kubernetes", false).await.expect("free");
    crate::bootstrap::run(registry, None).await.expect("the bootstrap succeeds");
    let mut repair = Repair::default();
    assert_eq!(repair.run(registry).await.expect("compared"), 0, "it may be about to be written");
    tokio::time::advance(REPAIR_INTERVAL).await;
    assert_eq!(repair.run(registry).await.expect("compared"), 1);
    crate::bootstrap::run(registry, None).await.expect("again");
    let kind = registry.kinds().find("", "v1", "services").expect("services are served");
    let store = kind.store().expect("stored");
    let found = store.get(kind.scope("default"), "kubernetes", api_storage::ReadRevision::Consistent).await;
    let service = found.expect("it is there").decode().expect("an object");
    assert_eq!(service["spec"]["clusterIP"], first.to_string());
}

#[tokio::test]
async fn a_server_becomes_ready_although_the_address_of_its_service_is_taken() {
    let services = Services::empty("10.96.0.0/30");
    let registry = Arc::new(services.registry);
    registry.addresses().claim(registry.addresses().first(), "default/kubernetes", false).await.expect("free");
    crate::bootstrap::run(&registry, None).await.expect("the bootstrap succeeds");
    let hooks = Hooks::default();
    let identity = Identity::new("host", None);
    let keeper = Keeper {
        registry,
        advertise: None,
        client_ca: Arc::default(),
        front_proxy_ca: Arc::default(),
        identity,
        hooks: hooks.clone(),
        flow_control_changed: Arc::default(),
    };
    let stop = CancellationToken::new();
    stop.cancel();
    let Ok(()) = keeper.run(stop).await;
    for hook in Hook::ALL.into_iter().filter(|hook| !matches!(hook, Hook::Roles | Hook::PriorityClasses)) {
        assert!(hooks.has_finished(hook), "{}", hook.name());
    }
}

fn with_port(address: &str, port: u16) -> Value {
    let mut spec = at("NodePort", address);
    spec["ports"][0]["nodePort"] = json!(port);
    spec
}

#[tokio::test]
async fn allocations_are_kept_when_the_outcome_of_the_write_is_unknown() {
    let services = Services::start("10.96.0.0/24").await;
    for (name, address, port, is_applied) in [("a", "10.96.0.7", 30_000, true), ("b", "10.96.0.8", 30_001, false)] {
        services.store.lose_reply(SERVICES, is_applied);
        let rejected = services.rejected(name, with_port(address, port)).await;
        assert_eq!(rejected, (500, "etcdserver: request timed out".to_owned()));
        let (code, message) = services.rejected("other", at("ClusterIP", address)).await;
        assert!(code == 422 && message.ends_with("provided IP is already allocated"), "{message}");
        let (code, message) = services.rejected("other", with_port("10.96.0.9", port)).await;
        assert!(code == 422 && message.ends_with("provided port is already allocated"), "{message}");
    }
}

#[tokio::test]
async fn an_update_with_unknown_outcome_keeps_old_and_new_allocations() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", with_port("10.96.0.7", 30_000)).await;
    services.store.lose_reply(SERVICES, true);
    let ports = json!([{"port": 80, "nodePort": 30_001}]);
    assert_eq!(services.try_merge("a", json!({ "ports": ports })).await.expect_err("no answer").http_code(), 500);
    for port in [30_000, 30_001] {
        let (_, message) = services.rejected("other", with_port("10.96.0.9", port)).await;
        assert!(message.ends_with("provided port is already allocated"), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_repair_loop_releases_unused_but_not_recent_allocations() {
    let services = Services::start("10.96.0.0/24").await;
    let mut repair = Repair::default();
    services.store.lose_reply(SERVICES, true);
    services.rejected("written", at("ClusterIP", "10.96.0.7")).await;
    services.store.lose_reply(SERVICES, false);
    services.rejected("lost", at("ClusterIP", "10.96.0.8")).await;
    let registry = &services.registry;
    let address = "10.96.0.9".parse().expect("an address");
    let early = registry.addresses().claim(address, "default/early", false).await.expect("free").expect("kept");
    assert_eq!(repair.run(registry).await.expect("compared"), 0);
    // The same address, now allocated by a write that is in progress during the next run.
    early.release().await;
    registry.addresses().claim(address, "default/late", false).await.expect("free");
    tokio::time::advance(REPAIR_INTERVAL).await;
    assert_eq!(repair.run(registry).await.expect("compared"), 1);
    services.create("new", at("ClusterIP", "10.96.0.8")).await;
    for taken in ["10.96.0.7", "10.96.0.9"] {
        assert_eq!(services.rejected("other", at("ClusterIP", taken)).await.0, 422, "{taken}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_repair_loop_keeps_addresses_that_clients_created_for_objects_without_a_namespace() {
    let services = Services::start("10.96.0.0/24").await;
    let storage = Storage::new(Arc::clone(&services.store) as _, ContinueKey::new(b"test"));
    let resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
    let addresses = storage.resource(resource.uncached());
    let parent = json!({"group": "example.com", "resource": "gateways", "name": "edge"});
    let value = json!({"kind": "IPAddress", "apiVersion": "networking.k8s.io/v1", "metadata": {"name": "10.96.0.7"},
        "spec": {"parentRef": parent}});
    let new = NewObject { value: &value, fields: Default::default() };
    addresses.create(None, "10.96.0.7", new, None).await.expect("created");
    let mut repair = Repair::default();
    for _ in 0..2 {
        assert_eq!(repair.run(&services.registry).await.expect("compared"), 0);
        tokio::time::advance(REPAIR_INTERVAL).await;
    }
}

#[tokio::test]
async fn the_repair_loop_restores_missing_and_incomplete_allocations() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", at("ClusterIP", "10.96.0.7")).await;
    services.create("b", at("ClusterIP", "10.96.0.8")).await;
    let storage = Storage::new(Arc::clone(&services.store) as _, ContinueKey::new(b"test"));
    let resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
    let addresses = storage.resource(resource.uncached());
    for name in ["10.96.0.7", "10.96.0.8"] {
        addresses.delete(None, name, &Preconditions::default()).await.expect("deleted");
    }
    let old = json!({"kind": "IPAddress", "apiVersion": "networking.k8s.io/v1",
        "metadata": {"name": "10.96.0.8", "annotations": {"owner": "default/b"}}});
    let new = NewObject { value: &old, fields: Default::default() };
    addresses.create(None, "10.96.0.8", new, None).await.expect("created");
    let known = json!({"kind": "IPAddress", "apiVersion": "networking.k8s.io/v1", "metadata": {"name": "10.96.0.9",
        "uid": "known", "creationTimestamp": "2026-01-01T00:00:00Z"}});
    services.create("c", at("ClusterIP", "10.96.0.9")).await;
    addresses.delete(None, "10.96.0.9", &Preconditions::default()).await.expect("deleted");
    let new = NewObject { value: &known, fields: Default::default() };
    addresses.create(None, "10.96.0.9", new, None).await.expect("created");
    Repair::default().run(&services.registry).await.expect("compared");
    let kept = addresses.get(None, "10.96.0.9", ReadRevision::Consistent).await.expect("claimed");
    assert_eq!((kept.uid(), kept.creation_timestamp()), ("known", "2026-01-01T00:00:00Z"));
    for (name, service) in [("10.96.0.1", "kubernetes"), ("10.96.0.7", "a"), ("10.96.0.8", "b"), ("10.96.0.9", "c")] {
        let claim = addresses.get(None, name, ReadRevision::Consistent).await.expect("claimed");
        assert!(!claim.uid().is_empty() && !claim.creation_timestamp().is_empty());
        let claim = claim.decode().expect("an object");
        assert_eq!((&claim["kind"], &claim["apiVersion"]), (&json!("IPAddress"), &json!("networking.k8s.io/v1")));
        let labels = json!({"ipaddress.kubernetes.io/ip-family": "IPv4",
            "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
        assert_eq!(claim["metadata"]["labels"], labels);
        let parent = json!({"resource": "services", "namespace": "default", "name": service});
        assert_eq!(claim["spec"], json!({ "parentRef": parent }));
    }
}

#[tokio::test]
async fn a_deleted_service_does_not_release_the_allocations_of_its_successor() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", at("ClusterIP", "10.96.0.7")).await;
    let kind = services.registry.kinds().find("", "v1", "services").expect("services are served");
    let store = kind.store().expect("stored");
    // The server that deleted the service is slow to release its address. The repair loop releases it first, and a new
    // service with the same name takes it.
    let deleted = store.delete(Some("default"), "a", &Preconditions::default()).await.expect("deleted");
    let address = "10.96.0.7".parse().expect("an address");
    services.registry.addresses().release(address, "default/a", i64::MAX).await.expect("released");
    services.create("a", at("ClusterIP", "10.96.0.7")).await;
    let hooks = kind.strategy.hooks().expect("services claim addresses");
    hooks.after_delete(&services.registry, deleted.decode().expect("an object")).await;
    assert_eq!(services.rejected("b", at("ClusterIP", "10.96.0.7")).await.0, 422);
}

#[tokio::test]
async fn a_service_whose_first_generated_name_was_taken_releases_what_it_claimed() {
    static NAMES: AtomicUsize = AtomicUsize::new(0);
    let mut services = Services::start("10.96.0.0/24").await;
    let generate = |base: &str| format!("{base}{}", NAMES.fetch_add(1, Ordering::Relaxed));
    services.registry = services.registry.with_name_generator(generate);
    services.create("web-0", web("ClusterIP")).await;
    let kind = services.registry.kinds().find("", "v1", "services").expect("services are served");
    let object = json!({"kind": "Service", "apiVersion": "v1", "metadata": {"generateName": "web-"},
        "spec": with_port("10.96.0.7", 30_000)});
    let written = services.registry.create(kind, &services.cx(false), object).await.expect("created");
    assert_eq!(written.object.decode().expect("an object")["metadata"]["name"], "web-1");
    services.delete("web-1").await;
    services.create("next", with_port("10.96.0.7", 30_000)).await;
}

/// Regression test: a service with a name of 1 MiB wrote that name to the store once for each of its thousands of node ports.
#[tokio::test]
async fn claims_do_not_store_all_of_a_name_that_is_too_long() {
    let services = Services::start("10.96.0.0/24").await;
    let name = "a".repeat(100_000);
    let mut service = json!({"metadata": {"name": name}, "spec": web("ClusterIP")});
    super::allocate(&services.cx(false), &services.registry, &mut service, &Value::Null).await.expect("allocated");
    let address = service["spec"]["clusterIP"].as_str().expect("an address");
    let claim = services.read("ipaddresses", address).await.expect("claimed");
    assert_eq!(claim["spec"]["parentRef"]["name"].as_str().map(str::len), Some(253));
    assert_eq!(services.rejected(&name, web("NodePort")).await.0, 422);
}

#[tokio::test]
async fn node_ports_that_are_no_port_numbers_are_rejected() {
    let services = Services::start("10.96.0.0/24").await;
    let ports = |number: i64| json!([{"port": 80, "nodePort": number}]);
    let message = |field: &str, number: i64| {
        format!(
            "Service \"a\" is invalid: spec.{field}: Invalid value: {number}: provided port is not in the valid range. \
             The range of valid ports is 30000-30001"
        )
    };
    for number in [65_536, -1] {
        for spec in [
            json!({"type": "NodePort", "ports": ports(number)}),
            json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports(number)}),
        ] {
            assert_eq!(services.rejected("a", spec).await, (422, message("ports[0].nodePort", number)));
        }
    }
    let mut local = web("LoadBalancer");
    local["externalTrafficPolicy"] = json!("Local");
    local["healthCheckNodePort"] = json!(65_536);
    assert_eq!(services.rejected("a", local).await, (422, message("healthCheckNodePort", 65_536)));
    services.create("a", web("NodePort")).await;
    let status = services.try_merge("a", json!({"ports": ports(65_536)})).await.expect_err("rejected");
    assert_eq!(status.message, message("ports[0].nodePort", 65_536));
}

#[tokio::test]
async fn node_ports_stay_until_the_type_of_the_service_has_none() {
    let services = Services::start("10.96.0.0/24").await;
    let port = node_port(&services.create("a", at("LoadBalancer", "10.96.0.7")).await, 0);
    let kept = services.merge("a", json!({"allocateLoadBalancerNodePorts": false})).await;
    assert_eq!(node_port(&kept, 0), port);
    let ports = json!([{"name": "new", "port": 81}, {"name": "old", "port": 80, "nodePort": port}]);
    let inside = services.merge("a", json!({"type": "ClusterIP", "ports": ports})).await;
    assert_eq!((node_port(&inside, 0), node_port(&inside, 1)), (0, 0));

    services.create("b", with_port("10.96.0.8", 30_000)).await;
    let changed = json!({"type": "ClusterIP", "ports": [{"port": 80, "nodePort": 30_001}]});
    assert_eq!(services.try_merge("b", changed).await.expect_err("a new node port").http_code(), 422);
}

#[tokio::test]
async fn an_update_can_use_one_node_port_for_two_protocols_of_different_ports() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", web("ClusterIP")).await;
    let ports = json!([{"name": "a", "port": 80, "nodePort": 30_000},
        {"name": "b", "port": 81, "protocol": "UDP", "nodePort": 30_000}]);
    let spec = services.merge("a", json!({"type": "NodePort", "ports": ports})).await;
    assert_eq!((node_port(&spec, 0), node_port(&spec, 1)), (30_000, 30_000));
}

#[tokio::test]
async fn a_dry_run_gets_each_free_node_port_only_once() {
    let services = Services::start("10.96.0.0/24").await;
    let with_ports = |count: u16| {
        let ports: Vec<Value> = (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        json!({"type": "NodePort", "ports": ports})
    };
    let spec = services.try_create("a", with_ports(2), true).await.expect("two ports are free");
    assert_ne!(node_port(&spec, 0), node_port(&spec, 1));
    let status = services.try_create("a", with_ports(3), true).await.expect_err("no third port is free");
    assert!(status.message.ends_with("range is full"), "{}", status.message);
}

#[tokio::test]
async fn an_update_that_deletes_a_service_keeps_none_of_its_node_ports() {
    let services = Services::start("10.96.0.0/24").await;
    let kind = services.registry.kinds().find("", "v1", "services").expect("services are served");
    let object = json!({"kind": "Service", "apiVersion": "v1", "spec": with_port("10.96.0.7", 30_000),
        "metadata": {"name": "a", "finalizers": ["example.com/a"]}});
    services.registry.create(kind, &services.cx(false), object).await.expect("created");
    services.delete("a").await;
    let change = |old: &Value| {
        let mut new = old.clone();
        new["metadata"]["finalizers"] = json!([]);
        new["spec"]["ports"][0]["nodePort"] = json!(30_001);
        Ok(new)
    };
    services.registry.update(kind, &services.cx(false), "a", Part::Main, change).await.expect("updated");

    services.create("b", with_port("10.96.0.7", 30_000)).await;
    services.create("c", with_port("10.96.0.8", 30_001)).await;
}

#[tokio::test]
async fn a_protocol_that_an_update_adds_gets_its_own_node_port() {
    let services = Services::start("10.96.0.0/24").await;
    let tcp = json!({"name": "tcp", "port": 53, "nodePort": 30_000});
    services.create("dns", json!({"type": "NodePort", "ports": [tcp]})).await;
    let spec = services.merge("dns", json!({"ports": [tcp, {"name": "udp", "port": 53, "protocol": "UDP"}]})).await;
    assert_eq!((node_port(&spec, 0), node_port(&spec, 1)), (30_000, 30_001));
}
