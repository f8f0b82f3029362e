//! Issues and verifies service-account tokens: bound tokens of TokenRequest, and tokens in Secrets ([`legacy`]). Also verifies
//! the tokens of new nodes ([`bootstrap`]).
//!
//! A token is valid only while its service account, and the pod, secret or node that it is bound to, exist with the same
//! uid. An object whose `deletionTimestamp` passed more than [`LEEWAY_SECONDS`] ago counts as deleted, even if finalizers or
//! containers delay its removal. Signatures are verified once ([`TOKENS_REMEMBERED_MAX`]), the objects for every request.

use crate::auth::external::Authentication;
use crate::auth::keys::SigningKey;
use crate::auth::user::UserInfo;
use crate::config::Access;
use api_machinery::status::Status;
use async_trait::async_trait;
use jiff::civil::Date;
use jsonwebtoken::Validation;
use jsonwebtoken::errors::ErrorKind;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

mod bootstrap;
pub(crate) mod legacy;
mod notice;

pub use notice::Notice;

/// Number of tokens whose verified signature is cached. When the cache is full it is cleared.
pub const TOKENS_REMEMBERED_MAX: usize = 4096;
/// Longer tokens are verified for each request and not cached. Clients choose the audiences, and a list of short ones takes ten
/// times its length in memory.
const REMEMBERED_TOKEN_BYTES_MAX: usize = 2 * 1024;
/// Longer tokens are rejected without parsing them. Real ones are much shorter.
pub const TOKEN_BYTES_MAX: usize = 16 * 1024;
/// Allowed difference between clocks (kube-apiserver's leeway). Tokens are accepted for this long after they expire, and
/// after the `deletionTimestamp` of an object that they are bound to.
pub(super) const LEEWAY_SECONDS: u64 = 60;
/// Requested lifetime of the token that pods get by default. The odd number marks it for an extension.
pub(crate) const POD_TOKEN_SECONDS: i64 = 3607;
const EXPIRED: &str = "service account token has expired";

/// Extra attribute of a user: name of the pod that the token is bound to.
pub const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
/// Extra attribute of a user: uid of that pod.
pub const POD_UID: &str = "authentication.kubernetes.io/pod-uid";
/// Extra attribute of a user: name of the node of that pod, or of the node that the token is bound to.
pub const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Extra attribute of a user: uid of that node.
pub const NODE_UID: &str = "authentication.kubernetes.io/node-uid";

/// An object that a token depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ref {
    pub name: String,
    /// Empty if the claim has no uid.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The private claims of Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kubernetes {
    /// The namespace of the service account, the pod and the secret.
    pub namespace: String,
    /// The node that the token is bound to, or the node of the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Ref>,
    /// The pod that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Ref>,
    /// The secret that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Ref>,
    pub serviceaccount: Ref,
    /// The requested time of expiry of a token whose lifetime was extended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<u64>,
}

/// All claims of a token. Times are in seconds since the epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences that accept the token.
    pub aud: Vec<String>,
    /// The time of expiry.
    pub exp: u64,
    /// The time of issue.
    pub iat: u64,
    /// The issuer.
    pub iss: String,
    /// The unique id of the token.
    #[serde(default)]
    pub jti: String,
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: Kubernetes,
    /// The time before which the token is not valid.
    pub nbf: u64,
    /// `system:serviceaccount:NAMESPACE:NAME`.
    pub sub: String,
}

impl Claims {
    /// The id of the token in audit events and in the attributes of its user.
    pub fn credential_id(&self) -> String {
        format!("JTI={}", self.jti)
    }
}

/// The reason why a token is rejected. Unauthenticated clients do not see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token has another issuer, or is not a JSON Web Token.
    #[error("not a token of this cluster")]
    Foreign,
    /// The signature, a time or a claim is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The token is for other audiences.
    #[error("token audiences [{}] is invalid for the target audiences [{}]", spaced(actual), spaced(wanted))]
    Audience { actual: Vec<String>, wanted: Vec<String> },
    /// The service account or the object that the token is bound to no longer exists.
    #[error("service account token has been invalidated")]
    Invalidated,
    /// The store could not be read, so the token may be valid.
    #[error("failed to look up the objects that the token is bound to: {0}")]
    Unavailable(String),
}

