//! Objects of which only the metadata is read, to find their owners.

use super::Cached;
use crate::informer::map_event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use kube::Resource;
use kube::api::{ApiResource, WatchEvent};
use kube::core::DynamicResourceScope;
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::sync::Arc;

/// The metadata of an object of any kind. Unlike kube's `PartialObjectMeta`, it can be compared.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Metadata {
    #[serde(default)]
    pub metadata: ObjectMeta,
}

impl Resource for Metadata {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn metadata_api() -> bool {
        true
    }

    fn kind(kind: &ApiResource) -> Cow<'_, str> {
        Cow::from(&kind.kind)
    }

    fn group(kind: &ApiResource) -> Cow<'_, str> {
        Cow::from(&kind.group)
    }

    fn version(kind: &ApiResource) -> Cow<'_, str> {
        Cow::from(&kind.version)
    }

    fn plural(kind: &ApiResource) -> Cow<'_, str> {
        Cow::from(&kind.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Cached for Metadata {
    fn decode_event(line: &str) -> serde_json::Result<WatchEvent<Arc<Self>>> {
        let event: WatchEvent<Object> = serde_json::from_str(line)?;
        Ok(map_event(event, |Object { metadata }| Arc::new(Self { metadata })))
    }

    fn trim(&mut self) {
        let whole = std::mem::take(&mut self.metadata);
        self.metadata = ObjectMeta {
            name: whole.name,
            namespace: whole.namespace,
            uid: whole.uid,
            resource_version: whole.resource_version,
            deletion_timestamp: whole.deletion_timestamp,
            finalizers: whole.finalizers,
            owner_references: whole.owner_references,
            ..ObjectMeta::default()
        };
    }
}

#[derive(Deserialize)]
struct Object {
    #[serde(default, deserialize_with = "kept_fields")]
    metadata: ObjectMeta,
}

/// Decodes the fields that [`Cached::trim`] keeps. The others, above all `managedFields`, are much cheaper to skip than to build.
fn kept_fields<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Kept {
        name: Option<String>,
        namespace: Option<String>,
        uid: Option<String>,
        resource_version: Option<String>,
        deletion_timestamp: Option<Time>,
        finalizers: Option<Vec<String>>,
        owner_references: Option<Vec<OwnerReference>>,
    }
    let Kept { name, namespace, uid, resource_version, deletion_timestamp, finalizers, owner_references } =
        Kept::deserialize(deserializer)?;
    Ok(ObjectMeta {
        name,
        namespace,
        uid,
        resource_version,
        deletion_timestamp,
        finalizers,
        owner_references,
        ..ObjectMeta::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_exactly_the_metadata_that_is_kept() {
        let object = include_str!("pod_with_all_fields.json");
        let mut whole: Metadata = serde_json::from_str(object).unwrap();
        whole.trim();
        let line = format!(r#"{{"type":"ADDED","object":{object}}}"#);
        let event = Metadata::decode_event(&line).unwrap();
        let WatchEvent::Added(decoded) = event else { panic!("{line}") };
        assert_eq!(decoded.metadata, whole.metadata);
    }
}
