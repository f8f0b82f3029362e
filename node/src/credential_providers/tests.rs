//! Tests with shell scripts as plugins.

use super::*;
use crate::testing::api::FakeApi;
use crate::testing::plugin::{Plugin, respond};
use axum::body::Body;
use axum::http::{Request, Response};
use serde_json::Value;
use std::convert::Infallible;
use std::time::Duration;

/// The credentials for an image, each as `USER:PASSWORD`.
async fn logins(providers: &CredentialProviders, client: &Client, pod: &Pod, image: &str) -> Vec<String> {
    let provided = providers.provide(client, pod, image).await;
    provided.iter().map(|one| format!("{}:{}", one.credentials.username, one.credentials.password)).collect()
}

/// Calls a script as a plugin, and returns the error.
async fn error_of(script: &str, limit: Duration) -> String {
    let plugin = Plugin::new(script);
    let providers = plugin.providers(json!({})).unwrap();
    let provider = &providers.0[0];
    super::plugin::call(&provider.program, &provider.config, &json!({}), limit).await.err().unwrap()
}

// proves: KL-18
#[tokio::test]
async fn a_plugin_is_called_for_matching_images_and_its_response_is_cached() {
    let auth = json!({
        "*.registry.test": {"username": "$1", "password": "$SECRET"},
        "a.registry.test/team": {"username": "team", "password": "2"},
    });
    let plugin = Plugin::new(&respond(json!({"cacheKeyType": "Registry", "auth": auth})));
    let providers = plugin.providers(json!({"args": ["u"], "env": [{"name": "SECRET", "value": "1"}]})).unwrap();
    let (client, pod) = (FakeApi::new([]).client(), Pod::default());
    for (image, wanted) in [
        ("a.registry.test/team/web:1", "team:2 u:1"),
        ("a.registry.test/other", "u:1"),
        ("b.registry.test/web", "u:1"),
        ("a.registry.test:5000/web", ""),
        ("other.test/web", ""),
    ] {
        assert_eq!(logins(&providers, &client, &pod, image).await.join(" "), wanted, "{image}");
    }
    let version = "credentialprovider.kubelet.k8s.io/v1";
    let request = |image: &str| json!({"apiVersion": version, "kind": "CredentialProviderRequest", "image": image});
    assert_eq!(plugin.requests(), ["a.registry.test/team/web", "b.registry.test/web"].map(request));
}

#[tokio::test]
async fn a_response_that_is_not_cached_is_shared_only_by_concurrent_pulls() {
    let auth = json!({"a.registry.test": {"username": "u", "password": "p"}});
    let plugin = Plugin::new(&respond(json!({"cacheKeyType": "Global", "cacheDuration": "0s", "auth": auth})));
    let providers = plugin.providers(json!({})).unwrap();
    let (client, pod) = (FakeApi::new([]).client(), Pod::default());
    let pull = || logins(&providers, &client, &pod, "a.registry.test/web");
    let (one, other) = tokio::join!(pull(), pull());
    assert_eq!([one, other, pull().await].concat(), ["u:p"; 3]);
    assert_eq!(plugin.requests().len(), 2);
}

#[tokio::test]
async fn failures_of_a_plugin_are_reported_without_its_output() {
    let invalid = "the output of the plugin is not a valid CredentialProviderResponse";
    for (script, wanted) in [
        ("echo secret; echo denied >&2; exit 3".to_owned(), "the plugin failed (exit status: 3): denied"),
        ("echo secret".to_owned(), invalid),
        (respond(json!({"cacheKeyType": "secret"})), invalid),
        (respond(json!({"cacheKeyType": "Image", "kind": "Pod"})), invalid),
        (
            respond(json!({"cacheKeyType": "Image", "apiVersion": "v1"})),
            "the response of the plugin does not have the apiVersion credentialprovider.kubelet.k8s.io/v1",
        ),
        ("yes".to_owned(), "the output of the plugin is longer than 262144 bytes"),
    ] {
        assert_eq!(error_of(&script, super::plugin::RUN_MAX).await, wanted, "{script}");
    }
    assert!(error_of("head -c 1000000 /dev/zero >&2; exit 1", super::plugin::RUN_MAX).await.len() < 3000);
    assert_eq!(error_of("tail -f /dev/null", Duration::from_millis(50)).await, "the plugin timed out");
}

