//! WATCH.

use super::{MAPS, Server, map};
use ::http::Method;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::time::Duration;

/// A watch that is being read.
pub(super) struct Events {
    pub(super) body: crate::http::Body,
    ready: VecDeque<Value>,
}

impl Events {
    pub(super) async fn open(server: &Server, path: &str, accept: &str) -> Self {
        let (response, _) = server.open(Method::GET, path, &[("accept", accept)], Bytes::new()).await;
        assert_eq!(response.status(), 200, "{path}");
        Self { body: response.into_body(), ready: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> Option<Value> {
        while self.ready.is_empty() {
            let frame = self.body.frame().await?.expect("a frame").into_data().expect("data");
            for line in frame.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                self.ready.push_back(serde_json::from_slice(line).expect("an event"));
            }
        }
        self.ready.pop_front()
    }

    pub(super) async fn expect(&mut self, kind: &str, name: &str) -> Value {
        let event = self.next().await.expect("an event");
        assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!(kind), &json!(name)), "{event}");
        event["object"].clone()
    }

    /// Expects the error after which an informer lists the objects again, and the end of the watch.
    pub(super) async fn expect_expiry(&mut self) {
        let event = self.next().await.expect("an event");
        assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(410)), "{event}");
        assert_eq!(self.next().await, None);
    }
}

#[tokio::test]
async fn events_that_are_ready_at_once_share_frames_in_order_and_a_large_one_has_its_own() {
    const FRAME_BYTES_MAX: usize = 16 * 1024;
    let server = Server::start().await;
    let names: Vec<_> = (0..40).map(|at| format!("m{at:02}")).collect();
    for name in &names {
        let bytes = if name == "m20" { 2 * FRAME_BYTES_MAX } else { 1024 };
        server.post(MAPS, &json!({"metadata": {"name": name}, "data": {"v": "x".repeat(bytes)}})).await.expect(201);
    }
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&resourceVersion=0"), "*/*").await;
    let (mut seen, mut frames) = (Vec::new(), 0);
    while seen.len() < names.len() {
        let frame = events.body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
        let lines: Vec<Value> = frame
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
            .map(|line| serde_json::from_slice(line).expect("whole events"))
            .collect();
        assert!(frame.len() <= FRAME_BYTES_MAX || lines.len() == 1, "{} bytes, {} events", frame.len(), lines.len());
        let name = |event: &Value| event["object"]["metadata"]["name"].as_str().expect("a name").to_owned();
        seen.extend(lines.iter().map(name));
        frames += 1;
    }
    assert_eq!(seen, names);
    assert!(frames < 10, "{frames}");
}

// proves: AM-17
#[tokio::test]
async fn a_watch_shows_the_state_and_then_every_change() {
    let server = Server::start().await;
    let first = server.post(MAPS, &map("a")).await.expect(201);
    let revision = first["metadata"]["resourceVersion"].as_str().expect("one");
    for start in ["", "&resourceVersion=0"] {
        let mut events = Events::open(&server, &format!("{MAPS}?watch=1{start}"), "*/*").await;
        assert_eq!(events.expect("ADDED", "a").await, first);
    }
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&resourceVersion={revision}"), "*/*").await;
    let second = server.post(MAPS, &map("b")).await.expect(201);
    assert_eq!(events.expect("ADDED", "b").await, second);
    let patch = json!({"data": {"k": "2"}});
    let changed = server.patch(&format!("{MAPS}/b"), "merge-patch", &patch).await.expect(200);
    assert_eq!(events.expect("MODIFIED", "b").await, changed);
    server.delete(&format!("{MAPS}/b")).await.expect(200);
    let last = events.expect("DELETED", "b").await;
    assert_eq!(last["data"], changed["data"]);
    assert_ne!(last["metadata"]["resourceVersion"], changed["metadata"]["resourceVersion"]);
}

// proves: AM-23
#[tokio::test]
async fn an_object_that_begins_or_stops_to_match_is_added_or_deleted() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let revision = server.get(MAPS).await.expect(200)["metadata"]["resourceVersion"].as_str().expect("one").to_owned();
    let path = format!("{MAPS}?watch=1&labelSelector=on&resourceVersion={revision}");
    let mut events = Events::open(&server, &path, "*/*").await;
    for (label, kind) in [(json!("1"), "ADDED"), (json!("2"), "MODIFIED"), (json!(null), "DELETED")] {
        let patch = json!({"metadata": {"labels": {"on": label}}});
        server.patch(&format!("{MAPS}/a"), "merge-patch", &patch).await.expect(200);
        events.expect(kind, "a").await;
    }
}

