//! Deletion: preconditions, grace, finalizers, propagation, collections.

use super::watches::Events;
use super::{MAPS, Server, map, pod};
use crate::filters::deadline::Deadline;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, FieldManager};
use api_machinery::codec::DECODED_BYTES_MAX;
use serde_json::json;

const PODS: &str = "/api/v1/namespaces/default/pods";

// proves: AM-04
#[tokio::test]
async fn a_deletion_with_a_precondition_that_does_not_hold_is_a_conflict() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let created = server.post(MAPS, &map("a")).await.expect(201);
    let wrong = json!({"kind": "DeleteOptions", "apiVersion": "v1", "preconditions": {"uid": "other"}});
    let message = format!(
        "Operation cannot be fulfilled on ConfigMap \"a\": the UID in the precondition (other) does not match the UID in \
         record ({}). The object might have been deleted and then recreated",
        created["metadata"]["uid"].as_str().expect("a uid")
    );
    assert_eq!(server.delete_with(&path, &wrong).await.rejection(), (409, "Conflict".into(), message));
    let wrong = json!({"preconditions": {"resourceVersion": "1"}});
    assert_eq!(server.delete_with(&path, &wrong).await.code, 409);
    let right = json!({"preconditions": {"uid": created["metadata"]["uid"],
        "resourceVersion": created["metadata"]["resourceVersion"]}});
    server.delete_with(&path, &right).await.expect(200);
    assert_eq!(server.delete(&path).await.rejection(), (404, "NotFound".into(), "configmaps \"a\" not found".into()));
}

// proves: AM-05
#[tokio::test]
async fn a_finalizer_holds_an_object_until_it_is_removed() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let mut object = map("a");
    object["metadata"]["finalizers"] = json!(["test/hold"]);
    server.post(MAPS, &object).await.expect(201);
    let pending = server.delete(&path).await.expect(200);
    assert_eq!(pending["kind"], "ConfigMap");
    assert!(pending["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(pending["metadata"]["deletionGracePeriodSeconds"], 0);
    assert_eq!(server.delete(&path).await.expect(200), pending);

    let more = json!({"metadata": {"finalizers": ["test/hold", "test/more"]}});
    let (code, _, message) = server.patch(&path, "merge-patch", &more).await.rejection();
    assert_eq!(code, 422);
    assert!(message.contains("no new finalizers can be added if the object is being deleted"), "{message}");
    let again = server.post(MAPS, &map("a")).await.rejection();
    assert_eq!(again.2, "object is being deleted: configmaps \"a\" already exists");

    let last = server.patch(&path, "merge-patch", &json!({"metadata": {"finalizers": null}})).await.expect(200);
    assert_eq!(last["metadata"].get("finalizers"), None);
    assert_eq!(server.get(&path).await.code, 404);
}

// proves: AM-05
#[tokio::test]
async fn propagation_sets_the_finalizers_of_garbage_collection() {
    let server = Server::start().await;
    for (policy, finalizer) in [("Foreground", "foregroundDeletion"), ("Orphan", "orphan")] {
        let path = format!("{MAPS}/{}", policy.to_lowercase());
        server.post(MAPS, &map(&policy.to_lowercase())).await.expect(201);
        let pending = server.delete(&format!("{path}?propagationPolicy={policy}")).await.expect(200);
        assert_eq!(pending["metadata"]["finalizers"], json!([finalizer]));
        let other = if policy == "Orphan" { "Foreground" } else { "Orphan" };
        let repeated = server.delete(&format!("{path}?propagationPolicy={other}")).await.expect(200);
        assert_ne!(repeated["metadata"]["finalizers"], json!([finalizer]), "the last deletion chooses");
        let gone = server.delete(&format!("{path}?propagationPolicy=Background")).await.expect(200);
        assert_eq!(gone["status"], "Success", "nothing holds it any more");
    }
    server.post(MAPS, &map("b")).await.expect(201);
    assert_eq!(server.delete(&format!("{MAPS}/b?propagationPolicy=Background")).await.expect(200)["status"], "Success");
    let both = json!({"propagationPolicy": "Orphan", "orphanDependents": true});
    assert_eq!(server.delete_with(&format!("{MAPS}/b"), &both).await.code, 422);
}

// proves: AM-04
#[tokio::test]
async fn a_pod_on_a_node_gets_a_grace_period_that_later_deletions_can_only_shorten() {
    let server = Server::start().await;
    let path = format!("{PODS}/p");
    let mut object = pod("p");
    object["spec"]["nodeName"] = "n".into();
    let created = server.post(PODS, &object).await.expect(201);
    let pending = server.delete(&path).await.expect(200);
    assert_eq!(pending["metadata"]["deletionGracePeriodSeconds"], 30);
    assert_eq!(pending["metadata"]["generation"], created["metadata"]["generation"].as_i64().expect("one") + 1);
    assert_eq!(server.delete(&format!("{path}?gracePeriodSeconds=60")).await.expect(200), pending);
    let shorter = server.delete(&format!("{path}?gracePeriodSeconds=29")).await.expect(200);
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 29);
    assert!(shorter["metadata"]["deletionTimestamp"].as_str() < pending["metadata"]["deletionTimestamp"].as_str());
    let gone = server.delete(&format!("{path}?gracePeriodSeconds=0")).await.expect(200);
    assert_eq!(gone["kind"], "Pod");
    assert_eq!(server.get(&path).await.code, 404);
}

