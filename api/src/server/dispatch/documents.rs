//! Serves the paths that are not resources: health, metrics, version, discovery, OpenAPI and the keys of tokens.

use super::App;
use crate::auth::jwks;
use crate::discovery::Discovery;
use crate::filters::capacity::Capacity;
use crate::handlers::negotiate;
use crate::http::{Body, RequestContext, respond};
use crate::snapshot::Snapshot;
use crate::version;
use ::http::request::Parts;
use ::http::{HeaderValue, Method, Response, StatusCode};
use api_machinery::status::Status;
use std::sync::Arc;
use std::time::Duration;

impl App {
    /// Responds to a path that is not a resource.
    ///
    /// kube-apiserver serves some of these paths through a router that allows only GET, and the others through a mux that treats
    /// every method as GET. Only the router ignores a final slash. If the mux did too, an RBAC rule for `/metrics/*` would grant `/metrics`.
    pub(super) async fn document(&self, cx: &RequestContext, head: &Parts) -> Result<Response<Body>, Status> {
        let (snapshot, info) = (self.registry.snapshot(), &cx.info);
        let (path, headers) = (info.path().trim_end_matches('/'), &head.headers);
        let produced: Option<&[&str]> = match path {
            "/version" | "/.well-known/openid-configuration" => Some(&["application/json"]),
            "/openid/v1/jwks" => Some(&["application/jwk-set+json"]),
            _ => None,
        };
        // Restores the final slash for paths of the mux. The root is matched as "".
        let path =
            if produced.is_some() || path.starts_with("/api") || info.path() == "/" { path } else { info.path() };
        if (produced.is_some() || path.starts_with("/api") && self.discovery(&snapshot).routes(path))
            && head.method != Method::GET
        {
            return Err(Status::method_not_allowed());
        }
        if let Some(produced) = produced {
            negotiate::admit(headers, produced)?;
        }
        let query = info.query();
        if let Some(response) = self.health.reply(info.path(), query).await {
            return Ok(response);
        }
        if let Capacity::Fair(fairness) = &self.capacity
            && let Some(text) = fairness.dump(info.path(), !query.text("includeRequestDetails").is_empty())
        {
            return Ok(respond::with_type(StatusCode::OK, respond::TEXT, text.into()));
        }
        let found = match path {
            "/version" => Some(respond::json(StatusCode::OK, version::document())),
            "/metrics" => Some(respond::with_type(
                StatusCode::OK,
                HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"),
                daemon::metrics::render().into(),
            )),
            "/metrics/slis" => Some(self.health.slis().await),
            "/openid/v1/jwks" => Some(jwks::keys(&self.tokens)),
            "/.well-known/openid-configuration" => Some(jwks::configuration(&self.tokens, &self.jwks_uri)),
            _ if path.starts_with("/openapi/") => {
                // A request that waits must not keep an old snapshot, or generate documents for it.
                drop(snapshot);
                let _user_turn = self.openapi_user_turns.take(&cx.user, Duration::MAX).await;
                let (own_path, query, headers) = (path.to_owned(), query.clone(), headers.clone());
                let turn = Arc::clone(&self.openapi_turn).lock_owned().await;
                let snapshot = self.registry.snapshot();
                let respond = move || {
                    let _turn = turn;
                    snapshot.openapi().reply(&own_path, &query, &headers)
                };
                // Generating a document takes too long for a thread that serves other requests.
                let found = tokio::task::spawn_blocking(respond).await.map_err(Status::internal_error)?;
                return found.map_or_else(|| self.missing_path(&self.registry.snapshot(), path), Ok);
            }
            _ => self.discovery(&snapshot).reply(path, headers)?,
        };
        found.map_or_else(|| self.missing_path(&snapshot, path), Ok)
    }

    fn discovery<'a>(&self, snapshot: &'a Snapshot) -> &'a Discovery {
        snapshot.discovery(&self.health, self.advertise)
    }

    /// 404 in the format of kube-apiserver: a `Status` from its router for paths below served ones, text from its mux for
    /// all others.
    fn missing_path(&self, snapshot: &Snapshot, path: &str) -> Result<Response<Body>, Status> {
        if path.starts_with("/openapi/v3/") {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_FOUND;
            return Ok(response);
        }
        let (parent, _) = path.rsplit_once('/').unwrap_or_default();
        let served = parent == "/version" || parent.starts_with("/api") && self.discovery(snapshot).serves(parent);
        if served && parent != "/apis" { Err(Status::unknown_resource()) } else { Ok(not_found()) }
    }
}

/// The 404 of kube-apiserver's mux.
pub(super) fn not_found() -> Response<Body> {
    respond::text(StatusCode::NOT_FOUND, "404 page not found\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::{self, Mode};
    use crate::auth::UserInfo;
    use crate::http::RequestBody;
    use ::http::Request;
    use daemon::Supervisor;

    #[tokio::test]
    async fn only_one_openapi_request_of_a_user_is_ahead_of_other_users() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
        let (app, user) = (server.app(), Arc::new(UserInfo::new("jane", ["x"])));
        let get = || {
            let request = Request::get("/openapi/v3/missing").body(RequestBody::default()).unwrap();
            Box::pin(Arc::clone(app).serve_local(Arc::clone(&user), request))
        };
        // Renews the budget of the task, so that each poll reaches its queue.
        tokio::task::yield_now().await;
        let running = app.openapi_turn.lock().await;
        let (mut first, mut second, mut other_user) = (get(), get(), Box::pin(app.openapi_turn.lock()));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut other_user).is_pending());
        drop(running);
        assert_eq!(first.await.status(), StatusCode::NOT_FOUND);
        assert!(futures::poll!(&mut other_user).is_ready());
        assert_eq!(second.await.status(), StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn an_openapi_request_that_waits_does_not_keep_its_snapshot() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
        let (app, request) = (server.app(), Request::get("/openapi/v2").body(RequestBody::default()).unwrap());
        tokio::task::yield_now().await;
        let _running = app.openapi_turn.lock().await;
        let old = Arc::downgrade(&app.registry.snapshot());
        let holders = old.strong_count();
        let mut waiting = Box::pin(Arc::clone(app).serve_local(Arc::new(UserInfo::new("jane", ["x"])), request));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert_eq!(old.strong_count(), holders);
    }

    #[tokio::test]
    async fn a_final_slash_is_ignored_only_where_kube_apiserver_ignores_it() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
        for (path, code) in [
            ("/", 200),
            ("/version/", 200),
            ("/apis/", 200),
            ("/openid/v1/jwks/", 200),
            ("/metrics", 200),
            ("/metrics/", 404),
            ("/metrics/slis/", 404),
            ("/openapi/v2/", 404),
            ("/openapi/v3/api/v1/", 404),
        ] {
            let request = Request::get(path).body(RequestBody::default()).unwrap();
            let user = Arc::new(UserInfo::new("admin", ["system:masters"]));
            assert_eq!(Arc::clone(server.app()).serve_local(user, request).await.status(), code, "{path}");
        }
    }
}
