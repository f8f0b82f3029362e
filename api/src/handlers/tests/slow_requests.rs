//! Requests for large or many objects. They take turns, use the slow lane, and count as memory of their connection.

use super::watches::Events;
use super::{MAPS, Server, count_polls, map};
use crate::filters::request_info::RequestInfo;
use crate::handlers::pace::Pace;
use crate::handlers::table::Rows;
use crate::http::usage::Usage;
use crate::http::{RequestBody, RequestContext};
use crate::registry::write_threads;
use ::http::{Method, Request};
use api_machinery::partial::MetaVersion;
use api_machinery::table::IncludeObject;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use store_client::MemoryStore;

#[tokio::test(start_paused = true)]
async fn table_watches_of_a_user_take_turns_and_only_large_objects_wait_for_the_slow_lane() {
    let mut server = Server::start().await;
    server.post(MAPS, &map("small")).await.expect(201);
    server.post(MAPS, &json!({"metadata": {"name": "large"}, "data": {"k": "x".repeat(100_000)}})).await.expect(201);
    let open = async |server: &Server, name: &str| {
        let path = format!("{MAPS}?watch=1&fieldSelector=metadata.name%3D{name}");
        Events::open(server, &path, "application/json;as=Table;v=v1;g=meta.k8s.io").await
    };
    // The paused clock advances only when the watch cannot go on.
    let has_row = async |events: &mut Events| {
        let event = tokio::time::timeout(Duration::from_secs(1), events.next()).await;
        event.is_ok_and(|event| event.expect("an event")["object"]["rows"][0].is_object())
    };
    let (mut large, mut small) = (open(&server, "large").await, open(&server, "small").await);
    let mut second_large = open(&server, "large").await;
    let user = std::mem::replace(&mut server.user, Arc::new(crate::auth::UserInfo::new("other", ["dev"])));
    let mut of_other = open(&server, "small").await;
    let registry = server.handlers.registry();
    let slots = registry.lane().fill();
    let turn = registry.table_turns.take(&user, Duration::ZERO).await.expect("a free turn");
    assert!(!has_row(&mut large).await && !has_row(&mut small).await);
    assert!(has_row(&mut of_other).await);
    drop(turn);
    assert!(has_row(&mut small).await, "a small object does not wait for a large one");
    assert!(!has_row(&mut large).await);
    drop(slots);
    assert!(has_row(&mut second_large).await, "a watch that is not read keeps no turn");
    assert!(has_row(&mut large).await);
}

#[tokio::test]
async fn the_table_of_a_list_yields_after_a_large_object() {
    let server = Server::start().await;
    server.post(MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(300_000)}})).await.expect(201);
    let kind = server.handlers.registry().kinds().stored("", "configmaps").expect("a kind");
    let page = kind.store().expect("a store").list(api_storage::ListOptions::default()).await.expect("a page");
    let (version, include) = (MetaVersion::V1, IncludeObject::None);
    let rows = Rows { kind, version, of_scales: false, include, now: jiff::Timestamp::UNIX_EPOCH };
    let mut pace = Pace::new(kind, None);
    assert!(futures::poll!(Box::pin(tokio::task::unconstrained(rows.page(&page, &mut pace)))).is_pending());
}

/// Creates eight objects with 200 KB of metadata each.
async fn create_large(server: &Server, path: &str, mut object: Value) {
    for at in 0..8 {
        object["metadata"] = json!({"name": format!("large-{at}"), "annotations": {"a": "x".repeat(200_000)}});
        server.post(path, &object).await.expect(201);
    }
}

/// The memory of the connection each time that a list yields to other tasks.
async fn memory_at_yields(server: &Server, path: &str, accept: &str) -> Vec<usize> {
    let request = Request::get(path).header("accept", accept);
    let request = request.body(RequestBody::boxed(Full::new(Bytes::new()))).expect("a request");
    let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
    let (mut cx, usage) = (RequestContext::new(info, Arc::clone(&server.user)), Arc::new(Usage::default()));
    cx.connection = Some(Arc::clone(&usage));
    let (mut serving, mut seen) = (Box::pin(server.handlers.serve(&cx, request)), Vec::new());
    let response = std::future::poll_fn(|task| {
        let polled = serving.as_mut().poll(task);
        seen.extend(polled.is_pending().then(|| usage.memory_bytes()));
        polled
    })
    .await;
    assert_eq!((response.status().as_u16(), usage.memory_bytes()), (200, 0));
    seen
}

