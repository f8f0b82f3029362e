//! Events that a watch delivers.

use crate::support::{Fixture, NAMESPACE, assert_silent, by_field, by_label, fields, next, next_text, pod, text};
use api_storage::{NewObject, Predicate, Watch, WatchOptions, WatchStart};
use futures::StreamExt;
use serde_json::{Value, json};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb::LeaseRevokeRequest;

fn selecting(namespace: Option<&str>, predicate: Predicate) -> WatchOptions {
    WatchOptions { namespace: namespace.map(str::to_owned), predicate, ..Default::default() }
}

#[tokio::test]
async fn every_change_arrives_once_in_order_with_its_revision() {
    for fixture in Fixture::both() {
        let mut watch = fixture.watch(WatchStart::Unset).await;
        let created = fixture.create("a").await.resource_version();
        let updated = fixture.update("a", |value| value["spec"]["x"] = json!(1)).await.resource_version();
        let deleted = fixture.delete("a").await.resource_version();
        let again = fixture.create("a").await.resource_version();
        assert_eq!(next_text(&mut watch).await, format!("ADDED a@{created}"));
        assert_eq!(next_text(&mut watch).await, format!("MODIFIED a@{updated}"));
        assert_eq!(next_text(&mut watch).await, format!("DELETED a@{deleted}"));
        assert_eq!(next_text(&mut watch).await, format!("ADDED a@{again}"));
        assert_silent(&mut watch).await;
    }
}

#[tokio::test]
async fn the_wire_form_carries_the_object_with_the_events_revision() {
    for fixture in Fixture::both() {
        let mut watch = fixture.watch(WatchStart::Unset).await;
        fixture.create_in(NAMESPACE, "a", "n1", json!({})).await;
        let deleted = fixture.delete("a").await.resource_version();
        next(&mut watch).await;
        let item = next(&mut watch).await;
        let wire = item.wire();
        assert!(wire.ends_with(b"}\n"));
        let wire: Value = serde_json::from_slice(&wire).unwrap();
        assert_eq!(wire["type"], "DELETED");
        assert_eq!(wire["object"]["metadata"]["resourceVersion"], deleted.to_string());
        assert_eq!(wire["object"]["spec"]["nodeName"], "n1");
    }
}

// proves: AM-23
#[tokio::test]
async fn an_object_enters_and_leaves_a_selection_by_its_labels() {
    for fixture in Fixture::both() {
        let mut watch = fixture.watch_with(selecting(None, by_label("app=web"))).await;
        let relabel = |app: &'static str| move |value: &mut Value| value["metadata"]["labels"] = json!({"app": app});
        fixture.create_in(NAMESPACE, "a", "", json!({"app": "db"})).await;
        let entered = fixture.update("a", relabel("web")).await.resource_version();
        let changed = fixture.update("a", |value| value["spec"]["x"] = json!("last")).await.resource_version();
        let left = fixture.update("a", relabel("db")).await.resource_version();
        fixture.update("a", |value| value["spec"]["x"] = json!("unseen")).await;
        fixture.delete("a").await;
        fixture.create_in(NAMESPACE, "b", "", json!({"app": "web"})).await;
        let deleted = fixture.delete("b").await.resource_version();
        assert_eq!(next_text(&mut watch).await, format!("ADDED a@{entered}"));
        assert_eq!(next_text(&mut watch).await, format!("MODIFIED a@{changed}"));
        let gone = next(&mut watch).await;
        assert_eq!(text(&gone), format!("DELETED a@{left}"));
        let last: Value = serde_json::from_slice(&gone.object().unwrap().to_json()).unwrap();
        assert_eq!(last["metadata"]["labels"], json!({"app": "web"}), "the last state that matched");
        assert_eq!(last["spec"]["x"], "last");
        assert_eq!(last["metadata"]["resourceVersion"], left.to_string());
        assert_eq!(next_text(&mut watch).await, format!("ADDED b@{}", deleted - 1));
        assert_eq!(next_text(&mut watch).await, format!("DELETED b@{deleted}"));
        assert_silent(&mut watch).await;
    }
}

