//! Tests of the EndpointSlice controller against an in-memory server, with informers that the tests update.

use super::{pod, service};
use crate::Context;
use crate::testing::{context_with_events, posted_events, typed};
use api_client::Key;
use api_client::testing::Server;
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use tower::ServiceExt;

struct Cluster {
    server: Server,
    events: Server,
    context: Context,
}

impl Cluster {
    /// Starts the controller with a pod for each letter of `pods`, on the node of that name. The nodes `a` and `b` exist.
    fn start(service: Service, pods: &str) -> Self {
        Self::rejecting_with(500, service, pods)
    }

    fn rejecting_with(code: u16, service: Service, pods: &str) -> Self {
        let server = Server::default();
        let (context, events) = context_with_events(&rejecting_large_objects(&server, code));
        context.informers.services.apply(service);
        context.informers.nodes.apply(node("a", "4"));
        context.informers.nodes.apply(node("b", "4"));
        for (number, node) in pods.chars().enumerate() {
            let mut pod = pod(number, true).as_ref().clone();
            pod.metadata.labels = typed(json!({"app": "web"}));
            pod.spec.as_mut().unwrap().node_name = Some(node.to_string());
            context.informers.pods.apply(pod);
        }
        crate::endpointslice::start(&context);
        Self { server, events, context }
    }

    /// Returns a letter for each endpoint with the zone in its hint, or `-`, and the events so far.
    async fn outcome(&self) -> (String, Vec<String>) {
        let events = posted_events(&self.events).await;
        let mut hints = String::new();
        for (_, slice) in self.server.objects() {
            for endpoint in slice["endpoints"].as_array().unwrap() {
                hints.push_str(endpoint["hints"]["forZones"][0]["name"].as_str().unwrap_or("-"));
            }
            self.context.informers.endpoint_slices.apply(typed(slice));
        }
        (hints, events)
    }

    /// Waits until the controller has seen its writes and has no timer left. Returns path and content of the first slice.
    async fn settle(&self) -> (String, Value) {
        for _ in 0..3 {
            self.outcome().await;
        }
        self.server.objects().remove(0)
    }
}

/// A client whose writes fail with `code` above 100 KB. The store rejects an object above its limit with 500.
fn rejecting_large_objects(server: &Server, code: u16) -> Client {
    let inner = server.service();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let inner = inner.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await?;
            if body.len() > 100_000 {
                return Ok(http::Response::builder().status(code).body(Body::empty())?);
            }
            inner.oneshot(http::Request::from_parts(head, Body::from(body))).await
        }
    });
    Client::new(service, "default")
}

/// A ready node in a zone with its own name. Its version changes with its CPU.
fn node(name: &str, cpu: &str) -> Node {
    typed(json!({"metadata": {"name": name, "resourceVersion": cpu, "labels": {"topology.kubernetes.io/zone": name}},
        "status": {"allocatable": {"cpu": cpu}, "conditions": [{"type": "Ready", "status": "True"}]}}))
}

fn automatic() -> Service {
    let mut service = service();
    service.metadata.annotations = typed(json!({"service.kubernetes.io/topology-mode": "Auto"}));
    service.spec.as_mut().unwrap().traffic_distribution = Some("PreferSameZone".to_owned());
    service
}