/// The response for [`TokenError::Unavailable`]. Clients retry it, while many take a 401 or a negative TokenReview as final.
pub(crate) fn unavailable() -> Status {
    Status::service_unavailable("failed to verify the token: the store cannot be read").with_retry_after(1)
}

/// Formats a list like Go: quoted and separated by spaces.
fn spaced(texts: &[String]) -> String {
    texts.iter().map(|text| api_machinery::gotext::quote(text).to_string()).collect::<Vec<_>>().join(" ")
}

/// The kinds of objects that tokens depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    ServiceAccount,
    Pod,
    Secret,
    Node,
}

/// The state of an object that a token depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It does not exist, its deletion is known to be past the leeway, or an object with the same name has another uid.
    Missing,
    /// It exists.
    Present,
    /// It exists and has a `deletionTimestamp`.
    Deleted {
        /// The timestamp, in seconds since the epoch.
        at_seconds: i64,
    },
}

/// The token in a Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretToken {
    Active(String),
    /// A label marks it as invalid, because it was not used for a long time.
    Suspended(String),
}

/// Looks up the objects that tokens depend on.
#[async_trait]
pub trait Objects: Send + Sync + std::fmt::Debug {
    /// The state of the object with this uid.
    async fn presence(&self, what: Bound, namespace: &str, name: &str, uid: &str) -> Result<Presence, String>;

    /// The token in a Secret; `None` if the Secret is being deleted or has none.
    async fn token_in(&self, namespace: &str, secret: &str) -> Result<Option<SecretToken>, String>;

    /// True if the service account with this uid has the Secret in its `secrets`; `None` if the account is missing or being deleted.
    async fn lists_secret(
        &self,
        namespace: &str,
        account: &str,
        uid: &str,
        secret: &str,
    ) -> Result<Option<bool>, String>;

    /// The Secret with this name in `kube-system`; `None` if it does not exist. Clients without credentials cause this
    /// lookup, so it must be cheap.
    async fn bootstrap_secret(&self, name: &str) -> Result<Option<Value>, String>;

    /// Records in the Secret that its token was used today (in UTC).
    async fn token_used(&self, namespace: &str, secret: &str, today: Date) -> Result<(), String>;
}

/// A verified token.
#[derive(Clone, Debug)]
pub struct Verified {
    pub user: Arc<UserInfo>,
    /// The requested audiences that the token is valid for.
    pub audiences: Vec<String>,
    pub notice: Option<Notice>,
}

/// Issues and verifies the tokens of one issuer.
#[derive(Debug)]
pub struct Tokens {
    issuer: String,
    audiences: Vec<String>,
    key: SigningKey,
    extends_expiration: bool,
    seconds_max: Option<i64>,
    objects: Arc<dyn Objects>,
    /// Tokens with a valid signature, by their SHA-256 hash.
    remembered: Mutex<HashMap<[u8; 32], Arc<Remembered>>>,
    external: Mutex<Arc<Authentication>>,
}

#[derive(Debug)]
struct Remembered {
    claims: Claims,
    user: Arc<UserInfo>,
}

impl Tokens {
    /// Accepts tokens for any of these audiences or, if there are none, for the issuer.
    pub fn new(issuer: String, audiences: Vec<String>, key: SigningKey, objects: Arc<dyn Objects>) -> Self {
        let audiences = if audiences.is_empty() { vec![issuer.clone()] } else { audiences };
        let (remembered, external) = (Mutex::default(), Mutex::default());
        Self { issuer, audiences, key, extends_expiration: true, seconds_max: None, objects, remembered, external }
    }

    pub(crate) fn with_lifetimes(self, access: &Access) -> Self {
        Self { extends_expiration: !access.no_token_extension, seconds_max: access.token_seconds_max, ..self }
    }

    /// The lifetime that a TokenRequest gets.
    pub(crate) fn granted_seconds(&self, requested: i64) -> i64 {
        self.seconds_max.map_or(requested, |limit| limit.min(requested))
    }

    /// True if the default token of a pod is valid for longer than requested.
    pub(crate) fn extends_expiration(&self) -> bool {
        self.extends_expiration
    }

