//! Time and memory for requests with long selectors.

use super::*;
use crate::audit::{self, Mode};
use daemon::Supervisor;
use serde_json::Value;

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
