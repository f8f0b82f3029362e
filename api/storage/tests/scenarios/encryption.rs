//! Encrypted objects: rotation of keys, missing keys, and re-encryption.

use crate::support::{Fixture, NAMESPACE, next_text, pod, wait_until};
use api_storage::{
    ContinueKey, Encryption, EncryptionConfig, ListOptions, NewObject, Outcome, Preconditions, ReadRevision, Resource,
    Storage, StorageError, WatchOptions, WatchStart,
};
use bytes::Bytes;
use serde_json::json;
use std::sync::Arc;
use store_client::Store;
use store_types::KeyValue;
use store_types::etcdserverpb::RangeRequest;

/// Encrypts pods with the first of these keys of AES-GCM. Unencrypted ones stay readable.
fn config(names: &[&str]) -> EncryptionConfig {
    let secret = |name: &str| if name == "a" { "c2VjcmV0IGlzIHNlY3VyZQ==" } else { "dGhpcyBpcyBwYXNzd29yZA==" };
    let keys: Vec<_> = names.iter().map(|name| json!({"name": name, "secret": secret(name)})).collect();
    let config = json!({
        "kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1",
        "resources": [{"resources": ["pods"], "providers": [{"aesgcm": {"keys": keys}}, {"identity": {}}]}],
    });
    EncryptionConfig::parse(config.to_string().as_bytes()).unwrap()
}

/// A server on the fixture's store, and its encryption.
fn server(fixture: &Fixture, names: &[&str]) -> (Fixture, Arc<Encryption>) {
    let encryption = Arc::new(Encryption::new(config(names)));
    let store: Arc<dyn Store> = Arc::clone(&fixture.flaky) as _;
    let storage = Storage::encrypted(store, ContinueKey::new(b"test"), Arc::clone(&encryption));
    let pods = storage.resource(Resource::new("", "v1", "pods", "Pod", true).indexed(&["spec.nodeName"]));
    (Fixture { name: fixture.name, flaky: Arc::clone(&fixture.flaky), storage, pods }, encryption)
}

/// The pod as it is stored.
async fn raw(fixture: &Fixture, name: &str) -> KeyValue {
    let key = Bytes::from(format!("/registry/pods/{NAMESPACE}/{name}"));
    let found = fixture.flaky.range(RangeRequest { key, ..Default::default() }).await.unwrap();
    found.kvs.into_iter().next().expect("the pod is stored")
}

async fn is_encrypted_with(fixture: &Fixture, key: &str, name: &str) -> bool {
    raw(fixture, name).await.value.starts_with(format!("k8s:enc:aesgcm:v1:{key}:").as_bytes())
}

async fn names(fixture: &Fixture) -> Vec<String> {
    fixture.list(ListOptions::default()).await.unwrap().names
}

// proves: SE-15
#[tokio::test(start_paused = true)]
async fn objects_are_encrypted_in_the_store_and_nowhere_else() {
    let plain = Fixture::cached();
    plain.create("old").await;
    let (server, _) = server(&plain, &["a"]);
    let mut watch = server.watch(WatchStart::Any).await;
    assert!(next_text(&mut watch).await.starts_with("ADDED old@"));
    let new = server.create("new").await;
    assert!(next_text(&mut watch).await.starts_with("ADDED new@"));
    server.update("new", |value| value["spec"]["x"] = json!(1)).await;
    assert!(next_text(&mut watch).await.starts_with("MODIFIED new@"));
    assert!(is_encrypted_with(&server, "a", "new").await);
    assert!(!raw(&server, "new").await.value.windows(8).any(|part| part == b"metadata"));
    assert_eq!(names(&server).await, ["new", "old"]);
    let read = server.pods.get(Some(NAMESPACE), "new", ReadRevision::Consistent).await.unwrap();
    assert_eq!(read.decode().unwrap()["metadata"]["uid"], new.uid());
    assert!(server.pods.check_consistency().await.unwrap().is_consistent());
    server.delete("new").await;
    assert!(next_text(&mut watch).await.starts_with("DELETED new@"));
}

