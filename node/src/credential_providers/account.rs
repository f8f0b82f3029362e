//! Provides the token and annotations of a pod's service account for a plugin with `tokenAttributes`.

use super::config::{CacheType, TokenAttributes};
use crate::api_request::API_MAX;
use crate::pods::observed::uid;
use crate::volumes::tokens;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use kube::{Api, Client};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::time::Duration;

/// Longest use of credentials that depend on one token, which is valid for an hour.
const TOKEN_CACHE_MAX: Duration = Duration::from_secs(45 * 60);
const NO_RESPONSE: &str = "the API server does not respond";

pub(super) struct Account {
    /// Equal for the pods that may share credentials.
    pub(super) scope: String,
    /// Only those that the plugin's settings name.
    pub(super) annotations: BTreeMap<String, String>,
    audience: String,
    cache_type: CacheType,
}

impl Account {
    /// Returns `None` if the pod has no service account, or one without a required annotation.
    pub(super) async fn fetch(client: &Client, pod: &Pod, settings: &TokenAttributes) -> Result<Option<Self>, String> {
        let name = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let api = Api::<ServiceAccount>::namespaced(client.clone(), namespace);
        let found = tokio::time::timeout(API_MAX, api.get(name)).await.map_err(|_| NO_RESPONSE.to_owned())?;
        let meta = found.map_err(|error| format!("failed to get service account: {error}"))?.metadata;
        let required = &settings.required_service_account_annotation_keys;
        let mut annotations = meta.annotations.unwrap_or_default();
        annotations
            .retain(|key, _| required.contains(key) || settings.optional_service_account_annotation_keys.contains(key));
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }
        // A token is bound to its pod.
        let owner = if settings.cache_type == CacheType::Token { uid(pod) } else { "" };
        let scope = hex::encode(Sha256::digest(json!([namespace, name, meta.uid, annotations, owner]).to_string()));
        let audience = settings.service_account_token_audience.clone();
        Ok(Some(Self { scope, annotations, audience, cache_type: settings.cache_type }))
    }

    pub(super) async fn token(&self, client: &Client, pod: &Pod) -> Result<String, String> {
        let wanted = ServiceAccountTokenProjection { audience: Some(self.audience.clone()), ..Default::default() };
        let response = tokio::time::timeout(API_MAX, tokens::request(client, pod, &wanted)).await;
        let response = response.map_err(|_| NO_RESPONSE.to_owned())?;
        response.map(|(token, _)| token).map_err(|error| format!("failed to get service account token: {error}"))
    }

    /// Limits the time for which a response is cached. Fails if other pods would get the token of this one from the cache.
    pub(super) fn cache_lifetime(&self, wanted: Duration, contains_token: bool) -> Result<Duration, String> {
        match self.cache_type {
            CacheType::Token => Ok(wanted.min(TOKEN_CACHE_MAX)),
            CacheType::ServiceAccount if contains_token => {
                Err("the plugin returned the service account token as a password, which needs the cacheType Token"
                    .to_owned())
            }
            CacheType::ServiceAccount => Ok(wanted),
        }
    }
}
