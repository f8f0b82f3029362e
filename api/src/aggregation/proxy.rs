//! Forwards an authorized request to an extension API server. Headers name the user, and the extension trusts them because of the
//! front-proxy certificate.

use super::Route;
use crate::audit::ExtensionResponse;
use crate::auth::UserInfo;
use crate::cpu_use::pacer::paced;
use crate::filters::audit_id::AUDIT_ID;
use crate::filters::body_limit;
use crate::http::query::escape;
use crate::http::{Body, RequestBody, RequestContext, forward, respond, upgrade};
use crate::registry::Registry;
use ::http::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use ::http::request::Parts;
use ::http::{Response, StatusCode};
use api_machinery::status::Status;
use api_streams::{client, headers};
use bytes::Bytes;
use http_body_util::Full;

pub(crate) const USER: &str = "X-Remote-User";
pub(crate) const UID: &str = "X-Remote-Uid";
pub(crate) const GROUP: &str = "X-Remote-Group";
pub(crate) const EXTRA_PREFIX: &str = "X-Remote-Extra-";

pub(crate) async fn serve(
    extension: &Route,
    registry: &Registry,
    cx: &RequestContext,
    head: &Parts,
    body: RequestBody,
) -> Result<Response<Body>, Status> {
    if !extension.is_available {
        return Ok(respond::text(StatusCode::SERVICE_UNAVAILABLE, "service unavailable\n"));
    }
    let url = forward::with_query(cx.info.path(), &cx.info.query().raw_without_ignored());
    let mut request = forward::request(cx, head, url)?;
    // `forward::request` removes the id if the client lists it in `Connection`.
    if let Some(id) = head.headers.get(AUDIT_ID) {
        request.headers_mut().insert(AUDIT_ID, id.clone());
    }
    let identified = identify(&cx.user, request.headers_mut());
    identified.ok_or_else(|| {
        Status::bad_request("the name, a group or an attribute of the user cannot be sent in a header")
    })?;
    let mut response = if cx.info.is_long_running() || headers::upgrade(request.headers()).is_some() {
        // Only long-running requests may wait for their body, because they have no seats.
        let body = match cx.info.is_long_running() {
            true => body,
            false => RequestBody::boxed(Full::new(read_counted(cx, body).await?)),
        };
        request.headers_mut().insert(HOST, extension.client.authority().try_into().map_err(forward::unreachable)?);
        let stream = extension.client.connect(registry, cx.user.owner()).await.map_err(forward::unreachable)?;
        let reply = paced(client::send(Box::new(stream), request.map(|()| body.streamed()))).await;
        upgrade::relay(head, reply.map_err(forward::unreachable)?)?
    } else {
        let body = read_counted(cx, body).await?;
        let sent = extension.client.send(registry, cx.user.owner(), request.map(|()| body));
        let response = sent.await.map_err(forward::unreachable)?;
        client::forwarded(response).map_err(forward::unreachable)?.map(Body::boxed)
    };
    // kube-apiserver does not record these bodies, so audit policies have no exceptions for the credentials that extensions issue.
    response.extensions_mut().insert(ExtensionResponse);
    Ok(forward::without_redirect(response))
}

/// Reads a body, which then counts as memory of the client's connection until it is sent or dropped. An extension can respond without
/// reading it, and the client decides how long that response takes.
async fn read_counted(cx: &RequestContext, body: RequestBody) -> Result<Bytes, Status> {
    let bytes = body_limit::read(body).await?;
    let held = cx.connection.as_ref().map(|usage| usage.hold_until_dropped(bytes.len()));
    Ok(daemon::unsent::with_guard(bytes, held))
}

