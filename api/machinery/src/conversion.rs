//! Conversion of custom objects between versions: the ConversionReview for a webhook, the checks of its response, and the last step,
//! which all conversions have.

use crate::field::Path;
use crate::gotext::quote;
use crate::structural::Node;
use crate::value::{self, str_or_empty};
use crate::{codec, meta};
use bytes::Bytes;
use serde_json::{Value, json};

const KIND: &str = "ConversionReview";

/// One call of a conversion webhook.
#[derive(Clone, Copy, Debug)]
pub struct Review<'a> {
    /// The apiVersion of the review itself.
    pub api_version: &'a str,
    pub uid: &'a str,
    /// The apiVersion that the objects are converted to.
    pub desired: &'a str,
}

impl Review<'_> {
    /// The body of the request.
    pub fn request(&self, objects: &[&mut Value]) -> Bytes {
        codec::encode(&json!({"kind": KIND, "apiVersion": self.api_version,
            "request": {"uid": self.uid, "desiredAPIVersion": self.desired, "objects": objects}}))
    }

    /// Replaces the objects of `request` with those of the response.
    ///
    /// # Errors
    /// A message that continues the sentence "conversion webhook for KIND". Some objects may have been replaced.
    pub fn accept(&self, request: &[u8], response: &[u8], objects: &mut [&mut Value]) -> Result<(), String> {
        let mut review = codec::decode_response(response, request).map_err(|error| format!("failed: {error}"))?;
        self.check(&review).map_err(|error| format!("failed: {error}"))?;
        let converted = value::items_mut(&mut review, &["response", "convertedObjects"]);
        if converted.len() != objects.len() {
            return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
        }
        for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
            accept(object, converted.take(), self.desired)
                .map_err(|error| format!("returned invalid converted object at index {index}: {error}"))?;
        }
        Ok(())
    }

    fn check(&self, review: &Value) -> Result<(), String> {
        let (response, is_strict) = (&review["response"], self.api_version.ends_with("/v1"));
        let (api_version, kind) = (meta::api_version(review), meta::kind(review));
        if is_strict && (api_version, kind) != (self.api_version, KIND) {
            return Err(format!(
                "expected webhook response of {}, Kind={KIND}, got {api_version}, Kind={kind}",
                self.api_version
            ));
        }
        if !response.is_object() {
            return Err("no response provided".into());
        }
        let uid = str_or_empty(response, &["uid"]);
        if is_strict && uid != self.uid {
            return Err(format!("expected response.uid={}, got {}", quote(self.uid), quote(uid)));
        }
        match (str_or_empty(response, &["result", "status"]), str_or_empty(response, &["result", "message"])) {
            ("Success", _) => Ok(()),
            (status, "") => Err(format!("response.result.status was '{status}', not 'Success'")),
            (_, message) => Err(message.to_owned()),
        }
    }
}

/// Sets the version and kind of an object, and prunes it by the schema of that version. Without a webhook, this is the whole
/// conversion.
///
/// # Errors
/// Those of [`Node::prune`].
pub fn conform(object: &mut Value, api_version: &str, kind: &str, structure: &Node) -> Result<(), String> {
    meta::set_gvk(object, api_version, kind);
    structure.prune(object).map(drop)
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
    // Validate each map only if the webhook changed it. Errors in an unchanged map come from the client.
    let labels = meta::labels(&converted).filter(|labels| Some(*labels) != meta::labels(object));
    let annotations = meta::annotations(&converted).filter(|entries| Some(*entries) != meta::annotations(object));
    let mut errors = meta::validate_labels(labels, &Path::of(&["metadata", "labels"]));
    errors.append(meta::validate_annotations(annotations, &Path::of(&["metadata", "annotations"])));
    if let Some(text) = errors.aggregate() {
        return Err(text);
    }
    let sent = std::mem::replace(&mut converted["metadata"], object["metadata"].take());
    for field in ["labels", "annotations"] {
        match sent.get(field) {
            Some(entries) => value::set(&mut converted, &["metadata", field], entries.clone()),
            None => drop(value::remove(&mut converted, &["metadata", field])),
        }
    }
    *object = converted;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_labels_and_annotations_are_validated() {
        for map in ["labels", "annotations"] {
            let object = |version, key: &str| json!({"apiVersion": version, "metadata": {map: {key: ""}}});
            assert!(accept(&mut object("g/v1", "a b"), object("g/v2", "a b"), "g/v2").is_ok());
            assert!(accept(&mut object("g/v1", "a"), object("g/v2", "a b"), "g/v2").is_err());
        }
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
