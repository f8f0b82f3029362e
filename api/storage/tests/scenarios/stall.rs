//! Watchers that stop reading, and lists that are cancelled.

use crate::support::{Fixture, NAMESPACE, assert_silent, next, next_text};
use api_storage::{EventKind, ListOptions, ListRevision, ReadRevision, WatchStart};
use futures::{FutureExt, StreamExt};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Number of 1 MiB objects; more than the window keeps.
const OBJECTS: usize = 24;

async fn write_a_lot(fixture: &Fixture) -> Vec<i64> {
    let mut revisions = Vec::new();
    for index in 0..OBJECTS {
        let padding = "x".repeat(1 << 20);
        let written = fixture.update("a", |value| value["spec"]["padding"] = json!(format!("{padding}{index}"))).await;
        revisions.push(written.resource_version());
    }
    revisions
}

#[tokio::test]
async fn a_stalled_watcher_blocks_no_other_and_misses_no_event() {
    let fixture = Fixture::cached();
    let created = fixture.create("a").await.resource_version();
    let mut stalled = fixture.watch(WatchStart::From(created)).await;
    let mut lively = fixture.watch(WatchStart::From(created)).await;
    assert_silent(&mut stalled).await;
    let revisions = write_a_lot(&fixture).await;
    for revision in &revisions {
        assert_eq!(next_text(&mut lively).await, format!("MODIFIED a@{revision}"));
    }
    for revision in &revisions {
        assert_eq!(next_text(&mut stalled).await, format!("MODIFIED a@{revision}"));
    }
    assert!(stalled.unshared_bytes() > OBJECTS << 20, "this store returns all revisions at once, as etcd does");
    assert_silent(&mut stalled).await;
    assert_eq!(stalled.unshared_bytes(), 0);
    let last = fixture.delete("a").await.resource_version();
    assert_eq!(next_text(&mut lively).await, format!("DELETED a@{last}"));
    assert_eq!(next_text(&mut stalled).await, format!("DELETED a@{last}"));
}

// proves: AM-18
#[tokio::test]
async fn a_stalled_watcher_gets_one_410_after_its_revision_is_compacted() {
    let fixture = Fixture::cached();
    let created = fixture.create("a").await.resource_version();
    let mut stalled = fixture.watch(WatchStart::From(created)).await;
    let mut lively = fixture.watch(WatchStart::From(created)).await;
    let revisions = write_a_lot(&fixture).await;
    for _ in &revisions {
        next(&mut lively).await;
    }
    fixture.compact(*revisions.last().unwrap()).await;
    let error = next(&mut stalled).await;
    assert_eq!((error.kind(), error.status().unwrap().code), (EventKind::Error, 410));
    assert!(stalled.next().await.is_none());
    let last = fixture.delete("a").await.resource_version();
    assert_eq!(next_text(&mut lively).await, format!("DELETED a@{last}"));
}

#[tokio::test]
async fn slowly_read_initial_events_are_followed_by_all_later_events() {
    let fixture = Fixture::cached();
    fixture.create("a").await;
    fixture.create("b").await;
    let mut slow = fixture.watch(WatchStart::Unset).await;
    let revisions = write_a_lot(&fixture).await;
    let first = next(&mut slow).await;
    assert_eq!((first.kind(), first.object().unwrap().namespace()), (EventKind::Added, Some(NAMESPACE)));
    assert!(first.revision() < revisions[0], "the state when the watch began");
    assert!(next_text(&mut slow).await.starts_with("ADDED b@"));
    for revision in revisions {
        assert_eq!(next_text(&mut slow).await, format!("MODIFIED a@{revision}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_whose_client_does_not_read_keeps_no_old_objects_in_memory() {
    let fixture = Fixture::cached();
    for index in 0..100 {
        fixture.create(&format!("p{index:02}")).await;
    }
    let mut stalled = fixture.watch(WatchStart::Unset).await;
    next(&mut stalled).await;
    let old = Arc::downgrade(&fixture.pods.get(Some(NAMESPACE), "p99", ReadRevision::Any).await.unwrap());
    fixture.delete("p99").await;
    let released = async {
        while old.upgrade().is_some() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            // Changes are kept until there are enough newer ones.
            fixture
                .update("p00", |value| value["spec"]["x"] = json!(value["spec"]["x"].as_i64().unwrap_or(0) + 1))
                .await;
        }
    };
    tokio::time::timeout(Duration::from_secs(600), released).await.expect("the object is released");
    let mut received = 1;
    let error = loop {
        match next(&mut stalled).await {
            item if item.kind() == EventKind::Added => received += 1,
            item => break item,
        }
    };
    assert!(received < 100);
    assert_eq!((error.kind(), error.status().unwrap().code), (EventKind::Error, 410));
    assert!(stalled.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_reads_its_initial_events_slowly_ends_when_many_objects_are_replaced() {
    let fixture = Fixture::cached();
    fixture.create("a").await;
    for index in 0..8 {
        let name = format!("p{index}");
        fixture.create(&name).await;
        fixture.update(&name, |value| value["spec"]["padding"] = json!("x".repeat(1 << 20))).await;
    }
    let mut slow = fixture.watch(WatchStart::Unset).await;
    next(&mut slow).await;
    for _ in 0..3 {
        write_a_lot(&fixture).await;
    }
    let last = loop {
        // This is above the minimum rate.
        tokio::time::sleep(Duration::from_secs(30)).await;
        let item = next(&mut slow).await;
        if item.kind() != EventKind::Added {
            break item;
        }
    };
    assert_eq!(last.status().map(|status| status.code), Some(410));
}

#[tokio::test]
async fn a_cancelled_list_keeps_its_turn_until_the_store_responds() {
    let fixture = Fixture::cached();
    let revision = fixture.create("a").await.resource_version();
    fixture.create("b").await;
    // Fills the cache.
    fixture.list(ListOptions::default()).await.unwrap();
    fixture.flaky.slow_down();
    let old = || ListOptions { revision: ListRevision::Exact(revision), ..Default::default() };
    let before = fixture.flaky.ranges();
    for _ in 0..10 {
        assert!(fixture.list(old()).now_or_never().is_none());
    }
    assert_eq!(fixture.list(old()).await.unwrap().names, ["a"]);
    assert_eq!(fixture.flaky.ranges() - before, 3, "two cancelled lists and the last one");
}