// proves: AM-23
#[tokio::test]
async fn an_object_enters_and_leaves_a_selection_by_its_fields() {
    for fixture in Fixture::both() {
        let mut n1 = fixture.watch_with(selecting(None, by_field("spec.nodeName=n1"))).await;
        let mut n2 = fixture.watch_with(selecting(Some(NAMESPACE), by_field("spec.nodeName=n2"))).await;
        let mut unbound = fixture.watch_with(selecting(None, by_field("spec.nodeName="))).await;
        let bind = |node: &'static str| move |value: &mut Value| value["spec"]["nodeName"] = json!(node);
        let created = fixture.create_in(NAMESPACE, "a", "", json!({})).await.resource_version();
        let first = fixture.update("a", bind("n1")).await.resource_version();
        let second = fixture.update("a", bind("n2")).await.resource_version();
        fixture.create_in("other", "b", "n2", json!({})).await;
        let deleted = fixture.delete("a").await.resource_version();
        assert_eq!(next_text(&mut unbound).await, format!("ADDED a@{created}"));
        assert_eq!(next_text(&mut unbound).await, format!("DELETED a@{first}"));
        assert_eq!(next_text(&mut n1).await, format!("ADDED a@{first}"));
        assert_eq!(next_text(&mut n1).await, format!("DELETED a@{second}"));
        assert_eq!(next_text(&mut n2).await, format!("ADDED a@{second}"));
        assert_eq!(next_text(&mut n2).await, format!("DELETED a@{deleted}"));
        for watch in [&mut n1, &mut n2, &mut unbound] {
            assert_silent(watch).await;
        }
    }
}

#[tokio::test]
async fn a_watch_of_a_namespace_or_name_gets_only_its_events() {
    for fixture in Fixture::both() {
        let mut space = fixture.watch_with(selecting(Some("a"), Predicate::everything())).await;
        let mut name = fixture.watch_with(selecting(Some("a"), by_field("metadata.name=x"))).await;
        let mut anywhere = fixture.watch_with(selecting(None, by_field("metadata.name=x"))).await;
        let created = fixture.create_in("ab", "x", "", json!({})).await.resource_version();
        fixture.create_in("a", "y", "", json!({})).await;
        fixture.create_in("a", "x", "", json!({})).await;
        assert_eq!(next_text(&mut space).await, format!("ADDED y@{}", created + 1));
        assert_eq!(next_text(&mut space).await, format!("ADDED x@{}", created + 2));
        assert_eq!(next_text(&mut name).await, format!("ADDED x@{}", created + 2));
        assert_eq!(next_text(&mut anywhere).await, format!("ADDED x@{created}"));
        assert_eq!(next_text(&mut anywhere).await, format!("ADDED x@{}", created + 2));
        for watch in [&mut space, &mut name, &mut anywhere] {
            assert_silent(watch).await;
        }
    }
}

// proves: AM-24
#[tokio::test]
async fn all_watchers_share_one_item_and_one_encoding() {
    let fixture = Fixture::cached();
    let mut watches = Vec::new();
    for _ in 0..10 {
        watches.push(fixture.watch(WatchStart::Unset).await);
    }
    watches.push(fixture.watch_with(selecting(Some(NAMESPACE), Predicate::everything())).await);
    watches.push(fixture.watch_with(selecting(None, by_label("app=web"))).await);
    watches.push(fixture.watch_with(selecting(None, by_field("spec.nodeName=n1"))).await);
    fixture.create_in(NAMESPACE, "a", "n1", json!({"app": "web"})).await;
    let first = next(&mut watches[0]).await;
    for watch in &mut watches[1..] {
        let item = next(watch).await;
        assert!(Arc::ptr_eq(&first, &item));
        assert_eq!(first.wire().as_ptr(), item.wire().as_ptr());
    }
}

// proves: AM-24
#[tokio::test]
async fn watchers_share_the_event_of_an_object_that_leaves_their_selection() {
    let fixture = Fixture::cached();
    let mut first = fixture.watch_with(selecting(None, by_label("app=web"))).await;
    let mut second = fixture.watch_with(selecting(None, by_label("app in (web)"))).await;
    fixture.create_in(NAMESPACE, "a", "", json!({"app": "web"})).await;
    fixture.update("a", |value| value["metadata"]["labels"] = json!({})).await;
    for _ in 0..2 {
        let (one, other) = (next(&mut first).await, next(&mut second).await);
        assert!(Arc::ptr_eq(&one, &other), "{one:?} {other:?}");
    }
}

#[tokio::test]
async fn a_dropped_watch_does_not_affect_others() {
    for fixture in Fixture::both() {
        let mut kept = fixture.watch(WatchStart::Unset).await;
        for round in 0..20 {
            let mut dropped = fixture.watch(WatchStart::Unset).await;
            assert_silent(&mut kept).await;
            futures::future::join(async { drop(futures::poll!(dropped.next())) }, async {}).await;
            drop(dropped);
            fixture.create(&format!("p{round}")).await;
            assert!(next_text(&mut kept).await.starts_with(&format!("ADDED p{round}@")));
        }
    }
}

