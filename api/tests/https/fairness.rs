//! API Priority and Fairness, and requests that an administrator blocks, with the stored objects that configure them.

use crate::attacks::slow::{self, Sender};
use crate::client::{Connection, Reply};
use crate::gate::Gate;
use crate::pki::Identity;
use crate::{Server, config_map, json, server, server_on};
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use std::sync::Arc;

const FLOW_CONTROL: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const FLOW_SCHEMA_UID: &str = "x-kubernetes-pf-flowschema-uid";
const PRIORITY_LEVEL_UID: &str = "x-kubernetes-pf-prioritylevel-uid";

/// A flow schema for all requests of a user.
fn flow_schema(name: &str, user: &str, level: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {
        "priorityLevelConfiguration": {"name": level}, "matchingPrecedence": 50, "distinguisherMethod": {"type": "ByUser"},
        "rules": [{"subjects": [{"kind": "User", "user": {"name": user}}],
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}]}})
}

/// A priority level with 1 of about 246 shares, which is 3 of 600 seats.
fn small_level(name: &str, response: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "Limited", "limited": {
        "nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": response}}})
}

async fn uid(admin: &mut Connection, path: &str) -> String {
    admin.get(&format!("{FLOW_CONTROL}/{path}")).await.json()["metadata"]["uid"].as_str().expect("a uid").to_owned()
}

/// Repeats a GET until the response meets the condition.
async fn until(connection: &mut Connection, path: &str, is_expected: impl Fn(&Reply) -> bool) -> Reply {
    loop {
        let reply = connection.get(path).await;
        if is_expected(&reply) {
            return reply;
        }
    }
}

/// Creates the level and a flow schema for the user, and waits until they are in use.
async fn limit(server: &Server, identity: &Identity, user: &str, response: Value) {
    let mut admin = server.admin().await;
    let level =
        admin.post(&format!("{FLOW_CONTROL}/prioritylevelconfigurations"), small_level("small", response)).await;
    assert_eq!(level.code, 201, "{}", level.text);
    let schema = admin.post(&format!("{FLOW_CONTROL}/flowschemas"), flow_schema("small", user, "small")).await;
    assert_eq!(schema.code, 201, "{}", schema.text);
    let (schema, level) = (schema.json()["metadata"]["uid"].clone(), level.json()["metadata"]["uid"].clone());
    let mut client = server.dial(Some(identity)).connect(server.address).await;
    until(&mut client, "/api", |reply| {
        reply.headers[FLOW_SCHEMA_UID] == schema.as_str().expect("a uid")
            && reply.headers[PRIORITY_LEVEL_UID] == level.as_str().expect("a uid")
    })
    .await;
}

