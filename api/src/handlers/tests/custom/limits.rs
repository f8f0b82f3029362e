//! Limits of the memory and the CPU time that custom resources take.

use super::*;
use crate::handlers::pace::Pace;
use crate::handlers::table::Rows;
use crate::handlers::tests::count_polls;
use crate::handlers::tests::webhooks::rules;
use api_machinery::partial::MetaVersion;
use api_machinery::table::IncludeObject;
use bytes::Bytes;
use http_body_util::BodyExt;
use std::time::Duration;

/// 75 kB of JSON that occupy almost 10 MB when decoded.
fn nested_maps() -> Value {
    let chain = (0..50).fold(json!(0), |inner, _| json!({"": inner}));
    Value::Array(vec![chain; 300])
}

#[tokio::test]
async fn patches_cannot_grow_an_object_beyond_the_memory_of_a_body() {
    let server = Server::with_hats().await;
    let mut object = hat("a", json!({"size": 1}));
    object["metadata"]["finalizers"] = json!(["example.com/a", "example.com/b"]);
    server.post(HATS, &object).await.expect(201);
    let patch = async |path: &str, patch: Value| server.patch(path, "merge-patch", &patch).await.code;
    for (name, code) in [("a", 200), ("b", 200), ("c", 200), ("d", 413)] {
        assert_eq!(patch(HAT, json!({"spec": {"open": {name: nested_maps()}}})).await, code, "{name}");
    }
    let status = format!("{HAT}/status");
    for (name, code) in [("a", 200), ("b", 413)] {
        assert_eq!(patch(&status, json!({"status": {"open": {name: nested_maps()}}})).await, code, "{name}");
    }

    // The status has taken the object above the limit.
    assert_eq!(patch(HAT, json!({"spec": {"size": 2}})).await, 200);
    assert_eq!(patch(HAT, json!({"spec": {"color": "x".repeat(100_000)}})).await, 413);
    let released = json!({"metadata": {"finalizers": ["example.com/a"]}, "spec": {"color": "x".repeat(100_000)}});
    assert_eq!(patch(HAT, released).await, 200);
    assert_eq!(server.delete(HAT).await.code, 200);
    assert_eq!(patch(HAT, json!({"metadata": {"finalizers": null}})).await, 200);
    assert_eq!(server.get(HAT).await.code, 404);
}

#[tokio::test]
async fn the_regular_expressions_in_rules_are_limited() {
    let rules = Value::from(vec![json!({"rule": "self.kind.matches('a')"}); 1_001]);
    let path = "/spec/versions/0/schema/openAPIV3Schema/x-kubernetes-validations";
    let response = Server::with_hats().await.redefine(path, rules).await;
    assert!(response.rejection().2.contains("regular expression"));
}

#[tokio::test]
async fn a_table_with_expensive_columns_yields_after_a_small_object() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    for (path, yields) in [(".spec.size", false), (".spec..size", true)] {
        let columns = json!([{"name": "Size", "type": "integer", "jsonPath": path}]);
        server.redefine("/spec/versions/0/additionalPrinterColumns", columns).await.expect(200);
        let snapshot = server.handlers.registry().snapshot();
        let kind = snapshot.kinds().find("example.com", "v1", "hats").unwrap();
        let page = kind.store().unwrap().list(api_storage::ListOptions::default()).await.unwrap();
        let (version, include) = (MetaVersion::V1, IncludeObject::None);
        let rows = Rows { kind, version, of_scales: false, include, now: jiff::Timestamp::UNIX_EPOCH };
        let mut pace = Pace::new(kind, None);
        let is_pending = futures::poll!(Box::pin(tokio::task::unconstrained(rows.page(&page, &mut pace)))).is_pending();
        assert_eq!(is_pending, yields, "{path}");
    }
}

/// Checks that a write of the hat `a` waits for the slow lane only if its size is large.
async fn expect_slow_lane(server: &Server, method: Method, path: &str) {
    let stored = server.get(HAT).await.expect(200);
    let metadata = if method == Method::POST { json!({"name": "b"}) } else { stored["metadata"].clone() };
    let send = async |size: i64| {
        let object = json!({"apiVersion": "example.com/v1", "kind": "Hat", "metadata": metadata,
            "spec": {"size": size}, "status": {"size": size}});
        let headers = [("content-type", "application/json")];
        server.send(method.clone(), &format!("{path}?dryRun=All"), &headers, object.to_string()).await
    };
    let slots = server.handlers.registry().lane().fill();
    assert!(send(10).await.code < 300);
    let mut long = Box::pin(send(20_000));
    // The paused clock advances only when the request cannot go on.
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut long).await.is_err(), "{method} {path}");
    drop(slots);
    assert!(long.await.code < 300);
}

