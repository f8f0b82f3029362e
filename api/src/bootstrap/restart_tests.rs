//! Starts of servers in a cluster that already has its system objects.

use super::*;
use crate::registry::Settings;
use api_storage::{ContinueKey, Storage};
use std::sync::Arc;
use store_client::MemoryStore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

async fn cluster() -> (Arc<MemoryStore>, Arc<Registry>) {
    let store = Arc::new(MemoryStore::new());
    let storage = Storage::new(Arc::<MemoryStore>::clone(&store), ContinueKey::new(b"test"));
    let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
    let registry = Arc::new(Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings));
    run(&registry, None).await.unwrap();
    (store, registry)
}

#[tokio::test]
async fn servers_do_not_rewrite_endpoints_that_have_their_addresses() {
    let (store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let servers = [2, 1, 3].map(|host| SocketAddr::from(([192, 0, 2, host], 6443)));
    for is_new in [true, false] {
        for address in servers {
            let before = store.revision();
            service::write(&bootstrap, Some(address)).await.unwrap();
            assert_eq!(store.revision() > before, is_new, "{address}");
        }
    }
}

#[tokio::test]
async fn the_slice_of_the_servers_gets_the_family_of_the_service() {
    let (_store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let slices = bootstrap.kind("discovery.k8s.io", "endpointslices").unwrap();
    // The Service has an IPv4 address.
    for (address, is_written, family) in [
        ("[::1]:6443", true, "IPv4"),
        ("[2001:db8::1]:6443", true, "IPv6"),
        ("127.0.0.1:6443", true, "IPv6"),
        ("192.0.2.1:6443", true, "IPv4"),
        ("[2001:db8::1]:6443", false, "IPv4"),
    ] {
        let written = service::write(&bootstrap, Some(address.parse().unwrap())).await;
        let slice = bootstrap.find(slices, "default", "kubernetes").await.unwrap().unwrap();
        assert_eq!((written.is_ok(), slice["addressType"].as_str()), (is_written, Some(family)), "{address}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_server_is_removed_from_the_slice_after_an_interrupted_removal() {
    let (store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let [own, stopped] = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 6443)));
    for address in [own, stopped] {
        service::write(&bootstrap, Some(address)).await.unwrap();
    }
    store.lose_reply("/registry/endpointslices.discovery.k8s.io/", false);
    assert!(service::withdraw(&bootstrap, stopped).await.is_err());

    service::withdraw_crashed(&bootstrap, own).await.unwrap();
    let slices = bootstrap.kind("discovery.k8s.io", "endpointslices").unwrap();
    let slice = bootstrap.find(slices, "default", "kubernetes").await.unwrap().unwrap();
    assert_eq!(slice["endpoints"], serde_json::json!([{"addresses": ["192.0.2.1"], "conditions": {"ready": true}}]));
}

#[tokio::test]
async fn another_service_range_causes_a_warning_but_a_second_family_does_not() {
    for (range, warns) in [("10.96.0.0/24", false), ("10.96.0.0/24,fd96::/112", false), ("10.97.0.0/24", true)] {
        let (store, _) = cluster().await;
        let storage = Storage::new(store, ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: range.parse().unwrap(), node_ports: 30_000..=30_099 };
        let registry = Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings);
        run(&registry, None).await.unwrap();
        let warning = service_cidr::mismatch(&Bootstrap { registry: &registry, user: server() }).await.unwrap();
        assert_eq!(warning.is_some(), warns, "{range}: {warning:?}");
    }
}

#[tokio::test]
async fn another_service_range_is_a_conflict_until_a_change_has_begun() {
    let (store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let kind = bootstrap.kind("networking.k8s.io", "servicecidrs").unwrap();
    let conflicts = async |range: &str| {
        let storage = Storage::new(Arc::<MemoryStore>::clone(&store), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: range.parse().unwrap(), node_ports: 30_000..=30_099 };
        let restarted = Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings);
        service_cidr_conflict(&restarted).await.is_some()
    };
    for range in ["10.96.0.0/24", "10.96.0.0/24,fd96::/112"] {
        assert!(!conflicts(range).await, "{range}");
    }
    for range in ["10.97.0.0/24", "10.96.0.0/16", "fd96::/112,10.96.0.0/24"] {
        assert!(conflicts(range).await, "{range}");
    }

    let next = serde_json::json!({"metadata": {"name": "next"}, "spec": {"cidrs": ["10.97.0.0/24", "fd97::/112"]}});
    bootstrap.create(kind, next).await.unwrap();
    for (range, wanted) in [("10.97.0.0/24", false), ("10.97.0.0/24,fd98::/112", true), ("10.98.0.0/24", true)] {
        assert_eq!(conflicts(range).await, wanted, "{range}");
    }

    let hold = |current: &Value| {
        let mut held = current.clone();
        held["metadata"]["finalizers"] = serde_json::json!(["networking.k8s.io/service-cidr-finalizer"]);
        Ok(held)
    };
    registry.update(kind, &bootstrap.cx(""), "kubernetes", crate::registry::Part::Main, hold).await.unwrap();
    registry.delete(kind, &bootstrap.cx(""), "kubernetes", &DeleteOptions::default()).await.unwrap();
    assert!(!conflicts("10.98.0.0/24").await);
}

#[tokio::test(start_paused = true)]
async fn a_server_starts_with_a_full_store_and_writes_new_defaults_later() {
    let (store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let missing = [
        ("rbac.authorization.k8s.io", "clusterroles", "raftsman:kubelet-client"),
        ("flowcontrol.apiserver.k8s.io", "flowschemas", "global-default"),
    ]
    .map(|(group, resource, name)| (bootstrap.kind(group, resource).unwrap(), name));
    for (kind, name) in missing {
        registry.delete(kind, &bootstrap.cx(""), name, &DeleteOptions::default()).await.unwrap();
    }
    store.set_full(true);
    let started = timeout(Duration::from_secs(5), run(&registry, None)).await.expect("the start does not wait");
    assert!(started.is_err(), "the roles are left to the keeper");

    let hooks = hooks::Hooks::default();
    let keeper = Keeper {
        registry: Arc::clone(&registry),
        advertise: None,
        client_ca: Arc::default(),
        front_proxy_ca: Arc::default(),
        identity: identity::Identity::new("host", None),
        hooks: hooks.clone(),
        flow_control_changed: Arc::default(),
    };
    let mut running = Box::pin(keeper.run(CancellationToken::new()));
    assert!(timeout(Duration::from_secs(15), &mut running).await.is_err());
    assert!(hooks.are_finished());
    store.set_full(false);
    assert!(timeout(Duration::from_secs(90), &mut running).await.is_err());
    for (kind, name) in missing {
        assert!(bootstrap.find(kind, "", name).await.unwrap().is_some(), "{name}");
    }
}

#[tokio::test]
async fn a_lease_from_the_future_does_not_prove_that_its_server_is_running() {
    let (_store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let lease = serde_json::json!({"kind": "Lease", "apiVersion": "coordination.k8s.io/v1",
        "metadata": {"name": "crashed", "namespace": "kube-system",
            "annotations": {"kubernetes.io/peer-advertise-address": "192.0.2.1:6443"}},
        "spec": {"renewTime": "2200-01-01T00:00:00.000000Z"}});
    bootstrap.create(bootstrap.kind("coordination.k8s.io", "leases").unwrap(), lease).await.unwrap();
    assert!(identity::running(&bootstrap).await.unwrap().is_empty());
}
