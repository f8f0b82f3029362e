//! Verifies tokens that the cluster has not issued: by their issuer's keys, or else by a webhook.

use super::cache::Cache;
use super::jwt::{self, Issuer, Keys, Token};
use super::remote::{Remote, with_retries};
use super::{Files, Settings};
use crate::auth::UserInfo;
use crate::auth::tokens::{TokenError, Verified, common_audiences};
use crate::outbound;
use crate::outbound::turns::Turns;
use api_machinery::machines;
use daemon::addresses::network;
use futures::future::{join_all, try_join_all};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longer tokens are rejected without being parsed.
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// Includes the wait for earlier reviews. Waiting ones have no limit of their own, with which a client without credentials could lock
/// out all users. They count as memory of their connections, so those of the client with the most are closed.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Concurrent calls for one address. Further ones wait behind only these. It is high, because a load balancer gives all
/// clients one address.
const ADDRESS_CALLS_MAX: usize = outbound::CALLS_MAX / 2;
/// Time for which a response of the webhook is used; the default of kube-apiserver.
const WEBHOOK_CACHE_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(crate) struct Authentication {
    /// By URL.
    issuers: HashMap<String, Issuer>,
    webhook: Option<Webhook>,
    anonymous: Option<Anonymous>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Config {
    jwt: Vec<jwt::Config>,
    anonymous: Option<Anonymous>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Anonymous {
    enabled: bool,
    conditions: Vec<Condition>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    path: String,
}

impl Authentication {
    pub(super) fn read(settings: &Settings, own_issuer: &str, files: &mut Files) -> Result<Self, String> {
        let config =
            settings.authentication_config.as_ref().map(|path| files.config(path, "AuthenticationConfiguration"));
        let Config { mut jwt, anonymous } = config.transpose()?.unwrap_or_default();
        jwt.extend(
            settings
                .oidc
                .clone()
                .map(serde_json::from_value::<jwt::Config>)
                .transpose()
                .map_err(|error| error.to_string())?,
        );
        let mut issuers = HashMap::new();
        for config in jwt {
            let url = config.issuer.url.clone();
            let issuer = Issuer::new(config).map_err(|error| format!("issuer {url:?}: {error}"))?;
            if url == own_issuer || issuers.insert(url.clone(), issuer).is_some() {
                return Err(format!("issuer {url:?} is repeated, or is the issuer of service account tokens"));
            }
        }
        let remote = settings.token_webhook.as_ref().map(|path| Remote::read(path, files)).transpose()?;
        let webhook = remote.map(|remote| Webhook {
            remote,
            accepted: Cache::new(),
            rejected: Cache::new(),
            turns: Turns::default(),
        });
        Ok(Self { issuers, webhook, anonymous })
    }

    /// False if the configuration closes a public path to clients without credentials.
    pub(crate) fn admits_anonymous(&self, path: &str) -> bool {
        self.anonymous.as_ref().is_none_or(|Anonymous { enabled, conditions }| {
            *enabled && (conditions.is_empty() || conditions.iter().any(|condition| condition.path == path))
        })
    }

    /// Verifies a token for the `wanted` audiences. It is valid for those of this server, unless the webhook names others.
    pub(crate) async fn verify(
        &self,
        client: Option<IpAddr>,
        token: &str,
        wanted: &[String],
        own: &[String],
    ) -> Result<Verified, TokenError> {
        let mut outcome = Err(TokenError::Foreign);
        if token.len() > TOKEN_BYTES_MAX {
            return outcome;
        }
        if !self.issuers.is_empty()
            && let Some(token) = Token::parse(token)
            && let Some(issuer) = self.issuers.get(token.issuer())
        {
            let user = issuer.verify(&token).await.map_err(TokenError::Invalid);
            outcome = user.map(|user| Verified { user: Arc::new(user), audiences: Vec::new(), notice: None });
        }
        if let (Err(_), Some(webhook)) = (&outcome, &self.webhook) {
            outcome = webhook.review(client, token, wanted).await.map_err(TokenError::Invalid)?.map_or(outcome, Ok);
        }
        let Verified { mut user, audiences, notice } = outcome?;
        // Identity providers that are set up for Kubernetes reserve only groups with the prefix `system:`, so a user could choose this
        // one. Real machines authenticate with certificates.
        if user.in_group(machines::GROUP) {
            Arc::make_mut(&mut user).groups.retain(|group| group != machines::GROUP);
        }
        let actual = if audiences.is_empty() { own } else { &audiences };
        let audiences = common_audiences(wanted, actual);
        if audiences.is_empty() {
            return Err(TokenError::Audience { actual: actual.to_vec(), wanted: wanted.to_vec() });
        }
        Ok(Verified { user, audiences, notice })
    }

    /// The keys of the issuer with this URL, if it has the same source of keys as `other`.
    fn same_keys(&self, url: &str, other: &Issuer) -> Option<&Arc<Keys>> {
        self.issuers.get(url).map(|issuer| &issuer.keys).filter(|keys| keys.has_same_source(&other.keys))
    }

    /// The keys with a source that `other` does not use.
    fn keys_not_in(&self, other: &Self) -> Vec<&Keys> {
        let issuers = self.issuers.iter().filter(|(url, issuer)| other.same_keys(url, issuer).is_none());
        issuers.map(|(_, issuer)| &*issuer.keys).collect()
    }

    /// Fetches the keys from new or changed sources, so that a mistake in them locks out no users. Other issuers are not asked,
    /// so that their outage cannot delay a revocation.
    pub(super) async fn load_new_keys(&self, previous: &Self) -> Result<(), String> {
        let loads: Vec<_> = self.keys_not_in(previous).into_iter().map(Keys::load).collect();
        try_join_all(loads).await.map(drop)
    }

    /// Takes over the keys with an unchanged source, and the requests that wait for them. Closes the other keys of `previous`.
    pub(super) fn inherit_keys(&mut self, previous: &Self) {
        for (url, issuer) in &mut self.issuers {
            if let Some(keys) = previous.same_keys(url, issuer) {
                issuer.keys = Arc::clone(keys);
            }
        }
        previous.keys_not_in(self).into_iter().for_each(Keys::close);
    }

    pub(super) async fn follow_keys(&self) -> Infallible {
        join_all(self.issuers.values().map(|issuer| issuer.keys.follow()).collect::<Vec<_>>()).await;
        std::future::pending().await
    }
}

#[derive(Debug)]
struct Webhook {
    remote: Remote,
    accepted: Cache<Verified>,
    /// Separate, so that guessed tokens cannot displace valid ones.
    rejected: Cache<()>,
    turns: Turns<ADDRESS_CALLS_MAX, { usize::MAX }>,
}

/// As in Go, `null` stands for an empty value.
#[derive(Default, Deserialize)]
struct ReviewedUser {
    username: Option<String>,
    uid: Option<String>,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Option<Vec<String>>>>,
}

impl Webhook {
    async fn review(
        &self,
        client: Option<IpAddr>,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<Verified>, String> {
        let encode = || {
            let spec = json!({"token": token, "audiences": audiences});
            json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec}).to_string()
        };
        // The review is encoded again after each wait, because the memory limit does not count it.
        if let Some(known) = self.cached(&encode()) {
            return Ok(known);
        }
        let queue = &client.map(|address| network(address).to_string()).unwrap_or_default();
        // Each attempt takes its own turn. Otherwise a few guessed tokens could keep all turns during their pauses.
        let attempt = |timeout: Duration| async move {
            let since = Instant::now();
            let turn = self.turns.take_by_key(queue, timeout).await.map_err(|_| outbound::Error::Timeout)?;
            let review = encode();
            // An earlier call may have had the same token.
            if let Some(known) = self.cached(&review) {
                return Ok(Break(known));
            }
            let status = self.remote.review(&review, timeout.saturating_sub(since.elapsed()), turn.into()).await?;
            Ok(Continue((review, status)))
        };
        let (review, status) = match with_retries(WEBHOOK_TIMEOUT, attempt).await {
            Ok(Break(known)) => return Ok(known),
            Ok(Continue(called)) => called,
            Err(error) => {
                tracing::warn!(%error, "failed to call the token webhook");
                return Err(error.to_string());
            }
        };
        let user = Option::<ReviewedUser>::deserialize(&status["user"])
            .inspect_err(|error| tracing::warn!(%error, "failed to decode the user from the token webhook"))
            .map_err(|_| "failed to decode the user from the token webhook")?
            .unwrap_or_default();
        let name = user.username.unwrap_or_default();
        if status["authenticated"] != true || name.is_empty() {
            // Do not cache errors: an attacker who overloads the webhook's backend could otherwise lock out valid tokens.
            if let Some(error) = status["error"].as_str().filter(|error| !error.is_empty()) {
                return Err(error.to_owned());
            }
            self.rejected.put(&review, (), 0, WEBHOOK_CACHE_TIME);
            return Ok(None);
        }
        let named = UserInfo::new(name, user.groups.unwrap_or_default());
        let extra = user.extra.into_iter().flatten().map(|(key, values)| (key, values.unwrap_or_default())).collect();
        let user = Arc::new(UserInfo { uid: user.uid.unwrap_or_default(), extra, ..named });
        let verified = Verified { user, audiences: jwt::texts(&status["audiences"])?, notice: None };
        self.accepted.put(&review, verified.clone(), memory_bytes(&verified), WEBHOOK_CACHE_TIME);
        Ok(Some(verified))
    }

    /// The result of an earlier review; `Some(None)` if it has rejected the token.
    fn cached(&self, review: &str) -> Option<Option<Verified>> {
        self.accepted.get(review).map(Some).or_else(|| self.rejected.get(review).map(|()| None))
    }
}

/// Approximate memory of the texts in a response.
fn memory_bytes(verified: &Verified) -> usize {
    let UserInfo { name, uid, groups, extra, .. } = &*verified.user;
    let extra = extra.keys().chain(extra.values().flatten());
    let texts = [name, uid].into_iter().chain(groups).chain(extra).chain(&verified.audiences);
    texts.map(|text| size_of::<String>() + text.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_extra_values_and_audiences_count_as_memory_of_a_response() {
        let texts = vec![String::new(); 1_000];
        let extra = BTreeMap::from([("key".to_owned(), texts.clone())]);
        let user = Arc::new(UserInfo { groups: texts.clone(), extra, ..UserInfo::default() });
        assert!(memory_bytes(&Verified { user, audiences: texts, notice: None }) > 3_000 * size_of::<String>());
    }
}