#[tokio::test]
async fn an_incomplete_list_counts_as_memory_of_its_connection() {
    let server = Server::start().await;
    create_large(&server, MAPS, map("")).await;
    for view in ["Table", "PartialObjectMetadataList"] {
        let seen = memory_at_yields(&server, MAPS, &format!("application/json;as={view};v=v1;g=meta.k8s.io")).await;
        assert!(seen.iter().any(|bytes| *bytes > 1_000_000), "{view}: {seen:?}");
    }
}

const AUTOSCALERS_V1: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";

async fn server_with_large_autoscalers() -> Server {
    let server = Server::start().await;
    let spec =
        json!({"scaleTargetRef": {"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"}, "maxReplicas": 3});
    let autoscaler = json!({"kind": "HorizontalPodAutoscaler", "apiVersion": "autoscaling/v1", "spec": spec});
    create_large(&server, AUTOSCALERS_V1, autoscaler).await;
    server
}

#[tokio::test(start_paused = true)]
async fn a_watch_converts_large_objects_to_another_version_in_the_slow_lane() {
    let server = server_with_large_autoscalers().await;
    let mut events = Events::open(&server, &format!("{AUTOSCALERS_V1}?watch=1"), "*/*").await;
    let slots = server.handlers.registry().lane().fill();
    assert!(tokio::time::timeout(Duration::from_secs(1), events.next()).await.is_err());
    drop(slots);
    assert_eq!(events.expect("ADDED", "large-0").await["apiVersion"], "autoscaling/v1");
}

