//! Reads while the watch cache restarts.

use super::*;
use crate::continue_token::ContinueKey;
use crate::options::{Fields, ListOptions, ListRevision, NewObject, ReadRevision, WatchStart};
use crate::predicate::Predicate;
use crate::{EventKind, Storage};
use api_machinery::selector::LabelSelector;
use futures::StreamExt;
use serde_json::json;
use store_client::MemoryStore;

/// Number of cache restarts. A reader that ignores restarts sees an empty cache within a few of these.
const RESTARTS: usize = 20_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarting_cache_never_reports_an_existing_object_as_missing() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let pods = storage.resource(Resource::new("", "v1", "pods", "Pod", true));
    let value = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "default"}});
    let created = pods
        .create(Some("default"), "a", NewObject { value: &value, fields: Fields::new() }, None)
        .await
        .expect("created");
    pods.list(ListOptions::default()).await.expect("the cache runs");
    let cache = Arc::clone(pods.cache().expect("cached"));
    let object = Arc::clone(&created);
    let restarts = std::thread::spawn(move || {
        for _ in 0..RESTARTS {
            cache.suspend();
            cache.fill(vec![Arc::clone(&object)], object.resource_version());
        }
    });
    while !restarts.is_finished() {
        let read = pods.get(Some("default"), "a", ReadRevision::Any).await;
        assert_eq!(read.expect("it exists").resource_version(), created.resource_version());
        let listed =
            pods.list(ListOptions { revision: ListRevision::Any, ..Default::default() }).await.expect("a list");
        assert_eq!((listed.items.len(), listed.resource_version), (1, created.resource_version()));
        let options = WatchOptions { start: WatchStart::Any, ..Default::default() };
        let first = pods.watch(options).await.expect("a watch").next().await.expect("an event");
        assert_eq!((first.kind(), first.revision()), (EventKind::Added, created.resource_version()));
    }
    restarts.join().expect("no panic");
}

#[tokio::test]
async fn a_long_list_yields_to_other_tasks() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let nodes = storage.resource(Resource::new("", "v1", "nodes", "Node", false));
    // The objects of all rounds are listed.
    for (round, objects, conditions, turns) in
        [(0, 10, 0, 0), (1, 10, list::TURN_OBJECTS / 10, 2), (2, list::TURN_OBJECTS, 0, 1)]
    {
        for number in 0..objects {
            let name = format!("{round}-{number}");
            let value = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
            nodes.create(None, &name, NewObject { value: &value, fields: Fields::new() }, None).await.expect("created");
        }
        // A consistent list waits until the cache has all objects.
        nodes.list(ListOptions::default()).await.expect("a list");
        let selector = (0..conditions).map(|label| format!("!l{label}")).collect::<Vec<_>>().join(",");
        let predicate = Predicate::labels(LabelSelector::parse(&selector).expect("valid"));
        let options = ListOptions { predicate, revision: ListRevision::Any, ..Default::default() };
        let mut list = std::pin::pin!(nodes.list(options));
        let mut pauses = 0;
        while futures::poll!(&mut list).is_pending() {
            pauses += 1;
            tokio::task::yield_now().await;
        }
        assert_eq!(pauses, turns, "{objects} more objects, {conditions} conditions");
    }
    // A short page counts all remaining objects.
    let mut page =
        std::pin::pin!(nodes.list(ListOptions { limit: 1, revision: ListRevision::Any, ..Default::default() }));
    assert!(futures::poll!(&mut page).is_pending());
    assert_eq!(page.await.expect("a page").remaining_item_count, Some(list::TURN_OBJECTS as i64 + 19));
}

#[tokio::test(start_paused = true)]
async fn the_cache_of_a_temporary_resource_starts_with_a_list_and_ends_with_the_resource() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let hats = storage.temporary(Resource::new("example.com", "v1", "hats", "Hat", true));
    assert!(hats.cache.get().is_none());
    hats.list(ListOptions::default()).await.expect("listed");
    let cache = Arc::downgrade(hats.cache.get().expect("started"));
    drop(hats);
    // The paused clock advances when all tasks are idle.
    tokio::time::timeout(std::time::Duration::from_secs(1), std::future::pending::<()>()).await.unwrap_err();
    assert!(cache.upgrade().is_none());
}