// proves: AM-04
#[tokio::test]
async fn a_pod_without_a_node_is_deleted_at_once() {
    let server = Server::start().await;
    server.post(PODS, &pod("p")).await.expect(201);
    assert_eq!(server.delete(&format!("{PODS}/p")).await.expect(200)["kind"], "Pod");
    assert_eq!(server.get(&format!("{PODS}/p")).await.code, 404);
}

// proves: AM-01
#[tokio::test]
async fn a_collection_is_deleted_by_selector() {
    let server = Server::start().await;
    for (name, tier) in [("a", "x"), ("b", "x"), ("c", "y")] {
        let mut object = map(name);
        object["metadata"]["labels"] = json!({"tier": tier});
        server.post(MAPS, &object).await.expect(201);
    }
    let deleted = server.delete(&format!("{MAPS}?labelSelector=tier%3Dx")).await.expect(200);
    assert_eq!((&deleted["kind"], deleted["items"].as_array().map(Vec::len)), (&json!("ConfigMapList"), Some(2)));
    let left = server.get(MAPS).await.expect(200);
    assert_eq!(left["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(left["items"][0]["metadata"]["name"], "c");
    assert_eq!(server.delete("/api/v1/namespaces").await.code, 405);
    assert_eq!(server.delete("/api/v1/configmaps").await.code, 405);
}

#[tokio::test]
async fn a_terminating_namespace_waits_for_its_finalizer_and_rejects_new_objects() {
    let server = Server::start().await;
    let namespace = json!({"kind": "Namespace", "apiVersion": "v1", "metadata": {"name": "n", "generation": 9}});
    server.post("/api/v1/namespaces", &namespace).await.expect(201);
    let pending = server.delete("/api/v1/namespaces/n").await.expect(200);
    assert_eq!(pending["status"]["phase"], "Terminating");
    let rejected = server.post("/api/v1/namespaces/n/configmaps", &map("a")).await;
    assert_eq!(pending["metadata"].get("deletionGracePeriodSeconds"), None);
    assert_eq!(pending["metadata"]["generation"], 9, "nobody counts but the client");
    let message =
        "configmaps \"a\" is forbidden: unable to create new content in namespace n because it is being terminated";
    assert_eq!(rejected.rejection(), (403, "Forbidden".into(), message.into()));
    assert_eq!(rejected.json()["details"]["causes"][0]["reason"], "NamespaceTerminating");
    let mut finalized = pending.clone();
    finalized["spec"]["finalizers"] = json!([]);
    server.put("/api/v1/namespaces/n/finalize", &finalized).await.expect(200);
    assert_eq!(server.get("/api/v1/namespaces/n").await.code, 404);
    assert_eq!(
        server.delete("/api/v1/namespaces/default").await.rejection(),
        (403, "Forbidden".into(), "namespaces \"default\" is forbidden: this namespace may not be deleted".into())
    );
}

// proves: AM-05
#[tokio::test]
async fn a_pod_that_is_deleted_at_once_is_returned_without_a_grace_period() {
    let server = Server::start().await;
    server.post(PODS, &pod("a")).await.expect(201);
    let gone = server.delete(&format!("{PODS}/a")).await.expect(200);
    assert_eq!(gone["metadata"]["deletionGracePeriodSeconds"], 0);
    assert!(gone["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(gone["metadata"]["generation"], 2);
    assert_eq!(server.get(&format!("{PODS}/a")).await.code, 404);

    let mut bound = pod("b");
    bound["spec"]["nodeName"] = json!("n");
    server.post(PODS, &bound).await.expect(201);
    let pending = server.delete(&format!("{PODS}/b")).await.expect(200);
    assert_eq!(pending["metadata"]["deletionGracePeriodSeconds"], 30);
    let gone = server.delete(&format!("{PODS}/b?gracePeriodSeconds=0")).await.expect(200);
    assert_eq!(gone["metadata"]["deletionGracePeriodSeconds"], 0);
    assert_eq!(gone["metadata"]["generation"], pending["metadata"]["generation"]);
}

// proves: AM-05
#[tokio::test]
async fn events_and_terminating_namespaces_ignore_the_propagation_policy() {
    let server = Server::start().await;
    let events = "/api/v1/namespaces/default/events";
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}});
    server.post(events, &event).await.expect(201);
    server.delete(&format!("{events}/a?propagationPolicy=Foreground")).await.expect(200);
    assert_eq!(server.get(&format!("{events}/a")).await.code, 404);
    let namespaces = "/api/v1/namespaces";
    server.post(namespaces, &json!({"metadata": {"name": "gone"}})).await.expect(201);
    let first = server.delete(&format!("{namespaces}/gone")).await.expect(200);
    let again = server.delete(&format!("{namespaces}/gone?propagationPolicy=Foreground")).await.expect(200);
    assert_eq!(again, first);
}

#[tokio::test]
async fn watchers_see_the_grace_period_of_a_forced_deletion() {
    let server = Server::start().await;
    let mut object = pod("p");
    object["spec"]["nodeName"] = "n".into();
    server.post(PODS, &object).await.expect(201);
    let mut events = Events::open(&server, &format!("{PODS}?watch=1"), "*/*").await;
    events.expect("ADDED", "p").await;
    server.delete(&format!("{PODS}/p?gracePeriodSeconds=0")).await.expect(200);
    for kind in ["MODIFIED", "DELETED"] {
        let seen = events.expect(kind, "p").await;
        assert_eq!(seen["metadata"]["deletionGracePeriodSeconds"], 0);
        assert!(seen["metadata"]["deletionTimestamp"].is_string());
    }
}

#[tokio::test]
async fn a_slow_deletion_does_not_move_on_to_the_successor_of_its_namespace() {
    const PATH: &str = "/api/v1/namespaces/n";
    let (server, backend) = (Server::start().await, super::webhooks::backend().await);
    let namespace = json!({"metadata": {"name": "n"}});
    server.post("/api/v1/namespaces", &namespace).await.expect(201);
    server.hooks("validating", &[super::webhooks::hook(&backend, "allow", "namespaces")]).await;
    // The request waits for the webhook, and continues only when it is polled again.
    let mut slow = Box::pin(server.delete(PATH));
    assert!(futures::poll!(&mut slow).is_pending());
    // Remove the webhook. Otherwise the next requests would wait for the connection that the slow one is opening.
    server.hooks("validating", &[]).await;
    let mut finalized = server.delete(PATH).await.expect(200);
    finalized["spec"]["finalizers"] = json!([]);
    server.put(&format!("{PATH}/finalize"), &finalized).await.expect(200);
    server.post("/api/v1/namespaces", &namespace).await.expect(201);
    slow.await.expect(409);
    assert_eq!(server.get(PATH).await.expect(200)["status"]["phase"], "Active");
}

/// A second attempt could find the successor of the pod.
#[tokio::test]
async fn a_forced_deletion_ends_if_the_outcome_of_its_mark_is_unknown() {
    let store = std::sync::Arc::new(store_client::MemoryStore::new());
    let server = Server::on(store.clone(), |registry| registry).await;
    server
        .post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}}))
        .await
        .expect(201);
    let mut object = pod("p");
    object["spec"]["nodeName"] = "n".into();
    server.post(PODS, &object).await.expect(201);
    store.lose_reply("/registry/pods/", true);
    server.delete(&format!("{PODS}/p?gracePeriodSeconds=0")).await.expect(500);
}

