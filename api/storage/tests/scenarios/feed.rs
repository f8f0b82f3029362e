//! The connection to the store breaks and returns.

use crate::support::{Fixture, NAMESPACE, assert_silent, by_field, fields, next, next_text, pod};
use api_storage::{
    EventKind, ListOptions, ListRevision, NewObject, ReadRevision, StorageError, WatchOptions, WatchStart,
};
use futures::{StreamExt, poll};
use serde_json::json;
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(start_paused = true)]
async fn watchers_get_each_event_once_when_the_feed_is_interrupted() {
    for fixture in Fixture::both() {
        let mut watch = fixture.watch(WatchStart::Unset).await;
        for round in 0..10 {
            let name = format!("p{round}");
            let before = fixture.create(&name).await.resource_version();
            fixture.flaky.reject_watches(true);
            fixture.flaky.cut_watches();
            let during = fixture.update(&name, |value| value["spec"]["x"] = json!(1)).await.resource_version();
            fixture.flaky.reject_watches(false);
            assert_eq!(next_text(&mut watch).await, format!("ADDED {name}@{before}"));
            assert_eq!(next_text(&mut watch).await, format!("MODIFIED {name}@{during}"));
        }
        assert_silent(&mut watch).await;
    }
}

#[tokio::test(start_paused = true)]
async fn reads_stay_consistent_while_the_feed_is_interrupted() {
    let fixture = Fixture::cached();
    fixture.list(ListOptions::default()).await.unwrap();
    fixture.flaky.reject_watches(true);
    fixture.flaky.cut_watches();
    let created = fixture.create("a").await.resource_version();
    let listed = fixture.list(ListOptions::default()).await.unwrap();
    assert_eq!((listed.names.join(""), listed.revision), ("a".into(), created), "from the store itself");
    assert!(fixture.pods.get(Some(NAMESPACE), "a", ReadRevision::Consistent).await.is_ok());
    let stale = fixture.list(ListOptions { revision: ListRevision::NotOlderThan(created), ..Default::default() }).await;
    assert!(matches!(stale, Err(StorageError::TooLargeResourceVersion { .. })), "{stale:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cache_requests_progress_although_its_first_status_request_has_failed() {
    let fixture = Fixture::cached();
    fixture.flaky.fail_next_status();
    let created = fixture.create("a").await.resource_version();
    fixture.list(ListOptions { revision: ListRevision::Any, ..Default::default() }).await.unwrap();
    write_other_resource(&fixture).await;
    let mut watch = fixture.watch(WatchStart::Unset).await;
    assert_eq!(next_text(&mut watch).await, format!("ADDED a@{created}"));
}

/// Only a progress mark takes the cache of pods to the revision of this write.
async fn write_other_resource(fixture: &Fixture) {
    let key = bytes::Bytes::from_static(b"/registry/secrets/default/other");
    let put = store_types::etcdserverpb::PutRequest { key, ..Default::default() };
    store_client::Store::put(&*fixture.flaky, put).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_old_etcd_serves_no_streaming_list_of_the_current_state() {
    let fixture = Fixture::cached();
    fixture.flaky.fail_over_to_etcd("3.4.23");
    let streaming =
        |start| WatchOptions { start, bookmarks: true, send_initial_events: Some(true), ..Default::default() };
    assert!(fixture.pods.watch(streaming(WatchStart::Unset)).await.is_err());
    assert!(fixture.pods.watch(streaming(WatchStart::Any)).await.is_ok());
    assert!(fixture.pods.watch(WatchOptions { bookmarks: false, ..streaming(WatchStart::Unset) }).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn catching_up_does_not_fail_with_an_old_etcd() {
    let fixture = Fixture::cached();
    fixture.flaky.fail_over_to_etcd("3.4.23");
    fixture.pods.catch_up().await.unwrap();
    write_other_resource(&fixture).await;
    assert_eq!(fixture.pods.catch_up().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn progress_is_not_requested_after_a_failover_to_an_old_etcd() {
    let fixture = Fixture::cached();
    let cached = || fixture.list(ListOptions { revision: ListRevision::Any, ..Default::default() });
    for (version, is_requested) in [("3.5.13", true), ("3.5.12", false), ("3.6.0", true)] {
        fixture.flaky.fail_over_to_etcd(version);
        fixture.pods.catch_up().await.unwrap();
        let before = cached().await.unwrap().revision;
        write_other_resource(&fixture).await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(cached().await.unwrap().revision > before, is_requested, "{version}");
    }
}

#[tokio::test(start_paused = true)]
async fn watches_expire_with_the_feed_even_if_the_store_has_their_history() {
    let fixture = Fixture::cached();
    let created = fixture.create("a").await.resource_version();
    fixture.pods.catch_up().await.unwrap();
    let running = fixture.watch(WatchStart::From(created)).await;
    fixture.flaky.cancel_watch(created + 2);
    fixture.create("b").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    for mut watch in [running, fixture.watch(WatchStart::From(created)).await] {
        assert_eq!(next(&mut watch).await.kind(), EventKind::Error);
    }
    let listed = fixture.list(ListOptions::default()).await.unwrap().revision;
    assert_silent(&mut fixture.watch(WatchStart::From(listed)).await).await;
}

#[tokio::test(start_paused = true)]
async fn the_cache_of_a_paused_member_serves_no_reads() {
    let fixture = Fixture::cached();
    fixture.create("a").await;
    let list = || fixture.list(ListOptions { revision: ListRevision::Any, ..Default::default() });
    assert_eq!(list().await.unwrap().names, ["a"]);
    for is_paused in [true, false] {
        fixture.flaky.set_paused(is_paused);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(list().await.is_err(), is_paused);
        assert_eq!(fixture.pods.get(Some(NAMESPACE), "a", ReadRevision::Any).await.is_err(), is_paused);
    }
}

// proves: AM-18
#[tokio::test(start_paused = true)]
async fn a_compaction_refills_an_interrupted_cache_and_ends_its_watches_with_an_error() {
    let fixture = Fixture::cached();
    fixture.create("kept").await;
    let gone = fixture.create("gone").await.resource_version();
    let mut watch = fixture.watch(WatchStart::From(gone)).await;
    assert_silent(&mut watch).await;
    fixture.flaky.reject_watches(true);
    fixture.flaky.cut_watches();
    fixture.delete("gone").await;
    let last = fixture.create("new").await.resource_version();
    fixture.compact(last).await;
    fixture.flaky.reject_watches(false);
    let error = next(&mut watch).await;
    assert_eq!((error.kind(), error.status().unwrap().code), (EventKind::Error, 410));
    assert!(watch.next().await.is_none());
    let listed = fixture.list(ListOptions::default()).await.unwrap();
    assert_eq!(listed.names, ["kept", "new"]);
    let report = fixture.pods.check_consistency().await.unwrap();
    assert!(report.is_consistent() && report.objects == 2, "{report:?}");
    let mut again = fixture.watch(WatchStart::From(listed.revision)).await;
    let created = fixture.create("z").await.resource_version();
    assert_eq!(next_text(&mut again).await, format!("ADDED z@{created}"));
}

#[tokio::test(start_paused = true)]
async fn opening_a_watch_fails_while_the_cache_cannot_be_filled() {
    let fixture = Fixture::cached();
    let key = bytes::Bytes::from_static(b"/registry/pods/default/damaged");
    let value = bytes::Bytes::from_static(b"not an envelope");
    let put = store_types::etcdserverpb::PutRequest { key: key.clone(), value, ..Default::default() };
    store_client::Store::put(&*fixture.flaky, put).await.unwrap();
    let error = fixture.pods.watch(WatchOptions::default()).await.unwrap_err();
    assert_eq!(error, StorageError::Initializing);
    let error = fixture.list(ListOptions::default()).await.unwrap_err();
    assert!(matches!(&error, StorageError::Corrupt { key, .. } if key == "/registry/pods/default/damaged"));
    let delete = store_types::etcdserverpb::DeleteRangeRequest { key, ..Default::default() };
    store_client::Store::delete_range(&*fixture.flaky, delete).await.unwrap();
    fixture.create("a").await;
    let mut watch = fixture.watch(WatchStart::Unset).await;
    assert!(next_text(&mut watch).await.starts_with("ADDED a@"));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_value_ends_the_watch_with_an_error() {
    for fixture in Fixture::both() {
        let mut watch = fixture.watch(WatchStart::Unset).await;
        let created = fixture.create("a").await.resource_version();
        let key = bytes::Bytes::from_static(b"/registry/pods/default/damaged");
        let value = bytes::Bytes::from_static(b"{}");
        let put = store_types::etcdserverpb::PutRequest { key, value, ..Default::default() };
        store_client::Store::put(&*fixture.flaky, put).await.unwrap();
        assert_eq!(next_text(&mut watch).await, format!("ADDED a@{created}"));
        let text = next_text(&mut watch).await;
        assert!(text.contains("500") && text.contains("/registry/pods/default/damaged"), "{text}");
        assert!(watch.next().await.is_none());
    }
}

#[tokio::test]
async fn a_consistent_get_does_not_read_the_value_of_a_cached_object() {
    let fixture = Fixture::cached();
    fixture.create("a").await;
    fixture.list(ListOptions::default()).await.unwrap();
    let first = fixture.pods.get(Some(NAMESPACE), "a", ReadRevision::Consistent).await.unwrap();
    let second = fixture.pods.get(Some(NAMESPACE), "a", ReadRevision::Consistent).await.unwrap();
    assert!(std::sync::Arc::ptr_eq(&first, &second), "the cached version, with its encodings, is shared");
    // The cached version is old because the feed is interrupted, so the value is read from the store.
    fixture.flaky.reject_watches(true);
    fixture.flaky.cut_watches();
    let newer = fixture.update("a", |value| value["spec"]["x"] = json!(1)).await.resource_version();
    let read = fixture.pods.get(Some(NAMESPACE), "a", ReadRevision::Consistent).await.unwrap();
    assert_eq!(read.resource_version(), newer);
}

#[tokio::test]
async fn concurrent_consistent_lists_share_their_confirmations() {
    let fixture = Fixture::cached();
    fixture.create("a").await;
    fixture.list(ListOptions::default()).await.unwrap();
    fixture.flaky.slow_down();
    let before = fixture.flaky.ranges();
    let lists = (0..200).map(|_| fixture.list(ListOptions::default()));
    let lists = futures::future::join_all(lists).await;
    assert!(lists.into_iter().all(|list| list.unwrap().names == ["a"]));
    assert_eq!(fixture.flaky.ranges() - before, 2, "the one in progress, and one for all later requests");
}

/// On a busy server a task runs long after it was woken. Requests that wake each other in a row would each wait that long.
#[tokio::test(start_paused = true)]
async fn a_confirmed_read_does_not_wait_for_others_that_share_its_confirmation() {
    let fixture = Fixture::cached();
    fixture.flaky.slow_down();
    let [mut earlier, mut first, mut delayed, mut last] =
        [(); 4].map(|()| Box::pin(fixture.storage.current_revision()));
    for read in [&mut earlier, &mut first, &mut delayed, &mut last] {
        assert!(poll!(read).is_pending());
    }
    earlier.await.unwrap();
    let revision = first.await.unwrap();
    assert_eq!(timeout(Duration::from_secs(1), last).await, Ok(Ok(revision)));
}

#[tokio::test(start_paused = true)]
async fn a_read_is_confirmed_if_the_one_that_began_its_confirmation_is_cancelled() {
    let fixture = Fixture::cached();
    fixture.flaky.slow_down();
    let [mut earlier, mut first, mut last] = [(); 3].map(|()| Box::pin(fixture.storage.current_revision()));
    for read in [&mut earlier, &mut first, &mut last] {
        assert!(poll!(read).is_pending());
    }
    drop(earlier);
    assert!(poll!(&mut first).is_pending());
    drop(first);
    assert!(timeout(Duration::from_secs(1), last).await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_read_does_not_restart_the_confirmation_of_others() {
    let fixture = Fixture::direct();
    fixture.flaky.slow_down();
    let [mut earlier, mut cancelled, mut other] = [(); 3].map(|()| Box::pin(fixture.storage.current_revision()));
    for read in [&mut earlier, &mut cancelled, &mut other] {
        assert!(poll!(read).is_pending());
    }
    earlier.await.unwrap();
    assert!(poll!(&mut cancelled).is_pending());
    let before = fixture.flaky.ranges();
    drop(cancelled);
    let (later, other) = futures::future::join(fixture.storage.current_revision(), other).await;
    assert!(later.is_ok() && other.is_ok());
    assert_eq!(fixture.flaky.ranges() - before, 1, "only the later read needs another confirmation");
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_others_that_share_its_lease() {
    let fixture = Fixture::direct();
    fixture.flaky.slow_down();
    let create = async |name| {
        let value = pod(NAMESPACE, name, "", json!({}));
        let object = NewObject { value: &value, fields: fields(&value) };
        fixture.pods.create(Some(NAMESPACE), name, object, Some(Duration::from_secs(3600))).await
    };
    let [mut first, mut delayed, mut last] = ["a", "b", "c"].map(|name| Box::pin(create(name)));
    for write in [&mut first, &mut delayed, &mut last] {
        assert!(poll!(write).is_pending());
    }
    first.await.unwrap();
    assert!(timeout(Duration::from_secs(1), last).await.unwrap().is_ok());
}

#[tokio::test]
async fn definitions_with_and_without_indexes_share_one_cache() {
    let fixture = Fixture::cached();
    let plain = || fixture.storage.resource(api_storage::Resource::new("", "v1", "pods", "Pod", true));
    let before = plain();
    fixture.create_in(NAMESPACE, "a", "n1", json!({})).await;
    fixture.create_in(NAMESPACE, "b", "n2", json!({})).await;
    for pods in [before, plain(), fixture.pods.clone()] {
        let predicate = by_field("spec.nodeName=n1");
        let options = ListOptions { predicate: predicate.clone(), ..Default::default() };
        assert_eq!(pods.list(options).await.unwrap().items.len(), 1);
        let mut watch = pods.watch(WatchOptions { predicate, ..Default::default() }).await.unwrap();
        assert!(next_text(&mut watch).await.starts_with("ADDED a@"));
        assert_silent(&mut watch).await;
    }
}
