//! Calls a conversion webhook. [`api_machinery::conversion`] checks its response.

use super::convert::failure;
use crate::auth::UserInfo;
use crate::outbound;
use crate::registry::Registry;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::resources::apiextensions::REVIEW_VERSIONS;
use crate::resources::value::texts;
use api_machinery::conversion::Review;
use api_machinery::status::Status;
use serde_json::Value;
use std::sync::OnceLock;
use std::time::Duration;

/// Time for one call; kube-apiserver's value.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Length of a response without escapes: a batch that ends with the largest object, which may grow. The conversion fails beyond it.
const RESPONSE_BYTES_MAX: usize = 6 * 1024 * 1024;
/// Further length for each byte of the request. Go escapes `<`, `>` and `&` with six bytes, while they are stored and sent as one.
const ESCAPE_BYTES_MAX: usize = 5;

pub(super) struct Webhook {
    config: Value,
    client: OnceLock<outbound::Client>,
    /// The apiVersion of reviews.
    api_version: String,
}

impl Webhook {
    /// The webhook in `spec.conversion`, if there is one.
    pub(super) fn of(conversion: &Value) -> Option<Self> {
        let webhook = conversion.get("webhook")?;
        let version = texts(webhook, "conversionReviewVersions").find(|version| REVIEW_VERSIONS.contains(version))?;
        Some(Self {
            config: webhook["clientConfig"].clone(),
            client: OnceLock::new(),
            api_version: format!("apiextensions.k8s.io/{version}"),
        })
    }

    /// Converts objects in place. The message of a failed call begins with `source`.
    pub(super) async fn convert(
        &self,
        registry: &Registry,
        user: Option<&UserInfo>,
        objects: &mut [&mut Value],
        desired: &str,
        source: &str,
    ) -> Result<(), Status> {
        let uid = uuid::Uuid::new_v4().to_string();
        let review = Review { api_version: &self.api_version, uid: &uid, desired };
        let request = review.request(objects);
        let client = self.client.get_or_init(|| outbound::Client::of(&self.config));
        let response = client
            .post(registry, None, request.clone(), TIMEOUT, RESPONSE_BYTES_MAX + ESCAPE_BYTES_MAX * request.len())
            .await
            .map_err(|error| {
                let message = format!("{source} failed: {error}");
                // Admission policies do not ignore a 503.
                if error.is_of_the_store() { Status::service_unavailable(message) } else { failure(message) }
            })?;
        if let Some(user) = user
            && response.len() > BRIEF_OBJECT_BYTES_MAX
        {
            // The limit of concurrent calls does not bound the responses that wait.
            let _waiting = registry.memory().reserve(user.owner(), request.len() + response.len())?;
            registry.wait_for_turn(user).await;
        }
        review.accept(&request, &response, objects).map_err(|error| failure(format!("{source} {error}")))
    }
}