#[tokio::test]
async fn a_repeated_deletion_keeps_the_policy_during_the_grace_period_and_sets_no_time_in_the_past() {
    let server = Server::start().await;
    let path = format!("{PODS}/p");
    let mut object = pod("p");
    object["spec"]["nodeName"] = "n".into();
    server.post(PODS, &object).await.expect(201);
    let pending = server.delete(&format!("{path}?propagationPolicy=Orphan")).await.expect(200);
    assert_eq!(server.delete(&format!("{path}?propagationPolicy=Background")).await.expect(200), pending);

    let later = "2100-01-01T00:00:00Z";
    let cx = Cx {
        now: later.parse().expect("a time"),
        user: &server.user,
        namespace: "default",
        subresource: None,
        dry_run: false,
        manager: FieldManager::default(),
        request: None,
        deadline: Deadline::NONE,
    };
    let registry = server.handlers.registry();
    let pods = registry.kinds().stored("", "pods").expect("pods");
    let options = DeleteOptions { grace_period_seconds: Some(10), ..DeleteOptions::default() };
    registry.delete(pods, &cx, "p", &options).await.expect("marked");
    let shortened = server.get(&path).await.expect(200);
    assert_eq!(shortened["metadata"]["deletionTimestamp"], later);
    assert_eq!(shortened["metadata"]["deletionGracePeriodSeconds"], 1);
}

