//! Time and memory for requests with long selectors.

use super::*;
use crate::audit::{self, Mode};
use daemon::Supervisor;
use futures::FutureExt;
use serde_json::{Value, json};
use tokio::task::unconstrained;

fn get(url: &str) -> Request<RequestBody> {
    Request::get(url).body(RequestBody::default()).unwrap()
}

fn list_by_name(conditions: usize) -> Request<RequestBody> {
    let labels = vec!["a"; conditions].join(",");
    get(&format!("/api/v1/secrets?fieldSelector=metadata.name%3Dn&labelSelector={labels}"))
}

#[tokio::test]
async fn the_audit_log_does_not_parse_long_selectors_of_unauthenticated_clients() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let path = folder.path().join("log");
    let server = audit::tests::start("Metadata", Mode::Blocking, path.clone(), &supervisor).await;
    for conditions in [1, 1_000] {
        let peer = Arc::new(Peer::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 1)), Vec::new()));
        let response = Service::serve(Arc::clone(server.app()), peer, list_by_name(conditions)).await;
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    }
    server.app().audit.as_ref().unwrap().close().await;
    let text = std::fs::read_to_string(path).unwrap();
    let events: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let names: Vec<_> = events.iter().map(|event| event["objectRef"]["name"].as_str()).collect();
    assert_eq!(names, [Some("n"), None]);
}

#[tokio::test]
async fn long_selectors_wait_for_a_turn_of_their_user() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let (app, user) = (server.app(), Arc::new(UserInfo::new("jane", ["system:authenticated"])));
    let list = |conditions: usize| Box::pin(Arc::clone(app).serve_local(Arc::clone(&user), list_by_name(conditions)));
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let cx = RequestContext::new(RequestInfo::from_parts(&Method::POST, path, "").unwrap(), Arc::clone(&user));
    let review = |conditions: usize| {
        let labels = vec!["a"; conditions].join(",");
        let object = json!({"spec": {"resourceAttributes": {"labelSelector": {"rawSelector": labels}}}});
        let body = RequestBody::boxed(Body::full(object.to_string()));
        Box::pin(app.handlers.serve(&cx, Request::post(path).body(body).unwrap()))
    };

    let mut turn = Box::pin(unconstrained(app.registry.wait_for_turn(&user)));
    assert!(futures::poll!(&mut turn).is_pending());
    assert_eq!(list(1).await.status(), StatusCode::FORBIDDEN);
    assert_eq!(review(1).await.status(), StatusCode::CREATED);
    assert!(unconstrained(list(1_000)).now_or_never().is_none());
    assert!(unconstrained(review(1_000)).now_or_never().is_none());
    drop(turn);
    assert_eq!(list(1_000).await.status(), StatusCode::FORBIDDEN);
    assert_eq!(review(1_000).await.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn the_copies_of_long_names_in_a_watch_count_as_memory() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let (user, long) = (Arc::new(UserInfo::new("admin", ["system:masters"])), "x".repeat(8_000));
    for (url, copies) in [
        (format!("/api/v1/namespaces/default/pods?watch=1&fieldSelector=spec.nodeName%3D{long}"), 4),
        (format!("/api/v1/namespaces/default/pods?watch=1&fieldSelector=metadata.name%3D{long}"), 2),
        (format!("/api/v1/namespaces/{long}/pods?watch=1"), 5),
    ] {
        let response = Arc::clone(server.app()).serve_local(Arc::clone(&user), get(&url)).await;
        assert_eq!(response.status(), StatusCode::OK);
        assert!(response.body().occupied_bytes() >= copies * long.len(), "{copies} copies");
    }
}