#[tokio::test]
async fn changes_of_one_revision_arrive_together() {
    use store_client::Store;
    for fixture in Fixture::both() {
        for name in ["a", "b", "c"] {
            fixture.create(name).await;
        }
        let mut watch = fixture.watch(WatchStart::From(fixture.storage.current_revision().await.unwrap())).await;
        let range = store_types::KeyRange::prefix("/registry/pods/".into()).into_pair();
        let request =
            store_types::etcdserverpb::DeleteRangeRequest { key: range.0, range_end: range.1, prev_kv: false };
        fixture.flaky.delete_range(request).await.unwrap();
        let mut items = Vec::new();
        assert!(std::future::poll_fn(|context| watch.poll_batch(context, &mut items)).await);
        let kinds: Vec<_> = items.iter().map(|item| item.kind().as_str()).collect();
        assert_eq!(kinds, ["DELETED"; 3]);
        assert_eq!(items[0].revision(), items[2].revision());
    }
}

#[tokio::test]
async fn a_watch_with_a_long_selector_yields_between_batches_of_changes() {
    let fixture = Fixture::cached();
    fixture.pods.catch_up().await.unwrap();
    let start = WatchStart::From(fixture.create("first").await.resource_version());
    for number in 0..200 {
        fixture.create(&format!("p{number}")).await;
    }
    fixture.pods.catch_up().await.unwrap();
    let selector: Vec<String> = (0..1_000).map(|label| format!("!l{label}")).collect();
    let options = WatchOptions { start, ..selecting(None, by_label(&selector.join(","))) };
    let mut watch = fixture.watch_with(options).await;
    let (mut items, mut pauses) = (Vec::new(), std::collections::BTreeSet::new());
    while items.len() < 200 {
        let polled = futures::poll!(std::future::poll_fn(|context| watch.poll_batch(context, &mut items)));
        pauses.extend(polled.is_pending().then_some(items.len()));
        tokio::task::yield_now().await;
    }
    assert_eq!(pauses.len(), 199, "a single change uses up a turn");
}

#[tokio::test]
async fn only_a_few_watches_of_a_namespace_scan_before_other_tasks_run() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    const WATCHES: usize = 400;
    let fixture = Fixture::cached();
    fixture.pods.catch_up().await.unwrap();
    let first = fixture.create("first").await;
    for number in 0..1_000 {
        fixture.create(&format!("p{number}")).await;
    }
    fixture.pods.catch_up().await.unwrap();
    let selector: Vec<String> = (0..200).map(|label| format!("l{label}")).collect();
    let (selector, after_first) = (selector.join(","), WatchStart::From(first.resource_version()));
    for (start, selector) in [(WatchStart::Any, &*selector), (after_first, &selector), (WatchStart::Any, "")] {
        let options = selecting(first.namespace(), by_label(selector));
        let (polls, mut tasks) = (Arc::new(AtomicUsize::new(0)), tokio::task::JoinSet::new());
        for _ in 0..WATCHES {
            let (mut watch, polls) =
                (fixture.watch_with(WatchOptions { start, ..options.clone() }).await, Arc::clone(&polls));
            tasks.spawn(std::future::poll_fn(move |context| {
                polls.fetch_add(1, Relaxed);
                if watch.poll_batch(context, &mut Vec::new()).is_ready() {
                    context.waker().wake_by_ref();
                }
                std::task::Poll::Pending
            }));
        }
        tasks.spawn(async move {
            // A new watch scans its first objects without a turn.
            while polls.load(Relaxed) < 4 * WATCHES {
                tokio::task::yield_now().await;
            }
            let before = polls.load(Relaxed);
            tokio::task::yield_now().await;
            polls.load(Relaxed) - before
        });
        let polls_between = tasks.join_next().await.unwrap().unwrap();
        assert!(polls_between < WATCHES / 4, "{start:?} {selector:.9}: {polls_between}");
    }
}

