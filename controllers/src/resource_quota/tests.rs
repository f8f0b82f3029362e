use super::controller::{Controller, Kinds};
use super::plan::{self, Counting};
use crate::discover::Kind;
use crate::testing;
use api_client::Key;
use api_client::testing::Server;
use api_client::worker::Next;
use api_machinery::gvk::GroupResource;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota};
use kube::core::ApiResource;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

const QUOTA: &str = "/api/v1/namespaces/a/resourcequotas/q";

fn quota(hard: Value, status: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "a"},
        "spec": {"hard": hard}, "status": status})
}

async fn controller(server: &Server) -> Arc<Controller> {
    controller_with(server.client()).await
}

async fn controller_with(client: kube::Client) -> Arc<Controller> {
    let context = testing::context(&client);
    let controller = Controller::new(client, context.informers, context.supervisor);
    let kind = |kind: &str, plural: &str| Kind {
        resource: ApiResource {
            group: String::new(),
            version: "v1".to_owned(),
            api_version: "v1".to_owned(),
            kind: kind.to_owned(),
            plural: plural.to_owned(),
        },
        namespaced: true,
        is_preferred: true,
        verbs: vec!["list".to_owned()],
    };
    let all = vec![kind("Pod", "pods"), kind("Service", "services")];
    *controller.kinds.lock().await = Kinds { all, discovered: Some(Instant::now()) };
    Arc::new(controller)
}

// proves: CT-11
#[tokio::test]
async fn the_usage_is_that_of_the_objects_in_the_namespace() {
    let pod = |phase: &str, cpu: &str| {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": {"containers": containers}, "status": {"phase": phase}})
    };
    let hard = json!({"pods": "5", "requests.cpu": "4", "services": "2", "count/unknown.example.com": "1"});
    let stale = json!({"hard": {"pods": "5"}, "used": {"pods": "4", "old": "1"}});
    let server = Server::with([
        (QUOTA, quota(hard.clone(), stale)),
        ("/api/v1/namespaces/a/pods/x", pod("Running", "500m")),
        ("/api/v1/namespaces/a/pods/y", pod("Pending", "1")),
        ("/api/v1/namespaces/a/pods/z", pod("Succeeded", "1")),
        ("/api/v1/namespaces/b/pods/x", pod("Running", "1")),
    ]);
    let (controller, key) = (controller(&server).await, Key::new("a", "q"));
    assert_eq!(controller.work(&key).await.unwrap(), Next::After(Duration::from_secs(10)));
    let used = json!({"pods": "2", "requests.cpu": "1500m", "services": "0"});
    assert_eq!(server.get(QUOTA).unwrap()["status"], json!({"hard": hard, "used": used}));
    server.remove("/api/v1/namespaces/a/pods/y");
    assert_eq!(controller.work(&key).await.unwrap(), Next::After(Duration::from_secs(300)));
    assert_eq!(server.get(QUOTA).unwrap()["status"]["used"]["requests.cpu"], "500m");
    server.requests();
    controller.work(&key).await.unwrap();
    assert_eq!(server.writes(), [""; 0], "nothing has changed");
}

// proves: CT-11
#[tokio::test]
async fn a_request_that_is_charged_during_the_count_is_not_lost() {
    let server = Server::with([(QUOTA, quota(json!({"pods": "5"}), json!({})))]);
    let (own, charged) =
        (server.clone(), quota(json!({"pods": "5"}), json!({"hard": {"pods": "5"}, "used": {"pods": "1"}})));
    let client = testing::client_with(&server, move |method, path| {
        if method == "GET" && path.ends_with("/pods") && own.get(QUOTA).unwrap()["status"] == json!({}) {
            own.put(QUOTA, charged.clone());
        }
    });
    let context = testing::context(&client);
    let racing = Arc::new(Controller::new(client, context.informers, context.supervisor));
    std::mem::swap(&mut *racing.kinds.lock().await, &mut *controller(&server).await.kinds.lock().await);
    assert_eq!(racing.work(&Key::new("a", "q")).await.unwrap(), Next::After(Duration::from_millis(250)));
    assert_eq!(server.get(QUOTA).unwrap()["status"]["used"]["pods"], "1");
}

// proves: CT-11
#[test]
fn only_limits_that_depend_on_the_content_need_whole_objects() {
    let counting = |hard: Value, resource: &str| {
        let quota: ResourceQuota = serde_json::from_value(quota(hard, json!({}))).unwrap();
        plan::counting(&quota, GroupResource { group: "", resource })
    };
    assert_eq!(counting(json!({"count/pods": "1", "secrets": "1"}), "pods"), Counting::Number);
    assert_eq!(counting(json!({"count/pods": "1", "pods": "1"}), "pods"), Counting::Content);
    assert_eq!(counting(json!({"secrets": "1"}), "secrets"), Counting::Number);
    assert_eq!(counting(json!({"secrets": "1"}), "pods"), Counting::Nothing);
}

// proves: CT-11
#[test]
fn a_pod_that_ends_or_shrinks_is_recounted() {
    let pod = |phase: &str, cpu: &str| -> Pod {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        serde_json::from_value(json!({"metadata": {}, "spec": {"containers": containers}, "status": {"phase": phase}}))
            .unwrap()
    };
    assert!(!plan::is_recounted(&pod("Pending", "1"), &pod("Running", "1")));
    assert!(plan::is_recounted(&pod("Running", "1"), &pod("Failed", "1")));
    assert!(plan::is_recounted(&pod("Running", "2"), &pod("Running", "1")));
}

