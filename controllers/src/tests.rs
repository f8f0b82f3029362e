//! Tests of several controllers with objects that are created and deleted while a watch is expired.

use crate::testing::{self, typed};
use crate::{Informers, Selection};
use api_client::testing::Server;
use api_client::{Cached, Informer};
use daemon::Supervisor;
use kube::api::WatchParams;
use kube::client::Body;
use kube::{Api, Client, Resource};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Time between two lists, on the paused clock.
const GAP: Duration = Duration::from_secs(600);

/// Starts an informer whose lists are empty, and whose watches expire at once.
fn expiring<K: Cached + Resource<DynamicType = ()>>() -> Arc<Informer<K>> {
    let metadata = json!({"resourceVersion": "1000", "annotations": {"k8s.io/initial-events-end": "true"}});
    let end = json!({"type": "BOOKMARK", "object": {"apiVersion": K::api_version(&()), "kind": K::kind(&()), "metadata": metadata}});
    let gone = json!({"type": "ERROR", "object": {"status": "Failure", "code": 410}});
    let mut delay = Duration::ZERO;
    let service = tower::service_fn(move |_: http::Request<Body>| {
        let (events, delay) = (format!("{end}\n{gone}\n"), std::mem::replace(&mut delay, GAP));
        async move {
            sleep(delay).await;
            Ok::<_, Infallible>(http::Response::new(Body::from(events.into_bytes())))
        }
    });
    Informer::start(Api::all(Client::new(service, "a")), WatchParams::default(), &Supervisor::new())
}

/// Runs controllers, and removes the only object of `collection` between two lists. Returns the writes after the second list.
async fn writes_after_list(server: &Server, names: &[&str], informers: Informers, collection: &str) -> Vec<String> {
    let mut context = testing::context(&server.client());
    Arc::make_mut(&mut context.options).selection = Selection::parse(names.iter().copied()).unwrap();
    context.informers = Arc::new(informers);
    crate::start(&context);
    sleep(GAP / 2).await;
    let (path, _) = server.objects().into_iter().find(|(path, _)| path.starts_with(collection)).expect(collection);
    server.remove(&path);
    server.requests();
    sleep(GAP / 4).await;
    assert_eq!(server.requests(), [""; 0], "the controller is idle");
    sleep(GAP / 2).await;
    server.writes()
}

async fn assert_created_again(server: &Server, names: &[&str], informers: Informers, collection: &str) {
    let writes = writes_after_list(server, names, informers, collection).await;
    assert!(writes.contains(&format!("POST {collection}")), "{collection}: {writes:?}");
}

fn object(spec: &Value) -> Value {
    json!({"metadata": {"namespace": "a", "name": "x", "uid": "x"}, "spec": spec})
}

#[tokio::test(start_paused = true)]
async fn a_default_object_of_a_namespace_that_no_watch_showed_is_created_again() {
    for (name, collection) in [
        ("serviceaccount-controller", "/api/v1/namespaces/a/serviceaccounts"),
        ("root-ca-certificate-publisher-controller", "/api/v1/namespaces/a/configmaps"),
    ] {
        let mut informers = Informers::detached();
        (informers.service_accounts, informers.root_ca_config_maps) = (expiring(), expiring());
        informers.namespaces.apply(typed(json!({"metadata": {"name": "a"}})));
        assert_created_again(&Server::default(), &[name], informers, collection).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_a_replica_set_that_no_watch_showed_is_created_again() {
    let (path, labels) = ("/apis/apps/v1/namespaces/a/replicasets/x", json!({"app": "x"}));
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": []}});
    let set = object(&json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template}));
    let (server, mut informers) = (Server::with([(path, set.clone())]), Informers::detached());
    informers.pods = expiring();
    informers.replica_sets.apply(typed(set));
    let names = ["replicaset-controller", "replicationcontroller-controller"];
    assert_created_again(&server, &names, informers, "/api/v1/namespaces/a/pods").await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_released_after_a_pod_that_no_watch_showed() {
    let path = "/api/v1/namespaces/a/persistentvolumeclaims/x";
    let mut claim = object(&json!({}));
    claim["metadata"]["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
    claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "x"}});
    let pod = object(&json!({"nodeName": "n", "containers": [], "volumes": [volume]}));
    let server = Server::with([(path, claim.clone()), ("/api/v1/namespaces/a/pods/x", pod)]);
    let mut informers = Informers::detached();
    informers.pods = expiring();
    informers.claims.apply(typed(claim));
    let names = ["persistentvolumeclaim-protection-controller"];
    let writes = writes_after_list(&server, &names, informers, "/api/v1/namespaces/a/pods").await;
    assert_eq!((writes, server.get(path)), (vec![format!("PUT {path}")], None));
}
