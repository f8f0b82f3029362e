//! The order of the authorizers, and those that are webhooks.

mod spec;

use super::cache::Cache;
use super::remote::{Remote, retry_time, with_retries};
use super::{Expression, Files, Settings};
use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::auth::user::ANONYMOUS;
use crate::outbound::Error;
use crate::outbound::turns::{NoTurn, Turns};
use ::http::StatusCode;
use api_machinery::cel::Val;
use api_machinery::value::str_or_empty;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Longest wait for a probe. Together with [`TIMEOUT_MAX`], it stays below the deadline of a request that has not
/// waited for a turn before its call.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(20);
/// Longer reasons are cut, because they are cached.
const REASON_CHARS_MAX: usize = 1024;
/// A request with longer attributes is denied if the call fails, because their length can be the cause.
const ORDINARY_ATTRIBUTES_BYTES_MAX: usize = 8 * 1024;
/// Concurrent calls of one user for requests with longer attributes.
const LONG_CALLS_MAX: usize = 2;
/// A request with a longer review is denied without a call.
const REVIEW_BYTES_MAX: usize = 1024 * 1024;

/// An authorizer. The first one with an opinion decides.
#[derive(Debug)]
pub(crate) enum Link {
    Node,
    Rbac,
    Webhook(Box<Webhook>),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Opinion {
    /// `None` leaves the decision to the next authorizer.
    pub allows: Option<bool>,
    pub reason: String,
    /// Empty unless the authorizer has failed.
    pub error: String,
}

impl Opinion {
    /// A failure that denies the request whatever the failure policy.
    fn denial(error: impl Into<String>) -> Self {
        Self { allows: Some(false), reason: String::new(), error: error.into() }
    }
}

#[derive(Debug)]
pub(crate) struct Webhook {
    remote: Remote,
    conditions: Vec<Expression>,
    version: String,
    timeout: Duration,
    /// Times for which responses are used.
    allowed_time: Duration,
    other_time: Duration,
    denies_on_failure: bool,
    cache: Cache<Opinion>,
    request_turns: Turns,
    review_turns: Turns,
    /// A separate queue for long attributes. Otherwise slow failures could make ordinary requests time out and skip the webhook.
    long_turns: Turns<LONG_CALLS_MAX>,
    /// Allows one probe at a time; see [`Self::check_health`].
    probe_turn: Arc<Semaphore>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    authorizers: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    r#type: String,
    name: String,
    webhook: Option<WebhookConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct WebhookConfig {
    timeout: String,
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: Option<String>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: Option<String>,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: Connection,
    match_conditions: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Connection {
    r#type: String,
    kube_config_file: PathBuf,
}

/// The authorizers in their order; `None` for the default.
pub(super) fn read(settings: &Settings, files: &mut Files) -> Result<Option<Vec<Link>>, String> {
    match (&settings.authorization_config, &settings.authorization_webhook) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => {
            Err("a webhook for authorization must be in the AuthorizationConfiguration if there is one".into())
        }
        (Some(path), None) => {
            let config = files.config(path, "AuthorizationConfiguration")?;
            chain(config, files).map(Some).map_err(|error| format!("{}: {error}", path.display()))
        }
        (None, Some(path)) => {
            let config = WebhookConfig {
                timeout: "30s".into(),
                subject_access_review_version: "v1".into(),
                failure_policy: "NoOpinion".into(),
                connection_info: Connection { r#type: "KubeConfigFile".into(), kube_config_file: path.clone() },
                ..WebhookConfig::default()
            };
            Ok(Some(vec![Link::Node, Link::Rbac, Link::Webhook(Webhook::new(config, files)?.into())]))
        }
    }
}

fn chain(config: Config, files: &mut Files) -> Result<Vec<Link>, String> {
    let count = |wanted| config.authorizers.iter().filter(|entry| entry.r#type == wanted).count();
    if ["Node", "RBAC"].map(count) != [1, 1] {
        return Err("Node and RBAC must each occur once, because node agents and controllers need them".into());
    }
    let link = |Entry { r#type, name, webhook }| match (&*r#type, webhook) {
        ("Node", None) => Ok(Link::Node),
        ("RBAC", None) => Ok(Link::Rbac),
        ("Webhook", Some(config)) => Webhook::new(config, files)
            .map(|webhook| Link::Webhook(webhook.into()))
            .map_err(|error| format!("{name}: {error}")),
        _ => Err(format!("{name}: the type must be Node, RBAC, or Webhook with the field `webhook`")),
    };
    config.authorizers.into_iter().map(link).collect()
}

impl Webhook {
    fn new(config: WebhookConfig, files: &mut Files) -> Result<Self, String> {
        let duration =
            |text: &str| api_machinery::duration::parse(text).ok_or_else(|| format!("invalid duration {text:?}"));
        let cache_time = |is_cached, time: &Option<String>, default| match is_cached {
            Some(false) => Ok(Duration::ZERO),
            _ => duration(time.as_deref().unwrap_or(default)),
        };
        let timeout = duration(&config.timeout).unwrap_or_default();
        let checks = [
            (!timeout.is_zero() && timeout <= TIMEOUT_MAX, "timeout must be above 0s and at most 30s"),
            (
                matches!(&*config.subject_access_review_version, "v1" | "v1beta1"),
                "subjectAccessReviewVersion must be v1 or v1beta1",
            ),
            (
                matches!(&*config.match_condition_subject_access_review_version, "" | "v1"),
                "matchConditionSubjectAccessReviewVersion must be v1",
            ),
            (matches!(&*config.failure_policy, "NoOpinion" | "Deny"), "failurePolicy must be NoOpinion or Deny"),
            (config.connection_info.r#type == "KubeConfigFile", "connectionInfo.type must be KubeConfigFile"),
        ];
        if let Some((_, error)) = checks.into_iter().find(|(holds, _)| !holds) {
            return Err(error.into());
        }
        let condition = |one: &Value| {
            Expression::new(str_or_empty(one, &["expression"]), "request", spec::cel_type())?.into_condition()
        };
        Ok(Self {
            remote: Remote::read(&config.connection_info.kube_config_file, files)?,
            conditions: config.match_conditions.iter().map(condition).collect::<Result<_, _>>()?,
            version: format!("authorization.k8s.io/{}", config.subject_access_review_version),
            timeout,
            allowed_time: cache_time(config.cache_authorized_requests, &config.authorized_ttl, "5m")?,
            other_time: cache_time(config.cache_unauthorized_requests, &config.unauthorized_ttl, "30s")?,
            denies_on_failure: config.failure_policy == "Deny",
            cache: Cache::new(),
            request_turns: Turns::default(),
            review_turns: Turns::default(),
            long_turns: Turns::default(),
            probe_turn: Arc::new(Semaphore::new(1)),
        })
    }

    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Opinion {
        self.ask(attributes).await.unwrap_or_else(|error| {
            tracing::warn!(error, "failed to call an authorization webhook");
            Opinion { allows: self.denies_on_failure.then_some(false), reason: String::new(), error }
        })
    }

    fn turns(&self, is_review: bool) -> &Turns {
        if is_review { &self.review_turns } else { &self.request_turns }
    }

    async fn ask(&self, attributes: &Attributes<'_>) -> Result<Opinion, String> {
        let mut spec = spec::of(attributes);
        let conditions: Vec<_> = self.conditions.iter().map(|condition| condition.holds(Val::json(&spec))).collect();
        if conditions.contains(&Ok(false)) {
            return Ok(Opinion::default());
        }
        conditions.into_iter().try_for_each(|holds| holds.map(drop))?;
        if self.version.ends_with("v1beta1") {
            spec["group"] = api_machinery::value::remove(&mut spec, &["groups"]).into();
        }
        spec::omit_empty_fields(&mut spec);
        // Encoded again after the wait, because JSON escaping can make a review six times as large as its request.
        if let Some(opinion) = self.without_call(&self.encode(&spec)) {
            return Ok(opinion);
        }
        let (responses, is_long) = (self.remote.responses(), has_long_attributes(&spec, attributes.user));
        let turn = if is_long {
            self.long_turns.take(attributes.caller, self.timeout).await
        } else {
            self.turns(attributes.is_review).take(attributes.caller, self.timeout).await
        };
        let turn = match turn {
            Ok(turn) => Arc::new(turn),
            Err(NoTurn::Timeout) if !is_long && !Box::pin(self.check_health(responses)).await => {
                return Err(Error::Timeout.to_string());
            }
            // The failure policy does not apply: users could skip a webhook that denies their requests by sending many.
            Err(NoTurn::Timeout | NoTurn::QueueFull) => {
                return Ok(Opinion::denial("too many requests of this user wait for an authorization webhook"));
            }
        };
        let review = self.encode(&spec);
        // An earlier call may have had the same review.
        if let Some(known) = self.cache.get(&review) {
            return Ok(known);
        }
        let status = match self.call(&review, &turn).await {
            Ok(status) => status,
            // Deny regardless of the failure policy. A client could bypass a denial with a selector that makes the review too large,
            // or the response: many webhooks echo the request.
            Err(error) if is_long || is_size_error(&error) => return Ok(Opinion::denial(error.to_string())),
            // Also deny if the webhook is healthy but its slots were taken. Otherwise an impersonator, who has one queue per identity,
            // could take all slots and get the failure policy.
            Err(error @ Error::Busy) if Box::pin(self.check_health(responses)).await => {
                return Ok(Opinion::denial(error.to_string()));
            }
            Err(error) => return Err(error.to_string()),
        };
        let allows = if status["denied"] == true { Some(false) } else { (status["allowed"] == true).then_some(true) };
        let reason = str_or_empty(&status, &["reason"]).chars().take(REASON_CHARS_MAX).collect();
        let opinion = Opinion { allows, reason, error: String::new() };
        let lifetime = if allows == Some(true) { self.allowed_time } else { self.other_time };
        self.cache.put(&review, opinion.clone(), opinion.reason.len(), lifetime);
        Ok(opinion)
    }

    fn encode(&self, spec: &Value) -> String {
        json!({"apiVersion": self.version, "kind": "SubjectAccessReview", "spec": spec}).to_string()
    }

    /// Checks that the webhook works. Sends a probe unless a review has succeeded since [`Remote::responses`] was `before`. Without
    /// the probe, a user could send only requests that make the webhook fail, and so get the failure policy.
    async fn check_health(&self, before: u64) -> bool {
        let has_succeeded = || self.remote.responses() != before;
        let probe = async {
            let turn = Arc::clone(&self.probe_turn).acquire_owned().await.expect("the semaphore is never closed");
            if !has_succeeded() {
                let spec = json!({"user": ANONYMOUS, "nonResourceAttributes": {"verb": "get", "path": "/livez"}});
                let _ = self.call(&self.encode(&spec), &turn.into()).await;
            }
        };
        // With the policy Deny, the request is denied whatever the result.
        if !has_succeeded() && !self.denies_on_failure {
            let _ = tokio::time::timeout(self.timeout_with_retries().min(PROBE_WAIT_MAX), probe).await;
        }
        has_succeeded()
    }

    /// The opinion about a review that is cached or too long.
    fn without_call(&self, review: &str) -> Option<Opinion> {
        if review.len() > REVIEW_BYTES_MAX {
            return Some(Opinion::denial("the request is too large for an authorization webhook"));
        }
        self.cache.get(review)
    }

    /// Sends a review. If a failure would skip the webhook, transient ones are retried. Otherwise a denied user could repeat a
    /// request until a single call fails.
    async fn call(&self, review: &str, turn: &Arc<OwnedSemaphorePermit>) -> Result<Value, Error> {
        let attempt = |remaining: Duration| self.remote.review(review, remaining.min(self.timeout), Arc::clone(turn));
        match self.denies_on_failure {
            true => attempt(self.timeout).await,
            false => with_retries(self.timeout_with_retries(), attempt).await,
        }
    }

    /// Time for all attempts of a call. A short timeout alone would leave none for a retry.
    fn timeout_with_retries(&self) -> Duration {
        (self.timeout + retry_time()).min(TIMEOUT_MAX)
    }
}

/// True if a call may fail because of the size of its review. Not every webhook reports that with 413.
/// The identity counts only if the client has chosen it.
fn has_long_attributes(spec: &Value, user: &UserInfo) -> bool {
    let attributes = spec.get("resourceAttributes").unwrap_or(&spec["nonResourceAttributes"]);
    let chosen = if user.is_impersonated { spec } else { attributes };
    chosen.to_string().len() > ORDINARY_ATTRIBUTES_BYTES_MAX
}

fn is_size_error(error: &Error) -> bool {
    error.is_too_large() || matches!(error, Error::Status(StatusCode::PAYLOAD_TOO_LARGE))
}

#[cfg(test)]
impl Webhook {
    pub(super) fn denying_on_failure(self) -> Self {
        Self { denies_on_failure: true, ..self }
    }

    pub(super) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Takes all turns of a user in one of the two queues.
    pub(super) async fn occupy(&self, user: &UserInfo, is_review: bool) -> impl Sized + use<> {
        let turns =
            (0..crate::outbound::turns::USER_CALLS_MAX).map(|_| self.turns(is_review).take(user, Duration::ZERO));
        futures::future::try_join_all(turns).await.unwrap()
    }
}
