//! Lists whose compressed segments are shared.

use super::{MAPS, Server, map};
use crate::filters::compress::{self, Compressor};
use crate::filters::request_info::Verb;
use ::http::Method;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde_json::json;
use std::io::Read;
use std::sync::Arc;

const MEDIA_TYPES: [&str; 2] = ["application/json", "application/vnd.kubernetes.protobuf"];

/// Checks that compression does not change a list in any media type. Returns the number of segments that the cache did not have.
async fn check(server: &Server, compressor: &Arc<Compressor>, path: &str) -> usize {
    let before = compressor.cache.count();
    for accept in MEDIA_TYPES {
        let want = server.get_as(path, accept).await.bytes;
        let response = server.open(Method::GET, path, &[("accept", accept)], Bytes::new()).await.0;
        let body = compress::apply(true, Verb::List, response, compressor, &server.user).into_body();
        let sent = body.collect().await.unwrap().to_bytes();
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(&sent[..]).read_to_end(&mut content).unwrap();
        assert!(content == want, "{path} as {accept}");
    }
    compressor.cache.count() - before
}

async fn create(server: &Server, name: &str, bytes: usize) {
    let mut object = map(name);
    object["data"] = json!({"k": name.repeat(bytes / name.len())});
    server.post(MAPS, &object).await.expect(201);
}

async fn start_cache(server: &Server, path: &str) {
    server.get(&format!("{path}?resourceVersion=0")).await.expect(200);
}

// proves: AM-29
#[tokio::test]
async fn only_the_changed_parts_of_a_list_are_compressed_again() {
    let (server, compressor) = (Server::start().await, Arc::default());
    start_cache(&server, MAPS).await;
    for number in 100..200 {
        create(&server, &format!("m{number}"), 60_000).await;
    }
    let all = check(&server, &compressor, MAPS).await;
    assert_eq!(check(&server, &compressor, MAPS).await, 0);
    server.delete(&format!("{MAPS}/m101")).await.expect(200);
    assert!(check(&server, &compressor, MAPS).await < all / 2);
    server.patch(&format!("{MAPS}/m150"), "merge-patch", &json!({"data": {"new": "v"}})).await.expect(200);
    assert!((1..all / 2).contains(&check(&server, &compressor, MAPS).await));
}

#[tokio::test]
async fn a_selector_gets_only_its_objects_from_shared_segments() {
    let (server, compressor) = (Server::start().await, Arc::default());
    start_cache(&server, MAPS).await;
    // Without "a", the second segment becomes the first. Without "c", it keeps its first and last object.
    for (name, bytes) in [("a", 300_000), ("b", 10), ("c", 10), ("d", 300_000)] {
        create(&server, name, bytes).await;
    }
    for omitted in ["none", "a", "b", "c", "d"] {
        check(&server, &compressor, &format!("{MAPS}?fieldSelector=metadata.name!={omitted}")).await;
    }
}

#[tokio::test]
async fn api_versions_of_the_same_objects_share_no_segments() {
    let (server, compressor) = (Server::start().await, Arc::default());
    let paths = ["/api/v1/namespaces/default/events", "/apis/events.k8s.io/v1/namespaces/default/events"];
    start_cache(&server, paths[0]).await;
    // One object must fill a segment. The API rejects such a large Event, so it is stored directly.
    let event = json!({"kind": "Event", "apiVersion": "v1", "metadata": {"name": "e", "namespace": "default", "uid": "e"},
        "involvedObject": {"namespace": "default"}, "message": "x".repeat(300_000)});
    let kind = server.handlers.registry().kinds().find("", "v1", "events").unwrap();
    let new = api_storage::NewObject { value: &event, fields: kind.strategy.fields(&event) };
    kind.store().unwrap().create(Some("default"), "e", new, None).await.unwrap();
    for path in paths {
        assert_eq!(check(&server, &compressor, path).await, MEDIA_TYPES.len());
        assert_eq!(check(&server, &compressor, path).await, 0);
    }
}

#[tokio::test]
async fn the_segments_of_a_list_from_the_store_are_not_kept() {
    let (server, compressor) = (Server::start().await, Arc::default());
    create(&server, "a", 300_000).await;
    let last = server.post(MAPS, &map("b")).await.expect(201);
    let revision = last["metadata"]["resourceVersion"].as_str().unwrap();
    create(&server, "c", 10).await;
    // Waits until the watch cache is past the revision.
    server.get(MAPS).await.expect(200);
    let path = format!("{MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact");
    assert_eq!(check(&server, &compressor, &path).await, 0);
}

#[tokio::test]
async fn the_next_piece_of_an_unread_yaml_list_counts_as_memory() {
    const OBJECT_BYTES: usize = 600_000;
    let server = Server::start().await;
    for name in ["a", "b"] {
        create(&server, name, OBJECT_BYTES).await;
    }
    let response = server.open(Method::GET, MAPS, &[("accept", "application/yaml")], Bytes::new()).await.0;
    let mut body = compress::apply(true, Verb::List, response, &Arc::default(), &server.user).into_body();
    let kept = body.kept().and_then(|kept| kept.upgrade()).unwrap();
    // The first frame is the header of gzip. If the client's window is 0, hyper asks for no other one.
    body.frame().await.unwrap().unwrap();
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(kept.kept_bytes() > OBJECT_BYTES, "{} bytes", kept.kept_bytes());
}
