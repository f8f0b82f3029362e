//! The events that a watch keeps count as memory of its connection.

use super::watches::Events;
use super::{MAPS, Server, map};
use http_body_util::BodyExt;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use store_client::MemoryStore;

#[tokio::test]
async fn a_watch_on_the_history_counts_as_memory_until_its_client_asks_for_more() {
    let store = Arc::new(MemoryStore::new());
    let writer = Server::on(Arc::clone(&store), |registry| registry).await;
    let first = writer.post(MAPS, &map("a")).await.expect(201);
    writer.post(MAPS, &json!({"metadata": {"name": "b"}, "data": {"k": "x".repeat(10_000)}})).await.expect(201);
    // The cache of this server begins after both writes.
    let server = Server::on(store, |registry| registry).await;
    let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision");
    let mut events = Events::open(&server, &format!("{MAPS}?watch=1&resourceVersion={revision}"), "*/*").await;
    let kept = events.body.kept();
    let kept_bytes = || kept.as_ref().and_then(|kept| kept.upgrade()).map_or(0, |kept| kept.kept_bytes());
    events.expect("ADDED", "b").await;
    assert!((10_000..12_000).contains(&kept_bytes()), "{}", kept_bytes());
    assert!(futures::poll!(events.body.frame()).is_pending());
    assert_eq!(kept_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_object_counts_as_memory_while_its_event_waits() {
    // The first watch is not read any further, and the second waits for the slow lane.
    for (accept, is_read) in [("*/*", false), ("application/json;as=Table;v=v1;g=meta.k8s.io", true)] {
        let server = Server::start().await;
        server.post(MAPS, &map("a")).await.expect(201);
        server.post(MAPS, &json!({"metadata": {"name": "b"}, "data": {"k": "x".repeat(900_000)}})).await.expect(201);
        let mut events = Events::open(&server, &format!("{MAPS}?watch=1"), accept).await;
        let kept = events.body.kept().and_then(|kept| kept.upgrade()).expect("a counter");
        events.next().await.expect("the small object");
        assert_eq!(
            kept.kept_bytes(),
            2 * size_of::<usize>(),
            "{accept}: only the references to a cached version count"
        );
        server.delete(&format!("{MAPS}/b")).await.expect(200);
        // Waits until the cache has the deletion.
        server.get(MAPS).await.expect(200);
        let slots = server.handlers.registry().lane().fill();
        if is_read {
            assert!(tokio::time::timeout(Duration::from_secs(1), events.next()).await.is_err());
        }
        assert!(kept.kept_bytes() > 200_000, "{accept}: {}", kept.kept_bytes());
        drop(slots);
        for kind in ["ADDED", "DELETED"] {
            assert_eq!(events.next().await.expect("an event")["type"], kind);
        }
        assert!(futures::poll!(events.body.frame()).is_pending());
        assert_eq!(kept.kept_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_few_small_events_count_as_memory_while_they_wait() {
    const PADDING_BYTES: usize = 15_000;
    // The first watch is not read after its first frame, and the second waits for a turn.
    for (accept, has_frame) in [("*/*", true), ("application/json;as=Table;v=v1;g=meta.k8s.io", false)] {
        let (server, names) = (Server::start().await, ["a", "b", "c", "d"]);
        for name in names {
            let map = json!({"metadata": {"name": name}, "data": {"k": "x".repeat(PADDING_BYTES)}});
            server.post(MAPS, &map).await.expect(201);
        }
        let turn = server.handlers.registry().table_turns.take(&server.user, Duration::ZERO).await;
        let mut events = Events::open(&server, &format!("{MAPS}?watch=1"), accept).await;
        let kept = events.body.kept().and_then(|kept| kept.upgrade()).expect("a counter");
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), events.next()).await.is_ok(), has_frame);
        server.delete(MAPS).await.expect(200);
        // Waits until the cache has the deletions.
        server.get(MAPS).await.expect(200);
        assert!(kept.kept_bytes() > PADDING_BYTES / 2, "{accept}: {}", kept.kept_bytes());
        drop(turn);
        while tokio::time::timeout(Duration::from_secs(1), events.next()).await.is_ok() {}
        assert_eq!(kept.kept_bytes(), 0);
    }
}
