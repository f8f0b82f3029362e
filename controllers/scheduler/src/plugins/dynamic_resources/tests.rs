//! Tests of allocations whose write fails, and of claims that pods share.

use super::*;
use crate::listers::Listers;
use crate::testing::{failure, node, object};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn a_device_is_kept_for_its_claim_while_a_late_write_is_possible() {
    let plugin = after_failed_write(504).await;
    assert!(!fits(&plugin, "second"));
    assert!(fits(&plugin, "first"));
    tokio::time::advance(Duration::from_secs(120)).await;
    assert!(fits(&plugin, "second"));
}

#[tokio::test(start_paused = true)]
async fn a_device_is_free_when_the_write_cannot_take_effect() {
    assert!(fits(&after_failed_write(403).await, "second"));

    let plugin = after_failed_write(504).await;
    let mut changed = claim("first");
    changed["metadata"]["resourceVersion"] = json!("1000");
    plugin.0.listers.resource_claims.apply(object(changed));
    assert!(fits(&plugin, "second"));
}

/// A cluster with one device and two claims, in which the allocation of `first` has failed with this status code.
async fn after_failed_write(code: u16) -> DynamicResources {
    let path = "/apis/resource.k8s.io/v1/namespaces/a/resourceclaims/first";
    let server = api_client::testing::Server::with([(path, claim("first"))]);
    let listers = Listers::detached();
    listers.nodes.apply(Node::clone(&node("n")));
    listers.device_classes.apply(object(json!({"metadata": {"name": "gpu"}, "spec": {}})));
    listers.resource_slices.apply(object(json!({"metadata": {"name": "s"}, "spec": {"driver": "d", "nodeName": "n",
        "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "only"}]}})));
    listers.resource_claims.apply(object(claim("second")));
    listers.resource_claims.apply(object(server.get(path).unwrap()));
    let client = server.client();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let (client, fails) = (client.clone(), request.uri().path().ends_with("/status"));
        async move { if fails { Ok(failure(code, "failed")) } else { client.send(request).await } }
    });
    let plugin = DynamicResources(Arc::new(Reservations::new(Client::new(service, "a"), Arc::new(listers))));
    let pod = pod_with_claim("first");
    plugin.0.listers.pods.apply((*pod.pod).clone());
    plugin.reserve(&pod, "n").unwrap();
    assert!(plugin.pre_bind(&pod, "n").await.is_err());
    plugin.unreserve(&pod, "n");
    // The claim has received its finalizer.
    plugin.0.listers.resource_claims.apply(object(server.get(path).unwrap()));
    plugin
}

fn fits(plugin: &DynamicResources, claim: &str) -> bool {
    let state = plugin.read(&pod_with_claim(claim)).unwrap().unwrap();
    plugin.solve(&state, &node("n"), Goal::Rank).is_ok()
}

fn claim(name: &str) -> Value {
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu"}});
    json!({"metadata": {"namespace": "a", "name": name}, "spec": {"devices": {"requests": [request]}}})
}

fn pod_with_claim(name: &str) -> PodInfo {
    pod_of_claim(name, name)
}

fn pod_of_claim(name: &str, claim: &str) -> PodInfo {
    PodInfo::new(Arc::new(object(json!({"metadata": {"namespace": "a", "name": name, "uid": name},
        "spec": {"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": claim}]}}))))
}

/// A claim that is allocated on the node `n`, on a server that takes a millisecond for each request.
struct SharedClaim {
    server: api_client::testing::Server,
    plugin: DynamicResources,
}

impl SharedClaim {
    const PATH: &str = "/apis/resource.k8s.io/v1/namespaces/a/resourceclaims/shared";

    fn new() -> Self {
        let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]});
        let mut shared = claim("shared");
        shared["status"] = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [on_node]}}});
        let (server, listers) = (api_client::testing::Server::with([(Self::PATH, shared)]), Listers::detached());
        listers.nodes.apply(Node::clone(&node("n")));
        let client = server.client();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let client = client.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                client.send(request).await
            }
        });
        let plugin = DynamicResources(Arc::new(Reservations::new(Client::new(service, "a"), Arc::new(listers))));
        let this = Self { server, plugin };
        this.refresh();
        this
    }

    /// Updates the informer, and returns the claim.
    fn refresh(&self) -> ResourceClaim {
        let claim: ResourceClaim = object(self.server.get(Self::PATH).unwrap());
        self.plugin.0.listers.resource_claims.apply(claim.clone());
        claim
    }

    fn place(&self, number: usize) -> Result<PodInfo, Rejection> {
        let pod = pod_of_claim(&format!("p{number}"), "shared");
        self.plugin.0.listers.pods.apply((*pod.pod).clone());
        self.plugin.reserve(&pod, "n").map(|()| pod)
    }

    /// Places pods, and writes their reservations at the same time.
    async fn reserve(&self, count: usize) -> Vec<PodInfo> {
        let pods: Vec<_> = (0..count).map(|number| self.place(number).unwrap()).collect();
        let outcomes = futures::future::join_all(pods.iter().map(|pod| self.plugin.pre_bind(pod, "n"))).await;
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_err()).count(), 0);
        pods
    }
}

#[tokio::test(start_paused = true)]
async fn the_pods_that_share_a_claim_do_not_make_each_other_fail() {
    let shared = SharedClaim::new();
    shared.reserve(40).await;
    assert_eq!(consumers(&shared.refresh()).len(), 40);
}

#[tokio::test(start_paused = true)]
async fn placed_pods_count_as_consumers_of_their_claim_before_it_is_written() {
    let shared = SharedClaim::new();
    shared.reserve(2).await;
    shared.refresh();
    // The first two are placed again, and count once.
    let placed = (0..300).take_while(|number| shared.place(*number).is_ok()).count();
    assert_eq!(placed, reservations::CONSUMERS_MAX);
}

#[tokio::test(start_paused = true)]
async fn pending_pods_release_a_shared_claim_that_keeps_them_from_other_nodes() {
    let shared = SharedClaim::new();
    let crate::testing::Bench { profiles, snapshot, .. } = crate::testing::Bench::new(&[], &[]);
    for pod in shared.reserve(2).await.into_iter().map(Arc::new) {
        assert!(allocation(&shared.refresh()).is_some());
        let mut cycle = Cycle::new(&profiles[0], &snapshot, &pod, None);
        shared.plugin.pre_filter(&mut cycle.state, &pod, &snapshot).unwrap();
        let mut rejected = Unschedulable { reasons: [(UNAVAILABLE.to_owned(), 1)].into(), ..Unschedulable::default() };
        if let (_, Remedy::Repair(step)) = shared.plugin.post_filter(&cycle, &mut rejected) {
            assert!(step.await.is_ok());
        }
    }
    assert_eq!(allocation(&shared.refresh()), None);
}