#[tokio::test]
async fn a_list_yields_while_it_converts_large_objects_to_another_version() {
    let server = server_with_large_autoscalers().await;
    let path = format!("{AUTOSCALERS_V1}?resourceVersion=0");
    // Fills the cache.
    server.get(&path).await.expect(200);
    for accept in ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"] {
        assert!(memory_at_yields(&server, &path, accept).await.len() >= 4, "{accept}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_list_of_metadata_is_converted_to_protobuf_in_the_slow_lane() {
    const ACCEPT: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let server = Server::start().await;
    create_large(&server, MAPS, map("")).await;
    let slots = server.handlers.registry().lane().fill();
    assert_eq!(server.get_as(&format!("{MAPS}?limit=1"), ACCEPT).await.code, 200);
    assert!(tokio::time::timeout(Duration::from_secs(1), server.get_as(MAPS, ACCEPT)).await.is_err());
    drop(slots);
    assert_eq!(server.get_as(MAPS, ACCEPT).await.code, 200);
}

#[tokio::test]
async fn objects_from_the_store_count_as_memory_while_their_table_is_built() {
    let server = Server::start().await;
    create_large(&server, MAPS, map("")).await;
    let old = server.get(MAPS).await.expect(200);
    let revision = old["metadata"]["resourceVersion"].as_str().expect("a revision");
    server.post(MAPS, &map("later")).await.expect(201);
    // Waits until the cache has left the old revision.
    server.get(MAPS).await.expect(200);
    let path = format!("{MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact&includeObject=None");
    let seen = memory_at_yields(&server, &path, "application/json;as=Table;v=v1;g=meta.k8s.io").await;
    assert!(seen.iter().any(|bytes| *bytes > 1_000_000), "{seen:?}");
}

#[tokio::test]
async fn the_deletion_of_a_collection_ends_with_its_connection() {
    let server = Server::start().await;
    create_large(&server, MAPS, map("")).await;
    for closes_at_bytes in [0, 100_000] {
        let request = Request::delete(format!("{MAPS}?dryRun=All&pretty=true"));
        let request = request.body(RequestBody::boxed(Full::new(Bytes::new()))).expect("a request");
        let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
        let (mut cx, usage) = (RequestContext::new(info, Arc::clone(&server.user)), Arc::new(Usage::default()));
        cx.connection = Some(Arc::clone(&usage));
        let mut serving = Box::pin(server.handlers.serve(&cx, request));
        let response = std::future::poll_fn(|task| {
            if usage.memory_bytes() >= closes_at_bytes {
                usage.close();
            }
            serving.as_mut().poll(task)
        })
        .await;
        if closes_at_bytes == 0 {
            assert_eq!(response.status(), 504, "the code in the audit log of kube-apiserver");
        }
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        assert!(body.len() < 1_000, "closed at {closes_at_bytes} bytes, the response has {}", body.len());
    }
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_a_collection_ends_after_a_minute() {
    let server = Server::start().await;
    create_large(&server, MAPS, map("")).await;
    server.get(MAPS).await.expect(200);
    let path = format!("{MAPS}?dryRun=All");
    let mut deletion = Box::pin(server.delete(&path));
    // The turn of each large object takes 40 s.
    let reply = loop {
        if let Some(reply) = futures::FutureExt::now_or_never(deletion.as_mut()) {
            break reply;
        }
        tokio::time::advance(Duration::from_secs(40)).await;
    };
    assert_eq!(reply.code, 504);
}

#[tokio::test]
async fn the_requests_of_a_user_parse_large_objects_in_turns() {
    const REQUESTS: usize = 25;
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let server = Server::start().await;
    server.post(MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(40_000)}})).await.expect(201);
    for (method, path, accept, body, takes_turns) in [
        (Method::GET, "/a", "application/json", "", false),
        (Method::GET, "/a", "application/yaml", "", true),
        (Method::GET, "/a", TABLE, "", true),
        (Method::GET, "", TABLE, "", true),
        (Method::GET, "/a", "application/vnd.kubernetes.protobuf", "", true),
        // The cached object now has this encoding.
        (Method::GET, "/a", "application/vnd.kubernetes.protobuf", "", false),
        (Method::PATCH, "/a?dryRun=All", "application/json", "{}", true),
        (Method::DELETE, "/a?dryRun=All", "application/json", "", true),
    ] {
        let path = format!("{MAPS}{path}");
        let headers = [("accept", accept), ("content-type", "application/merge-patch+json")];
        let requests = (0..REQUESTS).map(|_| server.send(method.clone(), &path, &headers, body));
        let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(replies.iter().all(|reply| reply.code == 200), "{method} {path} {accept}");
        assert_eq!(polls >= REQUESTS, takes_turns, "{method} {path} {accept}: {polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn only_very_large_objects_are_converted_in_the_slow_lane() {
    let (server, path) = (Server::start().await, "/apis/apps/v1/namespaces/default/deployments");
    for (name, bytes) in [("small", 1), ("large", 300_000)] {
        let mut object = super::deployment(name);
        object["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(bytes)]);
        server.post(path, &object).await.expect(201);
    }
    let (json, table) = ("application/json", "application/json;as=Table;g=meta.k8s.io;v=v1");
    let _slots = server.handlers.registry().lane().fill();
    for (rest, accept, waits) in [
        ("/small", table, false),
        ("/small/scale", json, false),
        ("/large", json, false),
        ("/large", table, true),
        ("/large", "application/yaml", true),
        ("/large/scale", json, true),
        ("", table, true),
    ] {
        // The paused clock advances only when the request cannot go on.
        let reply = tokio::time::timeout(Duration::from_secs(1), server.get_as(&format!("{path}{rest}"), accept)).await;
        assert_eq!(reply.is_err(), waits, "{rest} {accept}");
    }
    let orphan = format!("{path}/large?dryRun=All&propagationPolicy=Orphan");
    for (accept, waits) in [(json, false), (table, true)] {
        let headers = [("accept", accept)];
        let reply =
            tokio::time::timeout(Duration::from_secs(1), server.send(Method::DELETE, &orphan, &headers, "")).await;
        assert_eq!(reply.is_err(), waits, "{accept}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_stored_write_is_converted_in_the_slow_lane() {
    let (server, path) = (Server::start().await, format!("{MAPS}/a"));
    server.post(MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(300_000)}})).await.expect(201);
    let _slots = server.handlers.registry().lane().fill();
    for (accept, waits) in [("application/json", false), ("application/yaml", true)] {
        let headers = [("accept", accept), ("content-type", "application/merge-patch+json")];
        let patch = server.send(Method::PATCH, &path, &headers, json!({"data": {"accept": accept}}).to_string());
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), patch).await.is_err(), waits, "{accept}");
        assert_eq!(server.get(&path).await.expect(200)["data"]["accept"], accept);
    }

    // After its deadline, a write leaves the queue. It still has its result for the audit log.
    let headers = [("accept", "application/yaml"), ("content-type", "application/merge-patch+json")];
    let patch = std::pin::pin!(server.send(Method::PATCH, &path, &headers, r#"{"data": {"b": "c"}}"#));
    let write = write_threads::run(tokio::time::Instant::now() + Duration::from_secs(60), patch);
    let reply = tokio::time::timeout(Duration::from_secs(120), write).await.expect("the write ends");
    assert_eq!((reply.code, reply.bytes.len()), (200, 0));
}

#[tokio::test(start_paused = true)]
async fn the_result_of_a_deletion_counts_for_the_memory_while_it_waits_for_the_lane() {
    let (server, path) = (Server::start().await, "/apis/apps/v1/namespaces/default/deployments");
    let mut object = super::deployment("large");
    object["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(300_000)]);
    server.post(path, &object).await.expect(201);
    let registry = server.handlers.registry();
    let slots = registry.lane().fill();
    let orphan = format!("{path}/large?dryRun=All&propagationPolicy=Orphan");
    let mut waiting = Box::pin(server.send(Method::DELETE, &orphan, &[("accept", "application/yaml")], ""));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err());
    let is_all_free = || registry.memory().reserve("other", 4 * api_machinery::codec::DECODED_BYTES_MAX).is_ok();
    assert!(!is_all_free());
    drop(slots);
    waiting.await;
    assert!(is_all_free());
}

#[tokio::test]
async fn watches_of_metadata_in_protobuf_start_in_turns() {
    const REQUESTS: usize = 25;
    let (server, path) = (Server::start().await, format!("{MAPS}?watch=1&resourceVersion=0"));
    // Waits for the cache.
    server.get(MAPS).await.expect(200);
    for (media_type, takes_turns) in [("json", false), ("vnd.kubernetes.protobuf", true)] {
        let accept = format!("application/{media_type};as=PartialObjectMetadata;v=v1;g=meta.k8s.io");
        let watches = (0..REQUESTS).map(|_| Events::open(&server, &path, &accept));
        let (_, polls) = count_polls(futures::future::join_all(watches)).await;
        assert_eq!(polls >= REQUESTS, takes_turns, "{media_type}: {polls} polls");
    }
}

#[tokio::test]
async fn lists_of_several_short_objects_are_converted_in_turns() {
    const REQUESTS: usize = 25;
    let server = Server::start().await;
    for name in ["a", "b"] {
        server.post(MAPS, &json!({"metadata": {"name": name}, "data": {"k": "x".repeat(20_000)}})).await.expect(201);
    }
    // Waits for the cache.
    server.get(MAPS).await.expect(200);
    let path = format!("{MAPS}?resourceVersion=0");
    // YAML takes a second turn for the conversion of the whole list.
    for (accept, turns) in [("application/yaml", 2), ("application/json;as=Table;v=v1;g=meta.k8s.io", 1)] {
        let headers = [("accept", accept)];
        let requests = (0..REQUESTS).map(|_| server.send(Method::GET, &path, &headers, ""));
        let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
        assert!(replies.iter().all(|reply| reply.code == 200));
        assert!(polls >= turns * REQUESTS, "{accept}: {polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_converts_large_events_of_its_own_to_protobuf_in_the_slow_lane() {
    const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
    let store = Arc::new(MemoryStore::new());
    let writer = Server::on(Arc::clone(&store), |registry| registry).await;
    let first = writer.post(MAPS, &map("small")).await.expect(201);
    create_large(&writer, MAPS, map("")).await;
    // The cache of this server begins after the writes.
    let server = Server::on(store, |registry| registry).await;
    let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision");
    let metadata = format!("{PROTOBUF};as=PartialObjectMetadata;v=v1;g=meta.k8s.io");
    for (revision, accept, waits) in
        [("0", PROTOBUF, false), ("0", metadata.as_str(), true), (revision, PROTOBUF, true)]
    {
        let mut events = Events::open(&server, &format!("{MAPS}?watch=1&resourceVersion={revision}"), accept).await;
        let slots = server.handlers.registry().lane().fill();
        let frame = tokio::time::timeout(Duration::from_secs(1), events.body.frame()).await;
        assert_eq!(frame.is_err(), waits, "{accept} from {revision}");
        drop(slots);
        assert!(events.body.frame().await.is_some());
    }
}

#[tokio::test]
async fn a_watch_that_resumes_before_many_changes_waits_for_a_turn() {
    let server = Server::start().await;
    // Starts the cache.
    server.get(MAPS).await.expect(200);
    let mut paths = Vec::new();
    for number in 0..300 {
        let created = server.post(MAPS, &json!({"metadata": {"name": format!("m{number}")}})).await.expect(201);
        let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
        paths.push(format!("{MAPS}?watch=1&resourceVersion={revision}&fieldSelector=metadata.name%3Dother"));
    }
    // Waits until the cache has all changes.
    server.get(MAPS).await.expect(200);

    let mut turn = Box::pin(tokio::task::unconstrained(server.handlers.registry().wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending());
    Events::open(&server, &paths[290], "*/*").await;
    let mut old = Box::pin(tokio::task::unconstrained(Events::open(&server, &paths[0], "*/*")));
    assert!(futures::poll!(&mut old).is_pending());
    drop(turn);
    old.await;
}

#[tokio::test]
async fn the_response_of_a_large_write_that_stores_nothing_is_encoded_on_a_write_thread() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.post(accounts, &json!({"metadata": {"name": "a"}})).await.expect(201);
    // The cleanup after the deletion of a Service is a further write.
    let service = "/api/v1/namespaces/default/services/a";
    let finalized =
        json!({"metadata": {"name": "a", "finalizers": ["example.com/a"]}, "spec": {"ports": [{"port": 80}]}});
    server.post("/api/v1/namespaces/default/services", &finalized).await.expect(201);
    server.delete(service).await.expect(200);
    // With a cache, an update reads the store only after its validation.
    server.get(accounts).await.expect(200);
    store.delay_requests();
    let mut on_request_threads = Vec::new();
    for (method, path, body) in [
        (Method::POST, format!("{accounts}?dryRun=All"), "metadata: {name: b}"),
        (Method::PUT, format!("{accounts}/a?dryRun=All"), "metadata: {name: a, labels: {b: c}}"),
        (Method::PUT, service.to_owned(), "{metadata: {name: a}, spec: {ports: [{port: 80}]}}"),
        (Method::POST, format!("{accounts}/a/token"), "spec: {}"),
        (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews".to_owned(), "spec: {namespace: a}"),
    ] {
        let (code, has_thread) = large_write(&server, method, &path, body).await;
        assert!(code < 300, "{path}: {code}");
        if !has_thread {
            on_request_threads.push(path.clone());
        }
    }
    assert_eq!(on_request_threads, [""; 0]);
}

/// Sends a write in YAML, which makes it large. Returns its code, and true if it ended on a write thread.
async fn large_write(server: &Server, method: Method, path: &str, body: &'static str) -> (u16, bool) {
    let write = std::pin::pin!(async {
        let reply = server.send(method, path, &[("content-type", "application/yaml")], body).await;
        (reply.code, write_threads::has_thread())
    });
    write_threads::run(tokio::time::Instant::now() + Duration::from_secs(600), write).await
}

#[tokio::test(start_paused = true)]
async fn a_large_update_that_creates_its_object_returns_to_a_write_thread() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    let _threads = write_threads::tests::occupy(&server.handlers.registry().write_threads, &server.user.name).await;
    store.delay_requests();
    // The port is rejected before the validation, which would ask for a thread, too.
    let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 70_000}]});
    let body = json!({"metadata": {"name": "a"}, "spec": spec}).to_string();
    let write = std::pin::pin!(async {
        let mut put = Box::pin(server.send(Method::PUT, "/api/v1/namespaces/default/services/a", &[], body));
        assert!(futures::poll!(&mut put).is_pending(), "the update reads the store");
        write_threads::mark_as_large();
        put.await.code
    });
    assert_eq!(write_threads::run(tokio::time::Instant::now() + Duration::from_secs(60), write).await, 504);
}

