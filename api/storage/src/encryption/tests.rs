use super::*;
use serde_json::json;

const KEY: &[u8] = b"/registry/secrets/default/db";

fn secrets() -> Resource {
    Resource::new("", "v1", "secrets", "Secret", true)
}

/// A configuration in JSON, which is YAML too.
fn config(resources: serde_json::Value) -> Result<EncryptionConfig, ConfigError> {
    let document = json!({
        "kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1", "resources": resources,
    });
    EncryptionConfig::parse(document.to_string().as_bytes())
}

/// Providers for Secrets, such as `aesgcm:a+b identity`. The secret of a key is its name, repeated 32 times.
fn secrets_with(providers: &str) -> Transformer {
    let keys = |names: &str| -> Vec<_> {
        let secret = |name: &str| base64::Engine::encode(&base64::prelude::BASE64_STANDARD, name.repeat(32));
        names.split('+').map(|name| json!({"name": name, "secret": secret(name)})).collect()
    };
    let provider = |text: &str| match text.split_once(':') {
        Some((provider, names)) => json!({provider: {"keys": keys(names)}}),
        None => json!({text: {}}),
    };
    let providers: Vec<_> = providers.split(' ').map(provider).collect();
    Encryption::new(config(json!([{"resources": ["secrets"], "providers": providers}])).unwrap()).of(&secrets())
}

// proves: SE-15
#[test]
fn every_provider_decrypts_what_it_has_encrypted() {
    for provider in ["aesgcm:k", "aescbc:k", "secretbox:k"] {
        let transformer = secrets_with(provider);
        for bytes in [0, 1, 15, 16, 17, 4096] {
            let plain = Bytes::from(vec![1; bytes]);
            let (sealed, key) = transformer.seal(KEY, &plain);
            let prefix = format!("k8s:enc:{}:v1:k:", provider.strip_suffix(":k").unwrap());
            assert!(sealed.starts_with(prefix.as_bytes()), "{sealed:?}");
            assert!(bytes < 15 || !sealed.windows(bytes).any(|part| part == plain));
            assert_ne!(sealed, transformer.seal(KEY, &plain).0, "a new nonce each time");
            assert_eq!(transformer.open(KEY, &sealed), Ok((plain, key)));
        }
    }
}

// proves: SE-15
#[test]
fn values_of_kube_apiserver_can_be_read() {
    let short = json!([{"name": "key1", "secret": "c2VjcmV0IGlzIHNlY3VyZQ=="}]);
    let long = json!([{"name": "key1", "secret": "YWJjZGVmZ2hpamtsbW5vcHFyc3R1dnd4eXoxMjM0NTY="}]);
    let rules = json!([
        {"resources": ["secrets"], "providers": [{"aesgcm": {"keys": short}}]},
        {"resources": ["configmaps"], "providers": [{"aescbc": {"keys": short}}]},
        {"resources": ["events"], "providers": [{"secretbox": {"keys": long}}]},
    ]);
    let encryption = Encryption::new(config(rules).unwrap());
    let written = include_str!("../../tests/fixtures/encrypted-by-kube-apiserver.txt");
    let mut read = 0;
    for line in written.lines().filter(|line| !line.starts_with('#')) {
        let (key, value) = line.split_once(' ').unwrap();
        let value = base64::Engine::decode(&base64::prelude::BASE64_STANDARD, value).unwrap();
        let resource = Resource::new("", "v1", key.split('/').nth(2).unwrap().to_owned(), "Kind", true);
        let (object, _) = encryption.of(&resource).open(key.as_bytes(), &value.into()).unwrap();
        assert!(object.starts_with(b"k8s\0"), "{object:?}");
        read += 1;
    }
    assert_eq!(read, 3);
}

#[test]
fn a_value_cannot_be_moved_to_another_object() {
    let transformer = secrets_with("aesgcm:k");
    let (sealed, _) = transformer.seal(KEY, &"secret".into());
    let error = transformer.open(b"/registry/secrets/default/other", &sealed).unwrap_err();
    assert_eq!(error.to_string(), "cipher: message authentication failed");
}

#[test]
fn a_missing_or_wrong_key_gives_the_error_of_kube_apiserver() {
    let sealed = |provider| secrets_with(provider).seal(KEY, &"secret".into()).0;
    for (value, provider, message) in [
        (sealed("aesgcm:a"), "aescbc:a", "no matching prefix found"),
        (sealed("aesgcm:a"), "identity", "no matching prefix found"),
        (sealed("aesgcm:a"), "aesgcm:b", "no matching key was found for the provided AES transformer"),
        (sealed("secretbox:a"), "secretbox:b", "no matching key was found for the provided Secretbox transformer"),
        ("plain".into(), "aesgcm:a", "no matching prefix found"),
        ("k8s:enc:aesgcm:v1:a:short".into(), "aesgcm:a", "the stored data was shorter than the required size"),
        ("k8s:enc:aescbc:v1:a:short".into(), "aescbc:a", "the stored data was shorter than the required size"),
        (
            "k8s:enc:aescbc:v1:a:sixteen bytes IV.x".into(),
            "aescbc:a",
            "the stored data is not a multiple of the block size",
        ),
        ("k8s:enc:aescbc:v1:a:sixteen bytes IV".into(), "aescbc:a", "invalid PKCS7 data (empty or not padded)"),
        ("k8s:enc:secretbox:v1:a:short".into(), "secretbox:a", "the stored data was shorter than the required size"),
    ] {
        assert_eq!(secrets_with(provider).open(KEY, &value).unwrap_err().to_string(), message, "{provider}");
    }
    let error = Transformer(None).open(KEY, &sealed("aesgcm:a")).unwrap_err();
    assert_eq!(error.to_string(), "identity transformer tried to read encrypted data");
}