#[tokio::test]
async fn a_deletion_keeps_the_order_of_finalizers() {
    let server = Server::start().await;
    let mut object = map("a");
    object["metadata"]["finalizers"] = json!(["orphan", "test/hold"]);
    server.post(MAPS, &object).await.expect(201);
    let pending = server.delete(&format!("{MAPS}/a")).await.expect(200);
    assert_eq!(pending["metadata"]["finalizers"], object["metadata"]["finalizers"]);
}

#[tokio::test]
async fn preconditions_in_the_query_apply() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    for query in ["uid=other", "resourceVersion=1"] {
        assert_eq!(server.delete(&format!("{MAPS}/a?{query}")).await.code, 409, "{query}");
    }
    server.delete(&format!("{MAPS}/a?uid=&resourceVersion=")).await.expect(200);
}

#[tokio::test]
async fn a_collection_of_several_pages_is_deleted_with_a_resource_version() {
    let server = Server::start().await;
    let mut last = json!(null);
    for at in 0..501 {
        last = server.post(MAPS, &map(&format!("m{at}"))).await.expect(201);
    }
    let revision = last["metadata"]["resourceVersion"].as_str().expect("a revision");
    server.delete_with(&format!("{MAPS}?resourceVersion={revision}"), &json!({})).await.expect(200);
    assert_eq!(server.get(MAPS).await.expect(200)["items"], json!([]));
}