// proves: AM-20
#[tokio::test]
async fn initial_events_end_with_a_marked_bookmark() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let query = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut events = Events::open(&server, &format!("{MAPS}?{query}"), "*/*").await;
    events.expect("ADDED", "a").await;
    let bookmark = events.next().await.expect("a bookmark");
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    let without = server.get(&format!("{MAPS}?watch=1&sendInitialEvents=true")).await;
    assert_eq!(without.code, 422);
}

#[tokio::test]
async fn a_watch_without_a_revision_gets_a_bookmark_after_the_existing_objects() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&allowWatchBookmarks=true"), "*/*").await;
    events.expect("ADDED", "a").await;
    server.post(MAPS, &map("b")).await.expect(201);
    let bookmark = events.next().await.expect("a bookmark");
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
}

#[tokio::test(start_paused = true)]
async fn a_timeout_between_initial_events_is_an_error_unless_the_client_has_asked_for_them() {
    let server = Server::start().await;
    for number in 0..20 {
        let large = json!({"metadata": {"name": format!("m{number}")}, "data": {"k": "x".repeat(30_000)}});
        server.post(MAPS, &large).await.expect(201);
    }
    for (query, last_type) in [
        ("", "ERROR"),
        ("&allowWatchBookmarks=true", "ERROR"),
        ("&allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan", "ADDED"),
    ] {
        let mut events = Events::open(&server, &format!("{MAPS}?watch=1&timeoutSeconds=5{query}"), "*/*").await;
        let mut last = events.next().await.expect("an event");
        tokio::time::sleep(Duration::from_secs(6)).await;
        while let Some(event) = events.next().await {
            last = event;
        }
        assert_eq!(last["type"], last_type, "{query}");
    }
}

// proves: AM-21
#[tokio::test(start_paused = true)]
async fn a_watch_ends_when_its_time_is_up() {
    let server = Server::start().await;
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&timeoutSeconds=5"), "*/*").await;
    assert_eq!(events.next().await, None);
}

// proves: AM-19
#[tokio::test(start_paused = true)]
async fn bookmarks_come_before_the_end() {
    let server = Server::start().await;
    let start = "sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
    let path = format!("{MAPS}?watch=1&timeoutSeconds=100&allowWatchBookmarks=true&{start}");
    let mut events = Events::open(&server, &path, "*/*").await;
    let bookmark = events.next().await.expect("a bookmark");
    assert_eq!((&bookmark["type"], &bookmark["object"]["kind"]), (&json!("BOOKMARK"), &json!("ConfigMap")));
}