/// Creates ConfigMaps named `gated`, which the store delays.
async fn post(mut sender: Sender) -> u16 {
    let request = slow::request(Method::POST, CONFIG_MAPS, slow::whole(r#"{"metadata":{"name":"gated"}}"#));
    sender.send_request(request).await.expect("a response").status().as_u16()
}

// proves: OP-01
#[tokio::test]
async fn responses_name_the_flow_schema_and_the_priority_level() {
    let server = server().await;
    let mut admin = server.admin().await;
    let jane = server.ca.client("jane", "dev");
    let mut jane = server.dial(Some(&jane)).connect(server.address).await;
    for (is_admin, schema, level) in [(true, "exempt", "exempt"), (false, "global-default", "global-default")] {
        let schema = uid(&mut admin, &format!("flowschemas/{schema}")).await;
        let level = uid(&mut admin, &format!("prioritylevelconfigurations/{level}")).await;
        let client = if is_admin { &mut admin } else { &mut jane };
        let reply = until(client, "/api", |reply| reply.headers[FLOW_SCHEMA_UID] == schema).await;
        assert_eq!(reply.headers[PRIORITY_LEVEL_UID], level);
    }
}

// proves: OP-01
#[tokio::test]
async fn a_full_priority_level_rejects_requests_and_others_are_not_affected() {
    let store = Arc::new(Gate::open());
    let server = server_on(Arc::clone(&store) as Arc<dyn store_client::Store>).await;
    server.grant("pod", &["create"], "configmaps", &[]).await;
    let pod = server.ca.client("pod", "pods");
    limit(&server, &pod, "pod", json!({"type": "Reject"})).await;
    store.set_open(false);
    let sender = slow::connect(&server, Some(&pod), 65_535).await;
    let mut writes: Vec<_> = (0..3).map(|_| Box::pin(post(sender.clone()))).collect();
    while store.waiting() < 3 {
        assert!(futures::future::FutureExt::now_or_never(join_all(writes.iter_mut())).is_none());
        tokio::task::yield_now().await;
    }
    // The writes keep their seats even if their client disconnects.
    drop(writes);
    let mut next = server.dial(Some(&pod)).connect(server.address).await;
    let rejected = next.get("/api").await;
    assert_eq!((rejected.code, &rejected.headers["retry-after"]), (429, &http::HeaderValue::from_static("1")));
    assert!(rejected.headers.contains_key(FLOW_SCHEMA_UID));
    assert_eq!(next.get("/readyz").await.code, 200, "probes never wait");
    let jane = server.ca.client("jane", "dev");
    assert_eq!(server.dial(Some(&jane)).connect(server.address).await.get("/api").await.code, 200);
    let mut admin = server.admin().await;
    let metrics = admin.get("/metrics").await.text;
    let rejections = "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"small\",priority_level=\"small\",\
                      reason=\"concurrency-limit\"} 1";
    assert!(metrics.contains(rejections), "{metrics}");
    store.set_open(true);
    until(&mut next, "/api", |reply| reply.code == 200).await;
}

#[tokio::test]
async fn writes_that_wait_for_a_webhook_do_not_fill_their_priority_level() {
    let server = server().await;
    server.grant("pod", &["create"], "configmaps", &[]).await;
    let pod = server.ca.client("pod", "pods");
    let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 50});
    limit(&server, &pod, "pod", json!({"type": "Queue", "queuing": queuing})).await;
    let webhook = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let configuration = json!({"metadata": {"name": "hangs"}, "webhooks": [{
        "name": "hangs.example.com", "clientConfig": {"url": format!("https://{}", webhook.local_addr().unwrap())},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "timeoutSeconds": 30, "sideEffects": "None", "admissionReviewVersions": ["v1"]}]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    assert_eq!(server.admin().await.post(path, configuration).await.code, 201);
    let sender = slow::connect(&server, Some(&pod), 65_535).await;
    // Three times as many writes as the level has seats.
    let writes = (0..9).map(|_| Box::pin(post(sender.clone())));
    let other = async {
        let mut calls = Vec::new();
        while calls.len() < 9 {
            calls.push(webhook.accept().await.unwrap());
        }
        (server.dial(Some(&pod)).connect(server.address).await.get("/api").await.code, calls)
    };
    tokio::select! {
        biased;
        (code, ..) = futures::future::select_all(writes) => panic!("a write has ended first, with {code}"),
        (code, _calls) = other => assert_eq!(code, 200),
    }
}

// proves: OP-01
#[tokio::test]
async fn requests_wait_in_queues_that_administrators_can_read() {
    let store = Arc::new(Gate::open());
    let server = server_on(Arc::clone(&store) as Arc<dyn store_client::Store>).await;
    server.grant("pod", &["create"], "configmaps", &[]).await;
    let pod = server.ca.client("pod", "pods");
    let queuing = json!({"queues": 2, "handSize": 1, "queueLengthLimit": 5});
    limit(&server, &pod, "pod", json!({"type": "Queue", "queuing": queuing})).await;
    store.set_open(false);
    let sender = slow::connect(&server, Some(&pod), 65_535).await;
    let mut admin = server.admin().await;
    let folder = "/debug/api_priority_and_fairness";
    let row = |text: &str, name: &str| {
        let cells = |line: &str| line.split(',').map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
        text.lines().map(cells).filter(|cells| cells[0] == name).collect::<Vec<_>>()
    };
    let observed = async {
        let levels = format!("{folder}/dump_priority_levels");
        let busy = until(&mut admin, &levels, |reply| row(&reply.text, "small")[0][4..6] == ["2", "3"]).await;
        assert!(busy.text.starts_with("PriorityLevelName, ActiveQueues, IsIdle, IsQuiescing, "), "{}", busy.text);
        let queues = row(&admin.get(&format!("{folder}/dump_queues")).await.text, "small");
        let waiting: u32 = queues.iter().map(|queue| queue[2].parse::<u32>().expect("a number")).sum();
        assert_eq!((queues.len(), waiting), (2, 2));
        let requests = format!("{folder}/dump_requests?includeRequestDetails=1");
        let requests = row(&admin.get(&requests).await.text, "small");
        assert_eq!(requests.len(), 5);
        assert!(requests.iter().all(|request| request[4] == "pod" && request[11] == "create"), "{requests:?}");
        store.set_open(true);
    };
    let writes = join_all((0..5).map(|_| post(sender.clone())));
    let (mut codes, ()) = tokio::join!(writes, observed);
    codes.sort_unstable();
    assert_eq!(codes, [201, 409, 409, 409, 409]);
    let mut pod = server.dial(Some(&pod)).connect(server.address).await;
    assert_eq!(pod.get(&format!("{folder}/dump_queues")).await.code, 403);
}

/// Adds requests of one connection to a queue, one after another. True if one of them is rejected although the queue has capacity.
async fn is_rejected_within(count: usize, method: Method, path: &str, body: &str) -> bool {
    let store = Arc::new(Gate::open());
    let server = server_on(Arc::clone(&store) as Arc<dyn store_client::Store>).await;
    server.grant("pod", &["create"], "configmaps", &[]).await;
    let pod = server.ca.client("pod", "pods");
    let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 100});
    limit(&server, &pod, "pod", json!({"type": "Queue", "queuing": queuing})).await;
    store.set_open(false);
    let (sender, mut admin) = (slow::connect(&server, Some(&pod), 65_535).await, server.admin().await);
    let mut until_waiting = async |waiting: usize| {
        let has_counts = |line: &str| {
            let cells: Vec<&str> = line.split(',').map(str::trim).collect();
            cells[0] == "small" && cells[4] == waiting.to_string() && cells[5] == "3"
        };
        let levels = "/debug/api_priority_and_fairness/dump_priority_levels";
        until(&mut admin, levels, |reply| reply.text.lines().any(has_counts)).await;
    };
    let send = |method: Method, path: &str, body: &str| {
        Box::pin(sender.clone().send_request(slow::request(method, path, slow::whole(body))))
    };
    let mut open: Vec<_> =
        (0..3).map(|_| send(Method::POST, CONFIG_MAPS, r#"{"metadata":{"name":"gated"}}"#)).collect();
    until_waiting(0).await;
    for waiting in 1..=count {
        let mut next = send(method.clone(), path, body);
        tokio::select! {
            response = &mut next => return response.expect("a response").status() == 429,
            () = until_waiting(waiting) => {}
        }
        open.push(next);
    }
    false
}

// proves: OP-02
#[tokio::test]
async fn the_bodies_of_waiting_requests_count_as_memory_of_their_connection() {
    assert!(is_rejected_within(15, Method::POST, CONFIG_MAPS, &" ".repeat(3_000_000)).await);
}

// proves: OP-02
#[tokio::test]
async fn the_queries_of_waiting_requests_count_as_memory_of_their_connection() {
    assert!(is_rejected_within(90, Method::GET, &format!("/api?{}", "a&".repeat(9_000)), "").await);
}

// proves: OP-01, AG-21
#[tokio::test]
async fn the_status_of_a_flow_schema_follows_its_priority_level() {
    let server = server().await;
    let mut admin = server.admin().await;
    let created = admin.post(&format!("{FLOW_CONTROL}/flowschemas"), flow_schema("a", "x", "late")).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let path = format!("{FLOW_CONTROL}/flowschemas/a");
    let is_dangling =
        |status: &'static str| move |reply: &Reply| reply.json()["status"]["conditions"][0]["status"] == status;
    until(&mut admin, &path, is_dangling("True")).await;
    let level = small_level("late", json!({"type": "Reject"}));
    assert_eq!(admin.post(&format!("{FLOW_CONTROL}/prioritylevelconfigurations"), level).await.code, 201);
    until(&mut admin, &path, is_dangling("False")).await;
}

// proves: AD-15
#[tokio::test]
async fn an_administrator_can_block_a_user_and_end_the_block() {
    let server = server().await;
    server.grant("jane", &["get", "watch"], "configmaps", &[]).await;
    let mut admin = server.admin().await;
    assert_eq!(admin.post(CONFIG_MAPS, config_map("a")).await.code, 201);
    let jane = server.ca.client("jane", "dev");
    let (mut client, mut watching) = (
        server.dial(Some(&jane)).connect(server.address).await,
        server.dial(Some(&jane)).connect(server.address).await,
    );
    let path = format!("{CONFIG_MAPS}/a");
    assert_eq!(client.get(&path).await.code, 200);
    let watch = Request::get(format!("{CONFIG_MAPS}?watch=1&resourceVersion=0"))
        .header("host", "localhost")
        .body(Full::new(Bytes::new()))
        .expect("a request");
    let watch = watching.send(watch).await.expect("a response");
    assert_eq!(watch.status(), 200);

    let blocks = "/api/v1/namespaces/kube-system/configmaps";
    let block = |rule: &str| json!({"metadata": {"name": "blocked-requests"}, "data": {"jane": rule}});
    let invalid = admin.post(blocks, block("usr=jane")).await;
    assert_eq!(invalid.code, 422, "{}", invalid.text);
    assert!(invalid.text.contains("data[jane]") && invalid.text.contains("unknown attribute"), "{}", invalid.text);
    assert_eq!(admin.post(blocks, block("user=jane,resource=configmaps")).await.code, 201);
    let rejected = until(&mut client, &path, |reply| reply.code != 200).await;
    assert_eq!(rejected.code, 403);
    assert!(rejected.text.contains("blocked such requests with the rule \\\"jane\\\""), "{}", rejected.text);
    assert_eq!(client.get("/api").await.code, 200);
    assert_eq!(admin.get(&path).await.code, 200);
    assert_eq!(admin.post(CONFIG_MAPS, config_map("b")).await.code, 201);
    assert!(!events_until_error(watch.into_body()).await.contains("\"name\":\"b\""));

    let path_of_blocks = format!("{blocks}/blocked-requests");
    assert_eq!(admin.ask(Method::DELETE, &path_of_blocks, &[], Vec::new()).await.code, 200);
    until(&mut client, &path, |reply| reply.code == 200).await;
}

#[tokio::test]
async fn a_rule_against_creates_blocks_only_the_applies_that_create() {
    let server = server().await;
    server.grant("jane", &["list", "create", "patch"], "configmaps", &[]).await;
    let mut admin = server.admin().await;
    let mut jane = server.dial(Some(&server.ca.client("jane", "dev"))).connect(server.address).await;
    assert_eq!(admin.post(CONFIG_MAPS, config_map("old")).await.code, 201);
    // The rule against lists shows when the server has loaded both.
    let rules = json!({"metadata": {"name": "blocked-requests"}, "data": {"a": "verb=create", "b": "verb=list"}});
    assert_eq!(admin.post("/api/v1/namespaces/kube-system/configmaps", rules).await.code, 201);
    until(&mut jane, CONFIG_MAPS, |reply| reply.text.contains("blocked such requests")).await;
    for (name, code) in [("old", 200), ("new", 403)] {
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}).to_string();
        let (path, headers) =
            (format!("{CONFIG_MAPS}/{name}?fieldManager=test"), [("content-type", "application/apply-patch+yaml")]);
        let reply = jane.ask(Method::PATCH, &path, &headers, body.into_bytes()).await;
        assert_eq!(reply.code, code, "{}", reply.text);
    }
}

