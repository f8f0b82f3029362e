//! Tests of the garbage collector against an in-memory server. They show every change to the collector until it makes no
//! more changes.

use super::super::controller::Collector;
use super::super::graph::{FOREGROUND, ORPHAN};
use crate::discover::Kind;
use crate::testing;
use api_client::testing::Server;
use api_client::worker::Next;
use api_client::{Informer, Key};
use k8s_openapi::api::batch::v1::Job;
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A server, and a collector that watches its ConfigMaps and Nodes.
struct Cluster {
    server: Server,
    collector: Collector,
    seen: BTreeMap<String, Value>,
    /// Keys that the collector wants to retry.
    retried: Vec<String>,
}

fn map(name: &str) -> String {
    format!("/api/v1/namespaces/a/configmaps/{name}")
}

fn owner(name: &str, blocks: bool) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": name, "blockOwnerDeletion": blocks})
}

fn object(name: &str, owners: &[Value], finalizers: &[&str]) -> Value {
    let mut metadata =
        json!({"name": name, "namespace": "a", "uid": name, "ownerReferences": owners, "finalizers": finalizers});
    if !finalizers.is_empty() {
        metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    }
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
}

impl Cluster {
    fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        let server = Server::default();
        for object in objects {
            server.put(&map(object["metadata"]["name"].as_str().unwrap()), object);
        }
        let collector = Collector::new(server.client(), testing::recorder());
        for (kind, plural, namespaced) in [("ConfigMap", "configmaps", true), ("Node", "nodes", false)] {
            let resource = ApiResource {
                group: String::new(),
                version: "v1".to_owned(),
                api_version: "v1".to_owned(),
                kind: kind.to_owned(),
                plural: plural.to_owned(),
            };
            let verbs = ["list", "watch", "delete"].map(str::to_owned).into();
            let kind = Kind { resource, namespaced, is_preferred: true, verbs };
            collector.kinds.add(kind, Some(Informer::detached()));
        }
        Self { server, collector, seen: BTreeMap::new(), retried: Vec::new() }
    }

    /// Shows all changes on the server to the collector.
    fn watch(&mut self) {
        let objects: BTreeMap<String, Value> = self.server.objects().into_iter().collect();
        for (path, object) in &objects {
            if self.seen.get(path) != Some(object) {
                let meta = serde_json::from_value(object["metadata"].clone()).unwrap();
                self.collector.observe("v1", object["kind"].as_str().unwrap(), &meta);
            }
        }
        for (path, object) in &self.seen {
            if !objects.contains_key(path) {
                self.collector.forget(object["metadata"]["uid"].as_str().unwrap());
            }
        }
        self.seen = objects;
    }

    /// Processes keys until no more arrive for 10 seconds.
    async fn run_until_idle(&mut self) {
        loop {
            self.watch();
            let next = tokio::time::timeout(Duration::from_secs(10), self.collector.queue.next()).await;
            let Ok(key) = next else { return };
            match self.collector.work(&key).await {
                Ok(Next::Retry) => self.retried.push(key.name.clone()),
                Ok(_) => {}
                Err(error) => panic!("{key}: {error}"),
            }
            self.collector.queue.done(&key);
        }
    }

    /// Lets another client change an object just before each write of the collector to it.
    fn change_before_each_write(&mut self, change: impl Fn(&mut Value) + Send + Sync + 'static) {
        let server = self.server.clone();
        self.collector.client = testing::client_with(&self.server, move |method, path| {
            if let Some(mut object) = server.get(path).filter(|_| method != "GET") {
                change(&mut object);
                server.put(path, object);
            }
        });
    }

    fn remaining(&self) -> Vec<String> {
        self.server
            .objects()
            .into_iter()
            .map(|(_, object)| object["metadata"]["name"].as_str().unwrap().to_owned())
            .collect()
    }
}

// proves: CT-09
#[tokio::test(start_paused = true)]
async fn a_cycle_of_owners_is_deleted_with_any_of_them() {
    let mut cluster = Cluster::new([
        object("pod1", &[owner("pod3", true)], &[FOREGROUND]),
        object("pod2", &[owner("pod1", true)], &[]),
        object("pod3", &[owner("pod2", true)], &[]),
    ]);
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn dependents_are_deleted_with_their_last_owner_and_lose_references_to_missing_ones() {
    let mut cluster = Cluster::new([
        object("stays", &[], &[]),
        object("both", &[owner("stays", true), owner("gone", true)], &[]),
        object("orphan", &[owner("gone", true)], &[]),
        object("grandchild", &[owner("orphan", false)], &[]),
    ]);
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["both", "stays"]);
    assert_eq!(cluster.server.get(&map("both")).unwrap()["metadata"]["ownerReferences"], json!([owner("stays", true)]));
}

