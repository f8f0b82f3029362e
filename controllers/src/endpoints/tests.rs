//! Tests of the Endpoints plan.

use super::plan::{self, MANAGED_BY, OVER_CAPACITY};
use super::subsets::{ADDRESSES_MAX, PAIRS_MAX};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointSubset, Endpoints, Pod, Service};
use serde_json::{Value, json};
use std::sync::Arc;

fn service(spec: Value) -> Service {
    serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "a", "labels": {"x": "y"}}, "spec": spec}))
        .unwrap()
}

fn web() -> Service {
    service(json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http", "protocol": "TCP"}]}))
}

fn pod(number: usize, port: i32, ready: bool) -> Arc<Pod> {
    let ports = json!([{"name": "http", "containerPort": port}]);
    let ready = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
    let value = json!({"metadata": {"name": format!("p{number}"), "namespace": "a", "uid": format!("u{number}")},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": ports}]},
        "status": {"phase": "Running", "podIP": format!("10.0.{}.{}", number / 250, number % 250 + 1),
                   "conditions": ready}});
    Arc::new(serde_json::from_value(value).unwrap())
}

fn new(service: &Service, pods: &[Arc<Pod>]) -> Endpoints {
    plan::plan(service, pods, None, None).unwrap()
}

/// Numbers of ready and unready addresses, and the ports, of each subset.
fn shape(endpoints: &Endpoints) -> Vec<(usize, usize, Vec<i32>)> {
    let shape = |subset: &EndpointSubset| {
        let ports = subset.ports.iter().flatten().map(|port| port.port).collect();
        let ready = subset.addresses.as_ref().map_or(0, Vec::len);
        (ready, subset.not_ready_addresses.as_ref().map_or(0, Vec::len), ports)
    };
    endpoints.subsets.iter().flatten().map(shape).collect()
}

// proves: CT-12
#[test]
fn endpoints_contain_the_addresses_of_the_pods_grouped_by_port() {
    let pods = [pod(0, 8080, true), pod(1, 8080, false), pod(2, 9090, true)];
    let endpoints = new(&web(), &pods);
    let mut shape = shape(&endpoints);
    shape.sort();
    assert_eq!(shape, [(1, 0, vec![9090]), (1, 1, vec![8080])]);
    let labels = endpoints.metadata.labels.unwrap();
    assert_eq!((labels["x"].as_str(), labels[MANAGED_BY].as_str()), ("y", "endpoint-controller"));
}

#[test]
fn ports_with_the_same_addresses_share_a_subset_ordered_as_in_kubernetes() {
    let ports = json!([{"name": "a", "port": 80, "protocol": "TCP"}, {"name": "b", "port": 81, "protocol": "TCP"},
                       {"name": "c", "port": 82, "protocol": "TCP"}, {"name": "d", "port": 83, "protocol": "TCP"}]);
    let service = service(json!({"selector": {"app": "web"}, "ports": ports}));
    assert_eq!(shape(&new(&service, &[pod(0, 1, true)])), [(1, 0, vec![82, 81, 80, 83])]);
}

#[test]
fn correct_endpoints_are_not_written_again() {
    let (service, pods) = (web(), [pod(0, 8080, true)]);
    let mut existing = new(&service, &pods);
    existing.metadata.resource_version = Some("7".to_owned());
    assert_eq!(plan::plan(&service, &pods, Some(&existing), None), None);
    let changed = Some(Timestamp::UNIX_EPOCH);
    let update = plan::plan(&service, &[], Some(&existing), changed).unwrap();
    assert_eq!((update.metadata.resource_version.as_deref(), &update.subsets), (Some("7"), &None));
    let annotations = update.metadata.annotations.unwrap();
    assert_eq!(annotations["endpoints.kubernetes.io/last-change-trigger-time"], "1970-01-01T00:00:00Z");
}

#[test]
fn a_headless_service_without_ports_has_only_addresses() {
    let headless = service(json!({"selector": {"app": "web"}, "clusterIP": "None"}));
    let endpoints = new(&headless, &[pod(0, 1, true)]);
    assert_eq!(shape(&endpoints), [(1, 0, vec![])]);
    assert_eq!(endpoints.metadata.labels.unwrap()["service.kubernetes.io/headless"], "");
    assert_eq!(shape(&new(&service(json!({"selector": {"app": "web"}})), &[pod(0, 1, true)])), []);
}

#[test]
fn terminating_pods_are_left_out_unless_unready_addresses_are_published() {
    let mut leaving = pod(0, 8080, false).as_ref().clone();
    leaving.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    let pods = [Arc::new(leaving)];
    assert_eq!(new(&web(), &pods).subsets, None);
    let mut publishing = web();
    publishing.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
    assert_eq!(shape(&new(&publishing, &pods)), [(1, 0, vec![8080])]);
}

#[test]
fn beyond_the_limit_unready_addresses_are_removed_first_and_an_annotation_reports_it() {
    let ready = ADDRESSES_MAX - 1;
    let mut pods: Vec<_> = (0..ready).map(|number| pod(number, 8080, true)).collect();
    pods.extend((ready..ready + 5).map(|number| pod(number, 8080, false)));
    let over = new(&web(), &pods);
    assert_eq!(shape(&over), [(ready, 1, vec![8080])]);
    assert_eq!(over.metadata.annotations.as_ref().unwrap()[OVER_CAPACITY], "truncated");
    let back = plan::plan(&web(), &pods[..3], Some(&over), None).unwrap();
    assert_eq!(back.metadata.annotations, None);
}

#[test]
fn endpoints_for_many_pods_and_many_ports_are_truncated() {
    let ports: Vec<Value> = (1..=1000).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let service = service(json!({"selector": {"app": "web"}, "ports": ports}));
    let pods: Vec<_> = (0..PAIRS_MAX / 1000 + 1).map(|number| pod(number, 8080, true)).collect();
    let endpoints = new(&service, &pods);
    assert_eq!(endpoints.metadata.annotations.as_ref().unwrap()[OVER_CAPACITY], "truncated");
    assert_eq!(shape(&endpoints).iter().map(|(ready, _, ports)| ready * ports.len()).sum::<usize>(), PAIRS_MAX);
}

#[tokio::test(start_paused = true)]
async fn endpoints_without_a_service_are_deleted_at_the_start_unless_they_are_locks() {
    let server = api_client::testing::Server::default();
    let context = crate::testing::context(&server.client());
    for (name, annotations) in [("lock", json!({"control-plane.alpha.kubernetes.io/leader": "{}"})), ("old", json!({}))]
    {
        let metadata = json!({"name": name, "namespace": "a", "annotations": annotations});
        context.informers.endpoints.apply(crate::testing::typed(json!({ "metadata": metadata })));
    }
    super::start(&context);
    // The paused clock advances only when the workers are idle.
    let _ = tokio::time::timeout(std::time::Duration::from_secs(1), std::future::pending::<()>()).await;
    assert_eq!(server.writes(), ["DELETE /api/v1/namespaces/a/endpoints/old"]);
    context.supervisor.shut_down();
}