    /// The verification of tokens of other issuers.
    pub(crate) fn external(&self) -> Arc<Authentication> {
        Arc::clone(&self.external.lock())
    }

    pub(crate) fn set_external(&self, external: Authentication) {
        *self.external.lock() = Arc::new(external);
    }

    /// The default audiences of new tokens.
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    pub fn key(&self) -> &SigningKey {
        &self.key
    }

    /// The claims of a new token that is valid for `seconds` from `now_seconds` (since the epoch). [`Self::key`] signs them.
    pub fn claims(&self, bound: Kubernetes, audiences: Vec<String>, now_seconds: u64, seconds: u64) -> Claims {
        Claims {
            aud: if audiences.is_empty() { self.audiences.clone() } else { audiences },
            exp: now_seconds + seconds,
            iat: now_seconds,
            iss: self.issuer.clone(),
            jti: uuid::Uuid::new_v4().to_string(),
            sub: format!("system:serviceaccount:{}:{}", bound.namespace, bound.serviceaccount.name),
            kubernetes: bound,
            nbf: now_seconds,
        }
    }

    /// Verifies a token for these audiences or, if there are none, for those of the server.
    ///
    /// # Errors
    /// See [`TokenError`].
    pub async fn verify(&self, token: &str, audiences: &[String]) -> Result<Verified, TokenError> {
        self.verify_from(None, token, audiences).await
    }

    /// As [`Self::verify`]. A call of the token webhook waits in the queue of the client's address; TokenReviews have none.
    pub(crate) async fn verify_from(
        &self,
        client: Option<IpAddr>,
        token: &str,
        audiences: &[String],
    ) -> Result<Verified, TokenError> {
        match self.verify_own(token, audiences).await {
            Err(own @ (TokenError::Foreign | TokenError::Invalid(_))) => {
                let wanted = if audiences.is_empty() { &self.audiences } else { audiences };
                let outcome = Box::pin(self.external().verify(client, token, wanted, &self.audiences)).await;
                outcome.map_err(|error| if error == TokenError::Foreign { own } else { error })
            }
            outcome => outcome,
        }
    }

    async fn verify_own(&self, token: &str, audiences: &[String]) -> Result<Verified, TokenError> {
        if let Some(parts) = bootstrap::parse(token) {
            return self.verify_bootstrap(parts, audiences).await;
        }
        let mut known = match self.signed(token) {
            // Checked after bound tokens, so that these do not pay for it.
            Err(_) if token.len() <= TOKEN_BYTES_MAX && legacy::is_legacy(token) => {
                return self.verify_legacy(token, audiences).await;
            }
            outcome => outcome?,
        };
        let wanted = if audiences.is_empty() { &self.audiences } else { audiences };
        let matching = common_audiences(wanted, &known.claims.aud);
        if matching.is_empty() {
            return Err(TokenError::Audience { actual: known.claims.aud.clone(), wanted: wanted.to_vec() });
        }
        // A token that is too long for the cache can have 120 KB of audiences, which no limit counts during the lookups.
        if let Some(uncached) = Arc::get_mut(&mut known) {
            uncached.claims.aud = Vec::new();
        }
        let claims = &known.claims;
        let Kubernetes { namespace, serviceaccount, pod, secret, node, .. } = &claims.kubernetes;
        self.check_presence(Bound::ServiceAccount, namespace, serviceaccount).await?;
        match (secret, pod, node) {
            (Some(secret), ..) => self.check_presence(Bound::Secret, namespace, secret).await?,
            (_, Some(pod), _) => self.check_presence(Bound::Pod, namespace, pod).await?,
            (_, _, Some(node)) => self.check_presence(Bound::Node, "", node).await?,
            _ => {}
        }
        let late_seconds = claims.kubernetes.warnafter.map_or(0, |end| now_seconds().saturating_sub(end));
        let notice = (late_seconds > 0).then_some(Notice::Stale { late_seconds });
        Ok(Verified { user: Arc::clone(&known.user), audiences: matching, notice })
    }