#[tokio::test(start_paused = true)]
async fn a_dependent_is_kept_and_retried_while_the_server_has_its_owner() {
    let mut cluster = Cluster::new([object("child", &[owner("late", false)], &[])]);
    // The watch has not shown the owner yet.
    let late = object("late", &[], &[]);
    cluster.watch();
    cluster.server.put(&map("late"), late);
    let key = cluster.collector.queue.next().await;
    assert_eq!(cluster.collector.work(&key).await.unwrap(), Next::Retry);
    // It is deleted before the watch shows it: no event reports that.
    cluster.server.remove(&map("late"));
    assert_eq!(cluster.collector.work(&key).await.unwrap(), Next::Wait);
    assert_eq!(cluster.remaining(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn orphaned_dependents_stay_without_the_reference() {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN]), object("child", &[owner("owner", true)], &[])]);
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["child"]);
    assert_eq!(cluster.server.get(&map("child")).unwrap()["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_neither_waits_for_nor_changes_an_object_in_another_namespace() {
    for finalizer in [FOREGROUND, ORPHAN] {
        let mut cluster = Cluster::new([object("owner", &[], &[finalizer])]);
        let mut foreign = object("foreign", &[owner("owner", true)], &["example.com/keep"]);
        foreign["metadata"]["namespace"] = json!("b");
        cluster.server.put("/api/v1/namespaces/b/configmaps/foreign", foreign);
        cluster.run_until_idle().await;
        assert_eq!(cluster.remaining(), ["foreign"], "{finalizer}");
        assert_eq!(cluster.server.writes(), [format!("PATCH {}", map("owner"))], "{finalizer}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_namespaced_owner_orphans_a_cluster_scoped_object() {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN])]);
    let metadata = json!({"name": "n", "uid": "n", "ownerReferences": [owner("owner", true)]});
    cluster.server.put("/api/v1/nodes/n", json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}));
    cluster.run_until_idle().await;
    assert_eq!(cluster.server.get("/api/v1/nodes/n").unwrap()["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_the_watch_shows_late_is_orphaned_too() {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN])]);
    cluster.watch();
    let key = cluster.collector.queue.next().await;
    assert_eq!(cluster.collector.work(&key).await.unwrap(), Next::Wait);
    cluster.server.put(&map("late"), object("late", &[owner("owner", true)], &[]));
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["late"]);
}

#[tokio::test(start_paused = true)]
async fn objects_are_kept_if_an_owner_cannot_be_looked_up() {
    let unknown = json!({"apiVersion": "example.com/v1", "kind": "Thing", "name": "t", "uid": "t"});
    let mut cluster = Cluster::new([object("child", &[unknown, owner("gone", false)], &[])]);
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "uid": "n", "ownerReferences": [owner("gone", false)]}});
    cluster.server.put("/api/v1/nodes/n", node);
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["child", "n"]);
    assert_eq!(
        cluster.retried,
        ["child"],
        "the kind may be served later, but a Node can never have a namespaced owner"
    );
}

#[tokio::test(start_paused = true)]
async fn garbage_is_deleted_even_if_it_is_written_all_the_time() {
    let mut cluster = Cluster::new([object("busy", &[owner("gone", false)], &[])]);
    cluster.change_before_each_write(|busy| busy["data"] = json!({}));
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn orphaning_ends_even_if_the_objects_are_written_all_the_time() {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN]), object("busy", &[owner("owner", true)], &[])]);
    cluster.change_before_each_write(|busy| busy["data"] = json!({}));
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["busy"]);
    assert_eq!(cluster.server.get(&map("busy")).unwrap()["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn orphaning_changes_neither_newer_references_nor_a_replaced_object() {
    let references = json!([owner("owner", true), owner("new", false)]);
    for (field, value) in [("ownerReferences", references), ("uid", json!("replaced"))] {
        let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN]), object("busy", &[owner("owner", true)], &[])]);
        cluster.watch();
        cluster.change_before_each_write(move |busy| busy["metadata"][field] = value.clone());
        cluster.collector.work(&Key::new(ORPHAN, "owner")).await.expect_err(field);
        let busy = cluster.server.get(&map("busy")).unwrap();
        assert_eq!(busy["metadata"]["ownerReferences"][0], owner("owner", true), "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_needs_all_dependents_waits_for_the_lists_of_all_kinds() {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN]), object("free", &[], &[FOREGROUND])]);
    let supervisor = daemon::Supervisor::new();
    let resource = ApiResource {
        group: "example.com".to_owned(),
        version: "v1".to_owned(),
        api_version: "example.com/v1".to_owned(),
        kind: "Thing".to_owned(),
        plural: "things".to_owned(),
    };
    let verbs = ["list", "watch", "delete"].map(str::to_owned).into();
    let broken = Server::default();
    broken.fail_requests(Some(500));
    let api = kube::Api::all_with(broken.client(), &resource);
    let watch = Informer::start(api, kube::api::WatchParams::default(), &supervisor);
    cluster.collector.kinds.add(Kind { resource, namespaced: true, is_preferred: true, verbs }, Some(watch));
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["free", "owner"]);
    assert_eq!(cluster.server.writes(), [""; 0]);

    // Only orphaning keeps waiting: a dependent that it misses would be deleted.
    tokio::time::sleep(Duration::from_secs(30)).await;
    cluster.collector.queue.add(Key::new("", "free"));
    cluster.collector.queue.add(Key::new(ORPHAN, "owner"));
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["owner"]);
    supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn orphaning_waits_for_the_list_of_a_shared_informer() {
    check_that_orphaning_waits(testing::unlisted).await;
}