#[test]
fn a_cache_runs_on_the_runtime_of_the_storage_and_not_on_that_of_its_first_request() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (requests, elections) = (runtime(), runtime());
    let storage = requests.block_on(async { Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test")) });
    let shared = storage.resource(Resource::new("", "v1", "resourcequotas", "ResourceQuota", true));
    for store in [shared, storage.temporary(Resource::new("example.com", "v1", "hats", "Hat", true))] {
        elections.block_on(async { assert!(store.cache().is_some()) });
        assert_eq!(elections.metrics().num_alive_tasks(), 0);
        requests.block_on(store.list(ListOptions::default())).expect("listed");
    }
}

#[tokio::test]
async fn the_average_size_follows_the_cached_objects() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let nodes = storage.resource(Resource::new("", "v1", "nodes", "Node", false));
    let (mut objects, mut created) = (crate::cache::objects::Objects::new(&[]), Vec::new());
    for (name, length) in [("a", 1), ("b", 10_000)] {
        let value = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": "x".repeat(length)});
        let object = NewObject { value: &value, fields: Fields::new() };
        created.push(nodes.create(None, name, object, None).await.expect("created"));
    }
    let [small, large] = [&created[0], &created[1]];
    for object in [small, large, large] {
        objects.put(Arc::clone(object));
    }
    assert_eq!(objects.average_bytes(), (small.json_bytes_max() + large.json_bytes_max()) / 2);
    objects.delete(large.key());
    assert_eq!(objects.average_bytes(), small.json_bytes_max());
    objects.delete(small.key());
    assert_eq!(objects.average_bytes(), 0);
}

/// Four nodes with 500 kB in this field of their metadata.
async fn large_nodes(field: &str) -> ResourceStore {
    large_objects(Resource::new("", "v1", "nodes", "Node", false).uncached(), field).await
}

async fn large_objects(nodes: Resource, field: &str) -> ResourceStore {
    let nodes = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test")).resource(nodes);
    let entries: serde_json::Map<_, _> = (0..8_000).map(|number| (format!("{number:060}"), json!(""))).collect();
    for name in ["a", "b", "c", "d"] {
        let value = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, field: entries}});
        nodes.create(None, name, NewObject { value: &value, fields: Fields::new() }, None).await.expect("created");
    }
    nodes
}

/// Four nodes with a header of 500 kB, and a selector that matches none of them.
async fn nodes_with_many_labels() -> (ResourceStore, Predicate) {
    (large_nodes("labels").await, Predicate::labels(LabelSelector::parse("absent").expect("valid")))
}

#[tokio::test(start_paused = true)]
async fn reads_of_the_store_with_a_derived_field_count_whole_objects() {
    let nodes = large_nodes("annotations").await;
    let predicate = Predicate::everything().with_derived(|_| bytes::Bytes::new(), "absent");
    let options = WatchOptions { predicate: predicate.clone(), start: WatchStart::From(1), ..Default::default() };
    let mut watch = nodes.watch(options).await.expect("a watch");
    assert!(futures::poll!(tokio::task::unconstrained(watch.next())).is_pending());
    let list = nodes.list(ListOptions { predicate, ..Default::default() });
    let does_list_yield = futures::poll!(std::pin::pin!(tokio::task::unconstrained(list))).is_pending();
    assert_eq!((watch.revision(), does_list_yield), (1, true));
}

#[tokio::test]
async fn a_list_from_the_store_yields_for_each_object_with_many_labels() {
    let (nodes, predicate) = nodes_with_many_labels().await;
    let mut list = std::pin::pin!(nodes.list(ListOptions { predicate, ..Default::default() }));
    for _ in 0..4 {
        assert!(futures::poll!(&mut list).is_pending());
        tokio::task::yield_now().await;
    }
    assert!(list.await.expect("a list").items.is_empty());
}

