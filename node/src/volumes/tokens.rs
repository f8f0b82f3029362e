//! Requests the service account tokens of a pod, which are bound to the pod, and renews them long before they expire.

use jiff::{Timestamp, ToSpan};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use kube::api::PostParams;
use kube::{Api, Client};
use std::collections::{BTreeMap, BTreeSet};

/// Lifetime of a token whose volume specifies none, as in Kubernetes.
const EXPIRATION_SECONDS: i64 = 3600;
/// A token is renewed after this time at the latest, as by the kubelet.
const AGE_HOURS_MAX: i64 = 24;
/// Maximum number of different tokens per pod. Their requests count against the node's limits in the API server.
const TOKENS_MAX: usize = 100;

/// Audience and lifetime. Files for which both are equal share a token, as with the kubelet.
pub type Key = (Option<String>, Option<i64>);

/// The tokens of one pod.
#[derive(Debug, Default)]
pub struct Tokens {
    cached: BTreeMap<Key, CachedToken>,
}

#[derive(Debug)]
struct CachedToken {
    token: String,
    requested_at: Timestamp,
    renew_at: Timestamp,
    expires: Timestamp,
}

impl CachedToken {
    fn new(token: String, now: Timestamp, expires: Timestamp) -> Self {
        Self { token, requested_at: now, renew_at: renew_at(now, expires), expires }
    }

    /// False if the token is due, or if the clock was set back, so that its age is unknown.
    fn is_fresh(&self, now: Timestamp) -> bool {
        (self.requested_at..self.renew_at).contains(&now)
    }
}

impl Tokens {
    /// Requests the tokens that are missing or due for renewal. `wanted` has the volume of each. Returns the volume and message of each failure.
    pub async fn ensure(
        &mut self,
        client: &Client,
        pod: &Pod,
        wanted: Vec<(String, ServiceAccountTokenProjection)>,
    ) -> Vec<(String, String)> {
        let (mut seen, mut errors) = (BTreeSet::new(), Vec::new());
        for (volume, projection) in wanted {
            if !seen.insert(key(&projection)) {
                continue;
            }
            if seen.len() > TOKENS_MAX {
                let error = format!("the pod has more than {TOKENS_MAX} tokens with different audiences or lifetimes");
                errors.push((volume, error));
                break;
            }
            errors.extend(self.ensure_one(client, pod, &projection).await.err().map(|error| (volume, error)));
        }
        errors
    }

    /// The number of requests that [`Self::ensure`] would send now, at most.
    pub fn requests_for(&self, wanted: &[(String, ServiceAccountTokenProjection)]) -> usize {
        let (keys, now): (BTreeSet<Key>, _) =
            (wanted.iter().map(|(_, projection)| key(projection)).collect(), Timestamp::now());
        keys.iter().filter(|key| !self.cached.get(key).is_some_and(|token| token.is_fresh(now))).count().min(TOKENS_MAX)
    }

    /// Returns a token and its expiry. Requests it if it is missing or due for renewal.
    pub async fn get(
        &mut self,
        client: &Client,
        pod: &Pod,
        projection: &ServiceAccountTokenProjection,
    ) -> Result<(&str, Timestamp), String> {
        self.ensure_one(client, pod, projection).await?;
        let cached = &self.cached[&key(projection)];
        Ok((&cached.token, cached.expires))
    }

    /// The message of an error is the kubelet's.
    async fn ensure_one(
        &mut self,
        client: &Client,
        pod: &Pod,
        projection: &ServiceAccountTokenProjection,
    ) -> Result<(), String> {
        let (key, now) = (key(projection), Timestamp::now());
        if self.cached.get(&key).is_some_and(|token| token.is_fresh(now)) {
            return Ok(());
        }
        match request(client, pod, projection).await {
            Ok((token, expires)) => drop(self.cached.insert(key, CachedToken::new(token, now, expires))),
            // The next sync tries again.
            Err(error) if self.cached.get(&key).is_some_and(|token| token.expires > now) => {
                tracing::warn!(%error, "failed to renew a service account token; using the old one")
            }
            Err(error) => return Err(format!("failed to fetch token: {error}")),
        }
        Ok(())
    }

    pub fn values(&self) -> BTreeMap<Key, String> {
        self.cached.iter().map(|(key, cached)| (key.clone(), cached.token.clone())).collect()
    }
}

pub fn key(projection: &ServiceAccountTokenProjection) -> Key {
    (projection.audience.clone(), projection.expiration_seconds)
}

/// Returns the time at which to renew a token: after 80 % of its lifetime, but within a day.
pub fn renew_at(now: Timestamp, expires: Timestamp) -> Timestamp {
    let life = expires.as_second() - now.as_second();
    let at = now.checked_add((life * 8 / 10).seconds()).unwrap_or(now);
    at.min(now.checked_add(AGE_HOURS_MAX.hours()).unwrap_or(at))
}

pub(crate) async fn request(
    client: &Client,
    pod: &Pod,
    projection: &ServiceAccountTokenProjection,
) -> Result<(String, Timestamp), String> {
    let meta = &pod.metadata;
    let api: Api<ServiceAccount> = Api::namespaced(client.clone(), meta.namespace.as_deref().unwrap_or_default());
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
    let request = TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: projection.audience.clone().map(|audience| vec![audience]).or_else(|| Some(Vec::new())),
            expiration_seconds: Some(projection.expiration_seconds.unwrap_or(EXPIRATION_SECONDS)),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
            }),
            ..TokenRequestSpec::default()
        }),
        ..TokenRequest::default()
    };
    let response = api.create_token_request(account, &PostParams::default(), &request).await;
    let status = response.map_err(|error| error.to_string())?.status.unwrap_or_default();
    match (status.token, status.expiration_timestamp) {
        (Some(token), Some(expires)) => Ok((token, expires.0)),
        _ => Err("the response has no token".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_renewed_at_four_fifths_of_their_life_and_once_a_day() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let at = |hours: i64| renew_at(now, now.checked_add(hours.hours()).unwrap()).to_string();
        assert_eq!(at(1), "2026-01-01T00:48:00Z");
        assert_eq!(at(1000), "2026-01-02T00:00:00Z");
    }

    #[test]
    fn a_token_is_renewed_after_the_clock_was_set_back() {
        let at = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        assert!(CachedToken::new(String::new(), at(0), at(1)).is_fresh(at(0)));
        // Only the clock of the node was ahead, or also that of the server.
        for expires in [at(1), at(101)] {
            assert!(!CachedToken::new(String::new(), at(100), expires).is_fresh(at(1)), "{expires}");
        }
    }

    #[tokio::test]
    async fn a_failed_renewal_is_an_error_once_the_token_has_expired() {
        // The responses of this server have no token.
        let (client, projection) =
            (crate::testing::api::FakeApi::new([]).client(), ServiceAccountTokenProjection::default());
        let mut pod = Pod::default();
        pod.metadata.namespace = Some("a".to_owned());
        for (hours_left, errors) in [(1, 0), (-1, 1)] {
            let now = Timestamp::now();
            let old = CachedToken::new(String::new(), now - 100.hours(), now + hours_left.hours());
            let mut tokens = Tokens { cached: [(key(&projection), old)].into() };
            assert_eq!(tokens.ensure(&client, &pod, vec![("v".to_owned(), projection.clone())]).await.len(), errors);
        }
    }
}