// proves: SE-15, SE-16
#[tokio::test(start_paused = true)]
async fn keys_rotate_while_the_server_runs() {
    let (server, encryption) = server(&Fixture::cached(), &["a"]);
    server.create("x").await;
    assert_eq!(names(&server).await, ["x"]);
    encryption.replace(config(&["b", "a"]));
    server.create("y").await;
    assert!(is_encrypted_with(&server, "a", "x").await && is_encrypted_with(&server, "b", "y").await);
    // An update without a change encrypts the object again, but only once.
    let none = Preconditions::default();
    let unchanged = || server.try_update("x", &none, |_| {});
    assert_eq!(unchanged().await.unwrap().outcome, Outcome::Written);
    assert!(is_encrypted_with(&server, "b", "x").await);
    assert_eq!(unchanged().await.unwrap().outcome, Outcome::Unchanged);
    encryption.replace(config(&["b"]));
    assert_eq!(names(&server).await, ["x", "y"]);
}

// proves: SE-16
#[tokio::test(start_paused = true)]
async fn existing_objects_are_encrypted_again_on_request() {
    let plain = Fixture::cached();
    for number in 0..250 {
        plain.create(&format!("p{number}")).await;
    }
    let leased = pod(NAMESPACE, "leased", "", json!({}));
    let leased = NewObject { value: &leased, fields: Default::default() };
    let ttl = Some(std::time::Duration::from_secs(3600));
    plain.pods.create(Some(NAMESPACE), "leased", leased, ttl).await.unwrap();
    let lease = raw(&plain, "leased").await.lease;
    assert_ne!(lease, 0);
    let (server, _) = server(&plain, &["a"]);
    let mut watch = server.watch(WatchStart::From(raw(&plain, "leased").await.mod_revision)).await;
    let done = server.pods.reencrypt().await.unwrap();
    assert_eq!((done.current, done.rewritten, done.unreadable), (0, 251, 0));
    assert!(next_text(&mut watch).await.starts_with("MODIFIED leased@"));
    assert!(is_encrypted_with(&server, "a", "p249").await);
    assert_eq!(raw(&server, "leased").await.lease, lease, "the object still expires");
    let again = server.pods.reencrypt().await.unwrap();
    assert_eq!((again.current, again.rewritten), (251, 0));
    let without_rule = plain.pods.reencrypt().await.unwrap();
    assert_eq!((without_rule.current, without_rule.rewritten, without_rule.unreadable), (0, 0, 251));
}

#[tokio::test(start_paused = true)]
async fn an_object_whose_key_is_missing_fails_alone_until_the_key_is_back() {
    let (writer, _) = server(&Fixture::cached(), &["b"]);
    writer.create("lost").await;
    let value = pod("other", "fine", "", json!({}));
    let (server, encryption) = server(&writer, &["a"]);
    server
        .pods
        .create(Some("other"), "fine", NewObject { value: &value, fields: Default::default() }, None)
        .await
        .unwrap();
    // The cache cannot be filled. Only the first request waits for it.
    let all = server.list(ListOptions::default()).await.unwrap_err();
    let message = "no matching key was found for the provided AES transformer";
    assert_eq!(all.to_string(), format!("unable to transform key \"/registry/pods/default/lost\": {message}"));
    let started = tokio::time::Instant::now();
    let one = server.pods.get(Some(NAMESPACE), "lost", ReadRevision::Consistent).await.unwrap_err();
    let pods = api_machinery::gvk::GroupResource { group: "", resource: "pods" };
    let status = one.status(pods, "lost");
    assert_eq!((status.code, status.reason.as_str()), (500, "InternalError"));
    assert_eq!(status.message, format!("Internal error occurred: {message}"));
    let other = || Some("other".to_owned());
    let listed = server.list(ListOptions { namespace: other(), ..Default::default() }).await.unwrap();
    assert_eq!(listed.names, ["fine"]);
    let mut watch = server.watch_with(WatchOptions { namespace: other(), ..Default::default() }).await;
    assert!(next_text(&mut watch).await.starts_with("ADDED fine@"));
    assert!(matches!(server.pods.watch(WatchOptions::default()).await, Err(StorageError::Unreadable { .. })));
    // Nothing overwrites or removes what cannot be read.
    assert!(server.pods.delete(Some(NAMESPACE), "lost", &Preconditions::default()).await.is_err());
    assert!(server.try_update("lost", &Preconditions::default(), |_| {}).await.is_err());
    let skipped = server.pods.reencrypt().await.unwrap();
    assert_eq!((skipped.unreadable, &skipped.unreadable_keys[0][..]), (1, "/registry/pods/default/lost"));
    assert_eq!(started.elapsed().as_secs(), 0, "no request waits for the cache");
    encryption.replace(config(&["a", "b"]));
    assert_eq!(names(&server).await, ["lost", "fine"]);
    assert!(server.pods.check_consistency().await.unwrap().is_consistent());
}