#[test]
fn changed_values_are_detected_if_the_cipher_can_do_that() {
    for provider in ["aesgcm:k", "secretbox:k"] {
        let transformer = secrets_with(provider);
        let mut sealed = transformer.seal(KEY, &"secret".into()).0.to_vec();
        *sealed.last_mut().unwrap() ^= 1;
        assert!(transformer.open(KEY, &sealed.into()).is_err(), "{provider}");
    }
}

#[test]
fn the_first_provider_encrypts_and_all_decrypt() {
    let plain = Bytes::from("secret");
    let old = secrets_with("aescbc:a").seal(KEY, &plain);
    let rotated = secrets_with("aesgcm:b aescbc:a identity");
    assert_eq!(rotated.open(KEY, &old.0), Ok((plain.clone(), old.1)));
    assert_eq!(rotated.open(KEY, &plain), Ok((plain.clone(), KeyId::NONE)));
    let new = rotated.seal(KEY, &plain);
    assert!(new.0.starts_with(b"k8s:enc:aesgcm:v1:b:"));
    assert_eq!((new.1, rotated.current_key()), (secrets_with("aesgcm:b").current_key(), new.1));
    // To turn encryption off, identity comes first.
    let off = secrets_with("identity aesgcm:b");
    assert_eq!(off.open(KEY, &new.0).unwrap().0, plain);
    assert_eq!(off.seal(KEY, &plain), (plain, KeyId::NONE));
}

#[test]
fn the_rule_for_a_resource_wins_over_that_for_its_group_and_that_for_all() {
    let key = |name: &str| json!([{"secretbox": {"keys": [{"name": name, "secret": "A".repeat(43) + "="}]}}]);
    let rules = json!([
        {"resources": ["events"], "providers": [{"identity": {}}]},
        {"resources": ["secrets", "deployments.apps"], "providers": key("one")},
        {"resources": ["*.apps"], "providers": key("apps")},
        {"resources": ["*."], "providers": key("core")},
        {"resources": ["*.*"], "providers": key("all")},
    ]);
    let encryption = Encryption::new(config(rules).unwrap());
    for (group, resource, want) in [
        ("", "events", None),
        ("", "secrets", Some("one")),
        ("apps", "deployments", Some("one")),
        ("apps", "replicasets", Some("apps")),
        ("", "pods", Some("core")),
        ("batch", "jobs", Some("all")),
    ] {
        let resource = Resource::new(group, "v1", resource, "Kind", true);
        let sealed = encryption.of(&resource).seal(KEY, &"x".into()).0;
        let expected = want.map_or("x".to_owned(), |name| format!("k8s:enc:secretbox:v1:{name}:"));
        assert!(sealed.starts_with(expected.as_bytes()), "{resource:?}");
    }
}

#[test]
fn invalid_configurations_get_the_messages_of_kube_apiserver() {
    let identity = json!([{"identity": {}}]);
    let key = |secret: &str| json!([{"aesgcm": {"keys": [{"name": "a", "secret": secret}]}}]);
    for (rules, message) in [
        (json!([]), "resources: Required value: at least one resources is required"),
        (
            json!([{"resources": [], "providers": []}]),
            "[resources[0].resources: Required value: at least one resources[0].resources is required, \
             resources[0].providers: Required value: at least one resources[0].providers is required]",
        ),
        (
            json!([{"resources": ["secrets"], "providers": key("cGFuZGE=")}]),
            "resources[0].providers[0].aesgcm.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected \
             length, got 5, expected one of [16 24 32]",
        ),
        (
            json!([{"resources": ["secrets"], "providers": key("?")}]),
            "resources[0].providers[0].aesgcm.keys[0].secret: Invalid value: \"REDACTED\": secrets must be base64 encoded",
        ),
        (
            json!([{"resources": ["Secrets"], "providers": identity}]),
            "resources[0].resources[0]: Invalid value: \"Secrets\": resource name should not contain capital letters",
        ),
        (
            json!([{"resources": ["*."], "providers": identity}, {"resources": ["secrets"], "providers": identity}]),
            "resource \"secrets\" is masked by earlier rule \"*.\"",
        ),
        (
            json!([{"resources": ["*.*"], "providers": identity}, {"resources": ["*."], "providers": identity}]),
            "resource \"*.\" is masked by earlier rule \"*.*\"",
        ),
    ] {
        assert_eq!(config(rules).unwrap_err().to_string(), message);
    }
    let overlapping = config(json!([{"resources": ["secrets", "*."], "providers": identity}])).unwrap_err().to_string();
    assert!(overlapping.ends_with("is not allowed as they will be masked"), "{overlapping}");
    let misspelled = config(json!([{"resources": ["secrets"], "provider": []}])).unwrap_err().to_string();
    assert!(misspelled.contains("unknown field `provider`"), "{misspelled}");
}

#[test]
fn the_key_of_an_object_does_not_keep_the_buffer_of_its_value() {
    let envelope = crate::envelope::encode(&json!({"metadata": {"name": "db"}}), &[], 1).unwrap();
    let row = Bytes::from([KEY, &envelope].concat());
    let kv = KeyValue { key: row.slice(..KEY.len()), value: row.slice(KEY.len()..), ..KeyValue::default() };
    let key = Encryption::default().reader(&secrets()).read(&kv).unwrap().key().clone();
    drop(kv);
    assert_eq!((&key[..], row.is_unique()), (KEY, true));
}