#[tokio::test]
async fn an_idle_watch_with_a_long_selector_waits_for_a_turn_before_it_matches_a_change() {
    let fixture = Fixture::cached();
    for (conditions, changes, waits) in [(1, 1, false), (200, 1, true), (16, 2, false), (15, 3, true)] {
        let first = fixture.create(&format!("first-{conditions}")).await;
        fixture.pods.catch_up().await.unwrap();
        let selector: Vec<String> = (0..conditions).map(|label| format!("!l{label}")).collect();
        let options = selecting(first.namespace(), by_label(&selector.join(",")));
        let start = WatchStart::From(first.resource_version());
        let (mut watch, mut items) = (fixture.watch_with(WatchOptions { start, ..options }).await, Vec::new());
        let mut batch = std::future::poll_fn(|context| watch.poll_batch(context, &mut items));
        assert!(futures::poll!(&mut batch).is_pending());
        for change in 0..changes {
            fixture.create(&format!("new-{conditions}-{change}")).await;
        }
        fixture.pods.catch_up().await.unwrap();
        assert_eq!(futures::poll!(&mut batch).is_pending(), waits, "{conditions} conditions");
        if waits {
            batch.await;
        }
        assert_eq!(items.len(), changes);
    }
}

const EXPIRING_OBJECTS: usize = 100;

/// A watch with 100 conditions that has matched the beginning of a revision, in which a lease has deleted many objects.
async fn watch_within_an_expiry(fixture: &Fixture, timeout: Option<Duration>) -> Watch {
    let mut revision = 0;
    for number in 0..EXPIRING_OBJECTS {
        let name = format!("p{number:03}");
        let value = pod(NAMESPACE, &name, "", json!({}));
        let object = NewObject { value: &value, fields: fields(&value) };
        let created = fixture.pods.create(Some(NAMESPACE), &name, object, Some(Duration::from_secs(3600))).await;
        revision = created.unwrap().resource_version();
    }
    let selector: Vec<String> = (0..100).map(|label| format!("!l{label}")).collect();
    let options = selecting(Some(NAMESPACE), by_label(&selector.join(",")));
    let options = WatchOptions { start: WatchStart::From(revision), timeout, bookmarks: timeout.is_some(), ..options };
    let mut watch = fixture.watch_with(options).await;
    let id = fixture.flaky.lease_leases(Default::default()).await.unwrap().leases[0].id;
    fixture.flaky.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    for _ in 0..5 {
        // With the paused clock, this returns when the cache and the turns are idle.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let mut items = Vec::new();
        assert!(watch.poll_batch(&mut Context::from_waker(Waker::noop()), &mut items).is_pending());
        assert_eq!((items.len(), watch.revision()), (0, revision));
    }
    watch
}

#[tokio::test(start_paused = true)]
async fn a_large_revision_is_matched_in_turns_and_delivered_at_once() {
    for fixture in Fixture::both() {
        let (mut watch, mut items) = (watch_within_an_expiry(&fixture, None).await, Vec::new());
        assert!(std::future::poll_fn(|context| watch.poll_batch(context, &mut items)).await);
        let names: Vec<_> = items.iter().map(|item| item.object().unwrap().name()).collect();
        assert_eq!(names, (0..EXPIRING_OBJECTS).map(|number| format!("p{number:03}")).collect::<Vec<_>>());
        assert_silent(&mut watch).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_leaves_the_window_within_a_revision_gets_its_events_once() {
    let fixture = Fixture::cached();
    let mut watch = watch_within_an_expiry(&fixture, None).await;
    // More than the 16 MiB of the window.
    for number in 0..20 {
        let name = format!("large-{number}");
        let mut value = pod("other", &name, "", json!({}));
        value["message"] = json!("x".repeat(1 << 20));
        let object = NewObject { value: &value, fields: fields(&value) };
        fixture.pods.create(Some("other"), &name, object, None).await.unwrap();
    }
    fixture.pods.catch_up().await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(futures::poll!(watch.next()).is_pending() && watch.is_behind_cache());
    for number in 0..EXPIRING_OBJECTS {
        assert_eq!(next(&mut watch).await.object().unwrap().name(), format!("p{number:03}"));
    }
    assert_silent(&mut watch).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_times_out_within_a_revision_ends_with_a_bookmark_before_it() {
    for fixture in Fixture::both() {
        let mut watch = watch_within_an_expiry(&fixture, Some(Duration::from_secs(10))).await;
        let revision = watch.revision();
        tokio::time::sleep(Duration::from_secs(11)).await;
        let items: Vec<_> = watch.by_ref().collect().await;
        assert!(matches!(&items[..], [bookmark] if bookmark.object().is_none() && bookmark.revision() == revision));
    }
}