#[tokio::test(start_paused = true)]
async fn a_cache_notices_a_key_that_is_added_while_it_is_filled() {
    let (writer, _) = server(&Fixture::cached(), &["b"]);
    writer.create("x").await;
    let (server, encryption) = server(&writer, &["a"]);
    server.flaky.slow_down();
    let before = server.flaky.ranges();
    server.pods.ensure_cache();
    wait_until("the cache reads with the old keys", || server.flaky.ranges() > before).await;
    encryption.replace(config(&["a", "b"]));
    server.pods.catch_up().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_wrong_key_of_aes_cbc_does_not_destroy_objects() {
    let with_old_key = |first: bool, secret: &str| {
        let mut keys = vec![json!({"name": "new", "secret": "c2VjcmV0IGlzIHNlY3VyZQ=="})];
        keys.insert(usize::from(!first), json!({"name": "old", "secret": secret}));
        let config = json!({
            "kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1",
            "resources": [{"resources": ["pods"], "providers": [{"aescbc": {"keys": keys}}]}],
        });
        EncryptionConfig::parse(config.to_string().as_bytes()).unwrap()
    };
    let (server, encryption) = server(&Fixture::cached(), &["a"]);
    encryption.replace(with_old_key(true, "dGhpcyBpcyBwYXNzd29yZA=="));
    let wrong = with_old_key(false, "MDEyMzQ1Njc4OWFiY2RlZg==");
    // About 256 objects, until the wrong key gives one of them a valid padding.
    // The chance that none of 10,000 has one is below 1e-16.
    let mut created: usize = 0;
    loop {
        assert!(created < 10_000, "the wrong key never gave a valid padding");
        let name = format!("p{created}");
        server.create(&name).await;
        created += 1;
        let stored = raw(&server, &name).await;
        if wrong.open("", "pods", &stored.key, &stored.value).is_ok() {
            break;
        }
    }
    encryption.replace(wrong);
    let done = server.pods.reencrypt().await.unwrap();
    assert_eq!((done.rewritten, done.unreadable), (0, created));
}

/// Creates a pod of the largest size that the store accepts.
async fn create_largest(fixture: &Fixture, name: &str) {
    let mut value = pod(NAMESPACE, name, "", json!({}));
    let mut bytes = 0;
    for bit in (0..22).rev() {
        let tried: usize = bytes + (1 << bit);
        value["padding"] = json!("x".repeat(tried));
        let new = NewObject { value: &value, fields: Default::default() };
        if fixture.pods.create(Some(NAMESPACE), name, new, None).await.is_ok() {
            bytes = tried;
            fixture.delete(name).await;
        }
    }
    value["padding"] = json!("x".repeat(bytes));
    let new = NewObject { value: &value, fields: Default::default() };
    fixture.pods.create(Some(NAMESPACE), name, new, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_object_that_is_too_large_to_encrypt_does_not_stop_the_encryption_of_others() {
    let plain = Fixture::cached();
    create_largest(&plain, "large").await;
    plain.create("small").await;
    let (server, _) = server(&plain, &["a"]);
    let done = server.pods.reencrypt().await.unwrap();
    assert_eq!(done.rewritten, 1);
    assert_eq!(done.too_large_keys, ["/registry/pods/default/large"]);
    assert!(is_encrypted_with(&server, "a", "small").await);
}
