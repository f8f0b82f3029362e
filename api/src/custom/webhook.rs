//! Calls a conversion webhook and checks its response.

use crate::outbound;
use crate::registry::Registry;
use crate::resources::apiextensions::REVIEW_VERSIONS;
use crate::resources::value::{keep, text, texts};
use api_machinery::field::Path;
use api_machinery::gotext::quote;
use api_machinery::{codec, meta, value};
use serde_json::{Value, json};
use std::sync::OnceLock;
use std::time::Duration;

/// Time for one call; kube-apiserver's value.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Length of a response: a batch that ends with the largest object, which may grow. The conversion fails beyond it.
const RESPONSE_BYTES_MAX: usize = 6 * 1024 * 1024;
/// A decoded response may have the memory of a client's request, or this many times that of the review that was sent.
const GROWTH_MAX: usize = 2;

const KIND: &str = "ConversionReview";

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

    /// Converts objects in place. An error continues the sentence "conversion webhook for KIND".
    pub(super) async fn convert(
        &self,
        registry: &Registry,
        objects: &mut [&mut Value],
        desired: &str,
    ) -> Result<(), String> {
        let uid = uuid::Uuid::new_v4().to_string();
        let request = codec::encode(&json!({"kind": KIND, "apiVersion": self.api_version,
            "request": {"uid": uid, "desiredAPIVersion": desired, "objects": objects}}));
        let client = self.client.get_or_init(|| outbound::Client::of(&self.config));
        let body = client
            .post(registry, request.clone(), TIMEOUT, RESPONSE_BYTES_MAX)
            .await
            .map_err(|error| format!("failed: {error}"))?;
        let mut review = decode(&body, &request).map_err(|error| format!("failed: {error}"))?;
        self.check(&review, &uid).map_err(|error| format!("failed: {error}"))?;
        let converted = value::items_mut(&mut review, &["response", "convertedObjects"]);
        if converted.len() != objects.len() {
            return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
        }
        for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
            accept(object, converted.take(), desired)
                .map_err(|error| format!("returned invalid converted object at index {index}: {error}"))?;
        }
        Ok(())
    }

    fn check(&self, review: &Value, uid: &str) -> Result<(), String> {
        let (response, is_strict) = (&review["response"], self.api_version.ends_with("/v1"));
        let (api_version, kind) = (meta::api_version(review), meta::kind(review));
        if is_strict && (api_version, kind) != (&self.api_version, KIND) {
            return Err(format!(
                "expected webhook response of {}, Kind={KIND}, got {api_version}, Kind={kind}",
                self.api_version
            ));
        }
        if !response.is_object() {
            return Err("no response provided".into());
        }
        if is_strict && response["uid"] != uid {
            return Err(format!("expected response.uid={}, got {}", quote(uid), quote(text(response, "uid"))));
        }
        match (text(&response["result"], "status"), text(&response["result"], "message")) {
            ("Success", _) => Ok(()),
            (status, "") => Err(format!("response.result.status was '{status}', not 'Success'")),
            (_, message) => Err(message.to_owned()),
        }
    }
}

/// Decodes a response. The limit of a client's request is too low for one that only returns what was sent: a single object can
/// reach that limit, and has got defaults and managedFields since.
fn decode(body: &[u8], request: &[u8]) -> Result<Value, codec::DecodeError> {
    let decoded = match codec::decode(codec::Format::Json, body) {
        Err(codec::DecodeError::TooLarge) => {
            let request_bytes = codec::decode_stored(request)?.memory_bytes;
            codec::decode_within(body, GROWTH_MAX * request_bytes)
        }
        decoded => decoded,
    };
    Ok(decoded?.value)
}

/// Replaces an object with its converted form. Of the metadata, a webhook can change only labels and annotations.
fn accept(object: &mut Value, mut converted: Value, desired: &str) -> Result<(), String> {
    if meta::api_version(&converted) != desired {
        return Err(format!("invalid groupVersion (expected {desired}, received {})", meta::api_version(&converted)));
    }
    let identity: [fn(&Value) -> &str; 4] = [meta::kind, meta::name, meta::namespace, meta::uid];
    for (field, read) in ["kind", "name", "namespace", "UID"].into_iter().zip(identity) {
        if read(object) != read(&converted) {
            return Err(format!("must have the same {field}: {} != {}", read(object), read(&converted)));
        }
    }
    let mut errors = meta::validate_labels(meta::labels(&converted), &Path::of(&["metadata", "labels"]));
    errors.append(meta::validate_annotations(meta::annotations(&converted), &Path::of(&["metadata", "annotations"])));
    if let Some(text) = errors.aggregate() {
        return Err(text);
    }
    let sent = std::mem::replace(&mut converted["metadata"], object["metadata"].take());
    ["labels", "annotations"].into_iter().for_each(|field| keep(&mut converted["metadata"], &sent, field));
    *object = converted;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn maps(count: usize) -> Vec<u8> {
        format!("[{}{{}}]", "{},".repeat(count)).into()
    }

    #[test]
    fn a_response_may_need_more_memory_than_a_request_unless_it_has_grown_much() {
        assert!(decode(&maps(60_000), &maps(60_000)).is_ok());
        assert_eq!(decode(&maps(60_000), &maps(20_000)).err(), Some(codec::DecodeError::TooLarge));
    }

    #[test]
    fn a_long_request_does_not_lift_the_memory_limit_of_its_response() {
        let request = codec::encode(&json!("x".repeat(200_000)));
        assert_eq!(decode(&maps(60_000), &request).err(), Some(codec::DecodeError::TooLarge));
    }

    #[test]
    fn a_webhook_can_change_labels_but_no_other_metadata() {
        let object = |version, metadata| json!({"apiVersion": version, "kind": "K", "metadata": metadata});
        let mut own = object("g/v1", json!({"name": "a", "finalizers": ["f"]}));
        let renamed = accept(&mut own, object("g/v2", json!({"name": "b"})), "g/v2");
        assert_eq!(renamed.unwrap_err(), "must have the same name: a != b");
        assert!(accept(&mut own, json!([]), "g/v2").is_err());
        accept(&mut own, object("g/v2", json!({"name": "a", "generation": 7, "labels": {"x": "y"}})), "g/v2").unwrap();
        assert_eq!(own, object("g/v2", json!({"name": "a", "finalizers": ["f"], "labels": {"x": "y"}})));
    }
}