// proves: NW-07
#[tokio::test(start_paused = true)]
async fn the_topology_mode_auto_divides_endpoints_by_the_cpu_of_zones() {
    for (pods, wanted, message) in [
        ("abab", "abab", "Topology Aware Hints has been enabled"),
        ("aaab", "baab", "Topology Aware Hints has been enabled"),
        ("a", "-", "Insufficient number of endpoints (1 endpoints, 2 zones)"),
        ("aab", "---", "without exceeding overload threshold (3 endpoints, 2 zones)"),
    ] {
        let (hints, events) = Cluster::start(automatic(), pods).outcome().await;
        assert_eq!(hints, wanted);
        assert!(events[0].ends_with(&format!("{message}, addressType: IPv4")), "{events:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn hints_follow_changes_of_nodes() {
    let cluster = Cluster::start(automatic(), "abab");
    cluster.outcome().await;
    assert_eq!(cluster.outcome().await.0, "abab");
    cluster.context.informers.nodes.apply(node("b", "12"));
    assert_eq!(cluster.outcome().await.0, "bbab");
    cluster.outcome().await;
    cluster.context.informers.nodes.apply(node("c", "0"));
    assert_eq!(cluster.outcome().await.0, "----");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_no_endpoint_while_its_node_is_missing() {
    let cluster = Cluster::start(service(), "ac");
    let event = "endpoint-slice-controller FailedToUpdateEndpointSlices Error updating Endpoint Slices for Service a/web: \
                 skipping Pod p1 for Service a/web: Node c Not Found";
    assert_eq!(cluster.outcome().await, ("-".to_owned(), vec![event.to_owned()]));
    cluster.context.informers.nodes.apply(node("c", "4"));
    assert_eq!(cluster.outcome().await.0, "--");

    let mut publishing = service();
    publishing.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
    assert_eq!(Cluster::start(publishing, "ac").outcome().await, ("--".to_owned(), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_slice_has_an_event() {
    let cluster = Cluster::start(service(), "a");
    cluster.server.fail_requests(Some(403));
    let (_, events) = cluster.outcome().await;
    assert!(events[0].ends_with("failed to create EndpointSlice for Service a/web: InternalError"), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_node_does_not_repeat_the_event_about_missing_hints() {
    let cluster = Cluster::start(automatic(), "a");
    cluster.outcome().await;
    cluster.outcome().await;
    assert!(!cluster.events.writes().is_empty());
    cluster.context.informers.nodes.apply(node("b", "12"));
    cluster.outcome().await;
    assert_eq!(cluster.events.writes(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_slice_that_cannot_be_updated_loses_the_addresses_of_deleted_pods() {
    // After 503, the complete update is repeated instead.
    for (code, wanted) in [(500, "-"), (429, "-"), (503, "--")] {
        let cluster = Cluster::rejecting_with(code, service(), "aa");
        assert_eq!(cluster.outcome().await.0, "--");
        let mut large = service();
        large.metadata.labels = typed(json!({"large": "x".repeat(100_000)}));
        cluster.context.informers.services.apply(large);
        cluster.context.informers.pods.delete(&Key::new("a", "p1"));
        assert_eq!(cluster.outcome().await.0, wanted, "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_while_a_service_selects_pods_with_many_labels() {
    let labels: crate::objects::Labels = (0..4096).map(|number| (format!("k{number}"), String::new())).collect();
    let mut service = service();
    service.spec.as_mut().unwrap().selector = Some(labels.clone());
    let cluster = Cluster::start(service, "");
    for number in 0..=64 {
        let mut pod = pod(number, true).as_ref().clone();
        pod.spec.as_mut().unwrap().node_name = Some("a".to_owned());
        let own = pod.metadata.labels.insert(labels.clone());
        if number == 64 {
            // The index compares only the first labels.
            own.pop_last();
        }
        cluster.context.informers.pods.apply(pod);
    }
    let mut turns = 0;
    while cluster.server.writes().is_empty() {
        turns += 1;
        assert!(turns < 10_000, "no slice was written");
        tokio::task::yield_now().await;
    }
    assert!(turns > 20, "{turns}");
    let (_, slice) = cluster.server.objects().into_iter().next().unwrap();
    let endpoints = slice["endpoints"].as_array().unwrap();
    assert_eq!(endpoints.len(), 64);
    assert!(endpoints.iter().all(|endpoint| endpoint["targetRef"]["name"] != "p64"));
}

#[tokio::test(start_paused = true)]
async fn a_slice_that_gets_another_service_or_manager_is_replaced() {
    for label in ["kubernetes.io/service-name", "endpointslice.kubernetes.io/managed-by"] {
        let cluster = Cluster::start(service(), "a");
        let (path, mut slice) = cluster.settle().await;
        slice["metadata"]["labels"][label] = json!("other");
        cluster.server.put(&path, slice);
        cluster.settle().await;
        assert_eq!(cluster.server.objects().len(), 2, "{label}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_follows_the_zone_of_its_node() {
    let cluster = Cluster::start(service(), "a");
    assert_eq!(cluster.settle().await.1["endpoints"][0]["zone"], "a");
    let mut moved = node("a", "5");
    moved.metadata.labels = typed(json!({"topology.kubernetes.io/zone": "east"}));
    cluster.context.informers.nodes.apply(moved);
    assert_eq!(cluster.settle().await.1["endpoints"][0]["zone"], "east");
}
