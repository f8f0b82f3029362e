//! Tests that GET, LIST and WATCH never parse a stored object. The counter of decoded objects is global, so this test needs
//! a process of its own.

use api::auth::UserInfo;
use api::auth::authz::Authorizer;
use api::auth::keys::SigningKey;
use api::auth::objects::LiveObjects;
use api::auth::tokens::Tokens;
use api::filters::request_info::RequestInfo;
use api::handlers::Handlers;
use api::http::{Body, RequestBody, RequestContext};
use api::registry::{Registry, Settings};
use api_storage::{ContinueKey, Storage};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use std::sync::Arc;
use store_client::MemoryStore;
use tokio_util::sync::CancellationToken;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Sends a request and returns the body of the response.
async fn open(handlers: &Handlers, method: Method, path: &str, headers: &[(&str, &str)], body: String) -> Body {
    let body = RequestBody::boxed(Full::new(Bytes::from(body)));
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(body).expect("a request");
    let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
    let cx = RequestContext::new(info, Arc::new(UserInfo::new("tester", ["system:masters"])));
    let response = handlers.serve(&cx, request).await;
    assert!(response.status().is_success(), "{path}: {}", response.status());
    response.into_body()
}

async fn send(handlers: &Handlers, method: Method, path: &str, body: String, frames_max: usize) -> Bytes {
    let mut body = open(handlers, method, path, &[], body).await;
    let mut bytes = Vec::new();
    for _ in 0..frames_max {
        let Some(frame) = body.frame().await else { break };
        bytes.extend_from_slice(&frame.expect("a frame").into_data().expect("data"));
    }
    bytes.into()
}

#[tokio::test]
async fn get_list_and_watch_decode_no_stored_object() {
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let settings = Settings { service_cidr: "10.96.0.0/24".parse().expect("a range"), node_ports: 30_000..=30_099 };
    let authorizer = Arc::new(Authorizer::default());
    let registry = Arc::new(Registry::new(api::resources::TABLE, &storage, authorizer, &settings));
    api::bootstrap::run(&registry, None).await.expect("bootstrapped");
    let key = SigningKey::from_pem(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key").serialize_pem().as_bytes(),
    );
    let objects = Arc::new(LiveObjects::new(registry.kinds()).expect("stored"));
    let tokens = Tokens::new("https://issuer".into(), Vec::new(), key.expect("a key"), objects);
    let handlers = Handlers::new(registry, Arc::new(tokens), None, CancellationToken::new());
    for number in 0..50 {
        let body = format!(r#"{{"metadata":{{"name":"m{number}"}},"data":{{"k":"v"}}}}"#);
        send(&handlers, Method::POST, MAPS, body, usize::MAX).await;
    }

    let before = api_machinery::codec::decodes();
    for query in ["", "?resourceVersion=0", "?limit=10", "?labelSelector=!x", "?fieldSelector=metadata.name%3Dm7"] {
        let list = send(&handlers, Method::GET, &format!("{MAPS}{query}"), String::new(), usize::MAX).await;
        assert!(list.starts_with(b"{\"kind\":\"ConfigMapList\""), "{list:?}");
    }
    let one = send(&handlers, Method::GET, &format!("{MAPS}/m7"), String::new(), usize::MAX).await;
    assert!(one.starts_with(b"{\"kind\":\"ConfigMap\""), "{one:?}");
    let events = send(&handlers, Method::GET, &format!("{MAPS}?watch=1"), String::new(), 1).await;
    assert!(events.starts_with(b"{\"type\":\"ADDED\""), "{events:?}");
    let protobuf = [("accept", "application/vnd.kubernetes.protobuf")];
    for path in [MAPS.to_owned(), format!("{MAPS}/m7"), format!("{MAPS}?watch=1")] {
        let frame = open(&handlers, Method::GET, &path, &protobuf, String::new()).await.frame().await;
        assert!(frame.expect("a frame").is_ok(), "{path}");
    }
    assert_eq!(api_machinery::codec::decodes(), before, "a read parsed an object");

    // Tables need the whole object. It is parsed once for all watches.
    let path = format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Dm7");
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let mut watches = Vec::new();
    for _ in 0..3 {
        let mut watch = open(&handlers, Method::GET, &path, &accept, String::new()).await;
        watch.frame().await.expect("the first event").expect("no error");
        watches.push(watch);
    }
    let before = api_machinery::codec::decodes();
    let patch = [("content-type", "application/merge-patch+json")];
    open(&handlers, Method::PATCH, &format!("{MAPS}/m7"), &patch, r#"{"data":{"k":"w"}}"#.to_owned()).await;
    let after = api_machinery::codec::decodes();
    assert!(after > before, "the counter counts writes");
    for watch in &mut watches {
        watch.frame().await.expect("the change").expect("no error");
    }
    assert_eq!(api_machinery::codec::decodes(), after + 1);
}
