//! Attacks by malicious clients. Each of them succeeded before it was fixed.

mod limits;
mod memory;
pub(crate) mod slow;
mod tokens;

use super::{config_map, json, server};
use http::Method;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

// proves: SE-10
#[tokio::test]
async fn authorization_and_the_list_parse_a_query_in_the_same_way() {
    let server = server().await;
    let mut admin = server.admin().await;
    for name in ["mine", "theirs"] {
        let secret = json!({"metadata": {"name": name}, "stringData": {"k": format!("secret of {name}")}});
        assert_eq!(admin.post(SECRETS, secret).await.code, 201);
    }
    server.grant("jane", &["list"], "secrets", &["mine"]).await;
    let jane = server.ca.client("jane", "dev");
    let mut jane = server.dial(Some(&jane)).connect(server.address).await;
    let own = jane.get(&format!("{SECRETS}?fieldSelector=metadata.name%3Dmine")).await;
    assert_eq!((own.code, &own.json()["items"][0]["metadata"]["name"]), (200, &json!("mine")));
    for query in [
        "",
        "fieldSelector=metadata.name=mine,%zz",
        "fieldSelector=metadata.name=mine;x",
        "fieldSelector=metadata.name%3Dmine;&a=b",
        "field%53elector=metadata.name!%3Dx&fieldSelector=metadata.name%3Dmine",
        "fieldSelector=metadata.name!%3Dx&fieldSelector=metadata.name%3Dmine",
        "fieldSelector=&fieldSelector=metadata.name%3Dmine",
        "fieldSelector=type%3DOpaque%5C,metadata.name%3Dmine",
        "fieldselector=metadata.name%3Dmine",
    ] {
        let reply = jane.get(&format!("{SECRETS}?{query}")).await;
        assert!(!reply.text.contains("theirs"), "{query}: {}", reply.text);
        assert_eq!(reply.code, 403, "{query}: {}", reply.text);
    }
}

#[tokio::test]
async fn paths_with_an_empty_segment_are_not_served() {
    let server = server().await;
    let mut admin = server.admin().await;
    for path in ["/api/v1/namespaces//pods", "/apis//v1/pods", "/api/v1/namespaces/default//pods", "/api/v1//pods"] {
        assert_eq!(admin.get(path).await.code, 404, "{path}");
    }
    assert_eq!(admin.ask(Method::DELETE, "/api/v1/watch/namespaces", &[], Vec::new()).await.code, 405);
}

#[tokio::test]
async fn a_watch_accepts_the_largest_possible_timeout() {
    let server = server().await;
    let mut admin = server.admin().await;
    assert_eq!(admin.post("/api/v1/namespaces/default/configmaps", config_map("a")).await.code, 201);
    let path = "/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=9223372036854775807";
    let request =
        http::Request::get(path).header("host", "x").body(http_body_util::Full::default()).expect("a request");
    let response = admin.send(request).await.expect("a response");
    assert_eq!(response.status(), 200);
    let mut body = response.into_body();
    let event = http_body_util::BodyExt::frame(&mut body).await.expect("an event").expect("a frame");
    assert!(event.into_data().expect("data").starts_with(b"{\"type\":\"ADDED\""));
}

// proves: SE-09
#[tokio::test]
async fn the_first_of_several_impersonation_headers_counts() {
    let server = server().await;
    let mut admin = server.admin().await;
    let review = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let headers = [("content-type", "application/json"), ("impersonate-user", "a"), ("impersonate-user", "b")];
    let reply = admin.ask(Method::POST, review, &headers, b"{}".to_vec()).await;
    assert_eq!(reply.json()["status"]["userInfo"]["username"], "a");
}

#[tokio::test]
async fn subresources_are_not_served_below_watch() {
    let server = server().await;
    let mut admin = server.admin().await;
    // The proxy would reject this name with 400.
    let path = "/api/v1/watch/namespaces/default/pods/a:b:c:d/proxy";
    assert_eq!(admin.ask(Method::POST, path, &[], Vec::new()).await.code, 404);
}
