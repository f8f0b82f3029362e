//! Bootstrap tokens: Secrets in `kube-system` with which new nodes request their first certificate.
//!
//! A token has the form `ID.SECRET`. Its Secret is `bootstrap-token-ID`, of the type `bootstrap.kubernetes.io/token`.

use super::{TokenError, Tokens, Verified};
use crate::auth::user::UserInfo;
use api_machinery::{time, value};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;

const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 16;
/// Group of all users with such a token.
const GROUP: &str = "system:bootstrappers";
/// Longest name of a further group after `system:bootstrappers:`.
const GROUP_BYTES_MAX: usize = 256;

/// The id and the secret part of a token; `None` if it has another form.
pub(super) fn parse(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is_text = |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    (id.len() == ID_BYTES && secret.len() == SECRET_BYTES && is_text(id) && is_text(secret)).then_some((id, secret))
}

impl Tokens {
    /// Compares the token with its Secret. These tokens are valid only for the audiences of the server.
    pub(super) async fn verify_bootstrap(
        &self,
        (id, secret): (&str, &str),
        audiences: &[String],
    ) -> Result<Verified, TokenError> {
        let stored = self.objects.bootstrap_secret(&format!("bootstrap-token-{id}")).await;
        let stored = stored.map_err(TokenError::Unavailable)?.ok_or(TokenError::Foreign)?;
        let user = user_of(&stored, id, secret, Timestamp::now())
            .map_err(|why| TokenError::Invalid(format!("bootstrap token {id}: {why}")))?;
        Ok(Verified { user: Arc::new(user), audiences: self.matching_audiences(audiences)?, notice: None })
    }
}

/// The user of a token. The error is the reason why its Secret does not accept it.
fn user_of(stored: &Value, id: &str, secret: &str, now: Timestamp) -> Result<UserInfo, &'static str> {
    let data = |key: &str| {
        let bytes = BASE64.decode(value::str_or_empty(stored, &["data", key])).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    if !stored["metadata"]["deletionTimestamp"].is_null() {
        return Err("it is being deleted");
    }
    if stored["type"] != "bootstrap.kubernetes.io/token" {
        return Err("the Secret has another type");
    }
    // The time of comparing hashes reveals nothing about the secret.
    if Sha256::digest(data("token-secret")) != Sha256::digest(secret) || data("token-id") != id {
        return Err("the Secret has another token");
    }
    let expiration = data("expiration");
    if !expiration.is_empty() && time::parse_clamped(&expiration).is_none_or(|end| end <= now) {
        return Err("it has expired");
    }
    if data("usage-bootstrap-authentication") != "true" {
        return Err("it is not for authentication");
    }
    let more = data("auth-extra-groups");
    let mut groups = BTreeSet::from([GROUP]);
    for group in more.split(',').filter(|_| !more.is_empty()) {
        if !is_group(group) {
            return Err("a group is invalid");
        }
        groups.insert(group);
    }
    Ok(UserInfo::new(format!("system:bootstrap:{id}"), groups))
}

/// True for names such as `system:bootstrappers:workers`.
fn is_group(name: &str) -> bool {
    let part = name.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':')).unwrap_or_default();
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b':' | b'-');
    (1..=GROUP_BYTES_MAX).contains(&part.len()) && part.bytes().all(is_allowed) && !part.ends_with([':', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn stored(changes: &[(&str, &str)]) -> Value {
        let mut data = json!({});
        let defaults =
            [("token-id", "abcdef"), ("token-secret", "0123456789abcdef"), ("usage-bootstrap-authentication", "true")];
        for (key, text) in defaults.iter().chain(changes) {
            data[*key] = BASE64.encode(text).into();
        }
        json!({"type": "bootstrap.kubernetes.io/token", "data": data})
    }

    // proves: SE-05
    #[test]
    fn a_token_authenticates_if_its_secret_allows_it() {
        assert_eq!(parse("abcdef.0123456789abcdef"), Some(("abcdef", "0123456789abcdef")));
        for other in ["abcdef", "abcdef.0123456789abcde", "ABCDEF.0123456789abcdef", "eyJ.a.b"] {
            assert_eq!(parse(other), None, "{other}");
        }
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a time");
        let groups = |changes: &[(&str, &str)]| {
            let user = user_of(&stored(changes), "abcdef", "0123456789abcdef", now);
            user.map(|user| format!("{} {}", user.name, user.groups.join(",")))
        };
        let workers = "system:bootstrappers:workers";
        for (changes, wanted) in [
            (&[][..], Ok("system:bootstrap:abcdef system:bootstrappers,system:authenticated")),
            (
                &[("auth-extra-groups", workers), ("expiration", "2026-01-01T00:00:01Z")],
                Ok("system:bootstrap:abcdef system:bootstrappers,system:bootstrappers:workers,system:authenticated"),
            ),
            (&[("auth-extra-groups", "system:masters")], Err("a group is invalid")),
            (&[("expiration", "2026-01-01T00:00:00Z")], Err("it has expired")),
            (&[("expiration", "soon")], Err("it has expired")),
            (
                &[("expiration", "9999-12-31T23:59:59Z"), ("usage-bootstrap-authentication", "")],
                Err("it is not for authentication"),
            ),
            (&[("usage-bootstrap-authentication", "false")], Err("it is not for authentication")),
            (&[("token-secret", "0123456789abcdee")], Err("the Secret has another token")),
            (&[("token-id", "abcdee")], Err("the Secret has another token")),
        ] {
            assert_eq!(groups(changes), wanted.map(str::to_owned), "{changes:?}");
        }
    }

    #[test]
    fn a_value_that_is_not_utf8_does_not_count_as_absent() {
        for (key, wanted) in [("expiration", "it has expired"), ("auth-extra-groups", "a group is invalid")] {
            let mut secret = stored(&[]);
            secret["data"][key] = BASE64.encode([0xff_u8]).into();
            assert_eq!(user_of(&secret, "abcdef", "0123456789abcdef", Timestamp::UNIX_EPOCH).err(), Some(wanted));
        }
    }
}