#[tokio::test]
async fn a_list_from_the_cache_yields_while_it_indexes_labels() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let nodes = storage.resource(Resource::new("", "v1", "nodes", "Node", false));
    let labels: serde_json::Value = (0..list::TURN_OBJECTS).map(|number| (format!("l{number}"), "")).collect();
    let value = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a", "labels": labels}});
    nodes.create(None, "a", NewObject { value: &value, fields: Fields::new() }, None).await.expect("created");
    nodes.list(ListOptions::default()).await.expect("the cache has the object");
    for is_first in [true, false] {
        let predicate = Predicate::labels(LabelSelector::parse("x").expect("valid"));
        let options = ListOptions { predicate, revision: ListRevision::Any, ..Default::default() };
        let mut list = std::pin::pin!(nodes.list(options));
        assert_eq!(futures::poll!(&mut list).is_pending(), is_first);
        if is_first {
            list.await.expect("a list");
        }
    }
}

#[tokio::test]
async fn a_watch_of_the_cache_waits_for_a_turn_after_it_has_indexed_labels() {
    for has_initial_events in [true, false] {
        let nodes = large_objects(Resource::new("", "v1", "nodes", "Node", false), "labels").await;
        let predicate = Predicate::labels(LabelSelector::parse("absent").expect("valid"));
        let revision = nodes.list(ListOptions::default()).await.expect("the cache has the objects").resource_version;
        let start = if has_initial_events { WatchStart::Any } else { WatchStart::From(revision) };
        let mut watch = nodes.watch(WatchOptions { predicate, start, ..Default::default() }).await.expect("a watch");
        if !has_initial_events {
            nodes.delete(None, "a", &crate::options::Preconditions::default()).await.expect("deleted");
            nodes.catch_up().await.expect("the cache has the change");
        }
        assert!(futures::poll!(tokio::task::unconstrained(watch.next())).is_pending());
        assert!(watch.waits_for_turn(), "{has_initial_events}");
        assert!(nodes.cached_object(None, "b").expect("cached").unindexed_labels() > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_the_history_waits_for_a_turn_to_read_many_labels() {
    let (nodes, predicate) = nodes_with_many_labels().await;
    let options = WatchOptions { predicate, start: WatchStart::From(1), ..Default::default() };
    let mut unread = nodes.watch(options.clone()).await.expect("a watch");
    assert!(futures::poll!(tokio::task::unconstrained(unread.next())).is_pending());
    assert_eq!(unread.revision(), 1);
    assert!(unread.unshared_bytes() > 1 << 20);

    // A watch that is not polled keeps no turn.
    let mut other = nodes.watch(WatchOptions { predicate: Predicate::everything(), ..options }).await.expect("a watch");
    for name in ["a", "b", "c", "d"] {
        let event = tokio::time::timeout(std::time::Duration::from_secs(1), other.next()).await.expect("a turn");
        assert_eq!(event.expect("an event").object().expect("an object").name(), name);
    }
}

/// Creates a pod with many labels in the namespaces `busy` and `other`.
async fn pods_of_two_tenants(resource: Resource) -> ResourceStore {
    let pods = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test")).resource(resource);
    let labels: serde_json::Map<_, _> = (0..3_000).map(|number| (format!("{number:060}"), json!(""))).collect();
    for namespace in ["busy", "other"] {
        let value = json!({"metadata": {"name": "a", "namespace": namespace, "labels": labels}});
        let object = NewObject { value: &value, fields: Fields::new() };
        pods.create(Some(namespace), "a", object, None).await.expect("created");
    }
    pods
}

/// Starts 20 requests in the namespace `busy` and then one in `other`, which must not wait for most of them.
async fn assert_namespaces_take_turns<F: Future<Output = &'static str>>(request: impl FnMut(&'static str) -> F) {
    let namespaces = std::iter::repeat_n("busy", 20).chain(["other"]);
    let requests: futures::stream::FuturesUnordered<F> = namespaces.map(request).collect();
    let order = tokio::task::unconstrained(requests.collect::<Vec<_>>()).await;
    assert!(order[..10].contains(&"other"), "{order:?}");
}

#[tokio::test]
async fn namespaces_take_turns_for_lists_from_the_store() {
    let pods = &pods_of_two_tenants(Resource::new("", "v1", "pods", "Pod", true)).await;
    let current = pods.list(ListOptions::default()).await.expect("a list").resource_version;
    let revision = ListRevision::Exact(current - 1);
    assert_namespaces_take_turns(|namespace| async move {
        let options = ListOptions { namespace: Some(namespace.into()), revision, ..Default::default() };
        pods.list(options).await.expect("a list");
        namespace
    })
    .await;
}

#[tokio::test]
async fn namespaces_take_turns_for_costly_events_of_the_history() {
    let pods = &pods_of_two_tenants(Resource::new("", "v1", "pods", "Pod", true).uncached()).await;
    assert_namespaces_take_turns(|namespace| async move {
        let options =
            WatchOptions { namespace: Some(namespace.into()), start: WatchStart::From(1), ..Default::default() };
        pods.watch(options).await.expect("a watch").next().await.expect("an event");
        namespace
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_without_a_cache_reports_its_initial_objects() {
    let pods = pods_of_two_tenants(Resource::new("", "v1", "pods", "Pod", true).uncached()).await;
    let mut watch = pods.watch(WatchOptions::default()).await.expect("a watch");
    assert!(watch.unshared_bytes() > 360_000, "before the first poll");
    watch.next().await.expect("an event");
    assert!(watch.unshared_bytes() > 360_000);
    watch.next().await.expect("an event");
    assert!(tokio::time::timeout(std::time::Duration::from_secs(1), watch.next()).await.is_err());
    assert_eq!(watch.unshared_bytes(), 0);
}

#[tokio::test]
async fn a_watch_that_bypasses_its_cache_has_the_memory_limit_of_lists() {
    let pods = pods_of_two_tenants(Resource::new("", "v1", "pods", "Pod", true)).await;
    let open = || Watch::open(&pods.hub, &pods.resource, None, WatchOptions::default());
    let mut list = pods.hub.lists.begin("/registry/pods/".into());
    list.add(1 << 30).expect("a single list has no limit");
    assert_eq!(open().await.err(), Some(StorageError::Busy));
    drop(list);
    assert!(open().await.expect("a watch").unshared_bytes() > 360_000);
}

#[tokio::test]
async fn a_page_that_expires_between_two_reads_continues_at_its_start() {
    let (nodes, predicate) = nodes_with_many_labels().await;
    let page = |continue_token| ListOptions { limit: 1, continue_token, ..Default::default() };
    let first = nodes.list(page(None)).await.expect("a list");
    let mut second = std::pin::pin!(nodes.list(ListOptions { predicate, ..page(first.continue_token) }));
    // The list yields after it has read `b`.
    assert!(futures::poll!(tokio::task::unconstrained(&mut second)).is_pending());
    let deleted = nodes.delete(None, "d", &crate::options::Preconditions::default()).await.expect("deleted");
    let request = store_types::etcdserverpb::CompactionRequest { revision: deleted.resource_version(), physical: true };
    nodes.hub.store.compact(request).await.expect("compacted");
    let Err(StorageError::ContinueExpired { inconsistent }) = second.await else {
        panic!("the revision is compacted");
    };
    let resumed = nodes.list(page(Some(inconsistent))).await.expect("a list");
    assert_eq!(resumed.items[0].name(), "b");
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_wait_for_the_scans_of_another_owner() {
    let pods = pods_of_two_tenants(Resource::new("", "v1", "pods", "Pod", true)).await;
    let queue = pods.hub.scan_turns.join("busy").expect("a queue");
    queue.forget_permits(usize::MAX);
    for (owner, must_wait) in [("busy", true), ("other", false)] {
        let watch =
            pods.watch(WatchOptions { owner: Some(owner.into()), ..Default::default() }).await.expect("a watch");
        let both_pods = tokio::time::timeout(std::time::Duration::from_secs(1), watch.take(2).count()).await;
        assert_eq!(both_pods.is_err(), must_wait, "{owner}");
    }
}