#[tokio::test(start_paused = true)]
async fn orphaning_waits_for_the_list_after_an_expired_watch() {
    check_that_orphaning_waits(|_| {
        let jobs = Informer::detached();
        jobs.expire();
        jobs
    })
    .await;
}

async fn check_that_orphaning_waits(start_jobs: fn(&daemon::Supervisor) -> Arc<Informer<Job>>) {
    let mut cluster = Cluster::new([object("owner", &[], &[ORPHAN])]);
    cluster.watch();
    let mut context = testing::context(&cluster.server.client());
    let jobs = start_jobs(&context.supervisor);
    Arc::get_mut(&mut context.informers).unwrap().jobs = jobs;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("batch", "v1", "Job"));
    let verbs = ["list", "watch", "delete"].map(str::to_owned).into();
    let collector = Arc::new(cluster.collector);
    collector.add_kind(Kind { resource, namespaced: true, is_preferred: true, verbs }, &context);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let next = collector.work(&Key::new(ORPHAN, "owner")).await.unwrap();
    assert_eq!(next, Next::After(Duration::from_secs(1)));
    context.supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_kind_is_gone_counts_as_deleted_only_if_its_deletion_was_seen() {
    let hat = |name: &str| json!({"apiVersion": "example.com/v1", "kind": "Hat", "name": name, "uid": name});
    let mut cluster = Cluster::new([object("a", &[hat("deleted")], &[]), object("b", &[hat("unserved")], &[])]);
    cluster.watch();
    cluster.collector.observe_deletion("deleted", "a");
    cluster.collector.forget("unserved");
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn a_name_cannot_add_a_subresource_or_a_query_to_a_request() {
    let mut cluster = Cluster::new([]);
    cluster.server.put(&map("a%23b"), object("a#b", &[owner("y?watch=1", false)], &[]));
    cluster.run_until_idle().await;
    let (dependent, owner) = (map("a%23b"), map("y%3Fwatch=1"));
    let expected = [format!("GET {dependent}"), format!("GET {owner}"), format!("DELETE {dependent}")];
    assert_eq!(cluster.server.requests(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_dependent_stays_if_no_object_can_have_the_name_of_its_owner() {
    let mut cluster = Cluster::new([object("child", &[owner("x/proxy", false)], &[])]);
    cluster.run_until_idle().await;
    assert_eq!(cluster.server.requests(), [format!("GET {}", map("child"))]);
}

#[tokio::test(start_paused = true)]
async fn references_with_the_same_name_share_one_request() {
    let owners = ["old", "large", "older"]
        .map(|uid| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "large", "uid": uid}));
    let mut cluster = Cluster::new([object("child", &owners, &[])]);
    cluster.watch();
    // The watch has not shown the owner yet.
    cluster.server.put(&map("large"), object("large", &[], &[]));
    cluster.collector.work(&Key::new("", "child")).await.unwrap();
    assert_eq!(cluster.server.requests().iter().filter(|request| request.ends_with("/large")).count(), 1);
    assert_eq!(cluster.server.get(&map("child")).unwrap()["metadata"]["ownerReferences"], json!([owners[1]]));
}

#[tokio::test(start_paused = true)]
async fn a_missing_owner_is_remembered_unless_its_reference_is_very_long() {
    for (uid_bytes, reads) in [(36, 1), (2000, 2)] {
        let owners = [json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "u".repeat(uid_bytes)})];
        let mut cluster = Cluster::new([object("a", &owners, &[]), object("b", &owners, &[])]);
        cluster.run_until_idle().await;
        assert_eq!(cluster.remaining(), [""; 0]);
        assert_eq!(cluster.server.requests().iter().filter(|request| request.ends_with("/gone")).count(), reads);
    }
}

