//! Tests of the owners of claims.

use super::super::claims::Claims;
use super::super::retention::{has_conflict, is_stale, owners};
use super::{pod, set};
use crate::testing;
use api_client::testing::Server;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

fn owner(kind: &str, name: &str, uid: &str) -> Value {
    let version = if kind == "Pod" { "v1" } else { "apps/v1" };
    json!({"apiVersion": version, "kind": kind, "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true})
}

fn claim(owners: &[Value]) -> PersistentVolumeClaim {
    serde_json::from_value(json!({"metadata": {"name": "data-db-1", "ownerReferences": owners}})).unwrap()
}

/// The kinds of the new owners; `None` if they do not change.
fn new_owners(scaled: &str, deleted: &str, pod_name: &str, before: &[Value]) -> Option<Vec<String>> {
    let set = set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": scaled, "whenDeleted": deleted}}));
    let owners = owners(&claim(before), &set, &pod(pod_name))?;
    Some(owners.into_iter().map(|owner| owner.kind).collect())
}

// proves: CT-04
#[test]
fn a_claim_belongs_to_the_object_with_which_it_is_deleted() {
    let (kept, surplus) = ("1 new", "3 new");
    for (scaled, deleted, pod, expected) in [
        ("Retain", "Retain", kept, None),
        ("Retain", "Retain", surplus, None),
        ("Retain", "Delete", kept, Some("StatefulSet")),
        ("Retain", "Delete", surplus, Some("StatefulSet")),
        ("Delete", "Retain", kept, None),
        ("Delete", "Retain", surplus, Some("Pod")),
        ("Delete", "Delete", kept, Some("StatefulSet")),
        ("Delete", "Delete", surplus, Some("Pod")),
    ] {
        let found = new_owners(scaled, deleted, pod, &[]);
        assert_eq!(found, expected.map(|kind| vec![kind.to_owned()]), "{scaled} {deleted} {pod}");
    }
}

#[test]
fn owners_change_with_the_policy_but_those_of_other_objects_stay() {
    let (own, other) = (owner("StatefulSet", "db", "u"), owner("Job", "other", "x"));
    let kinds = |kinds: &[&str]| Some(kinds.iter().map(|kind| (*kind).to_owned()).collect::<Vec<_>>());
    assert_eq!(new_owners("Retain", "Delete", "1 new", std::slice::from_ref(&own)), None);
    assert_eq!(new_owners("Retain", "Retain", "1 new", std::slice::from_ref(&own)), kinds(&[]));
    assert_eq!(new_owners("Delete", "Delete", "3 new", std::slice::from_ref(&own)), kinds(&["Pod"]));
    // Another controller decides about the claim.
    assert_eq!(new_owners("Retain", "Delete", "1 new", std::slice::from_ref(&other)), None);
    assert_eq!(new_owners("Retain", "Delete", "1 new", &[other.clone(), own]), kinds(&["Job"]));
    let set = set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Retain", "whenDeleted": "Delete"}}));
    assert!(has_conflict(&claim(&[other]), &set, &pod("1 new")));
}

#[test]
fn claims_of_a_deleted_pod_are_left_to_the_garbage_collector() {
    let old = owner("Pod", "db-1", "earlier");
    assert_eq!(new_owners("Delete", "Delete", "1 new", std::slice::from_ref(&old)), None);
    assert!(is_stale(&claim(&[old]), pod("1 new").as_ref()));
    assert!(!is_stale(&claim(&[owner("Pod", "db-1", "db-1")]), pod("1 new").as_ref()));
}

#[tokio::test]
async fn many_claims_of_a_set_with_many_labels_are_found_in_linear_time() {
    let labels: serde_json::Map<String, Value> = (0..30_000).map(|key| (format!("k{key}"), json!(""))).collect();
    let templates = Vec::from_iter((0..30_000).map(|number| json!({"metadata": {"name": format!("d{number}")}})));
    let set = set(json!({"selector": {"matchLabels": labels}, "volumeClaimTemplates": templates,
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Retain"}}));
    let server = Server::default();
    let context = testing::context(&server.client());
    for number in 0..30_000 {
        let metadata = json!({"name": format!("d{number}-db-1"), "namespace": "a"});
        context.informers.claims.apply(testing::typed(json!({"metadata": metadata})));
    }
    let claims = Claims::new(server.client(), &context.informers.claims, testing::recorder());
    assert!(!claims.are_stale(&set, &pod("1 new")));
    claims.create_missing(&set, &pod("1 new")).await.unwrap();
}

#[tokio::test]
async fn few_claims_are_tried_if_all_are_rejected() {
    let templates: Vec<Value> = (0..100).map(|number| json!({"metadata": {"name": format!("d{number}")}})).collect();
    let (set, server) = (set(json!({"volumeClaimTemplates": templates})), Server::default());
    let context = testing::context(&server.client());
    let claims = Claims::new(server.client(), &context.informers.claims, testing::recorder());
    server.fail_requests(Some(403));
    claims.create_missing(&set, &pod("1 new")).await.unwrap_err();
    assert_eq!(server.writes().len(), 10);
    server.fail_requests(None);
    claims.create_missing(&set, &pod("1 new")).await.unwrap();
    assert_eq!(server.writes().len(), 100);
}

#[test]
fn an_owner_that_the_garbage_collector_would_remove_is_not_added() {
    let set = set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}));
    let mut pod = (*pod("3 new terminating")).clone();
    let shared = claim(&[json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "c", "uid": "c"})]);
    assert!(owners(&shared, &set, &pod).is_some());
    pod.metadata.finalizers = Some(vec!["foregroundDeletion".into()]);
    assert!(owners(&claim(&[]), &set, &pod).is_some());
    assert_eq!(owners(&shared, &set, &pod), None);
}

