//! Verifies tokens that are stored in Secrets of the type `kubernetes.io/service-account-token` (kube-apiserver:
//! `LegacyIssuer`).
//!
//! They have no audience and do not expire. They are valid while the Secret contains them and the service account exists.

use super::{Notice, SecretToken, TokenError, Tokens, Verified};
use crate::auth::user::UserInfo;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::Validation;
use serde::Deserialize;
use std::sync::Arc;

/// The issuer in these tokens.
const ISSUER: &str = "kubernetes/serviceaccount";
/// Label of a Secret whose token is no longer valid.
pub(crate) const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
/// Label of a Secret with the day on which its token was last used.
pub(crate) const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";

#[derive(Debug, Deserialize)]
struct Claims {
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace", default)]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name", default)]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name", default)]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid", default)]
    uid: String,
}

/// True if the issuer in the token is [`ISSUER`]. The signature is not verified.
pub(super) fn is_legacy(token: &str) -> bool {
    #[derive(Deserialize)]
    struct Issuer {
        iss: String,
    }
    let payload = token.split('.').nth(1).and_then(|part| BASE64.decode(part).ok());
    let issuer = payload.and_then(|payload| serde_json::from_slice::<Issuer>(&payload).ok());
    issuer.is_some_and(|issuer| issuer.iss == ISSUER)
}

impl Tokens {
    /// Verifies signature, Secret and service account. These tokens are valid only for the audiences of the server.
    pub(super) async fn verify_legacy(&self, token: &str, audiences: &[String]) -> Result<Verified, TokenError> {
        let matching = self.matching_audiences(audiences)?;
        let claims = self.signed_legacy(token)?;
        let held = self.objects.token_in(&claims.namespace, &claims.secret).await.map_err(TokenError::Unavailable)?;
        let Some(SecretToken::Active(copy) | SecretToken::Suspended(copy)) = &held else {
            return Err(TokenError::Invalidated);
        };
        if copy != token {
            return Err(TokenError::Invalid("token does not match server's copy".to_owned()));
        }
        // Unlike for bound tokens, there is no leeway after the deletion of the service account.
        let lookup = self.objects.lists_secret(&claims.namespace, &claims.account, &claims.uid, &claims.secret);
        let is_listed = lookup.await.map_err(TokenError::Unavailable)?.ok_or(TokenError::Invalidated)?;
        let today = jiff::Timestamp::now().to_zoned(jiff::tz::TimeZone::UTC).date();
        if let Err(error) = self.objects.token_used(&claims.namespace, &claims.secret, today).await {
            tracing::warn!(claims.namespace, claims.secret, error, "failed to record the last use of a token");
        }
        // Checked last: the recorded attempt keeps the cleaner from deleting a Secret that a client still needs.
        if matches!(held, Some(SecretToken::Suspended(_))) {
            return Err(TokenError::Invalidated);
        }
        let user = UserInfo::service_account(&claims.namespace, &claims.account, &claims.uid);
        let notice =
            if is_listed { Notice::GeneratedSecret(claims.secret) } else { Notice::ManualSecret(claims.secret) };
        Ok(Verified { user: Arc::new(user), audiences: matching, notice: Some(notice) })
    }

    fn signed_legacy(&self, token: &str) -> Result<Claims, TokenError> {
        let (key, algorithm) = self.key.decoding();
        let mut validation = Validation::new(algorithm);
        validation.validate_aud = false;
        validation.validate_exp = false;
        validation.set_issuer(&[ISSUER]);
        validation.set_required_spec_claims(&["iss", "sub"]);
        let claims = jsonwebtoken::decode::<Claims>(token, key, &validation)
            .map_err(|error| TokenError::Invalid(error.to_string()))?
            .claims;
        for (value, what) in [
            (&claims.namespace, "namespace"),
            (&claims.secret, "secretName"),
            (&claims.account, "serviceAccountName"),
            (&claims.uid, "serviceAccountUID"),
        ] {
            if value.is_empty() {
                return Err(TokenError::Invalid(format!("{what} claim is missing")));
            }
        }
        if claims.sub != format!("system:serviceaccount:{}:{}", claims.namespace, claims.account) {
            return Err(TokenError::Invalid("sub claim is invalid".to_owned()));
        }
        Ok(claims)
    }
}
