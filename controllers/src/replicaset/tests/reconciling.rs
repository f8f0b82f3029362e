//! Tests of the ReplicaSet controller against an in-memory server, with informers that the tests update.

use super::super::controller::Controller;
use crate::objects::Labels;
use crate::testing;
use api_client::testing::Server;
use api_client::worker::Next;
use api_client::{Informer, Key};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const SET: &str = "/apis/apps/v1/namespaces/a/replicasets/web";
const PODS: &str = "/api/v1/namespaces/a/pods";

fn set(uid: &str, replicas: i32) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {"name": "web", "namespace": "a", "uid": uid, "generation": 1},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
                 "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": []}}}})
}

fn pod(name: &str, owner: Option<&str>, version: u32) -> Value {
    let owners: Vec<Value> = owner
        .map(
            |uid| json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": uid, "controller": true}),
        )
        .into_iter()
        .collect();
    json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": []}, "status": {"phase": "Running"},
        "metadata": {"name": name, "namespace": "a", "uid": name, "resourceVersion": version.to_string(),
                     "labels": {"app": "web"}, "ownerReferences": owners}})
}

fn show(pods: &Informer<Pod>, pod: Value) {
    pods.apply(serde_json::from_value(pod).unwrap());
}

fn created(server: &Server) -> usize {
    server.requests().iter().filter(|request| **request == format!("POST {PODS}")).count()
}

fn key() -> Key {
    Key::new("a", "web")
}