// proves: AM-21
#[tokio::test]
async fn a_watch_ends_cleanly_when_the_server_closes() {
    let server = Server::start().await;
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1"), "*/*").await;
    server.closing.cancel();
    assert_eq!(events.next().await, None);
}

// proves: AM-30
#[tokio::test]
async fn tables_are_watched_with_the_columns_in_the_first_event_only() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1"), accept).await;
    let first = events.next().await.expect("an event");
    assert_eq!(first["object"]["rows"][0]["cells"][0], "a");
    assert!(first["object"]["columnDefinitions"].is_array());
    server.post(MAPS, &map("b")).await.expect(201);
    let second = events.next().await.expect("an event");
    assert_eq!((&second["object"]["kind"], &second["object"]["columnDefinitions"]), (&json!("Table"), &json!(null)));
}

// proves: AM-24
#[tokio::test]
async fn watchers_share_the_bytes_of_an_event() {
    let server = Server::start().await;
    let revision = server.get(MAPS).await.expect(200)["metadata"]["resourceVersion"].as_str().expect("one").to_owned();
    let path = format!("{MAPS}?watch=1&resourceVersion={revision}");
    let mut one = Events::open(&server, &path, "*/*").await;
    let mut other = Events::open(&server, &path, "*/*").await;
    server.post(MAPS, &map("a")).await.expect(201);
    let frame = |events: &mut Events| {
        let body = std::mem::replace(&mut events.body, crate::http::Body::empty());
        async move {
            let mut body = body;
            body.frame().await.expect("a frame").expect("a frame").into_data().expect("data")
        }
    };
    let (one, other) = (frame(&mut one).await, frame(&mut other).await);
    assert_eq!(one.as_ptr(), other.as_ptr(), "the event was encoded or copied twice");
}

// proves: AM-30
#[tokio::test]
async fn metadata_alone_is_watched() {
    let server = Server::start().await;
    let created = server.post(MAPS, &map("a")).await.expect(201);
    let query = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    for version in ["v1", "v1beta1"] {
        let accept = format!("application/json;as=PartialObjectMetadata;g=meta.k8s.io;v={version}");
        let mut events = Events::open(&server, &format!("{MAPS}?{query}"), &accept).await;
        let object = events.expect("ADDED", "a").await;
        let (kind, api_version) = (json!("PartialObjectMetadata"), json!(format!("meta.k8s.io/{version}")));
        assert_eq!(object, json!({"kind": kind, "apiVersion": api_version, "metadata": created["metadata"]}));
        let bookmark = events.next().await.expect("a bookmark");
        let object = &bookmark["object"];
        assert_eq!((&bookmark["type"], &object["kind"]), (&json!("BOOKMARK"), &kind));
        assert_eq!(object["apiVersion"], api_version);
        assert_eq!(object["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    }
}

#[tokio::test]
async fn a_bookmark_in_a_table_has_metadata_and_a_cell_for_every_column() {
    let server = Server::start().await;
    let query =
        "watch=1&labelSelector=none&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    for kind in server.handlers.registry().snapshot().kinds().iter().filter(|kind| kind.info.stored) {
        let root = if kind.info.group.is_empty() { "api" } else { "apis" };
        let path = format!("/{root}/{}/{}?{query}", kind.api_version, kind.info.resource);
        let mut events = Events::open(&server, &path, "application/json;as=Table;v=v1;g=meta.k8s.io").await;
        let event = events.next().await.expect("a bookmark");
        let (columns, row) = (&event["object"]["columnDefinitions"], &event["object"]["rows"][0]);
        assert_eq!(row["cells"].as_array().map(Vec::len), columns.as_array().map(Vec::len), "{path}");
        assert_eq!(row["object"]["kind"], "PartialObjectMetadata", "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_table_without_objects_only_the_end_of_the_initial_events_has_metadata() {
    let server = Server::start().await;
    let path = format!("{MAPS}?watch=1&allowWatchBookmarks=true&includeObject=None");
    let mut events = Events::open(&server, &path, "application/json;as=Table;v=v1;g=meta.k8s.io").await;
    let end = events.next().await.expect("a bookmark");
    assert_eq!(end["object"]["rows"][0]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    let periodic = events.next().await.expect("a bookmark");
    assert_eq!(periodic["object"]["rows"][0].get("object"), Some(&Value::Null));
}

#[tokio::test(start_paused = true)]
async fn a_watch_with_a_negative_timeout_ends_at_once() {
    let server = Server::start().await;
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&timeoutSeconds=-1"), "*/*").await;
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), events.next()).await, Ok(None));
}
