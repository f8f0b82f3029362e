use super::controller::Controller;
use super::fit::{Fit, fit, target, template_for};
use super::plan::{self, Observed};
use crate::testing;
use api_client::testing::Server;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use std::sync::Arc;

const NOW: &str = "2026-01-01T01:00:00Z";

fn set(strategy: Value) -> DaemonSet {
    let template =
        json!({"metadata": {"labels": {"app": "agent"}}, "spec": {"nodeSelector": {"os": "linux"}, "containers": []}});
    let spec = json!({"selector": {"matchLabels": {"app": "agent"}}, "template": template, "updateStrategy": strategy});
    serde_json::from_value(
        json!({"metadata": {"name": "agent", "namespace": "a", "uid": "u", "generation": 2}, "spec": spec}),
    )
    .unwrap()
}

fn rolling(unavailable: Value, surge: Value) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}})
}

fn node(name: &str, taint: &str) -> Arc<Node> {
    let taints: Vec<Value> =
        taint.split_once(':').map(|(key, effect)| json!({"key": key, "effect": effect})).into_iter().collect();
    let object = json!({"metadata": {"name": name, "labels": {"os": "linux"}}, "spec": {"taints": taints}});
    Arc::new(serde_json::from_value(object).unwrap())
}

/// A pod from a short description, such as `p1 n1 new ready`.
fn pod(text: &str) -> Arc<Pod> {
    let words: Vec<&str> = text.split(' ').collect();
    let has = |word: &str| words.contains(&word);
    let hash = if has("new") { "h2" } else { "h1" };
    let mut object = json!({"metadata": {"name": words[0], "namespace": "a", "labels": {"controller-revision-hash": hash}},
        "spec": {"nodeName": words[1], "containers": []}, "status": {"phase": if has("failed") { "Failed" } else { "Running" }}});
    if has("ready") {
        object["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    }
    if has("terminating") {
        object["metadata"]["deletionTimestamp"] = json!(NOW);
    }
    Arc::new(serde_json::from_value(object).unwrap())
}

fn check(strategy: Value, nodes: &[&str], pods: &[&str], expected: &str) {
    let nodes = nodes.iter().map(|text| node(&text[..2], text[2..].trim_start()));
    let all: Vec<_> = pods.iter().map(|text| pod(text)).collect();
    let (set, now) = (set(strategy), NOW.parse::<Timestamp>().unwrap());
    let nodes: Vec<_> = nodes.map(|node| (fit(&set, &node), node)).collect();
    let plan = plan::plan(&Observed { set: &set, nodes: &nodes, pods: &all, hash: "h2", now });
    let names =
        |pods: &[Arc<Pod>]| pods.iter().map(|pod| pod.metadata.name.clone().unwrap()).collect::<Vec<_>>().join(" ");
    let shown =
        format!("create [{}] delete [{}] ended [{}]", plan.create.join(" "), names(&plan.delete), names(&plan.ended));
    assert_eq!(shown, expected, "{pods:?}");
}

// proves: CT-05
#[test]
fn each_matching_node_gets_one_pod() {
    let strategy = || rolling(json!(1), json!(0));
    check(strategy(), &["n1", "n2"], &["p1 n1 new ready"], "create [n2] delete [] ended []");
    check(strategy(), &["n1"], &["p1 n1 new ready", "p2 n1 new"], "create [] delete [p2] ended []");
    check(strategy(), &["n1"], &["p1 n1 new failed"], "create [] delete [] ended [p1]");
    check(strategy(), &["n1"], &["p1 n1 new terminating"], "create [] delete [] ended []");
    check(strategy(), &["n1 a:NoSchedule"], &["p1 n1 new ready"], "create [] delete [] ended []");
    check(strategy(), &["n1 a:NoSchedule", "n2 a:NoExecute"], &["p2 n2 new ready"], "create [] delete [p2] ended []");
}

// proves: CT-05
#[test]
fn an_update_replaces_as_many_pods_as_may_be_unavailable() {
    let old = ["p1 n1 ready", "p2 n2 ready", "p3 n3 ready"];
    let nodes = ["n1", "n2", "n3"];
    check(rolling(json!(1), json!(0)), &nodes, &old, "create [] delete [p1] ended []");
    check(rolling(json!("50%"), json!(0)), &nodes, &old, "create [] delete [p1 p2] ended []");
    check(json!({"type": "OnDelete"}), &nodes, &old, "create [] delete [] ended []");
    let broken = ["p1 n1 ready", "p2 n2", "p3 n3 new"];
    check(rolling(json!(1), json!(0)), &nodes, &broken, "create [] delete [p2] ended []");
}

// proves: CT-05
#[test]
fn with_a_surge_an_old_pod_stays_until_the_new_one_is_available() {
    let (nodes, strategy) = (["n1", "n2"], || rolling(json!(0), json!(1)));
    check(strategy(), &nodes, &["p1 n1 ready", "p2 n2 ready"], "create [n1] delete [] ended []");
    check(strategy(), &nodes, &["p1 n1 ready", "p2 n2 ready", "q1 n1 new"], "create [] delete [] ended []");
    check(strategy(), &nodes, &["p1 n1 ready", "p2 n2 ready", "q1 n1 new ready"], "create [] delete [p1] ended []");
    check(strategy(), &nodes, &["p2 n2 ready", "q1 n1 new ready"], "create [n2] delete [] ended []");
}

// proves: CT-05
#[test]
fn a_failed_pod_is_not_joined_by_more_pods() {
    let strategy = || rolling(json!(0), json!(1));
    check(strategy(), &["n1"], &["p1 n1 new failed"], "create [] delete [] ended [p1]");
    check(strategy(), &["n1"], &["p1 n1 new terminating"], "create [n1] delete [] ended []");
}

// proves: CT-05
#[test]
fn a_failed_pod_does_not_stop_the_update_of_other_nodes() {
    let nodes = ["n1", "n2", "n3"];
    let pods = ["p1 n1 new failed", "p2 n2 ready", "p3 n3 ready"];
    check(rolling(json!(2), json!(0)), &nodes, &pods, "create [] delete [p2] ended [p1]");
    check(rolling(json!(0), json!(1)), &nodes, &pods, "create [n2] delete [] ended [p1]");
    let pods = ["p1 n1 failed", "p2 n2 ready", "p3 n3 ready"];
    check(rolling(json!(2), json!(0)), &nodes, &pods, "create [] delete [p1 p2] ended []");
}

#[test]
fn daemons_tolerate_nodes_with_problems_and_are_created_for_one_node() {
    let set = set(json!({}));
    assert_eq!(fit(&set, &node("n1", "node.kubernetes.io/not-ready:NoExecute")), Fit::Yes);
    assert_eq!(fit(&set, &node("n1", "node.kubernetes.io/network-unavailable:NoSchedule")), Fit::Keep);
    let mut other = Node::clone(&node("n1", ""));
    other.metadata.labels = None;
    assert_eq!(fit(&set, &other), Fit::No);
    let template = template_for(&set, "h2", "n7");
    let pod = Pod { metadata: template.metadata.unwrap(), spec: template.spec, status: None };
    let labels = pod.metadata.labels.as_ref().unwrap();
    assert_eq!((target(&pod), labels["controller-revision-hash"].as_str()), (Some("n7"), "h2"));
}

#[test]
fn the_status_counts_nodes() {
    let (set, now) = (set(json!({})), NOW.parse::<Timestamp>().unwrap());
    let nodes = [node("n1", ""), node("n2", ""), node("n3", "a:NoExecute")].map(|node| (fit(&set, &node), node));
    let pods = [pod("p1 n1 new ready"), pod("p3 n3")];
    let status = plan::status(&Observed { set: &set, nodes: &nodes, pods: &pods, hash: "h2", now }, true);
    assert_eq!(
        (status.desired_number_scheduled, status.current_number_scheduled, status.number_misscheduled),
        (2, 1, 1)
    );
    assert_eq!((status.number_ready, status.number_available, status.number_unavailable), (1, Some(1), Some(1)));
    assert_eq!((status.updated_number_scheduled, status.observed_generation), (Some(1), Some(2)));
}

#[tokio::test]
async fn a_set_is_reconciled_when_a_pod_loses_its_owner_and_its_labels_at_once() {
    let context = testing::context(&Server::default().client());
    let controller = Controller::new(&context);
    context.informers.daemon_sets.apply(set(json!({})));
    controller.queue.done(&controller.queue.next().await);
    let owner = json!({"kind": "DaemonSet", "name": "agent", "uid": "u", "controller": true});
    for (version, owners) in [("1", json!([owner])), ("2", json!([]))] {
        let metadata = json!({"name": "p", "namespace": "a", "resourceVersion": version, "ownerReferences": owners});
        context.informers.pods.apply(testing::typed(json!({"metadata": metadata})));
        assert_eq!(controller.queue.len(), 1, "version {version}");
        controller.queue.done(&controller.queue.next().await);
    }
}

#[test]
fn a_large_template_is_not_copied_for_each_node() {
    let mut set = set(json!({}));
    let container = testing::typed(json!({"name": "c", "args": vec!["a"; 300_000]}));
    set.spec.template.spec.as_mut().unwrap().containers.push(container);
    let node = node("n1", "node.kubernetes.io/not-ready:NoExecute");
    assert!((0..5000).all(|_| fit(&set, &node) == Fit::Yes));
}

#[tokio::test]
async fn a_generation_is_observed_also_if_its_pods_are_rejected() {
    let path = "/apis/apps/v1/namespaces/a/daemonsets/agent";
    let server = Server::with([(path, json!(set(json!({}))))]);
    let own = server.clone();
    let client =
        testing::client_with(&server, move |_, path| own.fail_requests(path.ends_with("/pods").then_some(403)));
    let context = testing::context(&client);
    context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
    context.informers.nodes.apply(Node::clone(&node("n1", "")));
    assert!(Controller::new(&context).reconcile(api_client::Key::new("a", "agent")).await.is_err());
    assert_eq!(server.get(path).unwrap()["status"]["observedGeneration"], 2);
}

#[tokio::test(start_paused = true)]
async fn a_daemon_set_stops_creating_revisions_that_collide() {
    let path = "/apis/apps/v1/namespaces/a/daemonsets/agent";
    let mut colliding = set(json!({}));
    colliding.status.get_or_insert_default().collision_count = Some(98);
    let server = Server::with([(path, json!(colliding))]);
    let (context, events) = testing::context_with_events(&server.client());
    let controller = Controller::new(&context);
    let revisions = || server.objects().into_iter().filter(|(own, _)| own.contains("/controllerrevisions/"));
    for _ in 0..10 {
        context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
        if controller.reconcile(api_client::Key::new("a", "agent")).await.is_err() {
            break;
        }
        for (own, mut revision) in revisions() {
            revision["data"]["changed"] = json!(true);
            server.put(&own, revision);
        }
    }
    assert_eq!(revisions().count(), 3);
    assert_eq!(
        testing::posted_events(&events).await,
        ["daemonset-controller FailedCreate Failed to create a ControllerRevision: too many hash collisions"]
    );
}

#[tokio::test]
async fn other_tasks_run_while_many_nodes_are_checked() {
    let context = testing::context(&Server::default().client());
    context.informers.daemon_sets.apply(set(json!({})));
    for number in 0..3000 {
        context.informers.nodes.apply(testing::typed(json!({"metadata": {"name": format!("n{number}")}})));
    }
    let controller = Controller::new(&context);
    let (outcome, polls) = crate::testing::count_polls(controller.reconcile(api_client::Key::new("a", "agent"))).await;
    outcome.unwrap();
    assert!(polls > 20, "{polls}");
}

#[tokio::test]
async fn a_worker_queues_the_sets_after_a_change_of_a_node() {
    let context = testing::context(&Server::default().client());
    let controller = Controller::new(&context);
    context.informers.daemon_sets.apply(set(json!({})));
    controller.queue.done(&controller.queue.next().await);
    context.informers.nodes.apply(Node::clone(&node("n1", "")));
    assert!(controller.queue.is_empty());
    assert_eq!(controller.queue.next().await.name, "agent");
}

#[tokio::test(start_paused = true)]
async fn a_set_is_queued_for_the_time_when_the_pod_of_a_surge_becomes_available() {
    let path = "/apis/apps/v1/namespaces/a/daemonsets/agent";
    let mut set = set(rolling(json!(0), json!(1)));
    set.spec.min_ready_seconds = Some(600);
    let server = Server::with([(path, json!(set))]);
    let context = testing::context(&server.client());
    context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
    context.informers.nodes.apply(Node::clone(&node("n1", "")));
    let hash = crate::deployment::template::hash(&set.spec.template, 0);
    let mut long_ready = testing::just_ready();
    long_ready["conditions"][0]["lastTransitionTime"] = json!("2020-01-01T00:00:00Z");
    for (name, hash, status) in [("p1", "old", long_ready), ("p2", hash.as_str(), testing::just_ready())] {
        let owner = json!({"kind": "DaemonSet", "name": "agent", "uid": "u", "controller": true});
        let labels = json!({"app": "agent", "controller-revision-hash": hash});
        let metadata = json!({"name": name, "namespace": "a", "labels": labels, "ownerReferences": [owner]});
        let spec = json!({"nodeName": "n1", "containers": []});
        context.informers.pods.apply(testing::typed(json!({"metadata": metadata, "spec": spec, "status": status})));
    }
    let controller = Controller::new(&context);
    controller.reconcile(api_client::Key::new("a", "agent")).await.unwrap();
    assert_eq!(server.get(path).unwrap()["status"]["numberAvailable"], 1);
    assert!(testing::has_delayed_key(&controller.queue).await);
}

#[tokio::test]
async fn a_change_of_the_set_resets_the_delay_before_a_failed_pod_is_replaced() {
    let path = "/apis/apps/v1/namespaces/a/daemonsets/agent";
    let server = Server::with([(path, json!(set(json!({"type": "OnDelete"}))))]);
    let context = testing::context(&server.client());
    context.informers.nodes.apply(Node::clone(&node("n1", "")));
    let controller = Controller::new(&context);
    for generation in [2, 3] {
        let mut set = server.get(path).unwrap();
        set["metadata"]["generation"] = json!(generation);
        server.put(path, set);
        context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
        let owner = json!({"kind": "DaemonSet", "name": "agent", "uid": "u", "controller": true});
        let metadata = json!({"name": "p", "namespace": "a", "labels": {"app": "agent"}, "ownerReferences": [owner]});
        let spec = json!({"nodeName": "n1", "containers": []});
        let pod_path = "/api/v1/namespaces/a/pods/p";
        server.put(pod_path, json!({"metadata": metadata, "spec": spec, "status": {"phase": "Failed"}}));
        context.informers.pods.apply(testing::typed(server.get(pod_path).unwrap()));
        controller.reconcile(api_client::Key::new("a", "agent")).await.unwrap();
        assert_eq!(server.get(pod_path), None, "generation {generation}");
        context.informers.pods.delete(&api_client::Key::new("a", "p"));
    }
}

#[tokio::test]
async fn a_duplicate_revision_is_deleted_and_its_pods_keep_running() {
    let (server, set) = (Server::default(), set(rolling(json!(3), json!(0))));
    let context = testing::context(&server.client());
    let (revisions, pods) = ("/apis/apps/v1/namespaces/a/controllerrevisions", "/api/v1/namespaces/a/pods");
    for (number, name) in ["old", "duplicate", "current"].into_iter().enumerate() {
        let owner = json!({"kind": "DaemonSet", "name": "agent", "uid": "u", "controller": true});
        let labels = json!({"app": "agent", "controller-revision-hash": name});
        let metadata =
            json!({"name": name, "namespace": "a", "uid": name, "labels": labels, "ownerReferences": [owner]});
        let store = |collection: &str, object: Value| {
            let path = format!("{collection}/{name}");
            server.put(&path, object);
            server.get(&path).unwrap()
        };
        let template = if name == "old" { json!({}) } else { json!(set.spec.template) };
        let revision = json!({"metadata": metadata, "revision": number, "data": {"spec": {"template": template}}});
        let mut revision: ControllerRevision = testing::typed(store(revisions, revision));
        api_client::Cached::trim(&mut revision);
        context.informers.revisions.apply(revision);
        let pod = json!({"metadata": metadata, "spec": {"nodeName": name, "containers": []}});
        context.informers.pods.apply(testing::typed(store(pods, pod)));
        context.informers.nodes.apply(Node::clone(&node(name, "")));
    }
    context.informers.daemon_sets.apply(set);
    let controller = Controller::new(&context);
    // The informers do not show the writes yet.
    for _ in 0..2 {
        controller.reconcile(api_client::Key::new("a", "agent")).await.unwrap();
    }
    let hashes = |collection: &str| -> Value {
        let objects = ["old", "duplicate", "current"].map(|name| server.get(&format!("{collection}/{name}")));
        objects.iter().flatten().map(|one| one["metadata"]["labels"]["controller-revision-hash"].clone()).collect()
    };
    assert_eq!(hashes(revisions), json!(["old", "current"]));
    assert_eq!(hashes(pods), json!(["old", "current", "current"]));
}

/// Parsing it for each node would take minutes without optimization.
#[test]
fn a_long_percentage_is_not_parsed_for_each_node() {
    let set = set(rolling(json!(0), json!("0".repeat(1_400_000) + "1%")));
    let nodes: Vec<_> = (0..10_000).map(|number| (Fit::Yes, node(&format!("n{number}"), ""))).collect();
    let plan = plan::plan(&Observed { set: &set, nodes: &nodes, pods: &[], hash: "h2", now: NOW.parse().unwrap() });
    assert_eq!(plan.create[0], "n0");
}

#[tokio::test]
async fn a_set_creates_no_pod_that_it_would_release() {
    let (path, mut set) = ("/apis/apps/v1/namespaces/a/daemonsets/agent", json!(set(json!({}))));
    set["spec"]["selector"]["matchExpressions"] =
        json!([{"key": "controller-revision-hash", "operator": "DoesNotExist"}]);
    let server = Server::with([(path, set)]);
    let context = testing::context(&server.client());
    context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
    context.informers.nodes.apply(Node::clone(&node("n1", "")));
    let outcome = Controller::new(&context).reconcile(api_client::Key::new("a", "agent")).await;
    assert!(!server.writes().iter().any(|write| write.ends_with("/pods")));
    assert!(outcome.unwrap_err().to_string().contains("selector"));
}

#[test]
fn an_update_that_no_node_tolerates_keeps_the_pods_if_its_limits_are_percentages() {
    for strategy in [rolling(json!(0), json!("10%")), rolling(json!("10%"), json!(0))] {
        check(strategy, &["n1 a:NoSchedule"], &["p1 n1 ready"], "create [] delete [] ended []");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_pod_is_rejected_does_not_keep_the_set_from_other_nodes() {
    use tower::ServiceExt;
    let path = "/apis/apps/v1/namespaces/a/daemonsets/agent";
    let server = Server::with([(path, json!(set(json!({}))))]);
    let own = server.clone();
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let server = own.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await?;
            server.deny_requests(String::from_utf8_lossy(&body).contains(r#"["n1"]"#).then_some(403));
            server.service().oneshot(http::Request::from_parts(head, body.into())).await
        }
    });
    let context = testing::context(&kube::Client::new(service, "a"));
    for name in ["n1", "n2"] {
        context.informers.nodes.apply(Node::clone(&node(name, "")));
    }
    super::controller::start(&context);
    for _ in 0..10 {
        context.informers.daemon_sets.apply(testing::typed(server.get(path).unwrap()));
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    assert_eq!(server.objects().iter().filter(|(path, _)| path.contains("/pods/")).count(), 1);
}
