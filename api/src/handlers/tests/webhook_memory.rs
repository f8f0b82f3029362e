//! The parts of the response of an admission webhook that a request keeps.

use super::webhooks::{hook, with};
use super::*;
use crate::audit::{Arrival, Audit, Log, LogConfig, Policy};
use crate::outbound::testing;

/// A webhook whose response has the fields that `respond` returns for the path.
async fn backend(respond: fn(&str) -> Value) -> testing::Server {
    testing::Server::start(move |path, review| {
        let response = with(json!({"uid": review["request"]["uid"], "allowed": true}), respond(path));
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response})
    })
    .await
}

fn create_request(server: &Server) -> (RequestContext, Request<RequestBody>) {
    let body = RequestBody::boxed(Full::new(Bytes::from(map("m").to_string())));
    let request = Request::post(MAPS).header("content-type", "application/json").body(body).expect("a request");
    let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
    (RequestContext::new(info, Arc::clone(&server.user)), request)
}

/// Creates a ConfigMap and returns the audit event.
async fn audited_create(server: &Server) -> Value {
    let (file, supervisor) = (tempfile::NamedTempFile::new().unwrap(), daemon::Supervisor::new());
    let log = Log::open(&LogConfig { path: Some(file.path().into()), ..LogConfig::default() }, &supervisor).unwrap();
    let policy = Policy::parse(b"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]").unwrap();
    let audit = Arc::new(Audit::new(Arc::new(policy), log));
    let (cx, request) = create_request(server);
    let (id, address) = (::http::HeaderValue::from_static("id"), std::net::Ipv4Addr::LOCALHOST.into());
    let arrival = Arrival { id: &id, uri: request.uri(), info: &cx.info, headers: request.headers(), address };
    let record = audit.begin(&arrival, Some(&server.user)).unwrap();
    let response = server.handlers.serve(&cx.audited(Some(Arc::clone(&record))), request).await;
    drop(record.respond(false, response).await);
    audit.close().await;
    serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap()
}

#[tokio::test]
async fn a_request_keeps_only_the_beginning_of_long_warnings() {
    let backend = backend(|_| {
        let texts = (0..200).map(|number| format!("{number}{}", "x".repeat(if number == 0 { 500_000 } else { 5_000 })));
        json!({"warnings": texts.collect::<Value>()})
    })
    .await;
    let server = Server::start().await;
    server.hooks("validating", &[hook(&backend, "warn", "configmaps")]).await;
    let (cx, request) = create_request(&server);
    assert_eq!(server.handlers.serve(&cx, request).await.status(), 201);
    let kept = cx.take_warnings();
    assert!(kept.len() >= 16, "the headers can hold 16");
    assert!(kept.iter().map(String::capacity).sum::<usize>() < 200_000);
}

#[tokio::test]
async fn the_audit_annotations_of_each_webhook_have_a_limit() {
    let backend = backend(|path| {
        let keys = (0..if path == "/many" { 200 } else { 1 }).map(|number| format!("k{number}"));
        json!({"auditAnnotations": keys.map(|key| (key, "x".repeat(5_000))).collect::<Value>()})
    })
    .await;
    let server = Server::start().await;
    server.hooks("mutating", &["many", "few"].map(|name| hook(&backend, name, "configmaps"))).await;
    let annotations = &audited_create(&server).await["annotations"];
    assert!(annotations.to_string().len() < 250_000);
    assert!(annotations["many.example.com/k99"].as_str().unwrap().ends_with("x...TRUNCATED"));
    assert_eq!(annotations["few.example.com/k0"], "x".repeat(5_000));
}

#[tokio::test]
async fn all_parts_of_a_denial_are_cut_in_its_audit_event() {
    let backend = backend(|_| {
        let long = "x".repeat(50_000);
        let causes = [vec![json!({}); 20_000], vec![json!({"reason": long})]].concat();
        let details = json!({"group": long, "kind": long, "uid": long, "causes": causes});
        json!({"allowed": false, "status": {"code": 403, "reason": long, "details": details}})
    })
    .await;
    let server = Server::start().await;
    server.hooks("validating", &[hook(&backend, "deny", "configmaps")]).await;
    let status = &audited_create(&server).await["responseStatus"];
    assert_eq!(status["code"], 403);
    assert!(status.to_string().len() < 50_000);
}

#[tokio::test]
async fn a_denial_counts_as_memory_while_it_waits_for_another_webhook() {
    let backend =
        backend(|_| json!({"allowed": false, "status": {"message": "x".repeat(300_000)}, "warnings": ["read"]})).await;
    let server = Server::start().await;
    server.hooks("validating", &["hang", "deny"].map(|name| hook(&backend, name, "configmaps"))).await;
    let (cx, request) = create_request(&server);
    let mut create = Box::pin(server.handlers.serve(&cx, request));
    while cx.take_warnings().is_empty() {
        assert!(futures::poll!(&mut create).is_pending());
        tokio::task::yield_now().await;
    }
    let is_unused = || server.handlers.registry().memory().reserve("other", 128 << 20).is_ok();
    assert!(!is_unused());
    drop(create);
    assert!(is_unused());
}
