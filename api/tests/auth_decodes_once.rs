//! Tests that authentication and authorization decode each version of an object at most once. The counter of decoded objects is
//! global, so this test needs a process of its own.

use api::auth::UserInfo;
use api::auth::authz::{Attributes, Authorizer, NodeAuthorizer};
use api::auth::objects::LiveObjects;
use api::auth::tokens::{Bound, Objects, Presence, SecretToken};
use api::registry::Kinds;
use api_machinery::codec::decodes;
use api_storage::{ContinueKey, NewObject, Storage};
use futures::future::try_join_all;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::sync::Arc;
use store_client::MemoryStore;

#[global_allocator]
static ALLOCATOR: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;

/// Stores a large object whose uid is its name. No watch cache is started.
async fn create(kinds: &Kinds, (group, resource): (&str, &str), name: &str, mut value: Value) {
    let kind = kinds.stored(group, resource).expect("a kind");
    value["metadata"]["name"] = name.into();
    value["metadata"]["uid"] = name.into();
    value["metadata"]["annotations"] = json!({"a": "x".repeat(40_000)});
    let new = NewObject { value: &value, fields: kind.strategy.fields(&value) };
    let store = kind.store().expect("a store");
    store.create(kind.scope("a"), name, new, None).await.expect("created");
}

/// Runs the checks twice, and expects that the second run decodes nothing.
async fn expect_decoded_once(check: impl AsyncFn()) {
    check().await;
    let before = decodes();
    check().await;
    assert_eq!(decodes(), before);
}

/// Runs a future, and also returns the largest number of objects that it decoded without yielding.
async fn most_decodes_per_poll<T>(future: impl Future<Output = T>) -> (T, u64) {
    let (mut future, mut most) = (Box::pin(future), 0);
    let output = std::future::poll_fn(|task| {
        let before = decodes();
        let outcome = future.as_mut().poll(task);
        most = most.max(decodes() - before);
        outcome
    });
    (output.await, most)
}

async fn tokens(kinds: &Kinds, store: &MemoryStore) {
    let objects = LiveObjects::new(kinds).expect("stored");
    let end: Timestamp = "2200-01-01T00:00:00Z".parse().expect("a time");
    for (name, at) in [("ending", end), ("ended", Timestamp::UNIX_EPOCH)] {
        create(kinds, ("", "secrets"), name, json!({"metadata": {"deletionTimestamp": at.to_string()}})).await;
    }
    let secret = json!({"type": "kubernetes.io/service-account-token", "data": {"token": "YWJj"}});
    create(kinds, ("", "secrets"), "token", secret).await;
    create(kinds, ("", "secrets"), "opaque", json!({"data": {"token": "YWJj"}})).await;
    expect_decoded_once(async || {
        for (name, want) in
            [("ending", Presence::Deleted { at_seconds: end.as_second() }), ("ended", Presence::Missing)]
        {
            assert_eq!(objects.presence(Bound::Secret, "a", name, name).await, Ok(want));
        }
        assert_eq!(objects.token_in("a", "token").await, Ok(Some(SecretToken::Active("abc".to_owned()))));
        assert_eq!(objects.token_in("a", "opaque").await, Ok(None));
    })
    .await;

    store.lose_reply("/registry/secrets/", false);
    let today = jiff::civil::date(2026, 1, 1);
    assert!(objects.token_used("a", "token", today).await.is_err());
    let before = decodes();
    assert_eq!(objects.token_used("a", "token", today).await, Ok(()));
    assert_eq!(decodes(), before, "the failed write was repeated");
}

/// Other tasks run between the checks of tokens that depend on different large objects.
async fn large_objects_of_tokens(kinds: &Kinds) {
    let objects = LiveObjects::new(kinds).expect("stored");
    let names = ["b", "c", "d", "e"];
    for name in names {
        let secret = json!({"type": "kubernetes.io/service-account-token", "data": {"token": "YWJj"}});
        create(kinds, ("", "secrets"), name, secret).await;
        create(kinds, ("", "serviceaccounts"), name, json!({"secrets": [{"name": "s"}]})).await;
        create(kinds, ("", "pods"), name, json!({"metadata": {"deletionTimestamp": "2200-01-01T00:00:00Z"}})).await;
    }
    for resource in ["secrets", "serviceaccounts", "pods"] {
        kinds.stored("", resource).expect("a kind").store().expect("a store").catch_up().await.expect("cached");
    }
    let today = jiff::civil::date(2026, 1, 1);
    let most = [
        most_decodes_per_poll(try_join_all(names.map(|name| objects.token_in("a", name)))).await.1,
        most_decodes_per_poll(try_join_all(names.map(|name| objects.lists_secret("a", name, name, "s")))).await.1,
        most_decodes_per_poll(try_join_all(names.map(|name| objects.presence(Bound::Pod, "a", name, name)))).await.1,
        most_decodes_per_poll(try_join_all(names.map(|name| objects.token_used("a", name, today)))).await.1,
    ];
    assert_eq!(most, [1; 4]);
}