#[tokio::test(start_paused = true)]
async fn only_the_compilation_of_a_large_schema_waits_for_the_slow_lane() {
    let server = Server::with_hats().await;
    let lane = server.handlers.registry().lane();
    let slots = lane.fill();
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    drop(slots);
    let description = json!("x".repeat(40_000));
    server.redefine("/spec/versions/0/schema/openAPIV3Schema/description", description).await.expect(200);
    let (slots, second) = (lane.fill(), hat("b", json!({})));
    // The read prunes the object by the new schema.
    let (mut write, mut read) = (Box::pin(server.post(HATS, &second)), Box::pin(server.get(HAT)));
    // The paused clock advances only when the request cannot go on.
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut write).await.is_err());
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut read).await.is_err());
    drop(slots);
    write.await.expect(201);
    let _slots = lane.fill();
    read.await.expect(200);
    server.post(HATS, &hat("c", json!({}))).await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn only_long_rules_wait_for_the_slow_lane() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({"size": 1}))).await.expect(201);
    for part in ["spec", "status"] {
        let path = format!("/spec/versions/0/schema/openAPIV3Schema/properties/{part}/x-kubernetes-validations");
        server.redefine(&path, json!([{"rule": "lists.range(self.size).all(n, n >= 0)"}])).await.expect(200);
    }
    expect_slow_lane(&server, Method::POST, HATS).await;
    expect_slow_lane(&server, Method::PUT, HAT).await;
    expect_slow_lane(&server, Method::PUT, &format!("{HAT}/status")).await;
}

#[tokio::test(start_paused = true)]
async fn only_long_policies_wait_for_the_slow_lane() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    let expression = "lists.range(object.spec.size * 5).all(n, n >= 0)";
    let spec = json!({"matchConstraints": {"resourceRules": rules("hats")},
        "matchConditions": [{"name": "c", "expression": "authorizer.requestResource.check('x').allowed()"}],
        "validations": [{"expression": expression}]});
    server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    expect_slow_lane(&server, Method::POST, HATS).await;
}

#[tokio::test]
async fn defaults_in_a_dropped_part_cannot_hide_other_defaults_from_rules() {
    let item = json!({"type": "object", "properties": {"text": {"type": "string", "default": "x".repeat(4000)}}});
    let mut definition = definition("example.com", "hats");
    let parts = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
    parts["spec"]["properties"]["list"] = json!({"type": "array", "items": item});
    parts["status"]["properties"]["color"]["default"] = json!("red");
    parts["status"]["x-kubernetes-validations"] = json!([{"rule": "!has(self.color) || !has(self.size)"}]);
    let server = Server::start().await;
    server.define(&definition).await;
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    for (items, code) in [(1, 422), (1000, 413)] {
        let patch = json!({"spec": {"list": vec![json!({}); items]}, "status": {"size": 1}});
        server.patch(&format!("{HAT}/status"), "merge-patch", &patch).await.expect(code);
    }
}

#[tokio::test]
async fn an_object_that_cannot_be_marked_does_not_delay_the_deletion_in_other_namespaces() {
    const OTHERS: &str = "/apis/example.com/v1/namespaces/kube-public/hats";
    let server = Server::with_hats().await;
    server.post(HATS, &held_hat(&["example.com/a"])).await.expect(201);
    // Grows the object until a `deletionTimestamp` no longer fits.
    let mut bytes = 0_usize;
    for bit in (5..21).rev() {
        let patch = json!({"spec": {"open": {"text": "x".repeat(bytes + (1 << bit))}}});
        if server.patch(HAT, "merge-patch", &patch).await.code == 200 {
            bytes += 1 << bit;
        }
    }
    // More than one sync deletes.
    for number in 0..2_100 {
        server.post(HATS, &hat(&format!("h{number}"), json!({}))).await.expect(201);
    }
    for number in 0..100 {
        server.post(OTHERS, &hat_for(OTHERS, &format!("h{number}"), json!({}))).await.expect(201);
    }
    server.delete(DEFINITION).await.expect(200);
    server.sync_definitions().await;
    assert_eq!(reason(&server.get(DEFINITION).await.json(), "Terminating"), "InstanceDeletionFailed");
    assert_eq!(server.get(OTHERS).await.expect(200)["items"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_list_converts_large_objects_in_turns_of_its_user() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({"open": {"text": "x".repeat(40_000)}}))).await.expect(201);
    // Keeps the turn until it is polled again.
    let mut turn = Box::pin(tokio::task::unconstrained(server.handlers.registry().wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending());
    server.get(HATS).await.expect(200);
    let mut list = Box::pin(server.get(HATS_V2));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut list).await.is_err());
    drop(turn);
    list.await.expect(200);
}

