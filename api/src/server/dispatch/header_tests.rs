//! Limits on the heads of requests from clients without credentials.

use super::*;
use crate::audit::{self, Mode};
use daemon::Supervisor;
use futures::FutureExt;

/// Requests `/version` with copies of a header.
async fn send(app: &Arc<App>, name: &'static str, value: &str, copies: usize) -> Response<Body> {
    let mut request = Request::get("/version").body(RequestBody::default()).unwrap();
    for _ in 0..copies {
        request.headers_mut().append(name, HeaderValue::from_str(value).unwrap());
    }
    let peer = Arc::new(Peer::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 1)), Vec::new()));
    Arc::clone(app).respond(Caller::Peer(peer), Box::new(request)).await
}

#[tokio::test]
async fn long_accept_headers_are_rejected() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    for name in ["accept", "accept-encoding"] {
        for (items, copies, code) in [(250, 1, 200), (250, 100, 431), (25_000, 1, 431), (0, 2_500, 431)] {
            let response = send(server.app(), name, &"*/*,".repeat(items), copies).await;
            assert_eq!(response.status().as_u16(), code, "{name}: {copies} copies of {items} items");
        }
    }
}

#[tokio::test]
async fn an_error_does_not_quote_long_impersonation_headers() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    for name in ["impersonate-group", "impersonate-extra-a"] {
        let response = send(server.app(), name, &"x".repeat(1_000), 100).await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        assert!(response.body().whole().unwrap().len() < 1_000, "{name}");
    }
}

#[tokio::test]
async fn connect_over_http2_is_rejected_before_it_can_wait() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let request = Request::connect("host:1").version(Version::HTTP_2).body(RequestBody::default()).unwrap();
    let peer = Arc::new(Peer::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 1)), Vec::new()));
    let response = Arc::clone(server.app()).respond(Caller::Peer(peer), Box::new(request)).now_or_never();
    assert_eq!(response.map(|response| response.status()), Some(StatusCode::METHOD_NOT_ALLOWED));
}