async fn volumes(kinds: &Kinds, storage: &Storage) {
    let authorizer = Authorizer::default().with_nodes(NodeAuthorizer::new(storage, Vec::new()));
    let pod =
        json!({"spec": {"nodeName": "n", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}});
    let volume = json!({"spec": {"claimRef": {"namespace": "a", "name": "c"},
        "csi": {"nodeStageSecretRef": {"namespace": "a", "name": "mount"}}}});
    create(kinds, ("", "pods"), "p", pod).await;
    create(kinds, ("", "persistentvolumeclaims"), "c", json!({"spec": {"volumeName": "v"}})).await;
    create(kinds, ("", "persistentvolumes"), "v", volume).await;
    create(kinds, ("storage.k8s.io", "volumeattachments"), "va", json!({"spec": {"nodeName": "n"}})).await;
    let node = UserInfo::new("system:node:n", ["system:nodes"]);
    expect_decoded_once(async || {
        for (group, resource, namespace, name, want) in [
            ("", "secrets", "a", "mount", true),
            ("", "secrets", "a", "other", false),
            ("", "persistentvolumes", "", "v", true),
            ("storage.k8s.io", "volumeattachments", "", "va", true),
        ] {
            let attributes = Attributes::on_object(&node, "get", group, resource, name).in_namespace(namespace);
            assert_eq!(authorizer.decide(&attributes).await.allowed, want, "{resource} {name}");
        }
    })
    .await;
}

/// A new pod must not cause a copy of the references of the other pods on its node.
async fn new_pod(kinds: &Kinds, storage: &Storage) {
    let authorizer = Authorizer::default().with_nodes(NodeAuthorizer::new(storage, Vec::new()));
    let secrets: Vec<Value> = (0..1000).map(|n| json!({"name": format!("s{n}")})).collect();
    for n in 0..50 {
        let pod = json!({"spec": {"nodeName": "full", "imagePullSecrets": secrets}});
        create(kinds, ("", "pods"), &format!("large-{n}"), pod).await;
    }
    let node = UserInfo::new("system:node:full", ["system:nodes"]);
    let [last, small] =
        ["large-49", "small"].map(|name| Attributes::on_object(&node, "get", "", "pods", name).in_namespace("a"));
    assert!(authorizer.decide(&last).await.allowed);
    create(kinds, ("", "pods"), "small", json!({"spec": {"nodeName": "full"}})).await;
    let before = ALLOCATOR.current_usage();
    ALLOCATOR.reset_peak_usage();
    assert!(authorizer.decide(&small).await.allowed);
    let used = ALLOCATOR.peak_usage().saturating_sub(before);
    assert!(used < 1 << 20, "{used} bytes");
}

/// Concurrent requests of a node share the decoding of its pods, and other tasks run after each large pod.
async fn large_pods(kinds: &Kinds, storage: &Storage) {
    let authorizer = Authorizer::default().with_nodes(NodeAuthorizer::new(storage, Vec::new()));
    for n in 0..10 {
        create(kinds, ("", "pods"), &format!("busy-{n}"), json!({"spec": {"nodeName": "busy"}})).await;
    }
    let node = UserInfo::new("system:node:busy", ["system:nodes"]);
    let last = Attributes::on_object(&node, "get", "", "pods", "busy-9").in_namespace("a");
    let start = decodes();
    let ask = async || {
        let (decision, most) = most_decodes_per_poll(authorizer.decide(&last)).await;
        assert!(most <= 1, "several large pods were decoded without yielding");
        decision.allowed
    };
    assert_eq!(tokio::join!(ask(), ask()), (true, true));
    assert_eq!(decodes() - start, 10);
}

/// Other tasks run after each large claim that is decoded to find the Secrets of volumes.
async fn large_claims(kinds: &Kinds, storage: &Storage) {
    let authorizer = Authorizer::default().with_nodes(NodeAuthorizer::new(storage, Vec::new()));
    let names: Vec<String> = (0..10).map(|n| format!("claim-{n}")).collect();
    for name in &names {
        let volume = if name == "claim-9" { name } else { "" };
        create(kinds, ("", "persistentvolumeclaims"), name, json!({"spec": {"volumeName": volume}})).await;
        let [claim, secret] = [name.as_str(), "shared"].map(|name| json!({"namespace": "a", "name": name}));
        let spec = json!({"claimRef": claim, "csi": {"nodeStageSecretRef": secret}});
        create(kinds, ("", "persistentvolumes"), name, json!({"spec": spec})).await;
    }
    let volumes = Value::from_iter(names.iter().map(|name| json!({"persistentVolumeClaim": {"claimName": name}})));
    create(kinds, ("", "pods"), "claims", json!({"spec": {"nodeName": "claims", "volumes": volumes}})).await;
    let node = UserInfo::new("system:node:claims", ["system:nodes"]);
    // Decodes the pod and the volumes.
    for name in &names {
        assert!(authorizer.decide(&Attributes::on_object(&node, "get", "", "persistentvolumes", name)).await.allowed);
    }
    // No claim is decoded for a Secret that no volume names.
    for (name, want) in [("unused", false), ("shared", true)] {
        let attributes = Attributes::on_object(&node, "get", "", "secrets", name).in_namespace("a");
        let (decision, most) = most_decodes_per_poll(authorizer.decide(&attributes)).await;
        assert_eq!((decision.allowed, most), (want, u64::from(want)), "{name}");
    }
}

#[tokio::test]
async fn tokens_and_nodes_are_checked_without_decoding_an_object_again() {
    let store = Arc::new(MemoryStore::new());
    let storage = Storage::new(store.clone(), ContinueKey::new(b"test"));
    let kinds = Kinds::new(api::resources::TABLE, &storage);
    tokens(&kinds, &store).await;
    volumes(&kinds, &storage).await;
    new_pod(&kinds, &storage).await;
    large_pods(&kinds, &storage).await;
    large_objects_of_tokens(&kinds).await;
    large_claims(&kinds, &storage).await;
}
