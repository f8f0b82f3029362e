//! Forwards an authorized request to an extension API server. Headers name the user, and the extension trusts them because of the
//! front-proxy certificate.

use super::Route;
use crate::auth::UserInfo;
use crate::filters::body_limit;
use crate::http::query::escape;
use crate::http::{Body, RequestBody, RequestContext, forward, respond, upgrade};
use crate::registry::Registry;
use ::http::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use ::http::request::Parts;
use ::http::{Response, StatusCode};
use api_machinery::status::Status;
use api_streams::{client, headers};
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
    let mut request = forward::request(cx, head, cx.info.path())?;
    let identified = identify(&cx.user, request.headers_mut());
    identified.ok_or_else(|| {
        Status::bad_request("the name, a group or an attribute of the user cannot be sent in a header")
    })?;
    let response = if cx.info.is_long_running() || headers::upgrade(request.headers()).is_some() {
        // Only long-running requests may wait for their body, because they have no seats.
        let body = match cx.info.is_long_running() {
            true => body,
            false => RequestBody::boxed(Full::new(body_limit::read(body).await?)),
        };
        request.headers_mut().insert(HOST, extension.client.authority().try_into().map_err(forward::unreachable)?);
        let stream = extension.client.connect(registry).await.map_err(forward::unreachable)?;
        let reply = client::send(Box::new(stream), request.map(|()| body.streamed())).await;
        upgrade::relay(head, reply.map_err(forward::unreachable)?)?
    } else {
        let body = body_limit::read(body).await?;
        let response = extension.client.send(registry, request.map(|()| body)).await.map_err(forward::unreachable)?;
        client::forwarded(response).map_err(forward::unreachable)?.map(Body::boxed)
    };
    Ok(forward::without_redirect(response))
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
        let value = HeaderValue::try_from(text).ok().filter(|_| text.trim() == text)?;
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

    #[test]
    fn an_identity_arrives_unchanged_or_not_at_all() {
        for group in [" system:masters", "a\r\nX-Remote-Group: system:masters"] {
            assert_eq!(identify(&UserInfo::new("u", [group]), &mut HeaderMap::new()), None);
        }
        let user = UserInfo { extra: [("a.io/b".into(), vec!["c".into()])].into(), ..UserInfo::new("u", ["g"]) };
        let mut headers = HeaderMap::new();
        identify(&user, &mut headers).unwrap();
        assert_eq!(headers["x-remote-extra-a.io%2fb"], "c");
    }
}