#[tokio::test]
async fn the_deletion_of_a_collection_at_a_resource_version_keeps_later_objects() {
    for (matching, code) in
        [("", 200), ("&resourceVersionMatch=NotOlderThan", 404), ("&fieldSelector=metadata.name=later", 404)]
    {
        let server = Server::start().await;
        let first = server.post(MAPS, &map("first")).await.expect(201);
        server.post(MAPS, &map("later")).await.expect(201);
        // Waits until the cache has both.
        server.get(MAPS).await.expect(200);
        let revision = first["metadata"]["resourceVersion"].as_str().expect("a revision");
        server.delete_with(&format!("{MAPS}?resourceVersion={revision}{matching}"), &json!({})).await.expect(200);
        server.get(&format!("{MAPS}/later")).await.expect(code);
    }
}

#[tokio::test]
async fn classes_of_storage_and_of_devices_are_returned_by_their_deletion() {
    let server = Server::start().await;
    for (path, object) in [
        ("/apis/storage.k8s.io/v1/storageclasses", json!({"metadata": {"name": "a"}, "provisioner": "example.com/p"})),
        ("/apis/resource.k8s.io/v1/deviceclasses", json!({"metadata": {"name": "a"}, "spec": {}})),
    ] {
        let created = server.post(path, &object).await.expect(201);
        assert_eq!(server.delete(&format!("{path}/a")).await.expect(200)["kind"], created["kind"]);
    }
}

#[tokio::test]
async fn finalizers_of_leases_and_webhooks_need_no_domain() {
    let server = Server::start().await;
    for path in [
        "/apis/coordination.k8s.io/v1/namespaces/default/leases",
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
    ] {
        server.post(path, &json!({"metadata": {"name": "a", "finalizers": ["hold.example.com"]}})).await.expect(201);
    }
}

#[tokio::test]
async fn long_preconditions_count_toward_the_memory_of_requests() {
    let server = Server::start().await;
    let created = server.post(MAPS, &map("a")).await.expect(201);
    let (path, long) = (format!("{MAPS}/a"), json!({"preconditions": {"uid": "x".repeat(300_000)}}));
    assert_eq!(server.delete_with(&path, &long).await.code, 409);

    let memory = server.handlers.registry.memory();
    let _all = memory.reserve(server.user.owner(), 4 * DECODED_BYTES_MAX).expect("no request is in flight");
    assert_eq!(server.delete_with(&path, &long).await.code, 429);
    assert_eq!(server.delete_with(MAPS, &long).await.code, 429);
    server.delete_with(&path, &json!({"preconditions": {"uid": created["metadata"]["uid"]}})).await.expect(200);
}

#[tokio::test]
async fn very_long_preconditions_are_cut_and_still_conflict() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    for field in ["uid", "resourceVersion"] {
        let status =
            server.delete_with(MAPS, &json!({"preconditions": {field: "€".repeat(100_000)}})).await.expect(409);
        assert!(status["message"].as_str().unwrap().len() < 2_000, "{field}");
    }
}

#[tokio::test]
async fn a_forced_deletion_marks_a_terminating_pod_again_unless_it_has_ended() {
    for (phase, kinds, seconds) in [("Running", &["MODIFIED", "DELETED"][..], 0), ("Failed", &["DELETED"][..], 30)] {
        let server = Server::start().await;
        let mut object = pod("p");
        object["spec"]["nodeName"] = "n".into();
        server.post(PODS, &object).await.expect(201);
        server.delete(&format!("{PODS}/p")).await.expect(200);
        let status = json!({"status": {"phase": phase}});
        server.patch(&format!("{PODS}/p/status"), "merge-patch", &status).await.expect(200);
        let mut events = Events::open(&server, &format!("{PODS}?watch=1"), "*/*").await;
        events.expect("ADDED", "p").await;
        server.delete(&format!("{PODS}/p?gracePeriodSeconds=0")).await.expect(200);
        for kind in kinds {
            assert_eq!(events.expect(kind, "p").await["metadata"]["deletionGracePeriodSeconds"], seconds);
        }
    }
}

#[tokio::test]
async fn the_namespace_with_the_resolved_network_policies_cannot_be_deleted() {
    let server = Server::start().await;
    assert_eq!(server.delete("/api/v1/namespaces/kube-node-lease").await.code, 403);
}