#[tokio::test]
async fn a_conversion_counts_as_memory_of_its_user() {
    let mut server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({"open": {"text": "x".repeat(300_000)}}))).await.expect(201);
    let _all = server.handlers.registry().memory().reserve(server.user.owner(), 128 << 20).unwrap();
    server.get(HATS_V2).await.expect(429);
    server.user = Arc::new(crate::auth::UserInfo::new("jane", ["dev"]));
    server.get(HATS_V2).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn a_list_waits_for_its_turn_before_it_decodes_a_batch() {
    // The second object is large in itself, or only together with the first one.
    for bytes in [40_000, 28_000] {
        let server = Server::with_hats().await;
        let maps = vec![json!({"a": 1}); 1_000];
        server.post(HATS, &hat("a", json!({"open": {"maps": maps}}))).await.expect(201);
        server.post(HATS, &hat("b", json!({"open": {"text": "x".repeat(bytes)}}))).await.expect(201);
        let registry = server.handlers.registry();
        let mut turn = Box::pin(tokio::task::unconstrained(registry.wait_for_turn(&server.user)));
        assert!(futures::poll!(&mut turn).is_pending());
        let mut list = Box::pin(server.get(HATS_V2));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut list).await.is_err(), "{bytes}");
        assert!(registry.memory().reserve("other", 128 << 20).is_ok(), "{bytes}");
        drop(turn);
        list.await.expect(200);
    }
}

#[tokio::test]
async fn a_stored_definition_with_too_long_list_keys_can_be_updated_and_deleted() {
    let server = Server::start().await;
    let valid = definition("example.com", "hats");
    let mut stored = server.post(&format!("{DEFINITIONS}?dryRun=All"), &valid).await.expect(201);
    let item = json!({"type": "object", "properties": {"key": {"type": "string", "default": "a".repeat(600)}}});
    stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["list"] =
        json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["key"], "items": item});
    let kind = server.handlers.registry().kinds().stored("apiextensions.k8s.io", "customresourcedefinitions").unwrap();
    let object = api_storage::NewObject { value: &stored, fields: Default::default() };
    kind.store().unwrap().create(None, "hats.example.com", object, None).await.unwrap();
    server.sync_definitions().await;
    server.post(HATS, &hat("a", json!({}))).await.expect(201);

    server.redefine("/metadata/labels", json!({"a": "b"})).await.expect(200);
    // Only a schema that changes is checked again.
    server.redefine("/spec/versions/1/schema/openAPIV3Schema/description", json!("a")).await.expect(200);
    server.redefine("/spec/versions/0/schema/openAPIV3Schema/description", json!("a")).await.expect(422);
    server.delete(DEFINITION).await.expect(200);
    server.sync_definitions().await;
    server.get(DEFINITION).await.expect(404);
}

#[tokio::test]
async fn a_list_with_many_conditions_on_selectable_fields_yields() {
    let server = Server::with_hats().await;
    for number in 0..100 {
        let color = if number % 2 == 0 { "red" } else { "tan" };
        server.post(HATS, &hat(&format!("h{number}"), json!({"color": color}))).await.expect(201);
    }
    // Waits until the cache has all objects.
    server.get(HATS).await.expect(200);
    let path = format!("{HATS}?resourceVersion=0&fieldSelector={}", "spec.color!%3Dred,".repeat(1_000));
    let (reply, polls) = count_polls(server.get(&path)).await;
    assert_eq!(reply.expect(200)["items"].as_array().unwrap().len(), 50);
    assert!(polls >= 15, "{polls}");
}