#[tokio::test]
async fn the_scale_of_a_large_write_is_computed_on_a_write_thread() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    let path = "/apis/apps/v1/namespaces/default/deployments";
    server.post(path, &super::deployment("a")).await.expect(201);
    store.delay_requests();
    let body = "{metadata: {name: a}, spec: {replicas: 7}}";
    assert_eq!(large_write(&server, Method::PUT, &format!("{path}/a/scale"), body).await, (200, true));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_leaves_the_queue_of_the_slow_lane_after_its_deadline() {
    let (server, path) = (Server::start().await, format!("{MAPS}/a"));
    let metadata = json!({"name": "a", "finalizers": ["example.com/a"]});
    server.post(MAPS, &json!({"metadata": metadata, "data": {"k": "x".repeat(300_000)}})).await.expect(201);
    let _slots = server.handlers.registry().lane().fill();
    let delete = std::pin::pin!(server.send(Method::DELETE, &path, &[("accept", "application/yaml")], ""));
    let write = write_threads::run(tokio::time::Instant::now() + Duration::from_secs(60), delete);
    let reply = tokio::time::timeout(Duration::from_secs(120), write).await.expect("the deletion ends");
    assert_eq!((reply.code, reply.bytes.len()), (200, 0));
}

#[tokio::test(start_paused = true)]
async fn requests_over_the_cpu_budget_take_a_further_turn_after_they_have_waited_for_the_store() {
    const YAML: &str = "application/yaml";
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    let (deployments, pods) = ("/apis/apps/v1/namespaces/default/deployments", "/api/v1/namespaces/default/pods");
    server.post(deployments, &super::deployment("a")).await.expect(201);
    let account = json!({"metadata": {"name": "default"}});
    server.post("/api/v1/namespaces/default/serviceaccounts", &account).await.expect(201);
    server.post(pods, &super::pod("a")).await.expect(201);
    store.delay_requests();
    let info = RequestInfo::from_parts(&Method::GET, pods, "").expect("a path");
    let mut cx = RequestContext::new(info, Arc::new(crate::auth::UserInfo::new("busy", ["dev"])));
    cx.connection = Some(Arc::default());
    let cpu_use = &server.handlers.registry().handler_cpu;
    for (method, path, rest, accept, waits) in [
        (Method::GET, deployments, "/a", "application/json", false),
        (Method::GET, deployments, "/a/scale", "application/json", true),
        (Method::GET, deployments, "", YAML, true),
        (Method::PATCH, deployments, "/a/scale", "application/json", true),
        (Method::DELETE, deployments, "/a?propagationPolicy=Orphan", YAML, true),
        (Method::GET, pods, "/a/log", "*/*", true),
    ] {
        let path = format!("{path}{rest}");
        let headers = [("accept", accept), ("content-type", "application/merge-patch+json")];
        let body = if method == Method::PATCH { r#"{"spec": {"replicas": 7}}"# } else { "" };
        let mut request = Box::pin(server.send(method.clone(), &path, &headers, body));
        assert!(futures::poll!(&mut request).is_pending(), "{method} {path} waits for the store");
        cpu_use.charge(&cx.user, Duration::from_secs(5));
        let _turn = cpu_use.take_turn(&cx.user).await;
        let reply = tokio::time::timeout(Duration::from_secs(1), cpu_use.measure(&cx, request.as_mut())).await;
        assert_eq!(reply.is_err(), waits, "{method} {path}");
    }
}
