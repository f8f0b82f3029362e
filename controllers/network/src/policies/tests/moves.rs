//! Tests of the states between the writes of a split policy. Nodes see each of them, and keep it if the next write fails.

use super::{add_full_node, controller, write_config_map};
use crate::policies::Controller;
use api_client::isolation::{NAMESPACE, Policy};
use api_client::testing::Server;
use api_client::{Informer, Key};
use serde_json::{Value, from_value, json};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The addresses of each ConfigMap, by path.
type Parts = BTreeMap<String, Vec<IpAddr>>;

fn parts(server: &Server) -> Parts {
    let read = |object: Value| Policy::read(&from_value(object).unwrap()).unwrap_or_default();
    let objects = server.objects().into_iter();
    objects.map(|(path, object)| (path, read(object).pods.into_values().flatten().collect())).collect()
}

fn isolated(parts: &Parts) -> HashSet<IpAddr> {
    parts.values().flatten().copied().collect()
}

fn update_informer(controller: &Controller, server: &Server) {
    for (_, mut object) in server.objects().into_iter().filter(|(_, object)| object["data"].is_object()) {
        object["metadata"]["namespace"] = json!(NAMESPACE);
        controller.resolved.apply(from_value(object).unwrap());
    }
}

/// Reconciles a policy that selects all pods with this number of `values`. Checks that no write interrupts the isolation of an
/// address. Returns the number of isolated addresses.
async fn reconcile(controller: &Arc<Controller>, server: &Server, values: usize) -> usize {
    let selector = json!({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": vec!["value"; values]}]});
    let spec = json!({"podSelector": selector, "policyTypes": ["Ingress"]});
    let mut state = parts(server);
    write_config_map(controller, server, Key::new("a", "p"), spec).await;
    let mut last = parts(server);
    let kept = &isolated(&state) & &isolated(&last);
    for write in server.writes() {
        let (_, path) = write.split_once(' ').unwrap();
        state.insert(path.to_owned(), last.remove(path).unwrap_or_default());
        assert_eq!(kept.difference(&isolated(&state)).count(), 0, "{write}");
    }
    isolated(&state).len()
}

#[tokio::test]
async fn addresses_that_a_longer_selector_displaces_stay_isolated() {
    let server = Server::default();
    let controller = controller(&server);
    (0..10).for_each(|node| add_full_node(&controller, node));
    for values in [1, 900, 1] {
        assert_eq!(reconcile(&controller, &server, values).await, 50_000);
        update_informer(&controller, &server);
    }
    (0..6).for_each(|node| controller.pods.delete(&Key::new("a", format!("p{node}"))));
    assert_eq!(reconcile(&controller, &server, 1).await, 20_000);
    assert_eq!(server.objects().len(), 1);
}

#[tokio::test]
async fn addresses_stay_isolated_while_the_informer_is_outdated() {
    let server = Server::default();
    let controller = controller(&server);
    (1..10).for_each(|node| add_full_node(&controller, node));
    assert_eq!(reconcile(&controller, &server, 1).await, 45_000);
    add_full_node(&controller, 0);
    assert_eq!(reconcile(&controller, &server, 1).await, 50_000);
}

#[tokio::test(start_paused = true)]
async fn the_config_map_of_a_deleted_policy_stays_until_its_replacement_is_written() {
    let server = Server::default();
    let controller = controller(&server);
    controller.follow();
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    let (old, new) = (Key::new("a", "old"), Key::new("a", "new"));
    write_config_map(&controller, &server, old.clone(), spec.clone()).await;
    update_informer(&controller, &server);
    for (namespace, name) in [("a", "new"), ("b", "unrelated")] {
        let policy = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        controller.policies.apply(from_value(policy).unwrap());
    }
    controller.policies.delete(&old);
    let deletions = async || {
        Arc::clone(&controller).reconcile(old.clone()).await.unwrap();
        server.writes().iter().filter(|write| write.starts_with("DELETE")).count()
    };
    assert_eq!(deletions().await, 0);
    write_config_map(&controller, &server, new, spec).await;
    assert_eq!(deletions().await, 1);
}

#[tokio::test(start_paused = true)]
async fn later_changes_of_other_policies_do_not_keep_a_deleted_one() {
    let server = Server::default();
    let controller = controller(&server);
    controller.follow();
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    let (deleted, busy) = (Key::new("a", "deleted"), Key::new("a", "busy"));
    let change_busy = |generation: i64| {
        let version = generation.to_string();
        let metadata = json!({"namespace": "a", "name": "busy", "generation": generation, "resourceVersion": version});
        let policy = json!({"metadata": metadata, "spec": spec});
        controller.policies.apply(from_value(policy).unwrap());
    };
    for key in [&deleted, &busy] {
        write_config_map(&controller, &server, key.clone(), spec.clone()).await;
    }
    update_informer(&controller, &server);
    change_busy(1);
    controller.policies.delete(&deleted);
    for key in [&deleted, &busy] {
        Arc::clone(&controller).reconcile(key.clone()).await.unwrap();
    }
    change_busy(2);
    Arc::clone(&controller).reconcile(deleted).await.unwrap();
    assert!(server.writes().iter().any(|write| write.starts_with("DELETE")));
}

#[tokio::test(start_paused = true)]
async fn the_config_map_of_a_policy_stays_while_its_kind_is_switched_off() {
    let (server, without_policies, key) = (Server::default(), Server::default(), Key::new("a", "p"));
    write_config_map(
        &controller(&server),
        &server,
        key.clone(),
        json!({"podSelector": {}, "policyTypes": ["Ingress"]}),
    )
    .await;

    without_policies.serve_no_kinds();
    let (term, mut restarted) = (daemon::Supervisor::new(), controller(&server));
    let policies = Informer::start(kube::Api::all(without_policies.client()), Default::default(), &term);
    policies.synced().await;
    Arc::get_mut(&mut restarted).unwrap().policies = policies;
    update_informer(&restarted, &server);
    restarted.reconcile(key).await.unwrap();
    assert!(!server.writes().iter().any(|write| write.starts_with("DELETE")));
}