    /// The audiences of these that a token without audiences is valid for: those of the server.
    fn matching_audiences(&self, audiences: &[String]) -> Result<Vec<String>, TokenError> {
        let wanted = if audiences.is_empty() { &self.audiences } else { audiences };
        let matching = common_audiences(wanted, &self.audiences);
        if matching.is_empty() {
            return Err(TokenError::Audience { actual: self.audiences.clone(), wanted: wanted.to_vec() });
        }
        Ok(matching)
    }

    /// Verifies signature, issuer and times.
    fn signed(&self, token: &str) -> Result<Arc<Remembered>, TokenError> {
        if token.len() > TOKEN_BYTES_MAX || !token.starts_with("ey") {
            return Err(TokenError::Foreign);
        }
        let now_seconds = now_seconds();
        let fingerprint: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        if let Some(known) = self.remembered.lock().get(&fingerprint).cloned() {
            return if now_seconds > known.claims.exp + LEEWAY_SECONDS {
                Err(TokenError::Invalid(EXPIRED.to_owned()))
            } else {
                Ok(known)
            };
        }
        let (key, algorithm) = self.key.decoding();
        let mut validation = Validation::new(algorithm);
        validation.leeway = LEEWAY_SECONDS;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        validation.set_issuer(&[&self.issuer]);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        let claims = jsonwebtoken::decode::<Claims>(token, key, &validation)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidIssuer => TokenError::Foreign,
                ErrorKind::ExpiredSignature => TokenError::Invalid(EXPIRED.to_owned()),
                ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => {
                    TokenError::Invalid("the token was not signed with the key of this cluster".to_owned())
                }
                _ => TokenError::Invalid(error.to_string()),
            })?
            .claims;
        let user = user(&claims)
            .ok_or_else(|| TokenError::Invalid("the claim sub does not match the service account".into()))?;
        let known = Arc::new(Remembered { claims, user: Arc::new(user) });
        if token.len() > REMEMBERED_TOKEN_BYTES_MAX {
            return Ok(known);
        }
        let mut remembered = self.remembered.lock();
        if remembered.len() >= TOKENS_REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.insert(fingerprint, Arc::clone(&known));
        Ok(known)
    }

    /// Checks that an object exists, and that it was not deleted more than [`LEEWAY_SECONDS`] ago.
    async fn check_presence(&self, what: Bound, namespace: &str, object: &Ref) -> Result<(), TokenError> {
        let now_seconds = i64::try_from(now_seconds()).unwrap_or(i64::MAX);
        match self.objects.presence(what, namespace, &object.name, &object.uid).await {
            Ok(Presence::Present) => Ok(()),
            Ok(Presence::Deleted { at_seconds }) if at_seconds >= now_seconds - LEEWAY_SECONDS as i64 => Ok(()),
            Ok(Presence::Deleted { .. } | Presence::Missing) => Err(TokenError::Invalidated),
            Err(error) => Err(TokenError::Unavailable(error)),
        }
    }
}

/// The `wanted` audiences that a token has. In a TokenReview both lists can be long.
pub(crate) fn common_audiences(wanted: &[String], actual: &[String]) -> Vec<String> {
    if let [only] = actual {
        return wanted.iter().filter(|one| *one == only).cloned().collect();
    }
    let actual: HashSet<&String> = actual.iter().collect();
    wanted.iter().filter(|one| actual.contains(one)).cloned().collect()
}

fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The user of a bound token; `None` if the claims contradict each other.
fn user(claims: &Claims) -> Option<UserInfo> {
    let Kubernetes { namespace, serviceaccount, pod, node, .. } = &claims.kubernetes;
    let mut user = UserInfo::service_account(namespace, &serviceaccount.name, &serviceaccount.uid);
    if user.name != claims.sub || serviceaccount.name.is_empty() || namespace.is_empty() {
        return None;
    }
    let mut extra = |key: &str, value: String| user.extra.insert(key.to_owned(), vec![value]);
    if !claims.jti.is_empty() {
        extra(crate::auth::x509::CREDENTIAL_ID, claims.credential_id());
    }
    for (object, name, uid) in [(pod, POD_NAME, POD_UID), (node, NODE_NAME, NODE_UID)] {
        if let Some(object) = object {
            extra(name, object.name.clone());
            if !object.uid.is_empty() {
                extra(uid, object.uid.clone());
            }
        }
    }
    Some(user)
}

#[cfg(test)]
mod tests;