#[tokio::test]
async fn a_watch_with_many_conditions_on_selectable_fields_yields() {
    let server = Server::with_hats().await;
    for number in 0..40 {
        let color = if number == 39 { "tan" } else { "red" };
        server.post(HATS, &hat(&format!("h{number:02}"), json!({"color": color}))).await.expect(201);
    }
    // Waits until the cache has all objects.
    server.get(HATS).await.expect(200);
    let path = format!("{HATS}?watch=1&resourceVersion=0&fieldSelector={}", "spec.color!%3Dred,".repeat(1_000));
    let mut events = Events::open(&server, &path, "*/*").await;
    let (_, polls) = count_polls(events.expect("ADDED", "h39")).await;
    assert!(polls >= 30, "{polls}");
}

#[tokio::test]
async fn watches_of_a_converted_version_share_the_bytes_of_an_event() {
    let (server, path) = (Server::with_hats().await, format!("{HATS_V2}?watch=1"));
    let open = async || server.open(Method::GET, &path, &[], Bytes::new()).await.0.into_body();
    let (watches, mut frames) = ([open().await, open().await], Vec::new());
    server.post(HATS, &hat("a", json!({}))).await.expect(201);
    for mut watch in watches {
        frames.push(watch.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    assert_eq!(serde_json::from_slice::<Value>(&frames[0]).unwrap()["object"]["apiVersion"], "example.com/v2");
    assert_eq!(frames[0].as_ptr(), frames[1].as_ptr());
}

#[tokio::test]
async fn a_small_event_counts_as_memory_until_it_is_converted() {
    let server = Server::with_hats().await;
    server.post(HATS, &hat("a", json!({"open": {"k": "x".repeat(12_000)}}))).await.expect(201);
    let mut body = server.open(Method::GET, &format!("{HATS_V2}?watch=1"), &[], Bytes::new()).await.0.into_body();
    let kept = body.kept().and_then(|kept| kept.upgrade()).expect("a counter");
    assert!(futures::poll!(body.frame()).is_pending());
    server.delete(HAT).await.expect(200);
    // Waits until the cache has the deletion.
    server.get(HATS).await.expect(200);
    assert!(kept.kept_bytes() > 2_000, "{}", kept.kept_bytes());
}

#[tokio::test]
async fn watches_that_await_one_conversion_still_count_its_event() {
    const PADDING_BYTES: usize = 100_000;
    let server = Server::with_hats().await;
    // Starts the cache, so that the watches share its events.
    server.get(HATS).await.expect(200);
    let created = server.post(HATS, &hat("a", json!({"open": {"k": "x".repeat(PADDING_BYTES)}}))).await.expect(201);
    server.delete(HAT).await.expect(200);
    // Waits until the cache has the deletion.
    server.get(HATS).await.expect(200);
    let version = created["metadata"]["resourceVersion"].as_str().expect("a version");
    let (path, mut bodies) = (format!("{HATS_V2}?watch=1&resourceVersion={version}"), Vec::new());
    for _ in 0..20 {
        bodies.push(server.open(Method::GET, &path, &[], Bytes::new()).await.0.into_body());
    }
    let counters: Vec<_> = bodies.iter().filter_map(|body| body.kept()?.upgrade()).collect();
    for body in &mut bodies {
        assert!(futures::poll!(body.frame()).is_pending());
    }
    let kept_bytes: usize = counters.iter().map(|counter| counter.kept_bytes()).sum();
    // The cache shares the object, so the watches count only a part of it.
    assert!(kept_bytes > PADDING_BYTES / 3, "{kept_bytes}");
}

#[tokio::test(start_paused = true)]
async fn long_results_are_indented_in_turns() {
    let server = Server::with_hats().await;
    let deep = (0..100).fold(json!(vec![0; 30_000]), |inner, _| json!([inner]));
    let created = server.post(HATS, &hat("a", json!({"open": {"deep": deep}}))).await.expect(201);
    let mut body = server.open(Method::GET, &format!("{HAT}?pretty=true"), &[], Bytes::new()).await.0.into_body();
    let mut turn = Box::pin(tokio::task::unconstrained(server.handlers.registry().wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending());
    assert!(tokio::time::timeout(Duration::from_secs(1), body.frame()).await.is_err());
    drop(turn);
    assert!(serde_json::from_slice::<Value>(&body.collect().await.unwrap().to_bytes()).unwrap() == created);
}