#[tokio::test]
async fn impersonation_does_not_evade_a_block() {
    let server = server().await;
    server.grant("jane", &["impersonate"], "users", &[]).await;
    server.grant("bob", &["list", "watch"], "configmaps", &[]).await;
    let mut admin = server.admin().await;
    let jane = server.ca.client("jane", "dev");
    let mut client = server.dial(Some(&jane)).connect(server.address).await;
    let mut watching = server.dial(Some(&jane)).connect(server.address).await;
    let watch = Request::get(format!("{CONFIG_MAPS}?watch=1&resourceVersion=0"))
        .header("host", "localhost")
        .header("impersonate-user", "bob")
        .body(Full::new(Bytes::new()))
        .expect("a request");
    let watch = watching.send(watch).await.expect("a response");
    assert_eq!(watch.status(), 200);

    let block = json!({"metadata": {"name": "blocked-requests"}, "data": {"jane": "user=jane"}});
    assert_eq!(admin.post("/api/v1/namespaces/kube-system/configmaps", block).await.code, 201);
    until(&mut client, "/api", |reply| reply.text.contains("has blocked")).await;
    let (as_bob, as_jane) = ([("impersonate-user", "bob")], [("impersonate-user", "jane")]);
    assert_eq!(client.ask(Method::GET, CONFIG_MAPS, &as_bob, Vec::new()).await.code, 403);
    // The block applies before an authorizer, which can be a webhook, is asked about the impersonation.
    for path in ["/api", "/version"] {
        let not_granted = client.ask(Method::GET, path, &[as_bob[0], ("impersonate-group", "other")], Vec::new()).await;
        assert!(not_granted.text.contains("has blocked"), "{}", not_granted.text);
    }
    assert_eq!(admin.ask(Method::GET, CONFIG_MAPS, &as_bob, Vec::new()).await.code, 200);
    assert_eq!(admin.ask(Method::GET, "/api", &as_jane, Vec::new()).await.code, 403);
    assert_eq!(admin.post(CONFIG_MAPS, config_map("b")).await.code, 201);
    assert!(!events_until_error(watch.into_body()).await.contains("\"name\":\"b\""));
}

async fn events_until_error(mut watch: hyper::body::Incoming) -> String {
    let mut events = Vec::new();
    while let Ok(frame) = watch.frame().await.expect("a blocked watch ends with an error") {
        events.extend(frame.into_data().unwrap_or_default());
    }
    String::from_utf8_lossy(&events).into_owned()
}
