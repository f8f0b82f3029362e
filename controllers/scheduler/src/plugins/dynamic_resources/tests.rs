//! Tests of allocations whose write fails.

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
    PodInfo::new(Arc::new(object(json!({"metadata": {"namespace": "a", "name": name, "uid": name},
        "spec": {"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": name}]}}))))
}