#[tokio::test]
async fn kinds_are_kept_while_the_discovery_of_their_extension_server_fails() {
    let server = Server::with([("/api", json!({"items": []}))]);
    let context = crate::testing::context(&server.client());
    let collector = Arc::new(Collector::new(server.client(), crate::testing::recorder()));
    let kind = json!({"resource": "widgets", "responseKind": {"kind": "Widget"}});
    for (versions, is_known) in [
        (json!([{"version": "v1", "freshness": "Current", "resources": [kind]}]), true),
        (json!([{"version": "v1", "freshness": "Stale"}]), true),
        (json!([]), false),
    ] {
        server.put("/apis", json!({"items": [{"metadata": {"name": "g"}, "versions": versions}]}));
        collector.follow_discovery(&context).await.unwrap();
        assert_eq!(collector.kinds.is_namespaced("g/v1", "Widget").is_some(), is_known, "{versions}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_cannot_be_orphaned_keeps_its_owner_but_not_the_references_of_others() {
    let dependents = ["a", "b", "c"].map(|name| object(name, &[owner("owner", false)], &[]));
    let mut cluster = Cluster::new(dependents.into_iter().chain([object("owner", &[], &[ORPHAN])]));
    cluster.watch();
    let server = cluster.server.clone();
    cluster.collector.client = testing::client_with(&cluster.server, move |method, path| {
        server.deny_requests((method == "PATCH" && path == map("a")).then_some(404));
    });
    assert!(cluster.collector.work(&Key::new(ORPHAN, "owner")).await.is_err());
    let is_owned = |name| cluster.server.get(&map(name)).unwrap()["metadata"]["ownerReferences"][0].is_object();
    assert_eq!(["a", "b", "c"].map(is_owned), [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn orphaning_skips_the_other_dependents_of_a_kind_after_a_slow_failure() {
    use tower::ServiceExt;
    let dependents = ["a", "b", "c"].map(|name| object(name, &[owner("owner", false)], &[]));
    let mut cluster = Cluster::new(dependents.into_iter().chain([object("owner", &[], &[ORPHAN])]));
    let metadata = json!({"name": "n", "uid": "n", "ownerReferences": [owner("owner", false)]});
    cluster.server.put("/api/v1/nodes/n", json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}));
    cluster.watch();
    let server = cluster.server.clone();
    // As with a webhook for ConfigMaps that does not respond.
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let hangs = request.method() == "PATCH" && request.uri().path().contains("configmaps");
        let server = server.clone();
        async move {
            tokio::time::sleep(Duration::from_secs(if hangs { 10 } else { 0 })).await;
            server.fail_requests(hangs.then_some(500));
            server.service().oneshot(request).await
        }
    });
    cluster.collector.client = kube::Client::new(service, "default");
    assert!(cluster.collector.work(&Key::new(ORPHAN, "owner")).await.is_err());
    let writes = cluster.server.writes();
    let count = |resource| writes.iter().filter(|write| write.contains(resource)).count();
    assert_eq!(["configmaps", "nodes"].map(count), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_kind_of_an_owner_can_be_in_lower_case() {
    let owned = |name, kind, owner| {
        object(name, &[json!({"apiVersion": "v1", "kind": kind, "name": owner, "uid": owner})], &[])
    };
    let mut cluster = Cluster::new([
        object("alive", &[], &[]),
        owned("kept", "configmap", "alive"),
        owned("orphan", "configmap", "gone"),
        owned("unknown", "Configmap", "gone"),
    ]);
    cluster.run_until_idle().await;
    assert_eq!(cluster.remaining(), ["alive", "kept", "unknown"]);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_owner_of_an_unserved_kind_takes_no_cluster_scoped_object_with_it() {
    for (namespace, remaining) in [("a", 1), ("", 0)] {
        let mut cluster = Cluster::new([]);
        let hat = json!({"apiVersion": "example.com/v1", "kind": "Hat", "name": "hat", "uid": "hat"});
        let metadata = json!({"name": "n", "uid": "n", "ownerReferences": [hat]});
        cluster.server.put("/api/v1/nodes/n", json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}));
        cluster.watch();
        cluster.collector.observe_deletion("hat", namespace);
        cluster.run_until_idle().await;
        assert_eq!(cluster.remaining().len(), remaining, "{namespace:?}");
    }
}