/// Replaces the client's own `X-Remote-*` headers. `None` if the extension would read another identity, for example because HTTP
/// removes spaces around a value.
pub(super) fn identify(user: &UserInfo, headers: &mut HeaderMap) -> Option<()> {
    let forged: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("x-remote-")).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
    let mut add = |name: &str, text: &str| {
        let value = HeaderValue::from_bytes(text.as_bytes()).ok().filter(|_| text.trim() == text)?;
        headers.try_append(HeaderName::try_from(name).ok()?, value).ok()
    };
    add(USER, &user.name)?;
    if !user.uid.is_empty() {
        add(UID, &user.uid)?;
    }
    for group in &user.groups {
        add(GROUP, group)?;
    }
    for (key, values) in &user.extra {
        for value in values {
            add(&format!("{EXTRA_PREFIX}{}", escape(key, b"")), value)?;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filters::request_info::RequestInfo;
    use crate::http::usage::Usage;
    use crate::outbound::{Client, testing};
    use crate::registry::Settings;
    use api_storage::{ContinueKey, Storage};
    use http_body_util::StreamBody;
    use serde_json::json;
    use std::sync::Arc;

    #[test]
    fn an_identity_arrives_unchanged_or_not_at_all() {
        for group in [" system:masters", "a\r\nX-Remote-Group: system:masters"] {
            assert_eq!(identify(&UserInfo::new("u", [group]), &mut HeaderMap::new()), None);
        }
        let user = UserInfo { extra: [("a.io/b".into(), vec!["c".into()])].into(), ..UserInfo::new("José", ["g"]) };
        let mut headers = HeaderMap::new();
        identify(&user, &mut headers).unwrap();
        assert_eq!(headers["x-remote-extra-a.io%2fb"], "c");
        assert_eq!(headers[USER].as_bytes(), "José".as_bytes());
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgrade_does_not_keep_its_seats_for_an_incomplete_body() {
        let frames = futures::stream::pending::<Result<http_body::Frame<Bytes>, std::io::Error>>();
        let extension = testing::Server::start(|_, _| json!({})).await;
        let code = post_upgrade(&extension, RequestBody::boxed(StreamBody::new(frames)));
        assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(5), code).await, Ok(429));
    }

    #[tokio::test]
    async fn the_body_of_an_upgrade_is_forwarded() {
        let extension = testing::Server::start(|_, _| json!("too large")).await;
        let body = RequestBody::boxed(Full::new(Bytes::from("[1]")));
        assert_eq!(
            post_upgrade(&extension, body_limit::buffer(body).await).await,
            413,
            "the response of the extension"
        );
        assert_eq!(extension.take()[0].body, json!([1]));
    }

    #[tokio::test]
    async fn a_body_that_the_extension_does_not_read_counts_as_memory_of_the_connection() {
        let extension = testing::Server::start(|_, _| json!({})).await;
        for connection in ["keep-alive", "Upgrade"] {
            let usage = Arc::<Usage>::default();
            let body = RequestBody::boxed(Full::new(Bytes::from(vec![0; body_limit::BODY_BYTES_MAX])));
            let response = post(&extension, "unread", connection, &usage, body_limit::buffer(body).await).await;
            assert_eq!(response.as_ref().map(Response::status).ok(), Some(StatusCode::NOT_FOUND));
            assert_eq!(usage.held_bytes(), body_limit::BODY_BYTES_MAX, "{connection}");
            drop(response);
            assert_eq!(usage.held_bytes(), 0, "{connection}");
        }
    }

    /// Returns the status code.
    async fn post_upgrade(extension: &testing::Server, body: RequestBody) -> u16 {
        let response = post(extension, "console", "Upgrade", &Arc::default(), body).await;
        response.map_or_else(|status| status.code, |response| response.status().as_u16())
    }

    /// `connection` is the value of that header.
    async fn post(
        extension: &testing::Server,
        subresource: &str,
        connection: &str,
        usage: &Arc<Usage>,
        body: RequestBody,
    ) -> Result<Response<Body>, Status> {
        let storage = Storage::new(Arc::new(store_client::MemoryStore::new()), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
        let registry = Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings);
        let client = Arc::new(Client::of(&extension.config("/")));
        let route = Route { group: "g.io".into(), version: "v1".into(), client, is_available: true };
        let request = ::http::Request::post(format!("/apis/g.io/v1/things/a/{subresource}"));
        let request = request.header("connection", connection).header("upgrade", "SPDY/3.1");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let info = RequestInfo::new(&head.method, &head.uri).unwrap();
        let mut cx = RequestContext::new(info, Arc::new(UserInfo::new("jane", ["dev"])));
        cx.connection = Some(Arc::clone(usage));
        serve(&route, &registry, &cx, &head, body).await
    }
}