#[tokio::test]
async fn a_kind_that_cannot_be_listed_keeps_its_usage_while_others_are_counted() {
    let hard = json!({"pods": "5", "services": "2"});
    let server = Server::with([(QUOTA, quota(hard.clone(), json!({"used": {"pods": "5", "services": "1"}})))]);
    let own = server.clone();
    let client =
        testing::client_with(&server, move |_, path| own.fail_requests(path.ends_with("/services").then_some(500)));
    let context = testing::context(&client);
    let failing = Arc::new(Controller::new(client, context.informers, context.supervisor));
    std::mem::swap(&mut *failing.kinds.lock().await, &mut *controller(&server).await.kinds.lock().await);
    assert!(failing.work(&Key::new("a", "q")).await.is_err());
    assert_eq!(server.get(QUOTA).unwrap()["status"], json!({"hard": hard, "used": {"pods": "0", "services": "1"}}));
}

#[test]
fn a_resize_of_a_sidecar_or_of_the_whole_pod_is_recounted() {
    let pod = |sidecar: &str, whole: &str| -> Pod {
        let sidecars = json!([{"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": sidecar}}}]);
        let spec = json!({"containers": [], "initContainers": sidecars, "resources": {"requests": {"cpu": whole}}});
        testing::typed(json!({"metadata": {}, "spec": spec}))
    };
    assert!(plan::is_recounted(&pod("2", "4"), &pod("1", "4")));
    assert!(plan::is_recounted(&pod("2", "4"), &pod("2", "3")));
}

#[tokio::test]
async fn the_pods_of_a_quota_are_read_in_pieces() {
    let server = Server::with([(QUOTA, quota(json!({"pods": "100"}), json!({})))]);
    let (controller, key) = (controller(&server).await, Key::new("a", "q"));
    testing::assert_reads_in_pieces(&server, "/api/v1/namespaces/a/pods", controller.work(&key)).await.unwrap();
    assert_eq!(server.get(QUOTA).unwrap()["status"]["used"]["pods"], "64");
}

#[test]
fn the_end_of_a_resize_is_recounted() {
    let pod = |generation: i64, kinds: &[&str]| -> Pod {
        let conditions: Value = kinds
            .iter()
            .map(|kind| json!({"type": kind, "status": "True", "observedGeneration": generation}))
            .collect();
        testing::typed(json!({"metadata": {}, "spec": {"containers": []}, "status": {"conditions": conditions}}))
    };
    let resized = pod(2, &["Ready"]);
    assert!(plan::is_recounted(&pod(1, &["Ready"]), &resized));
    assert!(plan::is_recounted(&pod(2, &["Ready", "PodResizeInProgress"]), &resized));
    assert!(!plan::is_recounted(&pod(1, &[]), &pod(1, &["Ready"])));
}

#[tokio::test]
async fn the_quotas_of_a_namespace_occupy_one_worker() {
    let controller = controller(&Server::default()).await;
    for (namespace, name) in [("a", "1"), ("a", "2"), ("b", "1")] {
        controller.queue.add(Key::new(namespace, name));
    }
    assert_eq!(controller.queue.next().await, Key::new("a", "1"));
    assert_eq!(controller.queue.next().await, Key::new("b", "1"));
}

#[tokio::test(start_paused = true)]
async fn a_handler_leaves_the_search_of_many_quotas_to_a_task() {
    let context = testing::context(&Server::default().client());
    let controller = Controller::new(context.client, Arc::clone(&context.informers), context.supervisor);
    let add = |name: &str| {
        let quota = json!({"metadata": {"namespace": "a", "name": name}, "spec": {"hard": {"pods": "1"}}});
        context.informers.quotas.apply(testing::typed(quota));
    };
    for number in 0..300 {
        add(&format!("q{number}"));
    }
    controller.recount(GroupResource { group: "", resource: "pods" }, &testing::typed(json!({"namespace": "a"})));
    // Only a search that runs after the handler finds this quota, whose name is the first.
    add("late");
    assert_eq!(controller.queue.next().await, Key::new("a", "late"));
}

#[test]
fn a_handler_reads_only_a_part_of_a_large_quota() {
    let may_count = |limits: usize, resource: &str| {
        let hard = (0..limits).map(|number| (format!("requests.example.com/{number}"), json!("1"))).collect();
        let quota: ResourceQuota = testing::typed(quota(Value::Object(hard), json!({})));
        plan::may_count(&quota, GroupResource { group: "", resource })
    };
    assert!(may_count(1, "pods"));
    assert!(!may_count(100, "services"));
    assert!(may_count(101, "services"));
}

#[tokio::test]
async fn objects_are_counted_if_their_server_does_not_report_the_rest_of_a_list() {
    let server = Server::with([(QUOTA, quota(json!({"count/services": "5"}), json!({})))]);
    for name in ["x", "y", "z"] {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {}});
        server.put(format!("/api/v1/namespaces/a/services/{name}").as_str(), service);
    }
    let page = json!({"metadata": {"continue": "more"}, "items": [{}]});
    let paging = Server::with([("/page", page)]);
    let (own, paging) = (server.service(), paging.service());
    let service = tower::service_fn(move |mut request: http::Request<kube::client::Body>| {
        let is_first_only = request.uri().query().is_some_and(|query| query.ends_with("limit=1"));
        if is_first_only {
            *request.uri_mut() = http::Uri::from_static("/page");
        }
        tower::ServiceExt::oneshot(if is_first_only { paging.clone() } else { own.clone() }, request)
    });
    controller_with(kube::Client::new(service, "default")).await.work(&Key::new("a", "q")).await.unwrap();
    assert_eq!(server.get(QUOTA).unwrap()["status"]["used"]["count/services"], "3");
}