// proves: CT-02
#[tokio::test(start_paused = true)]
async fn pods_that_the_watch_shows_during_a_reconciliation_are_not_created_again() {
    let server = Server::with([(SET, set("s", 3))]);
    server.put(&format!("{PODS}/orphan"), pod("orphan", None, 0));
    let pods: Arc<Informer<Pod>> = Informer::detached();
    let late = Arc::clone(&pods);
    let client = testing::client_with(&server, move |method, path| {
        // The informer catches up after the pods were listed, while the orphan is being adopted.
        if (method, path) == ("PATCH", "/api/v1/namespaces/a/pods/orphan") {
            show(&late, pod("new1", Some("s"), 1000));
            show(&late, pod("new2", Some("s"), 1001));
        }
    });
    let mut context = testing::context(&client);
    let informers = Arc::get_mut(&mut context.informers).unwrap();
    informers.pods = Arc::clone(&pods);
    informers.replica_sets.apply(serde_json::from_value::<ReplicaSet>(set("s", 2)).unwrap());
    let controller = Controller::<ReplicaSet>::new(&context);
    controller.reconcile(key()).await.unwrap();
    assert_eq!(created(&server), 2);
    let waits = controller.reconcile(key()).await.unwrap();
    assert_eq!((created(&server), waits), (0, Next::After(Duration::from_secs(1))), "neither pod was seen yet");

    context.informers.replica_sets.apply(serde_json::from_value::<ReplicaSet>(set("s", 3)).unwrap());
    show(&pods, pod("orphan", None, 1));
    controller.reconcile(key()).await.unwrap();
    assert_eq!(created(&server), 0, "the list of pods was read before the informer showed them");
    controller.reconcile(key()).await.unwrap();
    assert_eq!(created(&server), 0, "the orphan is the third");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_is_not_replaced_by_another_deletion_before_the_watch_shows_it() {
    let server = Server::with([(SET, set("s", 1))]);
    let context = testing::context(&server.client());
    context.informers.replica_sets.apply(serde_json::from_value(set("s", 1)).unwrap());
    for name in ["one", "two"] {
        server.put(&format!("{PODS}/{name}"), pod(name, Some("s"), 0));
        show(&context.informers.pods, pod(name, Some("s"), 1));
    }
    let controller = Controller::<ReplicaSet>::new(&context);
    for _ in 0..2 {
        controller.reconcile(key()).await.unwrap();
    }
    let deletions = || server.requests().iter().filter(|request| request.starts_with("DELETE")).count();
    assert_eq!(deletions(), 1);
    let gone = ["one", "two"].into_iter().find(|name| server.get(&format!("{PODS}/{name}")).is_none()).unwrap();
    context.informers.pods.delete(&Key::new("a", gone));
    context.informers.replica_sets.apply(serde_json::from_value(set("s", 0)).unwrap());
    controller.reconcile(key()).await.unwrap();
    assert_eq!(deletions(), 1, "the set has caught up and deletes the other one");
}

#[tokio::test]
async fn a_set_without_an_owner_deletes_its_newest_pod_wherever_it_runs() {
    let server = Server::with([(SET, set("s", 2))]);
    let context = testing::context(&server.client());
    context.informers.replica_sets.apply(serde_json::from_value(set("s", 2)).unwrap());
    for (name, node, year) in [("old", "a", 2010), ("older", "a", 2000), ("new", "b", 2026)] {
        let mut pod = pod(name, Some("s"), 1);
        pod["spec"]["nodeName"] = json!(node);
        pod["metadata"]["creationTimestamp"] = json!(format!("{year}-01-01T00:00:00Z"));
        server.put(&format!("{PODS}/{name}"), pod.clone());
        show(&context.informers.pods, pod);
    }
    Controller::<ReplicaSet>::new(&context).reconcile(key()).await.unwrap();
    assert_eq!(server.get(&format!("{PODS}/new")), None);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_set_adopts_no_pods() {
    for live in [Some(set("successor", 1)), None] {
        let server = Server::default();
        server.put(&format!("{PODS}/orphan"), pod("orphan", None, 1));
        live.into_iter().for_each(|set| server.put(SET, set));
        let context = testing::context(&server.client());
        context.informers.replica_sets.apply(serde_json::from_value(set("stale", 1)).unwrap());
        show(&context.informers.pods, pod("orphan", None, 1));
        let outcome = Controller::<ReplicaSet>::new(&context).reconcile(key()).await;
        assert!(outcome.is_err(), "it is retried until the informer has caught up");
        assert_eq!(server.writes(), [""; 0]);
    }
}

// proves: CT-03
#[tokio::test(start_paused = true)]
async fn a_replication_controller_keeps_its_number_of_pods() {
    const PATH: &str = "/api/v1/namespaces/a/replicationcontrollers/web";
    let mut object = set("s", 2);
    (object["apiVersion"], object["kind"]) = (json!("v1"), json!("ReplicationController"));
    object["spec"]["selector"] = json!({"app": "web"});
    let server = Server::with([(PATH, object.clone())]);
    let context = testing::context(&server.client());
    context.informers.replication_controllers.apply(serde_json::from_value(object).unwrap());
    let controller = Controller::<ReplicationController>::new(&context);
    controller.reconcile(key()).await.unwrap();
    let pods: Vec<Value> =
        server.objects().into_iter().filter(|(path, _)| path.starts_with(PODS)).map(|(_, pod)| pod).collect();
    let owner = json!({"apiVersion": "v1", "kind": "ReplicationController", "name": "web", "uid": "s", "controller": true,
        "blockOwnerDeletion": true});
    assert_eq!(pods.iter().map(|pod| &pod["metadata"]["ownerReferences"][0]).collect::<Vec<_>>(), [&owner, &owner]);
    assert_eq!(server.get(PATH).unwrap()["status"], json!({"observedGeneration": 1, "replicas": 0}));
}

#[tokio::test(start_paused = true)]
async fn changes_of_a_large_set_and_of_its_pods_are_collected() {
    for (pods, milliseconds) in [(-1, 0), (200, 0), (5200, 250), (i32::MAX, 1000)] {
        let context = testing::context(&Server::default().client());
        let controller = Controller::<ReplicaSet>::new(&context);
        let mut object = set("s", 1);
        object["status"] = json!({ "replicas": pods });
        let began = tokio::time::Instant::now();
        context.informers.replica_sets.apply(serde_json::from_value(object).unwrap());
        controller.queue.done(&controller.queue.next().await);
        assert_eq!(began.elapsed().as_millis(), milliseconds, "{pods} pods");
        for name in ["one", "two"] {
            show(&context.informers.pods, pod(name, Some("s"), 1));
        }
        assert_eq!(controller.queue.next().await, key());
        assert_eq!(began.elapsed().as_millis(), 2 * milliseconds, "{pods} pods");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_another_namespace_is_no_replica() {
    let server = Server::with([(SET, set("s", 1))]);
    let context = testing::context(&server.client());
    context.informers.replica_sets.apply(testing::typed(set("s", 1)));
    let mut foreign = pod("foreign", Some("s"), 1);
    foreign["metadata"]["namespace"] = json!("b");
    foreign["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "1"});
    show(&context.informers.pods, foreign);
    show(&context.informers.pods, pod("own", Some("s"), 2));
    Controller::<ReplicaSet>::new(&context).reconcile(key()).await.unwrap();
    assert_eq!(server.writes(), [format!("PUT {SET}/status")]);
    assert_eq!(server.get(SET).unwrap()["status"]["replicas"], 1);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_deletion_is_a_condition() {
    let server = Server::with([(SET, set("u", 0))]);
    let failing = server.clone();
    let client =
        testing::client_with(&server, move |method, _| failing.fail_requests((method == "DELETE").then_some(403)));
    let context = testing::context(&client);
    context.informers.replica_sets.apply(testing::typed(server.get(SET).unwrap()));
    show(&context.informers.pods, pod("p", Some("u"), 1));
    assert!(Controller::<ReplicaSet>::new(&context).reconcile(key()).await.is_err());
    assert_eq!(server.get(SET).unwrap()["status"]["conditions"][0]["message"], "unable to delete pods: InternalError");
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_while_a_selector_is_compared_with_many_pods() {
    let server = Server::with([(SET, set("s", 0))]);
    let context = testing::context(&server.client());
    context.informers.replica_sets.apply(serde_json::from_value(set("s", 0)).unwrap());
    for number in 0..4000 {
        show(&context.informers.pods, json!({"metadata": {"name": number.to_string(), "namespace": "a"}}));
    }
    let controller = Controller::<ReplicaSet>::new(&context);
    let (outcome, polls) = crate::testing::count_polls(controller.reconcile(key())).await;
    outcome.unwrap();
    assert!(polls > 20, "{polls}");
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_does_not_exist_is_not_queued() {
    let context = testing::context(&Server::default().client());
    let controller = Controller::<ReplicaSet>::new(&context);
    show(&context.informers.pods, pod("p", Some("s"), 1));
    show(&context.informers.pods, pod("p", None, 2));
    assert!(controller.queue.is_empty());
    context.informers.replica_sets.apply(testing::typed(set("s", 1)));
    assert_eq!(controller.queue.len(), 1);
}

#[tokio::test]
async fn other_tasks_run_while_a_set_compares_a_long_selector() {
    let labels: Labels = (0..4096).map(|number| (format!("k{number}"), String::new())).collect();
    let absent: Vec<Value> = labels.keys().map(|key| json!({"key": key, "operator": "DoesNotExist"})).collect();
    let values = json!([{"key": "app", "operator": "NotIn", "values": labels.keys().collect::<Vec<_>>()}]);
    for selector in [json!({"matchExpressions": absent}), json!({"matchExpressions": values})] {
        let mut set = set("s", 64);
        set["spec"]["selector"] = selector;
        assert_eq!(status_after_yielding(set).await["fullyLabeledReplicas"], 64);
    }
}

#[tokio::test]
async fn other_tasks_run_while_a_set_counts_fully_labeled_pods() {
    let labels: Labels = (0..4096).map(|number| (format!("k{number}"), String::new())).collect();
    let mut set = set("s", 64);
    set["spec"]["template"]["metadata"]["labels"] = json!(labels);
    assert_eq!(status_after_yielding(set).await["fullyLabeledReplicas"], Value::Null);
}

/// Reconciles a set that owns 64 pods, asserts that this yields often, and returns the status.
async fn status_after_yielding(set: Value) -> Value {
    let server = Server::with([(SET, set)]);
    let context = testing::context(&server.client());
    context.informers.replica_sets.apply(testing::typed(server.get(SET).unwrap()));
    for number in 0..64 {
        show(&context.informers.pods, pod(&format!("p{number}"), Some("s"), 1));
    }
    let controller = Controller::<ReplicaSet>::new(&context);
    let (outcome, polls) = crate::testing::count_polls(controller.reconcile(key())).await;
    outcome.unwrap();
    assert!(polls > 20, "{polls}");
    server.get(SET).unwrap()["status"].clone()
}

#[tokio::test(start_paused = true)]
async fn a_replica_set_with_a_rejected_pod_is_queued_when_another_becomes_available() {
    let mut set = set("s", 2);
    set["spec"]["minReadySeconds"] = json!(600);
    let server = Server::with([(SET, set)]);
    let failing = server.clone();
    let client = testing::client_with(&server, move |_, path| failing.fail_requests((path == PODS).then_some(403)));
    let context = testing::context(&client);
    context.informers.replica_sets.apply(testing::typed(server.get(SET).unwrap()));
    let mut ready = pod("ready", Some("s"), 1);
    ready["status"] = testing::just_ready();
    show(&context.informers.pods, ready);
    let controller = Controller::<ReplicaSet>::new(&context);
    assert!(controller.reconcile(key()).await.is_err());
    assert!(testing::has_delayed_key(&controller.queue).await);
}

#[tokio::test(start_paused = true)]
async fn pods_that_keep_failing_are_replaced_after_a_delay() {
    let server = Server::with([(SET, set("s", 1))]);
    let (context, events) = testing::context_with_events(&server.client());
    context.informers.replica_sets.apply(testing::typed(set("s", 1)));
    for number in 0..20 {
        let mut failed = pod(&format!("p{number}"), Some("s"), 1);
        failed["status"]["phase"] = json!("Failed");
        failed["metadata"]["creationTimestamp"] = json!(jiff::Timestamp::now());
        show(&context.informers.pods, failed);
    }
    let next = Controller::<ReplicaSet>::new(&context).reconcile(key()).await.unwrap();
    assert_eq!(created(&server), 0);
    assert!(matches!(next, Next::After(_)), "{next:?}");
    let event =
        "replicaset-controller DelayedCreate Many pods have failed recently; waiting up to 30s before creating more";
    assert_eq!(testing::posted_events(&events).await, [event]);
}
