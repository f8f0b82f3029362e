//! Authenticates requests by a client certificate or, if there is no valid one, by a bearer token.
//!
//! Requests without credentials are anonymous if they are for the health and version endpoints. Others get 401.

use crate::auth::UserInfo;
use crate::auth::tokens::{self, Notice, TokenError, Tokens};
use crate::auth::x509::Verifier;
use crate::filters::authorize;
use crate::filters::request_info::RequestInfo;
use crate::http::Peer;
use crate::metrics;
use ::http::header::{AUTHORIZATION, HeaderMap, SEC_WEBSOCKET_PROTOCOL};
use api_machinery::status::Status;
use api_streams::websocket;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use std::sync::Arc;

/// The WebSocket subprotocol that is followed by a token. Browsers cannot set other headers.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// All methods of authentication.
#[derive(Debug)]
pub struct Authenticator {
    /// Client certificates.
    pub certificates: Verifier,
    /// Service-account tokens.
    pub tokens: Arc<Tokens>,
}

impl Authenticator {
    /// Returns the user who sends the request, and removes the `Authorization` header so that no handler sees it.
    /// The notice is set if the use of the token must be reported.
    ///
    /// # Errors
    /// 401 without a reason; the reason is logged. 503 if a token cannot be verified because the store cannot be read.
    pub async fn authenticate(
        &self,
        peer: &Peer,
        info: &RequestInfo,
        headers: &mut HeaderMap,
    ) -> Result<(Arc<UserInfo>, Option<Notice>), Status> {
        let websocket_token = take_websocket_token(headers);
        self.certificates.verify_once(peer).await;
        let certificate = self.certificates.authenticate(peer);
        if let Ok(Some(user)) = certificate {
            headers.remove(AUTHORIZATION);
            metrics::authenticated();
            peer.usage.set_user(&user);
            return Ok((user, None));
        }
        let token = bearer_token(headers).or(websocket_token);
        headers.remove(AUTHORIZATION);
        let reason = match (token, certificate) {
            (Some(token), _) => match self.tokens.verify_from(Some(peer.address.ip()), &token, &[]).await {
                Ok(verified) => {
                    metrics::authenticated();
                    peer.usage.set_user(&verified.user);
                    return Ok((verified.user, verified.notice));
                }
                Err(TokenError::Unavailable(error)) => {
                    metrics::unauthenticated("error");
                    tracing::warn!(peer = %peer.address, error, "failed to look up the objects that a token is bound to");
                    return Err(tokens::unavailable());
                }
                Err(error) => error.to_string(),
            },
            (None, Err(error)) => error.to_string(),
            (None, Ok(_)) if !self.tokens.external().admits_anonymous(info.path()) => "no credentials".to_owned(),
            (None, Ok(_)) if !info.is_resource() && authorize::is_health_or_version(info.path()) => {
                return Ok((Arc::new(UserInfo::anonymous()), None));
            }
            (None, Ok(_)) => "no credentials".to_owned(),
        };
        metrics::unauthenticated("failure");
        tracing::debug!(peer = %peer.address, path = info.path(), reason, "failed to authenticate a request");
        Err(Status::unauthorized("Unauthorized"))
    }
}

/// Removes tokens from the subprotocols of a WebSocket, so that no backend gets them. Returns the token if there is exactly one,
/// and another subprotocol with which the server can respond.
fn take_websocket_token(headers: &mut HeaderMap) -> Option<String> {
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        websocket::protocols(headers).partition(|protocol| protocol.starts_with(TOKEN_PROTOCOL));
    let token = BASE64_URL_SAFE_NO_PAD.decode(&tokens.first()?[TOKEN_PROTOCOL.len()..]);
    let (is_usable, others) = (tokens.len() == 1 && !others.is_empty(), others.join(","));
    headers.insert(SEC_WEBSOCKET_PROTOCOL, others.try_into().expect("parts of a valid header"));
    String::from_utf8(token.ok()?).ok().filter(|_| is_usable)
}

/// The token of `Authorization: Bearer TOKEN`, up to the next space. As in kube-apiserver, a second space before the token
/// makes it invalid. Other schemes carry no bearer token.
fn bearer_token(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let mut parts = value.trim().split(' ');
    let is_bearer = parts.next()?.eq_ignore_ascii_case("bearer");
    parts.next().filter(|token| is_bearer && !token.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::HeaderValue;

    #[test]
    fn a_token_is_read_only_from_a_well_formed_bearer_header() {
        let token = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, HeaderValue::from_static(value));
            bearer_token(&headers)
        };
        assert_eq!(token("Bearer abc").as_deref(), Some("abc"));
        assert_eq!(token(" bearer abc ").as_deref(), Some("abc"));
        assert_eq!(token("Bearer abc d").as_deref(), Some("abc"));
        assert_eq!(token("Bearer  abc"), None);
        assert_eq!(token("Bearer "), None);
        assert_eq!(token("Basic abc"), None);
        assert_eq!(bearer_token(&HeaderMap::new()), None);
    }
}