/// A server with the service accounts `plain` and `robot`, of which the second has annotations.
fn server_with_accounts() -> Client {
    let serve = |request: Request<kube::client::Body>| {
        let body = match request.uri().path().rsplit('/').next() {
            Some("token") => json!({"status": {"token": "jwt", "expirationTimestamp": "2100-01-01T00:00:00Z"}}),
            Some("robot") => json!({"metadata": {"uid": "1", "annotations": {"role": "r", "private": "x"}}}),
            _ => json!({"metadata": {"uid": "2"}}),
        };
        std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(body.to_string()))))
    };
    Client::new(tower::service_fn(serve), "default")
}

#[tokio::test]
async fn credentials_for_a_token_are_shared_only_within_their_cache_type() {
    let client = server_with_accounts();
    let pods = [("a", "1", "robot"), ("a", "2", "robot"), ("b", "3", "robot"), ("a", "4", "plain"), ("a", "5", "")];
    for (cache_type, password, runs, wanted) in [
        ("ServiceAccount", "p", 2, [1, 1, 1, 0, 0]),
        ("Token", "jwt", 3, [1, 1, 1, 0, 0]),
        ("ServiceAccount", "jwt", 3, [0; 5]),
    ] {
        let auth = json!({"a.registry.test": {"username": "u", "password": password}});
        let plugin = Plugin::new(&respond(json!({"cacheKeyType": "Global", "auth": auth})));
        let attributes = json!({"serviceAccountTokenAudience": "registry", "cacheType": cache_type,
            "requireServiceAccount": true, "requiredServiceAccountAnnotationKeys": ["role"]});
        let providers = plugin.providers(json!({ "tokenAttributes": attributes })).unwrap();
        let mut found: Vec<usize> = Vec::new();
        for (namespace, uid, account) in pods {
            let spec = json!({"containers": [], "serviceAccountName": account});
            let pod = json!({"metadata": {"namespace": namespace, "uid": uid}, "spec": spec});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let provided = providers.provide(&client, &pod, "a.registry.test/web").await;
            assert!(provided.iter().all(|one| !one.is_for_all));
            found.push(provided.len());
        }
        let requests = plugin.requests();
        assert_eq!((requests.len(), found), (runs, wanted.to_vec()), "{cache_type} {password}");
        assert_eq!(requests[0]["serviceAccountToken"], "jwt");
        assert_eq!(requests[0]["serviceAccountAnnotations"], json!({"role": "r"}));
    }
}

#[test]
fn invalid_settings_are_rejected() {
    let plugin = Plugin::new("true");
    let token = |audience: &str, required: Value| {
        json!({"tokenAttributes": {"serviceAccountTokenAudience": audience, "cacheType": "Token",
            "requireServiceAccount": false, "requiredServiceAccountAnnotationKeys": required}})
    };
    for (settings, wanted) in [
        (json!({"name": "../plugin"}), "must be a file name"),
        (json!({"name": "missing"}), "did not exist"),
        (json!({"apiVersion": "v1"}), "apiVersion is not supported"),
        (json!({"matchImages": []}), "matchImages is required"),
        (json!({"defaultCacheDuration": "-1s"}), "invalid duration"),
        (json!({"matchImage": ["a"]}), "unknown field `matchImage`"),
        (token("", json!([])), "serviceAccountTokenAudience is required"),
        (token("a", json!(["role"])), "requireServiceAccount cannot be false"),
    ] {
        let error = plugin.providers(settings).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn the_files_of_a_folder_are_merged() {
    let plugin = Plugin::new("true");
    plugin.providers(json!({})).unwrap();
    let folder = plugin.folder.path();
    assert_eq!(CredentialProviders::read(folder, folder).unwrap().0.len(), 1);
    std::fs::copy(folder.join("config.json"), folder.join("more.yaml")).unwrap();
    assert!(CredentialProviders::read(folder, folder).unwrap_err().to_string().ends_with("the name is not unique"));
}