#[tokio::test(start_paused = true)]
async fn a_collected_claim_is_created_again_with_a_delay() {
    let metadata = json!({"name": "data", "ownerReferences": [owner("Pod", "gone", "x")]});
    let (set, server) = (set(json!({"volumeClaimTemplates": [{"metadata": metadata}]})), Server::default());
    let claims = Claims::new(server.client(), &api_client::Informer::detached(), testing::recorder());
    for (seconds, writes) in [(0, 1), (0, 0), (1, 1), (1, 0), (1, 1)] {
        tokio::time::advance(std::time::Duration::from_secs(seconds)).await;
        let outcome = claims.create_missing(&set, &pod("0 new Pending")).await;
        assert_eq!((server.writes().len(), outcome.is_ok()), (writes, writes == 1));
        server.remove("/api/v1/namespaces/a/persistentvolumeclaims/data-db-0");
    }
}

#[tokio::test]
async fn a_claim_does_not_get_an_owner_that_was_deleted_during_the_reconciliation() {
    const CLAIM: &str = "/api/v1/namespaces/a/persistentvolumeclaims/data-db-1";
    let set = set(json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}));
    let orphaning = json!({"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["orphan"]});
    for (live, is_owned) in [
        (Some(json!({"uid": "u"})), true),
        (Some(orphaning), false),
        (Some(json!({"uid": "new"})), false),
        (None, false),
    ] {
        let server = Server::with([(CLAIM, json!({"metadata": {"name": "data-db-1", "namespace": "a"}}))]);
        if let Some(metadata) = &live {
            server.put("/apis/apps/v1/namespaces/a/statefulsets/db", json!({"metadata": metadata}));
        }
        let context = testing::context(&server.client());
        context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
        let claims = Claims::new(server.client(), &context.informers.claims, testing::recorder());
        assert_eq!(claims.set_owners(&set, &pod("1 new")).await.is_ok(), is_owned, "{live:?}");
        assert_eq!(server.get(CLAIM).unwrap()["metadata"]["ownerReferences"].is_array(), is_owned, "{live:?}");
    }
}

#[tokio::test]
async fn a_claim_that_has_replaced_the_known_one_gets_no_owner() {
    const CLAIM: &str = "/api/v1/namespaces/a/persistentvolumeclaims/data-db-3";
    let set = set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}));
    let with_uid = |uid: &str| json!({"metadata": {"name": "data-db-3", "namespace": "a", "uid": uid}});
    let server = Server::with([(CLAIM, with_uid("old"))]);
    let context = testing::context(&server.client());
    context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
    server.put(CLAIM, with_uid("restored"));
    let claims = Claims::new(server.client(), &context.informers.claims, testing::recorder());
    assert!(claims.set_owners(&set, &pod("3 new")).await.is_err());
    assert_eq!(server.get(CLAIM).unwrap()["metadata"]["ownerReferences"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn claims_whose_owner_is_restored_are_reported_and_do_not_block_the_release_of_others() {
    const CLAIMS: &str = "/api/v1/namespaces/a/persistentvolumeclaims";
    let server = Server::default();
    let client = server.client();
    // The writes of the claims `a-db-*` have no effect.
    let service = tower::service_fn(move |mut request: http::Request<kube::client::Body>| {
        if request.uri().path().contains("/a-db-") {
            *request.method_mut() = http::Method::GET;
        }
        let client = client.clone();
        async move { client.send(request).await }
    });
    let (context, events) = testing::context_with_events(&kube::Client::new(service, "a"));
    for name in (0..12).map(|ordinal| format!("a-db-{ordinal}")).chain(["b-db-0".to_owned()]) {
        let path = format!("{CLAIMS}/{name}");
        let metadata = json!({"name": name, "namespace": "a", "ownerReferences": [owner("StatefulSet", "db", "u")]});
        server.put(&path, json!({"metadata": metadata}));
        context.informers.claims.apply(testing::typed(server.get(&path).unwrap()));
    }
    let set = set(json!({"volumeClaimTemplates": [{"metadata": {"name": "a"}}, {"metadata": {"name": "b"}}]}));
    let claims = Claims::new(context.client.clone(), &context.informers.claims, context.recorder.clone());
    for _ in 0..30 {
        claims.release(&set, &["u"]).await.unwrap_err();
    }
    let is_released = server.get(&format!("{CLAIMS}/b-db-0")).unwrap()["metadata"]["ownerReferences"] == json!([]);
    let is_reported =
        testing::posted_events(&events).await.iter().any(|event| event.contains("has restored the owner"));
    assert_eq!((is_released, is_reported), (true, true));
}
